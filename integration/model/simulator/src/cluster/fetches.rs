//! Calls from a learner to a peer's configd, outside the ring. They may be slow, fail, or never be answered.

use std::time::Duration;

use bytes::Bytes;
use quorate_types::NodeId;

use super::{Cluster, Event};
use crate::{
    daemon::{Call, DaemonInput},
    fault::Daemon,
    rng::MILLION,
};

/// Longest time until a caller notices that its call failed, if it does.
const FAILURE_DELAY_MAX: Duration = Duration::from_secs(1);

impl Cluster {
    pub(super) fn fetch(&mut self, caller: NodeId, peer: NodeId, transfer: u64, request: Bytes) {
        let call = Call { caller, life: self.process(caller, Daemon::Config).life(), transfer };
        let now = self.now();
        match self.network.stream(now, caller, peer, request.len()).filter(|_| self.setup.direct_fetch) {
            Some(at) => self.queue.push(at, Event::Fetch { peer, call, request }),
            None => self.fail(call),
        }
    }

    pub(super) fn serve(&mut self, peer: NodeId, call: Call, request: Bytes) {
        if self.process(peer, Daemon::Config).is_running() {
            self.input(peer, Daemon::Config, DaemonInput::Serve(call, request));
        } else {
            self.fail(call);
        }
    }

    pub(super) fn respond(&mut self, peer: NodeId, call: Call, response: Option<Bytes>) {
        let now = self.now();
        match self.network.stream(now, peer, call.caller, response.as_ref().map_or(0, Bytes::len)) {
            Some(at) => self.queue.push(at, Event::Fetched { call, response }),
            None => self.fail(call),
        }
    }

    pub(super) fn fetched(&mut self, call: Call, response: Option<Bytes>) {
        if self.process(call.caller, Daemon::Config).life() == call.life {
            self.input(call.caller, Daemon::Config, DaemonInput::Fetched(call.transfer, response));
        }
    }

    fn fail(&mut self, call: Call) {
        if !self.setup.direct_fetch || self.rng.chance(MILLION / 2) {
            let at = self.now() + self.rng.span(Duration::from_micros(100), FAILURE_DELAY_MAX);
            self.queue.push(at, Event::Fetched { call, response: None });
        }
    }
}
