//! `qm`: virtual machines of this node.
//!
//! A file for each kind of command; `entries.rs` reads `--KEY VALUE`, which may be any key of a configuration.

pub(crate) mod clone;
mod cloudinit;
pub(crate) mod config;
pub(crate) mod disk;
pub(crate) mod entries;
mod follow;
mod guest;
mod import;
pub(crate) mod list;
pub(crate) mod migrate;
pub(crate) mod pending;
pub(crate) mod power;
mod progress;
pub(crate) mod rescan;
mod run;
pub(crate) mod shared;
mod showcmd;
pub(crate) mod snapshot;
pub(crate) mod terminal;
mod unlink;

use clap::{Parser, Subcommand};

use self::shared::{Guest, LockableGuest};
use crate::global::Global;

/// Manage VMs.
///
/// A VM is owned by the node that holds its configuration, /etc/pve/nodes/NODE/qemu-server/VMID.conf. Changing or starting a VM
/// requires quorum; running VMs keep running without it.
#[derive(Debug, Parser)]
#[command(
    name = "qm",
    version,
    max_term_width = 100,
    after_long_help = "\
Examples:
  qm create 100 --name web1 --memory 2048 --cores 2 --scsi0 local:32
  qm set 100 --onboot 1 --startup order=1,up=30
  qm start 100
  qm shutdown 100 --timeout 2m --forceStop

With create and set, put global options such as -o json before the VM ID.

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
    List(list::ListArgs),
    /// Show the status of a VM.
    Status(list::StatusArgs),
    Create(config::CreateArgs),
    /// Print the configuration of a VM.
    Config(config::ConfigArgs),
    /// Print the configuration of a VM with the changes that wait for its next start.
    ///
    /// Each line begins with cur (the current value), new (the pending value) or del (a pending removal).
    Pending(Guest),
    Set(config::SetArgs),
    /// Remove the lock of a VM.
    ///
    /// Use this for a lock left behind by an interrupted task. Make sure that no task is still using the VM.
    Unlock(Guest),
    /// Destroy a VM and the disks that it owns.
    Destroy(config::DestroyArgs),
    /// Start a VM.
    ///
    /// Requires quorum and the VM's lease, which ensures that it runs on only one node. QEMU may take 1 s per GiB, at least 30 s,
    /// and longer with passthrough or huge pages; --timeout extends that.
    Start {
        #[command(flatten)]
        args: power::StartArgs,
        /// Start with the CPUs paused; continue with `qm monitor ID cont`
        #[arg(long)]
        paused: bool,
    },
    /// Shut down a VM and wait until it has stopped (--timeout, default 1m).
    Shutdown(power::ShutdownArgs),
    /// Stop a VM immediately, like a power cut. Works without quorum.
    Stop(LockableGuest),
    /// Shut down a VM (--timeout, default 1m) and start it again with its pending changes.
    Reboot(Guest),
    /// Reset a VM, like pressing its reset button.
    Reset(LockableGuest),
    /// Wait until a VM has stopped (--timeout, default: no limit).
    Wait(Guest),
    /// Suspend a VM: pause its CPUs and keep its memory.
    Suspend(LockableGuest),
    /// Resume a suspended VM.
    Resume(LockableGuest),
    Monitor(power::MonitorArgs),
    Sendkey(power::SendkeyArgs),
    Showcmd(showcmd::ShowcmdArgs),
    #[command(subcommand)]
    Cloudinit(cloudinit::Command),
    #[command(subcommand)]
    Guest(guest::Command),
    /// Run a command of the guest agent; the same as `qm guest cmd`.
    Agent(guest::CmdArgs),
    Terminal(terminal::TerminalArgs),
    Clone(clone::CloneArgs),
    /// Convert a stopped VM into a template.
    ///
    /// A template never starts. Its disks become the read-only base images of its linked clones.
    Template(Guest),
    #[command(subcommand)]
    Disk(disk::DiskCommand),
    Importovf(import::ImportOvfArgs),
    Import(import::ImportArgs),
    /// Import a disk image; the same as `qm disk import`.
    Importdisk(disk::ImportArgs),
    /// Move a disk; the same as `qm disk move`.
    #[command(alias = "move_disk")]
    MoveDisk(disk::MoveArgs),
    /// Find volumes that no configuration names; the same as `qm disk rescan`.
    Rescan(rescan::RescanArgs),
    /// Grow a disk; the same as `qm disk resize`.
    Resize(disk::ResizeArgs),
    /// Detach or delete disks; the same as `qm disk unlink`.
    Unlink(unlink::UnlinkArgs),
    Snapshot(snapshot::SnapshotArgs),
    /// List the snapshots of a guest.
    #[command(name = "listsnapshot")]
    ListSnapshots(Guest),
    #[command(name = "delsnapshot")]
    DeleteSnapshot(snapshot::DeleteArgs),
    Rollback(snapshot::RollbackArgs),
    Migrate(migrate::MigrateArgs),
    /// List the running migrations of the cluster.
    Migrations,
    /// Follow a running migration from any node. Ctrl-C stops following but does not cancel it.
    MigrateWatch(Guest),
    /// Cancel a migration and keep the VM on its source node. A committed migration cannot be cancelled.
    MigrateCancel(Guest),
}
