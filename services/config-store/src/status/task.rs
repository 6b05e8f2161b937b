//! The task that connects the status store to its group.

use std::{net::IpAddr, sync::Arc, time::Instant};

use bytes::Bytes;
use config_store_core::{
    conf_change::ConfInput,
    status::{NODE_IP, StatusInput, StatusOutput},
};
use quorate_types::NodeId;
use tokio::sync::{
    Notify,
    broadcast::{Receiver, error::RecvError},
    mpsc,
};
use tokio_util::sync::CancellationToken;

use super::{Status, datacenter};
use crate::{
    conf_guard::COROSYNC_CONF,
    group::{GroupInput, Outgoing},
    group_events,
    identity::IdentitySource,
    view::Notice,
};

/// Keeps the status store in its group until shutdown. `rejoin` makes the group's task leave and rejoin.
pub(crate) async fn keep_running(
    status: Status,
    identities: IdentitySource,
    mut group: mpsc::Receiver<GroupInput>,
    rejoin: Arc<Notify>,
    conf: mpsc::UnboundedSender<ConfInput>,
    shutdown: CancellationToken,
) {
    let mut notices = status.0.view.subscribe();
    let mut writes = status.0.view.subscribe();
    let mut task = Task { status, identities, node: None, outgoing: None, rejoin, conf };
    // The group's task has not joined yet, so a changed identity needs no rejoin.
    task.identify();
    task.refresh_nodes();
    loop {
        tokio::select! {
            () = shutdown.cancelled() => return,
            input = group.recv() => match input {
                Some(input) => task.group(input),
                None => return,
            },
            () = task.status.0.outgoing.notified() => {}
            inode = datacenter::written(&mut writes) => task.status.log_datacenter_errors(task.node, inode),
            changed = conf_may_have_changed(&mut notices) => match changed {
                true => task.refresh_nodes(),
                false => return,
            },
        }
        task.send();
    }
}

/// Waits until corosync.conf, and with it the node list, may have changed. Returns `false` when the view is dropped.
async fn conf_may_have_changed(notices: &mut Receiver<Notice>) -> bool {
    loop {
        match notices.recv().await {
            Ok(Notice::Touched(touches)) => {
                let mut places = touches.iter().flat_map(|touch| [&touch.before, &touch.after]).flatten();
                if places.any(|place| place.name.as_ref() == COROSYNC_CONF) {
                    return true;
                }
            }
            Ok(Notice::Reset) | Err(RecvError::Lagged(_)) => return true,
            Ok(Notice::Writable(_)) => {}
            Err(RecvError::Closed) => return false,
        }
    }
}

struct Task {
    status: Status,
    identities: IdentitySource,
    node: Option<NodeId>,
    outgoing: Option<mpsc::UnboundedSender<Outgoing>>,
    rejoin: Arc<Notify>,
    /// Inputs for changes of corosync.conf, in total order. Each change causes only a few messages.
    conf: mpsc::UnboundedSender<ConfInput>,
}

impl Task {
    fn group(&mut self, input: GroupInput) {
        match input {
            GroupInput::Joined(outgoing) => {
                self.identify();
                self.outgoing = Some(outgoing);
            }
            GroupInput::Lost => {
                self.outgoing = None;
                self.feed(StatusInput::Lost);
            }
            GroupInput::Batch(events) => {
                events
                    .into_iter()
                    .filter_map(group_events::decode)
                    .filter_map(group_events::for_status)
                    .for_each(|input| self.feed(input));
            }
        }
    }

    fn feed(&self, input: StatusInput) {
        self.status.store_mut().handle_input(Instant::now(), input);
    }

    /// Reloads this node's identity and the node list.
    fn refresh_nodes(&mut self) {
        if self.identify() {
            self.outgoing = None;
            self.feed(StatusInput::Lost);
            self.rejoin.notify_one();
        }
        let address = {
            let index = self.status.index();
            let Some(cluster) = index.cluster() else { return };
            let nodes: Vec<NodeId> = cluster.nodes().iter().map(|node| node.id).collect();
            self.status.store_mut().keep_only(&nodes);
            cluster
                .named(self.identities.name().as_str())
                .and_then(|node| node.addresses.values().next().cloned())
        };
        if let Some(address) = address {
            tokio::spawn(publish_address(self.status.clone(), address));
        }
    }

    /// Reloads this node's ID, and returns whether it changed. An unreadable corosync.conf changes nothing: the driver reports
    /// that error.
    fn identify(&mut self) -> bool {
        let Ok(identity) = self.identities.read() else { return false };
        let changed = std::mem::replace(&mut self.node, identity.node) != identity.node;
        self.status.store_mut().set_node(identity.node);
        changed
    }

    /// Executes the store's outputs.
    fn send(&self) {
        let mut multicasts = Vec::new();
        loop {
            // Not in the condition of the loop: the lock would be held in its body.
            let output = self.status.store_mut().poll_output();
            match output {
                Some(StatusOutput::Multicast(message)) => multicasts.push(message),
                Some(StatusOutput::MembersChanged { before, now }) => {
                    tracing::info!(online = now.len(), before = before.len(), "status group");
                    self.status.log_membership_change(self.node, &before, &now);
                    let _ = self.conf.send(ConfInput::Members(now));
                }
                Some(StatusOutput::ConfState { node, value }) => {
                    self.forward_conf_state(node, value.as_ref())
                }
                None => break,
            }
        }
        if let Some(outgoing) = self.outgoing.as_ref().filter(|_| !multicasts.is_empty()) {
            // A stream that has ended is reported through its own input.
            let _ = outgoing.send(Outgoing::Multicast(multicasts));
        }
    }
}

impl Task {
    /// Forwards a member's corosync.conf state. The receiver is closed only at shutdown.
    fn forward_conf_state(&self, node: NodeId, value: Option<&Bytes>) {
        let Some(value) = value else { return };
        match String::from_utf8_lossy(value).parse() {
            Ok(state) => _ = self.conf.send(ConfInput::Delivered { node, state }),
            Err(error) => tracing::warn!(%node, %error, "cannot parse a node's corosync.conf state"),
        }
    }
}

/// Publishes this node's address on the first link, if it can be resolved and is not known already.
async fn publish_address(status: Status, address: String) {
    let ip = match address.parse::<IpAddr>() {
        Ok(ip) => Some(ip),
        Err(_) => match tokio::net::lookup_host((address.as_str(), 0)).await {
            Ok(mut found) => found.next().map(|found| found.ip()),
            Err(error) => {
                tracing::warn!(address, %error, "cannot resolve this node's address");
                None
            }
        },
    };
    let Some(ip) = ip.map(|ip| Bytes::from(ip.to_string())) else { return };
    if status.fetch(NODE_IP, "").ok().as_ref() != Some(&ip)
        && let Err(error) = status.publish(NODE_IP, ip)
    {
        tracing::warn!(%error, "cannot publish this node's address");
    }
}
