//! The context of the operations on the cluster's membership: their locks and timeouts, beside the access to daemons and peers.

use std::{
    net::{Ipv4Addr, SocketAddr},
    ops::Deref,
    sync::Arc,
    time::{Duration, SystemTime},
};

use clusterd_base::NodeAccess;
use clusterd_notify::Notifier;
use quorate_client::{ConfigStore, unavailable};
use quorate_daemon::{Daemon, Failure, restart, telemetry::chain};
use quorate_pki::{
    ca::Subject,
    identity::{self, IdentityStore},
};
use quorate_proto::quorum::v1::{QuorumStatus, quorum_node::State};
use quorate_types::{Protocols, Reason};
use tokio::sync::{Mutex, MutexGuard, Notify};
use tokio_util::task::TaskTracker;
use tonic::Code;
use tracing::Instrument as _;

use crate::{
    checks::NOTHING_CHANGED,
    daemons::Daemons,
    error::{Context as _, Error, Result},
};

/// Timeouts of the life cycle operations.
#[derive(Debug, Clone, Copy)]
pub struct Timeouts {
    /// Until the ring has formed and is quorate; a ring re-forms within a few token timeouts. A slow link extends it.
    pub ring: Duration,
    /// Until the replica is in sync; 128 MiB take most of it. Together with `ring` it stays below the CLI's two minutes, so
    /// that the CLI shows the cause of a failure.
    pub sync: Duration,
    /// Connecting to a member, including the TLS handshake.
    pub dial: Duration,
    /// `AdmitNode`, `ConfirmNode` or `WithdrawNode` at a member.
    pub member: Duration,
    /// The promotion, including its retries.
    pub confirm: Duration,
    /// Until the supervisor has restarted a daemon that must reload.
    pub restart: Duration,
    /// Interval of retries and polls.
    pub pause: Duration,
    /// Waiting for a reply to a name or link probe. Zero disables the probes and the port checks.
    pub probe: Duration,
}

impl Default for Timeouts {
    fn default() -> Self {
        Self {
            ring: Duration::from_secs(30),
            sync: Duration::from_secs(45),
            dial: Duration::from_secs(5),
            member: Duration::from_secs(45),
            confirm: Duration::from_secs(30),
            restart: Duration::from_secs(10),
            pause: Duration::from_millis(100),
            probe: Duration::from_millis(500),
        }
    }
}

/// Parameters that only tests change.
#[derive(Debug, Clone, Copy)]
pub struct Settings {
    /// Timeouts.
    pub timeouts: Timeouts,
    /// Supported versions of the protocol between nodes.
    pub protocols: Protocols,
}

impl Default for Settings {
    fn default() -> Self {
        Self { timeouts: Timeouts::default(), protocols: Protocols::OURS }
    }
}

/// This node.
pub struct LocalNode {
    /// The part that the other crates of clusterd get.
    pub access: Arc<NodeAccess>,
    /// Queues and delivers notifications.
    pub notifier: Notifier,
    /// Timeouts.
    pub timeouts: Timeouts,
    /// Supported versions of the protocol between nodes.
    pub protocols: Protocols,
    /// Notified when clusterd writes or removes the local corosync.conf.
    pub conf_changed: Notify,
    /// Operations that the daemon waits for when it stops.
    pub tasks: TaskTracker,
    lifecycle_lock: Mutex<()>,
    /// Held by a life cycle operation or by a background pass.
    work_lock: Mutex<()>,
    /// Why `address` is the unspecified one.
    address_error: Option<String>,
}

impl Deref for LocalNode {
    type Target = NodeAccess;

    fn deref(&self) -> &NodeAccess {
        &self.access
    }
}

impl LocalNode {
    /// Resolves the node's address and opens its identity.
    ///
    /// # Errors
    /// If the address does not resolve, or the key or certificate is unusable.
    pub async fn open(daemon: &Daemon, settings: Settings) -> Result<Self, Failure> {
        let (root, name) = (daemon.root.clone(), daemon.node.name.clone());
        let resolved = daemon.node.resolve_address().await.map_err(|error| chain(&error));
        if let Err(error) = &resolved {
            tracing::error!(error, "starting without this node's address");
            tokio::spawn(restart::when_address_resolves(daemon.clone()));
        }
        let address = resolved.clone().unwrap_or(Ipv4Addr::UNSPECIFIED.into());
        let subject = Subject { name: name.clone(), addresses: vec![address] };
        let identity = IdentityStore::open(identity::directory(&root), &subject, SystemTime::now())?;
        let daemons = Daemons::new(&root);
        let store = ConfigStore::new(daemons.channel("configd")).with_error_hook({
            let root = root.clone();
            move |status| unavailable::explained(&root, "configd", status)
        });
        let notifier = Notifier::open(daemon, store.clone());
        let access = NodeAccess {
            root,
            name,
            address,
            gateway_port: daemon.node.gateway_port,
            daemons,
            store,
            identity,
            shutdown: daemon.shutdown.clone(),
            dial_timeout: settings.timeouts.dial,
        };
        Ok(Self {
            access: Arc::new(access),
            notifier,
            timeouts: settings.timeouts,
            protocols: settings.protocols,
            conf_changed: Notify::new(),
            tasks: TaskTracker::new(),
            lifecycle_lock: Mutex::new(()),
            work_lock: Mutex::new(()),
            address_error: resolved.err(),
        })
    }

    /// The subject of this node's certificate.
    #[must_use]
    pub fn subject(&self) -> Subject {
        Subject { name: self.name.clone(), addresses: vec![self.address] }
    }

