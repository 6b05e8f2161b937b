//! `pct`: containers of this node. What is the same for both types of guests is in [`crate::qm`].

mod commands;
mod run;

use std::{ffi::OsString, process::ExitCode};

use clap::{Parser, Subcommand};

use crate::{global::Global, program};

/// Runs `pct` with these arguments, the program's name first.
pub fn main(arguments: impl IntoIterator<Item = OsString>) -> ExitCode {
    program::main::<Cli>(arguments)
}

/// Manage the containers on this node.
///
/// A container is owned by the node that holds its configuration, /etc/pve/nodes/NODE/lxc/VMID.conf. Changing or starting a
/// container requires quorum; running containers keep running without it.
#[derive(Debug, Parser)]
#[command(
    name = "pct",
    version,
    disable_help_subcommand = true,
    arg_required_else_help = true,
    subcommand_required = true,
    max_term_width = 100,
    after_long_help = "\
Examples:
  pct create 101 local:vztmpl/debian-12-standard_12.7-1_amd64.tar.zst --hostname web1 --rootfs local:8
  pct start 101
  pct migrate 101 hp2 --restart

With create and set, put global options such as -o json before the container ID.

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
    List(commands::ListArgs),
    Status(commands::StatusArgs),
    Create(commands::CreateArgs),
    Config(commands::ConfigArgs),
    Set(commands::SetArgs),
    Unlock(commands::UnlockArgs),
    Destroy(commands::DestroyArgs),
    Start(commands::StartArgs),
    Shutdown(commands::ShutdownArgs),
    Stop(commands::StopArgs),
    Migrate(commands::MigrateArgs),
}
