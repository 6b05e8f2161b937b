//! The QNetd server and the TCP connections to it. A link that is down delays segments; it neither loses nor reorders them.

use std::{collections::BTreeMap, time::Duration};

use quorate_types::NodeId;

use super::{Cluster, Event};
use crate::{
    daemon::{Core, DaemonInput},
    event::SimTime,
    fault::Daemon,
    qnetd::{Qnetd, Segment, Socket},
};

const LATENCY: Duration = Duration::from_millis(2);

#[derive(Debug)]
pub(super) enum DeviceEvent {
    ToServer(Socket, Segment),
    ToClient(Socket, Segment),
    Timer,
}

#[derive(Debug, Default)]
pub(super) struct Device {
    server: Option<Qnetd>,
    /// The nodes whose link is down, with the segments that wait for it.
    cut: BTreeMap<NodeId, Vec<DeviceEvent>>,
    wake_at: Option<SimTime>,
}

impl Cluster {
    /// Whether the expected votes are overridden at a node.
    #[must_use]
    pub fn is_overridden(&self, node: NodeId) -> bool {
        matches!(self.process(node, Daemon::Quorum).core(), Some(Core::Quorum(daemon)) if daemon.is_overridden())
    }

    pub(super) fn set_device_server(&mut self, is_up: bool) {
        if !is_up {
            for socket in self.device.server.take().iter().flat_map(Qnetd::sockets) {
                self.transmit(socket.0, DeviceEvent::ToClient(socket, Segment::Close));
            }
        } else if self.device.server.is_none() {
            self.device.server =
                self.setup.quorum.device.map(|algorithm| Qnetd::new(algorithm, self.nodes.len()));
        }
    }

    pub(super) fn set_device_link(&mut self, node: NodeId, is_up: bool) {
        if is_up {
            self.device.cut.remove(&node).into_iter().flatten().for_each(|event| self.transmit(node, event));
        } else {
            self.device.cut.entry(node).or_default();
        }
    }

    /// The kernel closes the connection of a quorumd that exits. After a power loss, nothing does.
    pub(super) fn close_device_socket(&mut self, node: NodeId) {
        if let Some(Core::Quorum(daemon)) = self.process(node, Daemon::Quorum).core()
            && let Some(number) = daemon.device_socket()
        {
            self.transmit(node, DeviceEvent::ToServer((node, number), Segment::Close));
        }
    }

    pub(super) fn transmit(&mut self, node: NodeId, event: DeviceEvent) {
        match self.device.cut.get_mut(&node) {
            Some(waiting) => waiting.push(event),
            None => self.queue.push(self.queue.now() + LATENCY, Event::Device(event)),
        }
    }

    pub(super) fn device_event(&mut self, event: DeviceEvent) {
        let now = self.now();
        match (event, &mut self.device.server) {
            (DeviceEvent::ToClient((node, number), segment), _) => {
                self.input(node, Daemon::Quorum, DaemonInput::Device(number, segment));
            }
            (DeviceEvent::ToServer(socket, segment), Some(server)) => server.receive(now, socket, segment),
            (DeviceEvent::ToServer(socket, _), None) => {
                self.transmit(socket.0, DeviceEvent::ToClient(socket, Segment::Close));
            }
            (DeviceEvent::Timer, server) => {
                self.device.wake_at.take_if(|at| *at <= now);
                server.iter_mut().for_each(|server| server.tick(now));
            }
        }
        let Some(server) = &mut self.device.server else { return };
        if let Some(due) = server.next_deadline().filter(|due| self.device.wake_at.is_none_or(|at| *due < at))
        {
            self.device.wake_at = Some(due);
            self.queue.push(due, Event::Device(DeviceEvent::Timer));
        }
        for (socket, segment) in std::mem::take(&mut server.outbox) {
            self.transmit(socket.0, DeviceEvent::ToClient(socket, segment));
        }
    }
}
