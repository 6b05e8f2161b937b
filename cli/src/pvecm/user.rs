//! `pvecm user`: who may log in to the page with a password.

use std::io::{self, BufRead as _, IsTerminal as _};

use clap::{Subcommand, ValueEnum};
use quorate_proto::gateway::v1::{
    DeleteUserRequest, EndSessionsRequest, ListUsersRequest, Role, SetUserRequest, User,
};
use serde::Serialize;

use crate::{
    client::Client,
    error::Error,
    exit::Exit,
    output::{Output, columns, printable, remark},
};

/// Adds, lists and removes users who log in to the page of any node with a password.
///
/// They are of the realm 'pve' and stand in user.cfg, their passwords hashed in priv/shadow.cfg. Who can open a shell on a
/// node as root needs none: see 'pvecm web'.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  pvecm user add alice --role administrator
  pvecm user add bob                      may look and change nothing
  pvecm user passwd alice
  pvecm user logout                       everybody has to log in again")]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List the users
    #[command(visible_alias = "ls")]
    List,
    /// Add a user; its password is asked for, or read from standard input
    Add {
        /// Name, with or without '@pve'
        name: String,
        /// What it may do
        #[arg(long, value_enum, default_value_t)]
        role: May,
    },
    /// Give a user another password; its sessions end
    Passwd {
        /// Name, with or without '@pve'
        name: String,
    },
    /// Give a user another role, at once
    Role {
        /// Name, with or without '@pve'
        name: String,
        /// What it may do
        #[arg(value_enum)]
        role: May,
    },
    /// Remove a user; its sessions end
    #[command(visible_alias = "rm")]
    Remove {
        /// Name, with or without '@pve'
        name: String,
    },
    /// End all sessions of a user, or everybody's
    Logout {
        /// Name, with or without '@pve' [default: everybody]
        name: Option<String>,
    },
}

/// What a user may do.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
enum May {
    /// See everything but secrets, and change nothing
    #[default]
    Auditor,
    /// Everything that the page offers
    Administrator,
}

impl From<May> for Role {
    fn from(may: May) -> Self {
        match may {
            May::Auditor => Self::Auditor,
            May::Administrator => Self::Administrator,
        }
    }
}

/// A user, as `-o json` prints it.
#[derive(Debug, Serialize)]
struct Listed {
    name: String,
    role: &'static str,
    enabled: bool,
    has_password: bool,
    comment: String,
    /// Why it is denied login although it is enabled; empty if it is not.
    restriction: String,
}

impl From<User> for Listed {
    fn from(user: User) -> Self {
        let role = match user.role() {
            Role::Unspecified => "none",
            Role::Auditor => "auditor",
            Role::Administrator => "administrator",
        };
        let User { name, enabled, has_password, comment, restriction, .. } = user;
        Self { name, role, enabled, has_password, comment, restriction }
    }
}

impl Listed {
    fn warn_of_restriction(&self) {
        if !self.restriction.is_empty() {
            remark("warning", &printable(&format!("{} cannot log in: {}", self.name, self.restriction)));
        }
    }
}

/// Warns of each user who is denied login, after files were imported. The import has succeeded, so a failed query is only reported.
pub(super) async fn warn_of_restrictions(client: &Client) {
    match client.access().list_users(client.request(ListUsersRequest {})).await {
        Ok(answer) => {
            answer.into_inner().users.into_iter().for_each(|user| Listed::from(user).warn_of_restriction())
        }
        Err(status) => {
            remark("warning", &format!("cannot check the users: {}; run 'pvecm user list'", status.message()))
        }
    }
}

impl Args {
    /// The command as the user knows it.
    pub(super) const fn name(&self) -> &'static str {
        match self.action {
            Action::List => "pvecm user list",
            Action::Add { .. } => "pvecm user add",
            Action::Passwd { .. } => "pvecm user passwd",
            Action::Role { .. } => "pvecm user role",
            Action::Remove { .. } => "pvecm user remove",
            Action::Logout { .. } => "pvecm user logout",
        }
    }

    /// Whether it may change something.
    pub(super) const fn may_change(&self) -> bool {
        !matches!(self.action, Action::List)
    }
}

pub(super) async fn run(args: Args, client: &Client, out: &mut Output<'_>) -> Result<Exit, Error> {
    let (name, role, password) = match args.action {
        Action::List => return list(client, out).await,
        Action::Remove { name } => {
            let request = client.request(DeleteUserRequest { name });
            client.access().delete_user(request).await.map_err(client.failure())?;
            return Ok(Exit::Success);
        }
        Action::Logout { name } => {
            let request = client.request(EndSessionsRequest { user: name.unwrap_or_default() });
            client.access().end_sessions(request).await.map_err(client.failure())?;
            return Ok(Exit::Success);
        }
        Action::Add { name, role } => (name, role.into(), password()?),
        Action::Passwd { name } => (name, Role::Unspecified, password()?),
        Action::Role { name, role } => (name, role.into(), String::new()),
    };
    let request = client.request(SetUserRequest { name, role: role.into(), password });
    let answer = client.access().set_user(request).await.map_err(client.failure())?.into_inner();
    let user = Listed::from(answer.user.unwrap_or_default());
    if !out.is_json() {
        if !user.restriction.is_empty() {
            user.warn_of_restriction();
        } else if user.enabled && user.has_password && user.role != "none" {
            remark("note", &format!("{} is {} and may log in at every node", user.name, user.role));
        } else {
            remark("warning", &format!("{} cannot log in; see 'pvecm user list'", user.name));
        }
        return Ok(Exit::Success);
    }
    out.answer(&user, String::new)?;
    Ok(Exit::Success)
}

/// A new password: typed twice, or the first line of standard input.
fn password() -> Result<String, Error> {
    let unreadable = |source| Error::ReadInput { path: "standard input".into(), source };
    if !io::stdin().is_terminal() {
        let mut line = String::new();
        io::stdin().lock().read_line(&mut line).map_err(unreadable)?;
        return given(line.trim_end_matches(['\r', '\n']).to_owned());
    }
    let first = rpassword::prompt_password("New password: ").map_err(unreadable)?;
    let second = rpassword::prompt_password("The same again: ").map_err(unreadable)?;
    if first != second {
        return Err(Error::Parameters(vec!["password: what was typed is not the same twice".into()]));
    }
    given(first)
}

/// An empty password would mean "as before" to the node.
fn given(password: String) -> Result<String, Error> {
    if password.is_empty() {
        return Err(Error::Parameters(vec!["password: there is none on standard input".into()]));
    }
    Ok(password)
}

async fn list(client: &Client, out: &mut Output<'_>) -> Result<Exit, Error> {
    let answer = client.access().list_users(client.request(ListUsersRequest {})).await;
    let users = answer.map_err(client.failure())?.into_inner().users;
    let users: Vec<Listed> = users.into_iter().map(Listed::from).collect();
    let mut rows = vec![["NAME", "ROLE", "LOGIN", "COMMENT"].map(str::to_owned).to_vec()];
    for user in &users {
        let login = match (user.enabled, user.has_password) {
            (false, _) => "disabled",
            (true, _) if !user.restriction.is_empty() => "denied",
            (true, true) => "password",
            (true, false) => "no password",
        };
        rows.push(vec![user.name.clone(), user.role.to_owned(), login.to_owned(), user.comment.clone()]);
    }
    out.answer(&users, || columns(&rows))?;
    if !out.is_json() {
        users.iter().for_each(Listed::warn_of_restriction);
    }
    Ok(Exit::Success)
}