    /// The gateway's `address:port`.
    #[must_use]
    pub fn gateway(&self) -> String {
        SocketAddr::new(self.address, self.gateway_port).to_string()
    }

    /// Checks that the node's address is known, before it is published or put in a certificate.
    ///
    /// # Errors
    /// FAILED_PRECONDITION with `ADDRESS_NOT_USABLE`.
    pub fn require_address(&self, what: &str) -> Result<()> {
        let Some(why) = &self.address_error else { return Ok(()) };
        let message = format!("{what}: {why}; {NOTHING_CHANGED}");
        Err(Error::precondition(Reason::AddressNotUsable, message))
    }

    /// Runs `work` to completion even if the caller disconnects.
    ///
    /// # Errors
    /// The error of `work`; INTERNAL if it panics.
    pub async fn detach<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        let finished = self.tasks.spawn(work.in_current_span()).await;
        finished.map_err(|_| Error::internal("the operation panicked; see the log of clusterd"))?
    }

    /// Takes the lock for a short background pass, unless an operation runs. Operations wait for the pass instead of failing.
    pub fn begin_pass(&self) -> Option<MutexGuard<'_, ()>> {
        self.work_lock.try_lock().ok()
    }

    /// Takes the lock that serializes changes of this node's own membership.
    ///
    /// # Errors
    /// ABORTED with `LIFE_CYCLE_BUSY`.
    pub async fn begin(&self, what: &str) -> Result<[MutexGuard<'_, ()>; 2]> {
        let operation = self.lifecycle_lock.try_lock().map_err(|_| {
            let message = format!("{what}: another create, join or separation is in progress on this node; retry when it has finished");
            Error::new(Code::Aborted, Reason::LifeCycleBusy, message).with("node", &self.name)
        })?;
        Ok([operation, self.work_lock.lock().await])
    }

    /// The votes, if this node is quorate.
    ///
    /// # Errors
    /// FAILED_PRECONDITION with `NOT_QUORATE` and the counts; UNAVAILABLE if quorumd is down.
    pub async fn require_quorum(&self, what: &str) -> Result<QuorumStatus> {
        let votes =
            self.daemons.quorum_status().await.context(format!("{what}: quorumd is not responding"))?;
        if votes.quorate { Ok(votes) } else { Err(not_quorate(what, &votes)) }
    }
}

fn not_quorate(what: &str, votes: &QuorumStatus) -> Error {
    let error = |message| Error::precondition(Reason::NotQuorate, message);
    if !votes.ring_present && !votes.reason.is_empty() {
        // The other nodes' state is unknown, so suggesting an override would be unsafe.
        return error(format!("{what}: no quorum: {}; {NOTHING_CHANGED}", votes.reason));
    }
    let missing: Vec<&str> = votes
        .nodes
        .iter()
        .filter(|node| node.state() != State::Member)
        .map(|node| node.name.as_str())
        .collect();
    let absent =
        if missing.is_empty() { String::new() } else { format!("; missing: {}", missing.join(", ")) };
    let message = format!(
        "{what}: no quorum: {} of {} expected votes are present, {} are needed{absent}; {NOTHING_CHANGED}{}",
        votes.total_votes,
        votes.expected_votes,
        votes.quorum,
        quorum_remedy(votes),
    );
    error(message)
        .with("votes", votes.total_votes)
        .with("expected_votes", votes.expected_votes)
        .with("quorum", votes.quorum)
        .with("missing", missing.join(","))
}

/// The end of a [`not_quorate`] message. While the QDevice client is in standby, quorumd appends the device's error to its reason,
/// and that error has the remedy: only quorumd knows whether an override should count on the server's vote.
fn quorum_remedy(votes: &QuorumStatus) -> String {
    match votes.device.as_ref().map(|device| device.error.as_str()) {
        Some(standby) if !standby.is_empty() && votes.reason.ends_with(standby) => format!("; {standby}"),
        _ => format!(
            ". Bring missing nodes back, or, if they are certainly powered off, run 'pvecm expected {}'",
            votes.total_votes.max(1)
        ),
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::quorum::v1::QuorumNode;

    use super::*;

    #[test]
    fn a_node_without_a_ring_is_told_why_and_never_to_override_votes() {
        let reason = "membershipd is not reachable: Connection refused".to_owned();
        let votes = QuorumStatus { expected_votes: 3, quorum: 2, reason, ..QuorumStatus::default() };
        let error = not_quorate("cannot issue a join token", &votes);
        assert!(error.message().contains("membershipd is not reachable"), "{error}");
        assert!(!error.message().contains("expected"), "{error}");
    }

    #[test]
    fn a_missing_quorum_is_told_with_votes_and_missing_nodes() {
        let node = |name: &str, state: State| QuorumNode {
            name: name.into(),
            state: state.into(),
            ..QuorumNode::default()
        };
        let votes = QuorumStatus {
            total_votes: 1,
            expected_votes: 3,
            quorum: 2,
            nodes: vec![node("n1", State::Member), node("n2", State::Dead), node("n3", State::Unseen)],
            ring_present: true,
            ..QuorumStatus::default()
        };

        let error = not_quorate("cannot remove node 'n2'", &votes);

        assert_eq!(
            (error.reason(), error.metadata("missing")),
            (Some(Reason::NotQuorate), Some("n2,n3".into()))
        );
        assert!(error.message().contains("1 of 3 expected votes are present, 2 are needed"));
    }
}
