//! A simulated host: a disk, a process that may be running or stopped, and its input and output queues.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use config_store_core::{Batch, Level, Loader, QuorumView, Replica, Settings, Space, State};
use quorate_types::NodeId;

use super::Event;

#[derive(Debug, Default)]
pub struct Machine {
    pub replica: Option<Replica>,
    /// The synced data.
    pub disk: BTreeMap<(Space, Bytes), Bytes>,
    /// Batches handed to the disk, not yet synced.
    pub storing: VecDeque<Batch>,
    /// Messages not yet in the ring's order.
    pub outgoing: VecDeque<Bytes>,
    /// Confirmation requests not yet submitted to the ring.
    pub confirmations: VecDeque<u64>,
    /// Point-to-point requests that have not reached their peer, with their transfer.
    pub fetches: VecDeque<(NodeId, u64, Bytes)>,
    /// Events that the ring delivered, not yet taken by the process.
    pub inbox: VecDeque<Event>,
    /// The number of the ring's events delivered so far.
    pub cursor: usize,
    /// The quorum service's view, not yet delivered.
    pub view: Option<QuorumView>,
    /// The process is stopped (`SIGSTOP`): it consumes no input, but remains a member.
    pub stopped: bool,
    /// The disk completes no batch.
    pub disk_hangs: bool,
    /// The process runs a version with an incompatible message format.
    pub upgraded: bool,
    /// The protocol level of its release; `None` means `Level::OURS`.
    pub level: Option<Level>,
}

impl Machine {
    pub fn is_running(&self) -> bool {
        self.replica.is_some()
    }

    pub fn state(&self) -> Option<State> {
        self.replica.as_ref().map(Replica::state)
    }

    pub fn start(&mut self, id: NodeId, incarnation: u64) {
        let mut loader = Loader::new();
        for ((space, key), value) in &self.disk {
            loader.add(*space, key, value.clone()).unwrap();
        }
        let image = loader.finish().expect("the disk is loadable after every batch");
        let settings =
            Settings { level: self.level.unwrap_or(Level::OURS), ..Settings::new(id, incarnation) };
        self.replica = Some(Replica::load(settings, image));
    }

    /// Terminates the process. The batch in flight is lost unless `keep`.
    pub fn stop(&mut self, keep: bool) {
        if keep {
            for batch in std::mem::take(&mut self.storing) {
                self.write(&batch);
            }
        }
        let disk = std::mem::take(&mut self.disk);
        *self = Self { disk, level: self.level, ..Self::default() };
    }

    pub fn write(&mut self, batch: &Batch) {
        for write in &batch.writes {
            let key = (write.space, write.key.clone());
            match &write.value {
                Some(value) => drop(self.disk.insert(key, value.clone())),
                None => drop(self.disk.remove(&key)),
            }
        }
    }
}
