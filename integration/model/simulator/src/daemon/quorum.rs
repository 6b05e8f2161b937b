//! quorumd: the votequorum engine, attached to membershipd as a service, watched by configd.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Instant,
};

use config_store_core::{ChangingRule, DeviceView, QuorumView, TwoNodeView};
use membership_core::stack::ServiceEvent;
use quorate_types::NodeId;
use quorum_core::{
    DeviceConfig, DeviceVote, Input, NodeState, Output, QuorumConfig, Status, TieBreaker, Votequorum,
    message::{Message as VoteMessage, Reconfigure},
};

use super::{ConnectionId, DaemonInput, DiskWrite, Effect, Link, Message, device::DeviceClient};
use crate::{history::Event, mutation::Mutation, setup::QuorumOptions};

/// quorumd.
#[derive(Debug)]
pub struct QuorumDaemon {
    me: NodeId,
    options: QuorumOptions,
    /// With [`QuorumOptions::ends_overrides`]: all nodes that have been members under the override that this node has received.
    participants: Option<BTreeSet<NodeId>>,
    /// The override has ended, and the configured votes must be restored.
    is_obsolete: bool,
    /// All nodes have been members since this daemon started.
    has_met: bool,
    engine: Votequorum,
    device: Option<DeviceClient>,
    /// The local replica's last writers; empty stands for all nodes.
    last_writers: BTreeSet<NodeId>,
    configured: BTreeMap<NodeId, u32>,
    membership: Option<ConnectionId>,
    watchers: BTreeSet<ConnectionId>,
    status: Option<Status>,
    mutation: Option<Mutation>,
    effects: VecDeque<Effect>,
}

/// The configuration of votequorum for a node.
#[must_use]
fn quorum_config(me: NodeId, votes: &BTreeMap<NodeId, u32>, options: QuorumOptions) -> QuorumConfig {
    let own = votes.get(&me).copied().unwrap_or(0);
    let device_votes = options.device_votes(votes.len());
    QuorumConfig {
        two_node: options.two_node,
        wait_for_all: options.wait_for_all || options.two_node,
        last_man_standing: options.last_man_standing,
        auto_tie_breaker: options.auto_tie_breaker.then_some(TieBreaker::Lowest),
        device: options.device.map(|_| DeviceConfig { votes: device_votes }),
        ..QuorumConfig::majority(own, votes.values().sum::<u32>() + device_votes, votes.len())
    }
}

impl QuorumDaemon {
    /// Starts the daemon; `tracking` is what its disk holds.
    #[must_use]
    pub fn start(
        me: NodeId,
        votes: &BTreeMap<NodeId, u32>,
        options: QuorumOptions,
        tracking: Option<u32>,
        life: u32,
        mutation: Option<Mutation>,
    ) -> Self {
        Self {
            me,
            options,
            participants: None,
            is_obsolete: false,
            has_met: false,
            engine: Votequorum::new(me, quorum_config(me, votes, options), tracking),
            device: options
                .device
                .map(|algorithm| DeviceClient::new(me, votes.keys().copied().collect(), algorithm, life)),
            last_writers: BTreeSet::new(),
            configured: votes.clone(),
            membership: None,
            watchers: BTreeSet::new(),
            status: None,
            mutation,
            effects: VecDeque::new(),
        }
    }

    /// Takes an input.
    pub fn handle(&mut self, now: Instant, input: DaemonInput) {
        let device = self.device_view();
        match input {
            DaemonInput::Device(socket, segment) => {
                if let Some(device) = &mut self.device {
                    device.receive(now, socket, segment, &mut self.effects);
                }
            }
            DaemonInput::Timer => self.input(now, Input::Timer),
            DaemonInput::Connected(connection, Link::QuorumToMembership) => {
                self.membership = Some(connection);
                self.effects.push_back(Effect::Tell(connection, Message::Attach));
            }
            DaemonInput::Message(connection, Message::Watch) => {
                self.watchers.insert(connection);
                let view = self.view();
                self.effects.push_back(Effect::Tell(connection, Message::Quorum(view)));
                if self.has_standby() {
                    self.last_writers.clear();
                    self.effects.push_back(Effect::Tell(connection, Message::WatchLastWriters));
                }
            }
            DaemonInput::Message(_, Message::LastWriters(nodes)) => self.last_writers = nodes,
            DaemonInput::Message(connection, Message::Gone) if self.membership == Some(connection) => {
                self.membership = None;
                self.input(now, Input::RingLost);
            }
            DaemonInput::Message(connection, Message::Gone) => {
                self.watchers.remove(&connection);
            }
            DaemonInput::Message(connection, Message::Service(event))
                if self.membership == Some(connection) =>
            {
                self.input(now, engine_input(event));
            }
            DaemonInput::Configure(config) => self.input(now, Input::Reconfigure(*config)),
            DaemonInput::SetExpected(expected) => {
                // A lifetime marks the message as an override.
                let lifetime = u32::from(self.options.ends_overrides);
                self.input(now, Input::SetExpected { expected, lifetime })
            }
            _ => {}
        }
        self.run_device(now);
        if self.device_view() != device {
            self.notify_watchers();
        }
    }

