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
pub(crate) mod list;
pub(crate) mod migrate;
pub(crate) mod pending;
pub(crate) mod power;
mod progress;
pub(crate) mod rescan;
mod restore;
mod run;
mod showcmd;
pub(crate) mod snapshot;
pub(crate) mod terminal;
mod unlink;

use std::{ffi::OsString, process::ExitCode};

use clap::{Parser, Subcommand};

use crate::{global::Global, program};

/// Runs `qm` with these arguments, the program's name first.
pub fn main(arguments: impl IntoIterator<Item = OsString>) -> ExitCode {
    program::main::<Cli>(arguments)
}

/// Manage VMs.
///
/// A VM is owned by the node that holds its configuration, /etc/pve/nodes/NODE/qemu-server/VMID.conf. Changing or starting a VM
/// requires quorum; running VMs keep running without it.
#[derive(Debug, Parser)]
#[command(
    name = "qm",
    version,
    arg_required_else_help = true,
    subcommand_required = true,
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
    Status(list::StatusArgs),
    Create(config::CreateArgs),
    Config(config::ConfigArgs),
    Pending(pending::PendingArgs),
    Set(config::SetArgs),
    Unlock(config::UnlockArgs),
    Destroy(config::DestroyArgs),
    Start(power::StartArgs),
    Shutdown(power::ShutdownArgs),
    Stop(power::StopArgs),
    Reboot(power::RebootArgs),
    Reset(power::ResetArgs),
    Wait(power::WaitArgs),
    Suspend(power::SuspendArgs),
    Resume(power::ResumeArgs),
    Monitor(power::MonitorArgs),
    Sendkey(power::SendkeyArgs),
    Showcmd(showcmd::ShowcmdArgs),
    Cloudinit(cloudinit::CloudinitArgs),
    Guest(guest::GuestArgs),
    /// Run a command of the guest agent; the same as `qm guest cmd`.
    Agent(guest::CmdArgs),
    Terminal(terminal::TerminalArgs),
    Clone(clone::CloneArgs),
    Template(clone::TemplateArgs),
    Disk(disk::DiskArgs),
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
    #[command(name = "listsnapshot")]
    ListSnapshots(snapshot::ListArgs),
    #[command(name = "delsnapshot")]
    DeleteSnapshot(snapshot::DeleteArgs),
    Rollback(snapshot::RollbackArgs),
    Migrate(migrate::MigrateArgs),
    Migrations(migrate::MigrationsArgs),
    MigrateWatch(migrate::WatchArgs),
    MigrateCancel(migrate::CancelArgs),
}
