//! `pct`: containers of this node. What is the same for both types of guests is in [`crate::qm`].

mod attach;
mod commands;
mod file_systems;
mod files;
mod new;
mod run;
mod volumes;

use std::{ffi::OsString, process::ExitCode};

use clap::{Parser, Subcommand};

use crate::{global::Global, program, qm::snapshot};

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
  pct exec 101 -- apt-get update
  pct migrate 101 hp2 --restart

With create, restore, set and exec, put global options such as -o json before the container ID.

Exit status: 0 success, 255 any failure; exec and enter return the status of their command."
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
    Create(new::CreateArgs),
    Restore(new::RestoreArgs),
    Clone(new::CloneArgs),
    Config(commands::ConfigArgs),
    Pending(commands::PendingArgs),
    Set(commands::SetArgs),
    Template(commands::TemplateArgs),
    Unlock(commands::UnlockArgs),
    Destroy(commands::DestroyArgs),
    Start(commands::StartArgs),
    Shutdown(commands::ShutdownArgs),
    Stop(commands::StopArgs),
    Reboot(commands::RebootArgs),
    Enter(attach::EnterArgs),
    Exec(attach::ExecArgs),
    Console(attach::ConsoleArgs),
    Push(files::PushArgs),
    Pull(files::PullArgs),
    /// Mount the volumes of a stopped container at /var/lib/lxc/ID/rootfs, and lock it.
    Mount(file_systems::ContainerArgs),
    /// Unmount a container and unlock it.
    Unmount(file_systems::ContainerArgs),
    /// Show the usage of a container's file systems.
    Df(file_systems::ContainerArgs),
    Fstrim(file_systems::TrimArgs),
    Fsck(file_systems::CheckArgs),
    Rescan(crate::qm::rescan::RescanArgs),
    Resize(volumes::ResizeArgs),
    #[command(alias = "move_volume")]
    MoveVolume(volumes::MoveArgs),
    Snapshot(volumes::SnapshotArgs),
    #[command(name = "listsnapshot")]
    ListSnapshots(snapshot::ListArgs),
    #[command(name = "delsnapshot")]
    DeleteSnapshot(snapshot::DeleteArgs),
    Rollback(snapshot::RollbackArgs),
    Migrate(commands::MigrateArgs),
}
