//! The quorum device of this node: the QNetd client and its connection.
//!
//! | file | holds |
//! |---|---|
//! | `connection.rs` | one connection to the server: bytes in, bytes out, TLS on demand |
//! | `standby.rs` | why a node that may have missed writes does not connect |
//! | `tls.rs` | the certificates, and whom to trust |
//! | `view.rs` | the device's status in the API |

mod connection;
mod standby;
mod tls;
mod view;

use std::{
    collections::BTreeSet,
    future,
    time::{Duration, Instant},
};

use quorate_daemon::Root;
use quorate_types::RingId;
use quorum_core::{DeviceVote, Status};

use crate::config::{Cluster, Role};
pub(crate) use connection::Event;
use connection::{Connection, has_identity};
use standby::Poller;
pub(crate) use view::{column, device_status};

/// The device, if one is configured.
#[derive(Debug)]
pub(crate) struct Device {
    client: qdevice_core::Client,
    connection: Option<Connection>,
    /// Present while standby depends on the local replica's last writers.
    poller: Option<Poller>,
    /// Why the client is in standby; empty if it is not.
    standby_reason: String,
    root: Root,
    /// Added to the numbers of tenures, so that they differ from those of earlier clients and processes.
    tenure_base: u64,
}

/// The QNetd server's vote for a ring.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RingVote {
    pub(crate) ring: RingId,
    pub(crate) vote: DeviceVote,
}

impl Device {
    /// The device that corosync.conf names.
    pub(crate) fn of(role: &Role, root: &Root) -> Option<Self> {
        let Role::Node(cluster) = role else { return None };
        let client = qdevice_core::Client::new(config(cluster)?);
        let started = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
        let tenure_base = u64::try_from(started.as_micros()).unwrap_or_default();
        let (root, standby_reason) = (root.clone(), String::new());
        Some(Self { client, connection: None, poller: None, standby_reason, root, tenure_base })
    }

    /// Applies another corosync.conf to a device that stays.
    pub(crate) fn reconfigure(&mut self, cluster: &Cluster) {
        if let Some(config) = config(cluster) {
            self.handle(qdevice_core::Input::Reconfigure(config));
        }
    }

    pub(crate) fn handle(&mut self, input: qdevice_core::Input) {
        self.client.handle_input(Instant::now(), input);
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.client.next_deadline()
    }

    /// Enters or leaves standby. Returns whether [`Self::standby_reason`] has changed.
    pub(crate) fn follow_standby(&mut self, cluster: &Cluster, status: &Status, is_overridden: bool) -> bool {
        let configured = cluster.conf.nodes.iter().map(|node| (node.id, node.votes)).collect();
        let depends_on_writers = !is_overridden
            && self.client.tenure().is_none()
            && !status.awaited_writers(&configured, &BTreeSet::new()).is_empty()
            && has_identity(&self.root);
        let mut reason = String::new();
        if depends_on_writers {
            let findings = self.poller.get_or_insert_with(|| Poller::start(self.root.clone())).findings();
            let awaited =
                status.awaited_writers(&configured, &findings.last_writers.clone().unwrap_or_default());
            if !awaited.is_empty() {
                reason = findings.explain(cluster, &awaited, status);
            }
        } else {
            self.poller = None;
        }
        self.handle(qdevice_core::Input::Standby(!reason.is_empty()));
        if self.client.summary().state != qdevice_core::State::Standby {
            reason.clear();
        }
        std::mem::replace(&mut self.standby_reason, reason) != self.standby_reason
    }

    /// Why the client is in standby, with the remedy; `None` if it is not.
    pub(crate) fn standby_reason(&self) -> Option<&str> {
        (!self.standby_reason.is_empty()).then_some(self.standby_reason.as_str())
    }

    /// The next event of the connection, or `None` when [`Self::follow_standby`] has new findings.
    pub(crate) async fn next_event(&mut self) -> Option<Event> {
        let event = async {
            match &mut self.connection {
                Some(connection) => connection.next_event().await,
                None => future::pending().await,
            }
        };
        let findings = async {
            match &mut self.poller {
                Some(poller) => poller.changed().await,
                None => future::pending().await,
            }
        };
        tokio::select! {
            event = event => Some(event),
            () = findings => None,
        }
    }

    pub(crate) fn handle_event(&mut self, event: Event) {
        let input = match event {
            Event::Connected => qdevice_core::Input::Connected,
            Event::Secured => qdevice_core::Input::Secured,
            Event::Received(bytes) => qdevice_core::Input::Received(bytes),
            Event::Closed(reason) => {
                self.connection = None;
                qdevice_core::Input::Closed { reason }
            }
        };
        self.handle(input);
    }

    /// Executes the client's outputs up to the next vote, which the driver must apply before the rest.
    pub(crate) fn poll_vote(&mut self) -> Option<RingVote> {
        while let Some(output) = self.client.poll_output() {
            match output {
                qdevice_core::Output::Vote { ring, vote } => {
                    return Some(RingVote { ring, vote });
                }
                qdevice_core::Output::Connect { host, port } => {
                    self.connection = Some(Connection::open(host, port, self.root.clone()));
                }
                qdevice_core::Output::StartTls => self.command(connection::Command::StartTls),
                qdevice_core::Output::Send(bytes) => self.command(connection::Command::Send(bytes)),
                qdevice_core::Output::Close => self.connection = None,
            }
        }
        None
    }

    fn command(&mut self, command: connection::Command) {
        let is_taken = self.connection.as_ref().is_some_and(|connection| connection.command(command));
        if !is_taken && self.connection.take().is_some() {
            let reason = "the quorum device is not reading its connection".to_owned();
            self.handle(qdevice_core::Input::Closed { reason });
        }
    }
}

/// The client's configuration; `None` without a device of model net.
fn config(cluster: &Cluster) -> Option<qdevice_core::Config> {
    let conf = &cluster.conf;
    let device = conf.quorum.device.as_ref()?;
    let net = device.net.as_ref()?;
    // Source: corosync-qdevice(8), `connect_timeout`; observed for the heartbeat.
    let most = Duration::from_millis(u64::from(device.timeout) * 4 / 5);
    let connect_timeout = net.connect_timeout.map_or(most, |timeout| Duration::from_millis(timeout.into()));
    Some(qdevice_core::Config {
        cluster: conf.totem.cluster_name.to_string(),
        me: cluster.me,
        host: net.host.clone(),
        port: net.port,
        encryption: net.tls,
        algorithm: net.algorithm,
        tie_breaker: net.tie_breaker,
        keep_active_partition: net.keep_active_partition,
        heartbeat: most,
        connect_timeout,
        nodes: conf.nodes.iter().map(|node| node.id).collect(),
        config_version: conf.totem.config_version,
    })
}
