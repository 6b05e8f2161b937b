//! The driver of the lease: connects it to the process group, quorumd and the kernel.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    io,
    time::Duration,
};

use bytes::Bytes;
use floating_core::{Fitness, Input, Lease, Message, Offer, Output, Quorum, Ring};
use quorate_client::Priority;
use quorate_daemon::{
    backoff::Backoff,
    clock::{self, since_boot},
};
use quorate_formats::floating_address::FloatingAddress;
use quorate_proto::{
    config::v1::get_status_response::State as StoreState,
    membership::v1::{
        Delivery, GroupEvent, GroupRequest,
        group_event::Event,
        group_request::{Join, Multicast, Request},
        watch_configurations_response::Kind,
    },
    quorum::v1::{QuorumStatus, quorum_node::State},
    types::v1::RingId,
};
use tokio::{
    sync::{mpsc, watch},
    task::{JoinSet, spawn_blocking},
    time::{sleep, timeout},
};
use tokio_stream::wrappers::ReceiverStream;

use super::{
    Floating, Setting,
    fitness::{self, Assessment},
    host::Placement,
    neighbours,
};
use crate::LocalNode;

const GROUP: &str = "quorate_floating_address";
/// Messages that may wait for membershipd. If it takes none, the connection is dropped.
const BACKLOG: usize = 256;
/// Pauses between announcements, in milliseconds; the last one repeats.
const ANNOUNCEMENTS: [u64; 5] = [300, 700, 2000, 5000, 30_000];
/// How long the node is unfit after the kernel has rejected the address.
const PENALTY: Duration = Duration::from_secs(10);
/// How long a stopping node waits until the others have its release and handover.
const FAREWELL: Duration = Duration::from_secs(1);
/// How long a hung configd may delay a renewal.
const STORE_TIMEOUT: Duration = Duration::from_millis(500);

/// Runs one session for each choice of addresses and interface, until the shutdown.
pub(super) async fn run_all(floating: &Floating, mut settings: watch::Receiver<Setting>) {
    let (node, mut backoff) = (&floating.node, Backoff::new());
    loop {
        let configured = async { settings.wait_for(Option::is_some).await.ok().and_then(|it| it.clone()) };
        let Some(Some(setting)) = node.shutdown.run_until_cancelled(configured).await else { return };
        if let Some(Ok(ring)) = node.shutdown.run_until_cancelled(node.daemons.ring_status()).await
            && ring.node_id != 0
        {
            run(floating, ring.node_id, &setting, settings.clone()).await;
        }
        if !backoff.wait(&node.shutdown).await {
            return;
        }
    }
}

async fn run(
    floating: &Floating,
    id: u32,
    setting: &FloatingAddress,
    mut settings: watch::Receiver<Setting>,
) {
    let (node, current) = (&floating.node, settings.clone());
    let (events, inbox) = mpsc::channel(BACKLOG);
    let (probes, probing) = watch::channel(false);
    let starting = Assessment { reason: "it is starting".to_owned(), ..Assessment::default() };
    let (assessed, assessments) = watch::channel(starting);
    let mut session = Session {
        floating,
        id,
        lease: Lease::new(id),
        inbox,
        assessments,
        probes,
        is_overridden: false,
        group: None,
        last_sent: None,
        queries: JoinSet::new(),
        installed: Vec::new(),
        held_since: None,
        announcement: (0, Duration::ZERO),
        veto: None,
    };
    let is_same =
        |new: &FloatingAddress| (&new.addresses, &new.interface) == (&setting.addresses, &setting.interface);
    let end = async {
        let changed = settings.wait_for(|new| !new.as_ref().is_some_and(is_same));
        node.shutdown.run_until_cancelled(changed).await;
    };
    let ended = tokio::select! {
        never = stay_in_group(node, &events) => match never {},
        never = fitness::assess(floating, current, probing, &assessed) => match never {},
        ended = session.run(end) => ended,
    };
    if let Err(error) = ended {
        tracing::error!(%error, "cannot remove the floating address; leaving it to expire");
    }
    floating.held.set(0);
    floating.offers.send_replace(BTreeMap::new());
}

