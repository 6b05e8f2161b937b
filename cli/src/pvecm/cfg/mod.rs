//! `pvecm cfg`: the config store (`/etc/pve`).

mod activate;
pub(super) mod backup;
mod conf_outcome;
mod conflicts;
mod diff;
mod entry;
mod export;
mod get;
mod history;
mod import;
mod ls;
pub(super) mod merge;
mod mkdir;
mod mv;
mod plan;
mod put;
mod restore;
mod rm;
mod rollback;
mod status;
mod upload;
mod version;
mod watch;

use clap::Subcommand;

use crate::{client::Client, error::Error, output::Output};

/// Read, write and watch the config store, the files in /etc/pve that all nodes share.
///
/// Reads work without quorum. A write requires quorum, and is acknowledged once members with a majority of the votes
/// have it on disk. Paths are relative to /etc/pve: datacenter.cfg, nodes/hp1/qemu-server/100.conf.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "\
Examples:
  pvecm cfg ls
  pvecm cfg get datacenter.cfg
  pvecm cfg put datacenter.cfg FILE
  pvecm cfg watch nodes/hp1
  pvecm cfg history datacenter.cfg
  pvecm cfg backup /root/config.tar")]
pub(crate) enum Action {
    Get(get::Args),
    Put(put::Args),
    Ls(ls::Args),
    Mkdir(mkdir::Args),
    Mv(mv::Args),
    Rm(rm::Args),
    Watch(watch::Args),
    Status(status::Args),
    History(history::Args),
    Diff(diff::Args),
    Rollback(rollback::Args),
    Backup(backup::Args),
    Restore(restore::Args),
    Import(import::Args),
    Activate(activate::Args),
    Export(export::Args),
    Conflicts(conflicts::Args),
}

impl Action {
    /// Whether the command may change the config store.
    pub(super) const fn may_change(&self) -> bool {
        match self {
            Self::Put(_) | Self::Mkdir(_) | Self::Mv(_) | Self::Rm(_) | Self::Rollback(_) => true,
            Self::Restore(args) => !args.options.dry_run,
            Self::Import(args) => !args.options.dry_run,
            Self::Conflicts(args) => args.may_change(),
            Self::Activate(args) => !args.dry_run,
            _ => false,
        }
    }
}

pub(super) async fn run(action: Action, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    match action {
        Action::Get(args) => get::run(args, client, out).await,
        Action::Put(args) => put::run(args, client, out).await,
        Action::Ls(args) => ls::run(args, client, out).await,
        Action::Mkdir(args) => mkdir::run(args, client, out).await,
        Action::Mv(args) => mv::run(args, client, out).await,
        Action::Rm(args) => rm::run(args, client, out).await,
        Action::Watch(args) => watch::run(args, client, out).await,
        Action::Status(args) => status::run(&args, client, out).await,
        Action::History(args) => history::run(args, client, out).await,
        Action::Diff(args) => diff::run(args, client, out).await,
        Action::Rollback(args) => rollback::run(args, client, out).await,
        Action::Backup(args) => backup::run(args, client, out).await,
        Action::Restore(args) => restore::run(args, client, out).await,
        Action::Import(args) => import::run(args, client, out).await,
        Action::Activate(args) => activate::run(args, client, out).await,
        Action::Export(args) => export::run(args, client, out).await,
        Action::Conflicts(args) => conflicts::run(args, client, out).await,
    }
}
