//! `pct`: containers of this node. What is the same for both types of guests is in [`crate::qm`].

mod attach;
mod commands;
mod file_systems;
mod files;
mod new;
mod run;
mod volumes;

use clap::{Parser, Subcommand};

use crate::{
    global::Global,
    qm::{
        config, list, power,
        shared::{Guest, LockableGuest},
        snapshot,
    },
};

/// Manage the containers on this node.
///
/// A container is owned by the node that holds its configuration, /etc/pve/nodes/NODE/lxc/VMID.conf. Changing or starting a
/// container requires quorum; running containers keep running without it.
#[derive(Debug, Parser)]
#[command(
    name = "pct",
    version,
    disable_help_subcommand = true,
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
    /// List the containers on this node.
    ///
    /// Use `pvecm guests` to list the guests of the whole cluster.
    List,
    /// Show the status of a container.
    Status(list::StatusArgs),
    Create(new::CreateArgs),
    Restore(new::RestoreArgs),
    Clone(new::CloneArgs),
    /// Print the configuration of a container.
    Config(config::ConfigArgs),
    /// Show the configuration of a container with its pending changes.
    Pending(Guest),
    Set(commands::SetArgs),
    /// Turn a stopped container into a template, which can be cloned but not started.
    Template(Guest),
    /// Remove the lock of a container.
    ///
    /// Use this for a lock left behind by an interrupted task. Make sure that no task is still using the container.
    Unlock(Guest),
    /// Destroy a container and its volumes.
    Destroy {
        #[command(flatten)]
        args: config::DestroyArgs,
        /// Stop the container first if it is running
        #[arg(long)]
        force: bool,
    },
    /// Start a container.
    ///
    /// Requires quorum and the container's lease, which ensures that it runs on only one node.
    Start(power::StartArgs),
    /// Shut down a container and wait until it has stopped (--timeout, default 1m).
    Shutdown(power::ShutdownArgs),
    /// Stop a container immediately by killing all its processes. Works without quorum.
    Stop(LockableGuest),
    /// Shut down a container and start it again, which applies its pending changes (--timeout, default 1m).
    Reboot(Guest),
    /// Open a root shell in a running container.
    Enter(Guest),
    Exec(attach::ExecArgs),
    /// Connect to the login prompt of a running container. Press Ctrl-A, then Q, to exit.
    ///
    /// The setting cmode selects a free terminal (tty, the default), /dev/console (console) or a root shell (shell).
    Console(Guest),
    Push(files::PushArgs),
    Pull(files::PullArgs),
    /// Mount the volumes of a stopped container at /var/lib/lxc/ID/rootfs, and lock it.
    Mount(Guest),
    /// Unmount a container and unlock it.
    Unmount(Guest),
    /// Show the usage of a container's file systems.
    Df(Guest),
    Fstrim(file_systems::TrimArgs),
    Fsck(file_systems::CheckArgs),
    Rescan(crate::qm::rescan::RescanArgs),
    Resize(volumes::ResizeArgs),
    #[command(alias = "move_volume")]
    MoveVolume(volumes::MoveArgs),
    Snapshot(volumes::SnapshotArgs),
    /// List the snapshots of a guest.
    #[command(name = "listsnapshot")]
    ListSnapshots(Guest),
    #[command(name = "delsnapshot")]
    DeleteSnapshot(snapshot::DeleteArgs),
    Rollback(snapshot::RollbackArgs),
    Migrate(commands::MigrateArgs),
}