enum FromGroup {
    /// A new connection, and its sending end.
    Connected(mpsc::Sender<GroupRequest>),
    Input(Input),
}

struct Session<'a> {
    floating: &'a Floating,
    id: u32,
    lease: Lease,
    inbox: mpsc::Receiver<FromGroup>,
    assessments: watch::Receiver<Assessment>,
    /// Whether the checks include a probe for another holder.
    probes: watch::Sender<bool>,
    /// Whether the quorum rests on `pvecm expected`. If the absent nodes run after all, no lease excludes a holder there.
    is_overridden: bool,
    group: Option<mpsc::Sender<GroupRequest>>,
    last_sent: Option<Message>,
    queries: JoinSet<(u64, Option<QuorumStatus>, Quorum)>,
    /// The addresses that the kernel may have.
    installed: Vec<Placement>,
    held_since: Option<u64>,
    /// How many announcements were sent, and when the next one is due.
    announcement: (usize, Duration),
    /// Why the node is unfit whatever the checks say, and until when.
    veto: Option<(String, Duration)>,
}

impl Session<'_> {
    /// Runs until `end`, then releases the address.
    async fn run(&mut self, end: impl Future<Output = ()>) -> io::Result<()> {
        let mut end = std::pin::pin!(end);
        loop {
            let now = since_boot();
            let input = tokio::select! {
                () = &mut end => break,
                Some(event) = self.inbox.recv() => match event {
                    FromGroup::Connected(group) => {
                        self.group = Some(group);
                        continue;
                    }
                    FromGroup::Input(input) => input,
                },
                Some(Ok((attempt, status, quorum))) = self.queries.join_next() => {
                    // The node has joined another cluster.
                    if status.as_ref().is_some_and(|status| ![0, self.id].contains(&status.node_id)) {
                        break;
                    }
                    self.is_overridden = status.as_ref().is_some_and(|it| it.expected_override.is_some());
                    Input::Quorum { attempt, quorum }
                }
                _ = self.assessments.changed() => Input::Tick,
                () = sleep(self.lease.next_tick(now).saturating_sub(now)) => Input::Tick,
            };
            self.handle(input).await?;
        }
        self.last_sent = None;
        self.veto = Some(("it is stopping".to_owned(), Duration::MAX));
        self.offer().await?;
        self.feed(Input::Stopping).await?;
        timeout(FAREWELL, self.flush()).await.unwrap_or(Ok(()))
    }

    /// Waits until all members have this node's last message. It passes on a role that it inherits meanwhile.
    async fn flush(&mut self) -> io::Result<()> {
        while self.last_sent.is_some()
            && let Some(FromGroup::Input(input)) = self.inbox.recv().await
        {
            self.last_sent.take_if(|last| match &input {
                Input::Delivered { sender, message, .. } => *sender == self.id && message == last,
                other => *other == Input::Lost,
            });
            self.feed(input).await?;
        }
        Ok(())
    }

    async fn handle(&mut self, input: Input) -> io::Result<()> {
        if matches!(input, Input::Members(_)) {
            // Switches and neighbours may have been cut off.
            self.announcement = (0, Duration::ZERO);
        }
        self.feed(input).await?;
        // This also lets the lease see how long the kernel took, before anything is announced.
        self.offer().await?;
        if self.note_holding() {
            self.offer().await?;
        }
        let now = since_boot();
        self.announce(now);
        let offers = self.lease.offers(now);
        let peer_holds = offers.iter().any(|(id, (offer, _))| *id != self.id && offer.held_since.is_some());
        self.probes.send_replace(self.lease.is_vacant(now) || (self.is_overridden && !peer_holds));
        self.floating.offers.send_replace(offers);
        Ok(())
    }

    async fn offer(&mut self) -> io::Result<()> {
        let Assessment { fitness, reason, placements } = self.assessments.borrow().clone();
        let (fitness, reason) = match &self.veto {
            Some((reason, until)) if since_boot() < *until => (Fitness::Unfit, reason.clone()),
            _ => (fitness, reason),
        };
        let mut interfaces: Vec<String> = placements.into_iter().map(|it| it.interface).collect();
        interfaces.dedup();
        self.feed(Input::Offer(Offer { fitness, reason, interfaces, held_since: self.held_since })).await
    }

    async fn feed(&mut self, input: Input) -> io::Result<()> {
        self.lease.handle(since_boot(), input);
        while let Some(output) = self.lease.poll_output() {
            match output {
                Output::QueryQuorum { attempt } => {
                    let node = self.floating.node.clone();
                    self.queries.spawn(async move {
                        let Ok(status) = node.daemons.quorum_status().await else {
                            return (attempt, None, Quorum::default());
                        };
                        let quorum = quorum(&status, awaits_store(&node, &status).await);
                        (attempt, Some(status), quorum)
                    });
                }
                Output::Multicast(message) => {
                    let payloads = vec![Bytes::from(serde_json::to_vec(&message)?)];
                    let request = GroupRequest { request: Some(Request::Multicast(Multicast { payloads })) };
                    self.group.take_if(|group| group.try_send(request).is_err());
                    self.last_sent = Some(message);
                }
                Output::Install { lifetime, latest } => self.install(lifetime, latest).await?,
                Output::Withdraw => self.withdraw().await?,
            }
        }
        Ok(())
    }

    async fn install(&mut self, lifetime: Duration, latest: Duration) -> io::Result<()> {
        let placements = self.assessments.borrow().placements.clone();
        if placements != self.installed {
            self.withdraw().await?;
            self.announcement = (0, Duration::ZERO);
            self.installed.clone_from(&placements);
        }
        let add = move || {
            placements
                .iter()
                .filter(|_| since_boot() <= latest)
                .try_for_each(|it| it.address().assign(lifetime))
        };
        if let Err(error) = spawn_blocking(add).await? {
            tracing::error!(%error, "cannot add the floating address");
            self.veto = Some((format!("it cannot add the address: {error}"), since_boot() + PENALTY));
        }
        Ok(())
    }

    async fn withdraw(&mut self) -> io::Result<()> {
        let installed = std::mem::take(&mut self.installed);
        // After a late renewal the address usually returns to this node, and its connections survive.
        let is_leaving = self.assessments.borrow().fitness != Fitness::Fit
            || self.veto.as_ref().is_some_and(|(_, until)| since_boot() < *until);
        let remove = move |placement: &Placement| {
            // Once the address is gone, the clients of its TCP connections would hear nothing until they time out.
            if is_leaving && let Err(error) = quorate_netlink::reset_connections(placement.ip) {
                tracing::debug!(%error, "cannot reset the connections to the floating address");
            }
            placement.address().remove()
        };
        spawn_blocking(move || installed.iter().try_for_each(remove)).await?
    }

    /// Records a takeover or a loss; returns whether there was one.
    fn note_holding(&mut self) -> bool {
        let holds = !self.installed.is_empty();
        if holds == self.held_since.is_some() {
            return false;
        }
        self.held_since = holds.then(clock::now);
        self.floating.held.set(holds.into());
        if holds {
            let addresses: Vec<String> = self.installed.iter().map(|it| it.ip.to_string()).collect();
            let message = format!("took the floating address {}", addresses.join(" and "));
            tracing::info!("{message}");
            self.floating.takeovers.inc();
            let store = self.floating.node.store.clone();
            tokio::spawn(async move { store.log("pvecm", Priority::Notice, message).await });
        } else {
            let reason = self.assessments.borrow().reason.clone();
            let reason = if reason.is_empty() { "its lease was not renewed" } else { &reason };
            tracing::info!(reason, "gave up the floating address");
        }
        true
    }

    fn announce(&mut self, now: Duration) {
        let (count, due) = self.announcement;
        if self.installed.is_empty() || now < due {
            return;
        }
        let pause = Duration::from_millis(ANNOUNCEMENTS[count]);
        self.announcement = ((count + 1).min(ANNOUNCEMENTS.len() - 1), now + pause);
        for placement in self.installed.clone() {
            // Not awaited: closing a packet socket takes long enough to delay a renewal.
            spawn_blocking(move || {
                if let Err(error) = neighbours::announce(&placement) {
                    tracing::warn!(%error, address = %placement.ip, "cannot announce the floating address");
                }
            });
        }
    }
}

