//! Doing faults, and undoing them.

use std::fs;

use anyhow::Context as _;
use nix::{
    errno::Errno,
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use playground::{Error, Node, Playground};
use quorate_proto::migration::v1::{CancelRequest, migration_service_client::MigrationServiceClient};

use super::plan::{Fault, Side};

/// The network that carries the guests' data.
pub const DATA: u8 = 1;

/// The nodes of a migration, and its guest.
#[derive(Debug, Clone, Copy)]
pub struct Way<'a> {
    /// The nodes.
    pub playground: &'a Playground,
    /// Where the guest is.
    pub source: &'a Node,
    /// Where it goes.
    pub target: &'a Node,
    /// The guest.
    pub vmid: u32,
}

impl<'a> Way<'a> {
    fn node(&self, side: Side) -> &'a Node {
        if side == Side::Source { self.source } else { self.target }
    }

    /// Does it; what is not there needs not be killed.
    ///
    /// # Errors
    /// What stands in the way.
    pub async fn strike(&self, fault: &Fault) -> anyhow::Result<()> {
        match fault {
            Fault::Cancel => {
                let cancel = CancelRequest { vmid: self.vmid };
                // It may be over.
                let _ = MigrationServiceClient::new(self.source.gateway()).cancel(cancel).await;
            }
            Fault::KillQemu(side) => {
                if let Some(pid) = qemu(self.node(*side), self.vmid) {
                    signal(pid, Signal::SIGKILL)?;
                }
            }
            Fault::KillDaemon(side, daemon) => match self.node(*side).kill(Some(daemon)).await {
                Ok(()) | Err(Error::NotRunning { .. }) => {}
                Err(error) => return Err(error.into()),
            },
            Fault::PauseDaemon(side) => {
                if let Some(pid) = self.node(*side).pid("migrationd") {
                    signal(pid, Signal::SIGSTOP)?;
                }
            }
            Fault::CutData => self.playground.cut(DATA)?,
            Fault::CutOff(side) => {
                let name = self.node(*side).name();
                let others = self.playground.nodes().iter().map(Node::name).filter(|other| *other != name);
                let groups = format!("{name}/{}", others.collect::<Vec<_>>().join(","));
                self.playground.partition(&groups.parse()?)?;
            }
            Fault::KillNode(side) => self.node(*side).kill(None).await?,
            Fault::Lose => self.source.kill(None).await?,
        }
        Ok(())
    }

    /// Undoes it; a node that is lost stays lost.
    ///
    /// # Errors
    /// What stands in the way: a node that does not come up again is one.
    pub async fn mend(&self, fault: &Fault) -> anyhow::Result<()> {
        match fault {
            Fault::PauseDaemon(side) => {
                // Its supervisor may have killed it.
                if let Some(pid) = self.node(*side).pid("migrationd") {
                    signal(pid, Signal::SIGCONT)?;
                }
            }
            Fault::CutData | Fault::CutOff(_) => self.playground.heal()?,
            Fault::KillNode(side) => start(self.node(*side)).await?,
            Fault::Cancel | Fault::KillQemu(_) | Fault::KillDaemon(..) | Fault::Lose => {}
        }
        Ok(())
    }
}

/// Gives a node its power back.
///
/// # Errors
/// If it does not come up.
pub async fn start(node: &Node) -> anyhow::Result<()> {
    node.start().await.with_context(|| format!("{} does not come up", node.name()))
}

/// The process of a guest on a node, whether it runs or waits.
fn qemu(node: &Node, vmid: u32) -> Option<i32> {
    let directory = node.root().run_dir().join(format!("guests/{vmid}"));
    let pid: i32 = fs::read_to_string(directory.join("pid")).ok()?.trim().parse().ok()?;
    super::seen::is_guest(pid, &directory).then_some(pid)
}

fn signal(process: i32, signal: Signal) -> anyhow::Result<()> {
    match kill(Pid::from_raw(process), signal) {
        Ok(()) | Err(Errno::ESRCH) => Ok(()),
        Err(errno) => Err(errno).with_context(|| format!("cannot send {signal} to process {process}")),
    }
}
