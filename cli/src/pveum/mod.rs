//! `pveum`: users, API tokens, second factors, groups, roles, ACL entries and pools.
//!
//! | file | holds |
//! |---|---|
//! | `user.rs` | `user`, `passwd` |
//! | `token.rs`, `tfa.rs` | `user token`, `user tfa` |
//! | `group.rs`, `role.rs`, `pool.rs`, `realm.rs` | `group`, `role`, `pool`, `realm` |
//! | `acl.rs` | `acl`, and the effective permissions |
//! | `table.rs` | lists as text or JSON, with the keys of Proxmox VE |

mod acl;
mod group;
mod pool;
mod realm;
mod role;
mod table;
mod tfa;
mod token;
mod user;

use clap::{Parser, Subcommand};
use quorate_daemon::client::DaemonChannel;
use quorate_formats::syntax::text;
use quorate_proto::access::v1::{
    permission_service_client::PermissionServiceClient, user_service_client::UserServiceClient,
};

use crate::{client::Client, error::Error, global::Global, output::Output, program::Program};

/// Largest response, in bytes.
const RESPONSE_MAX: usize = 64 << 20;

/// Manage users, API tokens, groups, roles, pools and permissions.
///
/// Changes require quorum, and take effect on all nodes at once.
#[derive(Debug, Parser)]
#[command(
    name = "pveum",
    version,
    disable_help_subcommand = true,
    arg_required_else_help = true,
    subcommand_required = true,
    max_term_width = 100,
    after_long_help = "\
Examples:
  pveum user add alice@pve --password
  pveum pool add dev
  pveum acl modify /pool/dev --users alice@pve --roles PVEVMAdmin
  pveum user token add alice@pve ci --privsep 0
  pveum user permissions alice@pve

Exit status: 0 success, 255 any failure."
)]
pub(crate) struct Cli {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Manage users, their API tokens and their second factors
    #[command(subcommand)]
    User(user::Command),
    /// Set a user's password, which is prompted for or read from standard input
    Passwd(user::Passwd),
    /// Manage groups of users
    #[command(subcommand)]
    Group(group::Command),
    /// Manage roles, which are sets of privileges
    #[command(subcommand)]
    Role(role::Command),
    /// Grant and withdraw roles on paths
    #[command(subcommand)]
    Acl(acl::Command),
    /// Manage pools of guests and storages
    #[command(subcommand)]
    Pool(pool::Command),
    /// Manage the realms that authenticate users
    #[command(subcommand)]
    Realm(realm::Command),
    #[command(flatten)]
    Alias(Alias),
}

/// The older names of commands.
#[derive(Debug, Subcommand)]
enum Alias {
    /// Same as 'user add'
    Useradd(user::Add),
    /// Same as 'user modify'
    Usermod(user::Modify),
    /// Same as 'user delete'
    Userdel(user::Id),
    /// Same as 'group add'
    Groupadd(group::Settings),
    /// Same as 'group modify'
    Groupmod(group::Settings),
    /// Same as 'group delete'
    Groupdel(group::Id),
    /// Same as 'role add'
    Roleadd(role::Add),
    /// Same as 'role modify'
    Rolemod(role::Modify),
    /// Same as 'role delete'
    Roledel(role::Id),
    /// Same as 'acl modify'
    Aclmod(acl::Entries),
    /// Same as 'acl delete'
    Acldel(acl::Entries),
}

impl From<Alias> for Command {
    fn from(alias: Alias) -> Self {
        match alias {
            Alias::Useradd(args) => Self::User(user::Command::Add(args)),
            Alias::Usermod(args) => Self::User(user::Command::Modify(args)),
            Alias::Userdel(args) => Self::User(user::Command::Delete(args)),
            Alias::Groupadd(args) => Self::Group(group::Command::Add(args)),
            Alias::Groupmod(args) => Self::Group(group::Command::Modify(args)),
            Alias::Groupdel(args) => Self::Group(group::Command::Delete(args)),
            Alias::Roleadd(args) => Self::Role(role::Command::Add(args)),
            Alias::Rolemod(args) => Self::Role(role::Command::Modify(args)),
            Alias::Roledel(args) => Self::Role(role::Command::Delete(args)),
            Alias::Aclmod(args) => Self::Acl(acl::Command::Modify(args)),
            Alias::Acldel(args) => Self::Acl(acl::Command::Delete(args)),
        }
    }
}

impl Program for Cli {
    fn global(&self) -> &Global {
        &self.global
    }

    fn may_change(&self) -> bool {
        use user::Command::{List, Permissions, Tfa, Token};
        !matches!(
            self.command,
            Command::User(
                List { .. }
                    | Permissions { .. }
                    | Token(token::Command::List(_) | token::Command::Permissions { .. })
                    | Tfa(tfa::Command::List { .. })
            ) | Command::Group(group::Command::List)
                | Command::Role(role::Command::List)
                | Command::Acl(acl::Command::List)
                | Command::Pool(pool::Command::List { .. })
                | Command::Realm(realm::Command::List | realm::Command::Sync { dry_run: true, .. })
        )
    }

    async fn call(self, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
        let mut command = self.command;
        loop {
            match command {
                Command::Alias(alias) => {
                    command = alias.into();
                    continue;
                }
                Command::User(command) => user::run(command, client, out).await?,
                Command::Passwd(args) => user::passwd(args, client).await?,
                Command::Group(command) => group::run(command, client, out).await?,
                Command::Role(command) => role::run(command, client, out).await?,
                Command::Acl(command) => acl::run(command, client, out).await?,
                Command::Pool(command) => pool::run(command, client, out).await?,
                Command::Realm(command) => realm::run(command, client, out).await?,
            }
            return Ok(());
        }
    }
}

fn users(client: &Client) -> UserServiceClient<DaemonChannel> {
    UserServiceClient::new(client.channel()).max_decoding_message_size(RESPONSE_MAX)
}

fn permissions(client: &Client) -> PermissionServiceClient<DaemonChannel> {
    PermissionServiceClient::new(client.channel()).max_decoding_message_size(RESPONSE_MAX)
}

/// The items of a repeatable option whose values are lists.
fn items(values: &[String]) -> Vec<String> {
    values.iter().flat_map(|value| text::list(value)).map(str::to_owned).collect()
}

fn expiry(seconds: Option<u32>) -> Option<prost_types::Timestamp> {
    seconds.map(|seconds| prost_types::Timestamp { seconds: seconds.into(), nanos: 0 })
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn the_spellings_of_tutorials_are_understood() {
        Cli::command().debug_assert();
        for line in [
            "pveum useradd a@pve -comment x -password -groups a,b -enable 0",
            "pveum aclmod / -user a@pve -role PVEAuditor -propagate 0",
            "pveum acl modify /vms -token a@pve!t -group g --roles A,B",
            "pveum user token add a@pve t --privsep=0 --output-format json",
            "pveum user token remove a@pve t",
            "pveum realm add corp -type ldap --base_dn dc=a --verify 0 --password --check-connection 1",
            "pveum realm add sso --type openid --issuer-url https://a --autocreate --default 1",
            "pveum realm sync corp --dry-run 0 --enable-new=0 --remove-vanished acl;entry",
            "pveum roleadd R -privs VM.Audit",
            "pveum pool modify p --vms 100,101 --allow-move 1",
            "pveum user mod a@pve -group g -append 1",
        ] {
            let arguments = crate::program::normalised::<Cli>(line.split(' ').map(OsString::from)).unwrap();
            Cli::try_parse_from(arguments).unwrap();
        }
    }
}