/// Joins the group, and again whenever the connection is lost.
async fn stay_in_group(node: &LocalNode, events: &mpsc::Sender<FromGroup>) -> Infallible {
    let mut backoff = Backoff::new();
    loop {
        if let Err(status) = join(node, events).await {
            tracing::debug!(reason = status.message(), "lost the process group of the floating address");
        }
        _ = events.send(FromGroup::Input(Input::Lost)).await;
        backoff.sleep().await;
    }
}

async fn join(node: &LocalNode, events: &mpsc::Sender<FromGroup>) -> Result<(), tonic::Status> {
    let (requests, stream) = mpsc::channel(BACKLOG);
    let join = Join {
        group: GROUP.to_owned(),
        pid: std::process::id(),
        delivery: Delivery::Safe.into(),
        packed: false,
    };
    _ = requests.try_send(GroupRequest { request: Some(Request::Join(join)) });
    let mut responses = node.daemons.membership().group(ReceiverStream::new(stream)).await?.into_inner();
    _ = events.send(FromGroup::Connected(requests)).await;
    while let Some(response) = responses.message().await? {
        for input in response.events.into_iter().filter_map(input) {
            _ = events.send(FromGroup::Input(input)).await;
        }
    }
    Ok(())
}

/// Messages of a previous process on this node precede this one's join, so the node ID identifies the sender.
fn input(event: GroupEvent) -> Option<Input> {
    match event.event? {
        Event::Message(message) => Some(Input::Delivered {
            sender: message.sender?.node_id,
            ring: ring(message.ring),
            message: serde_json::from_slice(&message.payload).ok()?,
        }),
        Event::Members(it) => {
            Some(Input::Members(it.members.iter().map(|process| process.node_id).collect()))
        }
        Event::Configuration(it) if it.kind() == Kind::Transitional => {
            Some(Input::Transitional(BTreeSet::from_iter(it.members)))
        }
        _ => None,
    }
}