    fn run_device(&mut self, now: Instant) {
        if let (Some(device), Some(status @ Status { ring: Some(_), .. })) = (&mut self.device, &self.status)
        {
            let members = status.nodes.iter().filter(|node| node.state == NodeState::Member);
            let nodes = members.map(|node| (node.node, qdevice_core::NodeState::Member)).collect();
            device.client.handle_input(now, qdevice_core::Input::Quorum { quorate: status.quorate, nodes });
        }
        self.follow_standby(now);
        while let Some((ring, vote)) = self.device.as_mut().and_then(|it| it.next_vote(&mut self.effects)) {
            self.effects.push_back(Effect::Note(format!("QDevice vote in {ring}: {vote:?}")));
            self.input(now, Input::Device { ring, vote });
            self.follow_standby(now);
        }
    }

    fn has_standby(&self) -> bool {
        self.device.is_some() && !self.options.skips_standby
    }

    /// Source: `services/quorum/src/device/mod.rs`.
    fn follow_standby(&mut self, now: Instant) {
        let is_wanted = self.has_standby()
            && !self.is_overridden()
            && !self.engine.status().awaited_writers(&self.configured, &self.last_writers).is_empty();
        if let Some(device) = &mut self.device {
            let is_wanted = is_wanted && device.client.tenure().is_none();
            device.client.handle_input(now, qdevice_core::Input::Standby(is_wanted));
        }
    }

    pub(crate) fn device_socket(&self) -> Option<u64> {
        self.device.as_ref()?.socket
    }

    /// Whether an operator, and not `last_man_standing`, has lowered the expected votes.
    pub(crate) fn is_overridden(&self) -> bool {
        if self.options.ends_overrides && self.participants.is_none() {
            return false;
        }
        self.status.as_ref().is_some_and(|status| {
            let all = self.configured.values().sum::<u32>() + status.device.map_or(0, |device| device.votes);
            status.expected_votes < all && status.changing_rule.is_none_or(|rule| rule.is_forced)
        })
    }

    fn device_view(&self) -> Option<DeviceView> {
        let (device, status) = (self.device.as_ref()?, self.status.as_ref()?);
        let tenure = device.client.tenure();
        let number = match self.mutation {
            Some(Mutation::TrustDeviceVote) => return None,
            Some(Mutation::IgnoreVoteGaps) => tenure.map(|_| 1),
            _ => tenure.map(|tenure| tenure.number),
        };
        Some(DeviceView {
            configured: self.configured.clone(),
            votes: status.device?.votes,
            tenure: number.map(|number| device.base + number),
            is_exclusive: tenure.is_some_and(|tenure| tenure.exclusive_in == status.ring),
        })
    }

    /// What is to be done.
    pub fn effects(&mut self) -> &mut VecDeque<Effect> {
        &mut self.effects
    }

