//! clusterd's driver of the floating address, as in `services/cluster/src/floating/session.rs`, and the kernel's lifetime.

use std::{collections::VecDeque, time::Duration};

use floating_core::{Fitness, Input, KERNEL_DELAY, Lease, Offer, Output, Quorum};
use membership_core::{
    cpg::GroupName,
    srp::Guarantee,
    stack::{self, ConfigurationKind, GroupEvent, LeaveReason},
};
use quorum_core::NodeState;

use super::{host::Program, task::Node, world::World};
use crate::mutation::Mutation;

/// How long a stopping node waits for its release to be delivered.
const FAREWELL: Duration = Duration::from_millis(200);
/// How long the config store may be unwritable before the node yields.
const STORE_GRACE: Duration = Duration::from_secs(3);

pub(super) async fn drive(node: Node) {
    let mut lease = Lease::new(node.host(|host| host.id.get()));
    let (mut inputs, name) = (VecDeque::new(), node.name());
    loop {
        let is_stopping = node.is_stopping(Program::Clusterd);
        let is_absent = node.with(|world| {
            world.hosts[node.index].absent_since.is_some_and(|since| world.now() > since + STORE_GRACE)
        });
        let fitness = match is_absent || node.mirror().maintenance.enabled().any(|other| other == name) {
            _ if is_stopping => Fitness::Unfit,
            true => Fitness::LastResort,
            false => Fitness::Fit,
        };
        node.with(|world| {
            receive(world, node.index, &mut inputs);
            inputs.push_back(Input::Offer(Offer { fitness, ..Offer::default() }));
            // The response to a query is read on the next tick, and may be outdated by then.
            for input in std::mem::take(&mut inputs) {
                lease.handle(world.clock(node.index), input);
                while let Some(output) = lease.poll_output() {
                    inputs.extend(execute(world, node.index, output));
                }
            }
        });
        if is_stopping {
            node.sleep(FAREWELL).await;
            return node.exit(Program::Clusterd);
        }
        node.tick().await;
    }
}

/// Reads the group's events, and joins it again after the connection was lost.
fn receive(world: &mut World, node: usize, inputs: &mut VecDeque<Input>) {
    let id = world.hosts[node].id;
    if let Some(client) = world.hosts[node].boot.group {
        if let Some(events) = world.cluster.group_events(id, client) {
            return inputs.extend(events.into_iter().filter_map(input));
        }
        world
            .cluster
            .group_request(id, stack::Input::GroupLeave { client, reason: LeaveReason::ProcessDown });
        world.hosts[node].boot.group = None;
        inputs.push_back(Input::Lost);
    } else if world.hosts[node].responds(Program::Membershipd) {
        let (client, group) = (world.next_id(), GroupName::new("floating").expect("a valid group name"));
        let join = stack::Input::GroupJoin { client, pid: client as u32, group, delivery: Guarantee::Safe };
        world.cluster.group_request(id, join);
        world.hosts[node].boot.group = Some(client);
    }
}

fn input(event: GroupEvent) -> Option<Input> {
    match event {
        GroupEvent::Message { ring, origin, payload, .. } => {
            let message = serde_json::from_slice(&payload).expect("only the lease sends to its group");
            Some(Input::Delivered { sender: origin.get(), ring: (ring.rep, ring.seq), message })
        }
        GroupEvent::Members { members, .. } => {
            Some(Input::Members(members.iter().map(|member| member.node.get()).collect()))
        }
        GroupEvent::Configuration { kind: ConfigurationKind::Transitional, members, .. } => {
            Some(Input::Transitional(members.iter().map(|member| member.get()).collect()))
        }
        _ => None,
    }
}

/// Returns the response to a query.
fn execute(world: &mut World, node: usize, output: Output) -> Option<Input> {
    let id = world.hosts[node].id;
    match output {
        Output::QueryQuorum { .. } if world.hosts[node].programs[Program::Quorumd as usize].is_paused => {}
        Output::QueryQuorum { attempt } => {
            let quorum = world.cluster.quorum(id).map(|status| {
                let members = status.nodes.iter().filter(|member| member.state == NodeState::Member);
                Quorum {
                    quorate: status.quorate,
                    ring: status.ring.map_or((0, 0), |ring| (ring.rep, ring.seq)),
                    // It matters only for a quorum without a majority.
                    epoch: 0,
                    votes: members.map(|member| (member.node.get(), member.votes)).collect(),
                    total: world.hosts.len() as u32,
                    is_contested: false,
                    awaits_store: false,
                }
            });
            return Some(Input::Quorum { attempt, quorum: quorum.unwrap_or_default() });
        }
        Output::Multicast(message) => {
            let payload = serde_json::to_vec(&message).expect("a message is valid JSON").into();
            let client = world.hosts[node].boot.group?;
            world.cluster.group_request(id, stack::Input::GroupMulticast { client, payload });
        }
        // The driver and the kernel take all the time that they are allowed.
        Output::Install { lifetime, latest } => {
            let until = if world.mutates(Mutation::KeepAddress) {
                Duration::MAX
            } else {
                latest + lifetime + KERNEL_DELAY
            };
            if !world.has_address(node) {
                world.note(node, "takes the floating address");
                world.tally.takeovers += 1;
            }
            world.hosts[node].boot.address_until = until;
            world.observe_address();
        }
        Output::Withdraw => {
            world.note(node, "gives up the floating address");
            world.hosts[node].boot.address_until = Duration::ZERO;
        }
    }
    None
}
