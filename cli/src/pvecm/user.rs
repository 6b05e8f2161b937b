//! `pvecm user`: who may log in to the page with a password.

use clap::{Subcommand, ValueEnum};
use quorate_proto::gateway::v1::{
    DeleteUserRequest, EndSessionsRequest, ListUsersRequest, Role, SetUserRequest, User,
};
use serde::Serialize;

use crate::{
    client::Client,
    error::Error,
    output::{Output, note, printable, tabulate, warn},
    password,
};

/// Manage users who log in to the web UI of any node with a password.
///
/// Users belong to the 'pve' realm and are stored in user.cfg, with password hashes in priv/shadow.cfg. With a root shell on a
/// node, you can log in without a user account: see 'pvecm web'.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "\
Examples:
  pvecm user add alice --role administrator
  pvecm user add bob                      read-only access
  pvecm user passwd alice
  pvecm user logout                       end the sessions of all users")]
pub(crate) enum Action {
    /// List the users
    #[command(visible_alias = "ls")]
    List,
    /// Add a user; the password is prompted for or read from standard input
    Add {
        /// User name, with or without '@pve'
        name: String,
        /// Role of the user
        #[arg(long, value_enum, default_value_t)]
        role: RoleArg,
    },
    /// Change a user's password and end the user's sessions
    Passwd {
        /// User name, with or without '@pve'
        name: String,
    },
    /// Change a user's role, effective immediately
    Role {
        /// User name, with or without '@pve'
        name: String,
        /// New role
        #[arg(value_enum)]
        role: RoleArg,
    },
    /// Remove a user and end the user's sessions
    #[command(visible_alias = "rm")]
    Remove {
        /// User name, with or without '@pve'
        name: String,
    },
    /// End all sessions of one user or of all users
    Logout {
        /// User name, with or without '@pve' [default: all users]
        name: Option<String>,
    },
}

/// What a user may do.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum RoleArg {
    /// Read-only access to everything except secrets
    #[default]
    Auditor,
    /// Full access to the web UI
    Administrator,
}

impl From<RoleArg> for Role {
    fn from(role: RoleArg) -> Self {
        match role {
            RoleArg::Auditor => Self::Auditor,
            RoleArg::Administrator => Self::Administrator,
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
            warn(printable(&format!("{} cannot log in: {}", self.name, self.restriction)));
        }
    }
}

/// Warns of each user who is denied login, after files were imported. The import has succeeded, so a failed query is only reported.
pub(super) async fn warn_of_restrictions(client: &Client) {
    match client.access().list_users(client.request(ListUsersRequest {})).await {
        Ok(answer) => {
            answer.into_inner().users.into_iter().for_each(|user| Listed::from(user).warn_of_restriction())
        }
        Err(status) => warn(format!("cannot check the users: {}; run 'pvecm user list'", status.message())),
    }
}

impl Action {
    /// Whether it may change something.
    pub(super) const fn may_change(&self) -> bool {
        !matches!(self, Self::List)
    }
}

pub(super) async fn run(action: Action, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let (name, role, password) = match action {
        Action::List => return list(client, out).await,
        Action::Remove { name } => {
            let request = client.request(DeleteUserRequest { name });
            client.access().delete_user(request).await?;
            return Ok(());
        }
        Action::Logout { name } => {
            let request = client.request(EndSessionsRequest { user: name.unwrap_or_default() });
            client.access().end_sessions(request).await?;
            return Ok(());
        }
        Action::Add { name, role } => (name, role.into(), password::read_new()?),
        Action::Passwd { name } => (name, Role::Unspecified, password::read_new()?),
        Action::Role { name, role } => (name, role.into(), String::new()),
    };
    let request = client.request(SetUserRequest { name, role: role.into(), password });
    let answer = client.access().set_user(request).await?.into_inner();
    let user = Listed::from(answer.user.unwrap_or_default());
    if !out.is_json() {
        if !user.restriction.is_empty() {
            user.warn_of_restriction();
        } else if user.enabled && user.has_password && user.role != "none" {
            note(format!("{} has the {} role and can log in on any node", user.name, user.role));
        } else {
            warn(format!("{} cannot log in; see 'pvecm user list'", user.name));
        }
        return Ok(());
    }
    out.answer(&user, String::new)
}

async fn list(client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let users = client.access().list_users(client.request(ListUsersRequest {})).await?.into_inner().users;
    let users: Vec<Listed> = users.into_iter().map(Listed::from).collect();
    let mut rows = Vec::new();
    for user in &users {
        let login = match (user.enabled, user.has_password) {
            (false, _) => "disabled",
            (true, _) if !user.restriction.is_empty() => "denied",
            (true, true) => "password",
            (true, false) => "no password",
        };
        rows.push(vec![user.name.clone(), user.role.to_owned(), login.to_owned(), user.comment.clone()]);
    }
    out.answer(&users, || tabulate(&["NAME", "ROLE", "LOGIN", "COMMENT"], rows))?;
    if !out.is_json() {
        users.iter().for_each(Listed::warn_of_restriction);
    }
    Ok(())
}
