//! `ha-manager`: guests that start again on another node when theirs dies.
//!
//! | file | holds |
//! |---|---|
//! | `status.rs` | `status` |
//! | `resources.rs` | `add`, `set`, `remove`, `config` |
//! | `groups.rs` | `groupadd`, `groupset`, `groupremove`, `groupconfig` |
//! | `rules.rs` | `rules` |
//! | `commands.rs` | `migrate`, `relocate`, `crm-command`; and what `qm` asks for |
//! | `arming.rs` | `crm-command disarm-ha`, `arm-ha` |
//! | `run.rs` | which command does what |

mod arming;
mod commands;
mod groups;
pub(crate) mod protection;
mod resources;
mod rules;
mod run;
mod status;

pub(crate) use commands::{
    is_managed, migrate_for_qm, note_comigrated, note_request, unless_queued, warn_of_unchecked,
};

use clap::{Parser, Subcommand};

use crate::global::Global;

/// Manage high availability (HA): guests that are restarted on another node when their node fails.
///
/// HA requires a cluster of three nodes, and guest disks that are on shared storage or replicated. Commands can be run on any node.
#[derive(Debug, Parser)]
#[command(
    name = "ha-manager",
    version,
    disable_help_subcommand = true,
    max_term_width = 100,
    after_long_help = "\
Examples:
  ha-manager add vm:100
  ha-manager status
  ha-manager set vm:100 --state stopped
  ha-manager migrate vm:100 hp2
  ha-manager rules add resource-affinity apart --resources vm:100,ct:101 --affinity negative
  ha-manager crm-command node-maintenance enable hp1

Exit status: 0 success, 255 any failure."
)]
pub(crate) struct Cli {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    command: Command,
}

/// The commands.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    Status(status::StatusArgs),
    /// List the HA resources and their settings.
    Config,
    Add(resources::AddArgs),
    Set(resources::SetArgs),
    Remove(resources::RemoveArgs),
    /// List the HA groups.
    Groupconfig,
    Groupadd(groups::SetArgs),
    Groupset(groups::SetArgs),
    Groupremove(groups::RemoveArgs),
    #[command(subcommand)]
    Rules(rules::Command),
    Migrate(commands::MoveArgs),
    Relocate(commands::MoveArgs),
    #[command(subcommand, name = "crm-command")]
    Crm(commands::Crm),
}