fn ring(id: Option<RingId>) -> Ring {
    id.map_or((0, 0), |id| (id.rep, id.seq))
}

/// Whether the QDevice can vote for two partitions at once, as `lms` does with three or more nodes.
pub(super) fn can_vote_twice(status: &QuorumStatus) -> bool {
    status.nodes.len() > 2 && status.device.as_ref().is_some_and(|device| device.algorithm == "lms")
}

/// Whether only the config store can rule out another quorate partition, and is not writable in this ring.
pub(super) async fn awaits_store(node: &LocalNode, status: &QuorumStatus) -> bool {
    if !can_vote_twice(status) || status.nodes.iter().all(|it| it.state() == State::Member) {
        return false;
    }
    let store = timeout(STORE_TIMEOUT, node.daemons.store_status()).await;
    !matches!(store, Ok(Ok(store)) if store.state() == StoreState::Synchronised && store.ring == status.ring)
}

fn quorum(status: &QuorumStatus, awaits_store: bool) -> Quorum {
    let members = status.nodes.iter().filter(|node| node.state() == State::Member);
    Quorum {
        quorate: status.quorate,
        ring: ring(status.ring),
        epoch: status.since.map_or(0, |since| {
            (u128::from(since.seconds.unsigned_abs()) << 32) | u128::from(since.nanos.unsigned_abs())
        }),
        votes: members.map(|node| (node.node_id, node.votes)).collect(),
        total: super::report::total_votes(status),
        is_contested: quorate_client::quorum::is_contested(status),
        awaits_store,
    }
}
