//! `pveum`: users, API tokens, second factors, groups, roles, ACL entries and pools.
//!
//! | file | holds |
//! |---|---|
//! | `user.rs` | `user`, `passwd` |
//! | `token.rs`, `tfa.rs` | `user token`, `user tfa` |
//! | `group.rs`, `role.rs`, `pool.rs`, `realm.rs` | `group`, `role`, `pool`, `realm` |
//! | `acl.rs` | `acl`, and the effective permissions |

mod acl;
mod group;
mod pool;
mod realm;
mod role;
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
    // The older names of commands.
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
        match self.command {
            Command::User(command) => user::run(command, client, out).await,
            Command::Passwd(args) => user::passwd(args, client).await,
            Command::Group(command) => group::run(command, client, out).await,
            Command::Role(command) => role::run(command, client, out).await,
            Command::Acl(command) => acl::run(command, client, out).await,
            Command::Pool(command) => pool::run(command, client, out).await,
            Command::Realm(command) => realm::run(command, client, out).await,
            Command::Useradd(args) => user::run(user::Command::Add(args), client, out).await,
            Command::Usermod(args) => user::run(user::Command::Modify(args), client, out).await,
            Command::Userdel(args) => user::run(user::Command::Delete(args), client, out).await,
            Command::Groupadd(args) => group::run(group::Command::Add(args), client, out).await,
            Command::Groupmod(args) => group::run(group::Command::Modify(args), client, out).await,
            Command::Groupdel(args) => group::run(group::Command::Delete(args), client, out).await,
            Command::Roleadd(args) => role::run(role::Command::Add(args), client, out).await,
            Command::Rolemod(args) => role::run(role::Command::Modify(args), client, out).await,
            Command::Roledel(args) => role::run(role::Command::Delete(args), client, out).await,
            Command::Aclmod(args) => acl::run(acl::Command::Modify(args), client, out).await,
            Command::Acldel(args) => acl::run(acl::Command::Delete(args), client, out).await,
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

/// Unix seconds; 0 if unset.
fn seconds(time: Option<prost_types::Timestamp>) -> i64 {
    time.map_or(0, |time| time.seconds)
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
            "pveum user list --noborder --noheader 1 -human-readable 0 --quiet 0",
            "pveum u l --fu --nob 1 --outp json-pretty",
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