    /// When [`DaemonInput::Timer`] is due.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Instant> {
        let device = self.device.as_ref().and_then(|device| device.client.next_deadline());
        self.engine.next_deadline().into_iter().chain(device).min()
    }

    /// The last published status.
    #[must_use]
    pub fn status(&self) -> Option<&Status> {
        self.status.as_ref()
    }

    fn input(&mut self, now: Instant, input: Input) {
        if let Some(device) = &mut self.device
            && let Some(input) = device_input(&input)
        {
            device.client.handle_input(now, input);
        }
        if let Input::Message { message, .. } = &input
            && matches!(
                VoteMessage::from_wire(message),
                Ok(VoteMessage::Reconfigure(Reconfigure { lifetime: 1.., .. }))
            )
        {
            self.participants = Some(BTreeSet::new());
        }
        self.engine.handle_input(now, input);
        while let Some(output) = self.engine.poll_output() {
            match output {
                Output::SyncMessages { ring, messages } => {
                    self.tell_membership(Message::SyncMessages(ring, messages));
                }
                Output::Multicast(message) => self.tell_membership(Message::ServiceMulticast(message)),
                Output::Changed(status) => self.publish(status),
                Output::StoreExpectedTracking(votes) => {
                    self.effects.push_back(Effect::Write(DiskWrite::Tracking(votes)));
                }
                Output::ExpectedAccepted { expected } => {
                    self.effects.push_back(Effect::Note(format!("expected votes {expected} accepted")));
                }
                Output::ExpectedRejected(rejection) => {
                    self.effects.push_back(Effect::Note(format!("expected votes refused: {rejection}")));
                }
            }
        }
        if std::mem::take(&mut self.is_obsolete) {
            self.input(now, Input::Reconfigure(quorum_config(self.me, &self.configured, self.options)));
        }
    }

    /// Ends the override when all nodes have returned, or the device votes for a ring that has lost a member. Source:
    /// `services/quorum/src/overridden.rs`.
    fn follow_override(&mut self, status: &Status) {
        let Some(participants) = &mut self.participants else { return };
        let members = status.nodes.iter().filter(|node| node.state == NodeState::Member);
        let members: BTreeSet<NodeId> = members.map(|node| node.node).collect();
        let have_all_returned = members.len() == self.configured.len() && !participants.is_empty();
        let has_vote = status.device.is_some_and(|device| device.vote == DeviceVote::Granted);
        if have_all_returned || (has_vote && !participants.is_subset(&members)) {
            (self.participants, self.is_obsolete) = (None, true);
        } else {
            participants.extend(members);
        }
    }

    fn tell_membership(&mut self, message: Message) {
        if let Some(connection) = self.membership {
            self.effects.push_back(Effect::Tell(connection, message));
        }
    }

    fn publish(&mut self, mut status: Status) {
        if self.mutation == Some(Mutation::IgnoreQuorum) {
            status.quorate = true;
        }
        self.follow_override(&status);
        let members = status.nodes.iter().filter(|node| node.state == NodeState::Member);
        self.has_met |= status.ring.is_some() && members.clone().count() == self.configured.len();
        let event = Event::Quorum {
            quorate: status.quorate,
            ring: status.ring,
            members: members.map(|node| node.node).collect(),
            expected_votes: status.expected_votes,
        };
        self.status = Some(status);
        self.effects.push_back(Effect::Observe(event));
        self.notify_watchers();
    }

    fn notify_watchers(&mut self) {
        let view = self.view();
        for watcher in &self.watchers {
            self.effects.push_back(Effect::Tell(*watcher, Message::Quorum(view.clone())));
        }
    }

    /// What configd is told; `None` without a ring.
    fn view(&self) -> Option<QuorumView> {
        let status = self.status.as_ref()?;
        let members = status.nodes.iter().filter(|node| node.state == NodeState::Member);
        let votes: BTreeMap<NodeId, u32> = members.map(|node| (node.node, node.votes)).collect();
        let is_trusted = self.mutation == Some(Mutation::TrustLoneNode) && votes.len() == 1;
        Some(QuorumView {
            ring: status.ring?,
            quorate: status.quorate,
            expected_votes: status.expected_votes,
            quorum: status.quorum,
            absent: self.configured.keys().copied().filter(|node| !votes.contains_key(node)).collect(),
            votes,
            is_overridden: self.is_overridden() && self.mutation != Some(Mutation::ForgetOverride),
            device: self.device_view().filter(|_| !is_trusted),
            two_node: (status.flags.two_node && !is_trusted)
                .then(|| TwoNodeView { configured: self.configured.clone(), has_met: self.has_met }),
            changing_rule: status.changing_rule.map(|rule| ChangingRule {
                configured: self.configured.clone(),
                tie_breaker: rule.tie_breaker,
                is_forced: rule.is_forced,
            }),
        })
    }
}

fn device_input(input: &Input) -> Option<qdevice_core::Input> {
    match input {
        Input::SyncStarted { ring, members, .. } => {
            Some(qdevice_core::Input::Ring { ring: *ring, members: members.clone() })
        }
        Input::RingLost => Some(qdevice_core::Input::RingLost),
        Input::Timer => Some(qdevice_core::Input::Timer),
        _ => None,
    }
}

fn engine_input(event: ServiceEvent) -> Input {
    match event {
        ServiceEvent::SyncStarted { ring, members, transitional } => {
            Input::SyncStarted { ring, members, transitional }
        }
        ServiceEvent::Message { from, message } => Input::Message { from, message },
        ServiceEvent::SyncActivated { ring } => Input::SyncActivated { ring },
        ServiceEvent::SyncAborted => Input::SyncAborted,
    }
}
