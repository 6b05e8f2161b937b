//! `pveum user` and `pveum passwd`.

use clap::{Args, Subcommand, builder::BoolishValueParser};
use quorate_proto::access::v1 as api;
use serde_json::json;

use super::{acl, expiry, items, seconds, tfa, token, users};
use crate::{
    client::Client,
    error::Error,
    output::{Output, note, printable, warn},
    password,
};

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List the users
    List {
        /// Show only enabled, or only disabled users
        #[arg(long, value_name = "0|1", value_parser = BoolishValueParser::new(), require_equals = true, num_args = 0..=1, default_missing_value = "1")]
        enabled: Option<bool>,
        /// Also show the API tokens
        #[arg(long)]
        full: bool,
    },
    /// Add a user
    Add(Add),
    /// Change a user
    Modify(Modify),
    /// Delete a user with its tokens, second factors and ACL entries
    Delete(Id),
    /// Show the effective privileges of a user or token
    Permissions {
        /// User name or token ID [default: root@pam]
        userid: Option<String>,
        /// Show only this path
        #[arg(long)]
        path: Option<String>,
    },
    /// Manage API tokens
    #[command(subcommand)]
    Token(token::Command),
    /// Manage second factors
    #[command(subcommand)]
    Tfa(tfa::Command),
}

#[derive(Debug, Args)]
pub(super) struct Id {
    /// User name, such as alice@pve or alice@example.org@pve
    pub(super) userid: String,
}

#[derive(Debug, Args)]
struct Profile {
    /// Whether the account is enabled
    #[arg(long, value_name = "0|1", value_parser = BoolishValueParser::new(), require_equals = true, num_args = 0..=1, default_missing_value = "1")]
    enable: Option<bool>,
    /// Expiry in Unix seconds; 0 means never
    #[arg(long, value_name = "SECONDS")]
    expire: Option<u32>,
    /// First name
    #[arg(long)]
    firstname: Option<String>,
    /// Last name
    #[arg(long)]
    lastname: Option<String>,
    /// E-mail address
    #[arg(long)]
    email: Option<String>,
    /// Free text
    #[arg(long)]
    comment: Option<String>,
    /// The user's groups, separated by commas
    #[arg(long)]
    groups: Vec<String>,
}

#[derive(Debug, Args)]
pub(super) struct Add {
    #[command(flatten)]
    id: Id,
    #[command(flatten)]
    profile: Profile,
    /// Initial password; without a value it is prompted for or read from standard input
    #[arg(long, num_args = 0..=1, default_missing_value = "")]
    password: Option<String>,
}

#[derive(Debug, Args)]
pub(super) struct Modify {
    #[command(flatten)]
    id: Id,
    #[command(flatten)]
    profile: Profile,
    /// Add the groups to the current ones
    #[arg(long, requires = "groups")]
    append: bool,
}

#[derive(Debug, Args)]
pub(super) struct Passwd {
    #[command(flatten)]
    id: Id,
    /// Remove the password instead
    #[arg(long)]
    delete: bool,
}

impl From<Profile> for api::UserSettings {
    fn from(profile: Profile) -> Self {
        Self {
            enabled: profile.enable,
            expires: expiry(profile.expire),
            first_name: profile.firstname,
            last_name: profile.lastname,
            email: profile.email,
            comment: profile.comment,
            groups: (!profile.groups.is_empty()).then(|| api::Names { names: items(&profile.groups) }),
        }
    }
}

pub(super) async fn run(command: Command, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    match command {
        Command::List { enabled, full } => list(enabled, full, client, out).await,
        Command::Add(Add { id, profile, password }) => {
            let password = if password.as_deref() == Some("") {
                password::read_new()?
            } else {
                password.unwrap_or_default()
            };
            let request =
                api::CreateUserRequest { user: id.userid.clone(), settings: Some(profile.into()), password };
            users(client).create_user(client.with_new_deadline().request(request)).await?;
            if let Some(name) = id.userid.strip_suffix("@pam") {
                note(format!(
                    "'{name}' needs an account on each node's host, both to log in and for its API tokens"
                ));
            }
            Ok(())
        }
        Command::Modify(Modify { id, profile, append }) => {
            let request = api::UpdateUserRequest {
                user: id.userid,
                settings: Some(profile.into()),
                append_groups: append,
            };
            users(client).update_user(client.request(request)).await?;
            Ok(())
        }
        Command::Delete(Id { userid: user }) => {
            users(client).delete_user(client.request(api::DeleteUserRequest { user })).await?;
            Ok(())
        }
        Command::Permissions { userid, path } => {
            acl::effective(userid.unwrap_or_default(), path, client, out).await
        }
        Command::Token(command) => token::run(command, client, out).await,
        Command::Tfa(command) => tfa::run(command, client, out).await,
    }
}

async fn list(enabled: Option<bool>, full: bool, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let mut all =
        users(client).list_users(client.request(api::ListUsersRequest::default())).await?.into_inner().users;
    all.retain(|user| enabled.is_none_or(|enabled| user.enabled == enabled));
    let rows = all.iter().map(|user| {
        let mut row = json!({
            "userid": user.id, "enable": u8::from(user.enabled), "expire": seconds(user.expires),
            "firstname": user.first_name, "lastname": user.last_name, "email": user.email, "comment": user.comment,
            "groups": user.groups.join(","), "realm-type": if user.realm_type.is_empty() { user.id.rsplit('@').next() } else { Some(user.realm_type.as_str()) },
        });
        if full {
            row["tokens"] = user.tokens.iter().map(token::row).collect();
        }
        row
    });
    let keys = if full {
        "userid comment email enable expire firstname groups lastname realm-type tokens"
    } else {
        "userid comment email enable expire firstname groups lastname realm-type"
    };
    out.list(keys, rows)?;
    for user in all.iter().filter(|user| !user.restriction.is_empty()) {
        warn(printable(&format!("{} cannot log in: {}", user.id, user.restriction)));
    }
    Ok(())
}

pub(super) async fn passwd(args: Passwd, client: &Client) -> Result<(), Error> {
    let password = if args.delete { String::new() } else { password::read_new()? };
    let request =
        api::SetPasswordRequest { user: args.id.userid, password, remove: args.delete, ..Default::default() };
    users(client).set_password(client.with_new_deadline().request(request)).await?;
    Ok(())
}
