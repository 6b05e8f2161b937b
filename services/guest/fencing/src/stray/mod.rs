//! Detects stray guests: processes on this node whose configuration or lease is elsewhere, as after a merge of two histories of
//! the config store, or after a configuration was moved by hand.
//!
//! The lease decides which instance survives. Its holder never yields, so two nodes cannot both kill theirs. Any other node kills
//! its instance only once the rival has confirmed that it runs the guest, and pauses it while that is unknown.

pub(crate) mod identity;
mod instance;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::future::join_all;
use guestd_registry::{Error, Read, Registry, lease, tool};
use quorate_client::{Event, Priority};
use quorate_daemon::{
    client::{daemon_channel, deadline},
    status::has_reason,
    tick,
};
use quorate_formats::paths::{self, GuestPath};
use quorate_proto::guest::v1::{
    GetStatusRequest, GuestState, GuestStatus, guest_service_client::GuestServiceClient,
};
use quorate_types::{GuestKind, NodeName, Reason, Vmid};
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use self::{identity::Identity, instance::Instance};
use crate::Fencing;

/// Interval between checks of the guests that are new, changed or stray.
const INTERVAL: Duration = Duration::from_millis(500);
/// Interval between scans for unannounced processes, while all known ones are verified.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// Deadline of the query to the rival.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// A conflict is reported, and a guest paused, only after this long. A restore or a rename takes several transactions.
const GRACE: Duration = Duration::from_secs(1);

/// The state of a guest's lease.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Holder {
    ThisNode,
    Other(String),
    Nobody,
    Invalid,
}

/// The guest's state on the node with the better claim: the lease holder, or else the owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Rival {
    Running,
    Absent,
    /// The node does not respond, or its process is paused and may never run.
    Unknown,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    Run,
    TakeLease,
    Pause,
    Kill,
}

fn decide(holder: &Holder, rival: Rival) -> Action {
    match (holder, rival) {
        (Holder::ThisNode, _) => Action::Run,
        (_, Rival::Running) => Action::Kill,
        (Holder::Nobody, _) => Action::TakeLease,
        (Holder::Other(_), Rival::Unknown) => Action::Pause,
        _ => Action::Run,
    }
}

/// Whether a check acts on a conflict of this age, and reports it.
fn is_due(action: Action, age: Duration) -> bool {
    matches!(action, Action::Kill | Action::TakeLease) || age >= GRACE
}

/// The monitor's state for one process.
#[derive(Debug, Default)]
struct Tracked {
    /// This node had both its configuration and its lease, and neither has changed since.
    is_verified: bool,
    /// The start of the current conflict.
    since: Option<Instant>,
    has_taken_lease: bool,
    is_killed: bool,
    identity: Option<Identity>,
}

/// Checks each guest after its start, and after any change of its configuration or lease, until shutdown.
pub(crate) async fn monitor(fencing: Arc<Fencing>, shutdown: CancellationToken) {
    let registry = &fencing.registry;
    // A verified guest has its configuration here, and all others are polled. Only an empty directory can be moved.
    let [vms, containers] =
        [GuestKind::Vm, GuestKind::Container].map(|kind| paths::guest_directory(&registry.node, kind));
    let mut watch = registry.store.watch([vms, containers, paths::LEASES.to_owned()]);
    let mut tracked: BTreeMap<(Vmid, u32), Tracked> = BTreeMap::new();
    let mut ticks = tokio::time::interval(INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut changes = registry.changes.subscribe();
    let work = async {
        let (mut is_idle, mut idle_tick) = (false, std::pin::pin!(tick(IDLE_INTERVAL)));
        loop {
            let (mut is_check_due, mut has_changed) = (false, false);
            tokio::select! {
                _ = ticks.tick(), if !is_idle => is_check_due = true,
                () = &mut idle_tick, if is_idle => {
                    idle_tick.set(tick(IDLE_INTERVAL));
                    is_check_due = true;
                }
                _ = changes.recv(), if is_idle => has_changed = true,
                event = watch.next() => if let Event::Message(batch) = event {
                    // A merge can restore the lease of a guest that has stopped.
                    if batch.resync {
                        registry.lease_sweep_needed.notify_one();
                    }
                    let paths = batch.changes.iter().flat_map(|change| {
                        change.entry.iter().map(|entry| &entry.path).chain([&change.old_path])
                    });
                    for ((vmid, _), state) in &mut tracked {
                        state.is_verified &= !batch.resync && !paths.clone().any(|path| affects(path, registry, *vmid));
                        has_changed |= !state.is_verified;
                    }
                },
            }
            if is_check_due {
                changes = changes.resubscribe();
                check_all(&fencing, &mut tracked).await;
                is_idle = tracked.values().all(|state| state.is_verified);
                if !is_idle {
                    // Leaves time for the watch after a slow check.
                    ticks.reset();
                }
            } else if is_idle && has_changed {
                is_idle = false;
                // One check serves a burst of changes.
                ticks.reset_after(INTERVAL / 2);
            }
        }
    };
    shutdown.run_until_cancelled(work).await;
}

/// Whether a path is the guest's configuration or lease, or a directory that contains either.
fn affects(path: &str, registry: &Registry, vmid: Vmid) -> bool {
    match *path.split('/').collect::<Vec<_>>() {
        ["nodes"] | ["priv"] | ["priv", "lease"] => true,
        ["nodes", node] | ["nodes", node, "qemu-server" | "lxc"] => node == registry.node,
        ["priv", "lease", name] => name.parse::<Vmid>().is_ok_and(|named| named == vmid),
        _ => GuestPath::parse(path).is_some_and(|guest| guest.vmid == vmid),
    }
}

async fn check_all(fencing: &Fencing, tracked: &mut BTreeMap<(Vmid, u32), Tracked>) {
    let instances = Instance::all(&fencing.registry);
    tracked.retain(|key, state| {
        let exists = instances.contains_key(key);
        if !exists {
            fencing.conflicts.lock().remove(&key.0);
            // The process may have exited just before its lease was written.
            if state.has_taken_lease {
                fencing.registry.lease_sweep_needed.notify_one();
            }
        }
        exists
    });
    for key in instances.keys() {
        tracked.entry(*key).or_default();
    }
    let due = tracked.iter_mut().filter(|(_, state)| !state.is_verified).map(async |(key, state)| {
        if let Err(error) = check(fencing, &instances[key], state).await {
            tracing::debug!(vmid = key.0.get(), %error, "cannot check the guest's ownership; will retry");
        }
    });
    join_all(due.collect::<Vec<_>>()).await;
}

/// The lease holder and the owner, according to this node's replica.
async fn claims(registry: &Registry, instance: &Instance) -> Result<(Holder, Option<String>), Error> {
    let vmid = instance.vmid;
    let holder = match lease::holder(registry, vmid).await {
        Ok((Some(node), _)) if node == registry.node => Holder::ThisNode,
        Ok((node, _)) => node.map_or(Holder::Nobody, Holder::Other),
        Err(Error::LeaseInvalid(_)) => Holder::Invalid,
        Err(error) => return Err(error),
    };
    if registry.store.get(&registry.config_path(instance.kind(), vmid)).await?.is_some() {
        return Ok((holder, Some(registry.node.clone())));
    }
    Ok((holder, registry.placement(vmid).await?.map(|placement| placement.node)))
}

async fn check(fencing: &Fencing, instance: &Instance, state: &mut Tracked) -> Result<(), Error> {
    let registry = &fencing.registry;
    let vmid = instance.vmid;
    if state.is_killed {
        instance.kill();
        return Ok(());
    }
    if !instance.is_live(fencing) {
        return Ok(());
    }
    let seen = claims(registry, instance).await?;
    let (holder, owner) = &seen;
    if *holder == Holder::ThisNode && owner.as_ref() == Some(&registry.node) {
        instance.resume().await?;
        (state.is_verified, state.since, state.identity) = (true, None, None);
        if fencing.conflicts.lock().remove(&vmid).is_some() {
            registry.notify_changed(vmid);
            registry.cluster_log(Priority::Notice, format!("guest {vmid} belongs to this node again")).await;
        }
        return Ok(());
    }
    let since = *state.since.get_or_insert_with(Instant::now);
    let is_another = *holder != Holder::ThisNode
        && match is_another_guest(registry, vmid, state).await {
            Err(error) if error.is_retryable() => return Err(error),
            // An invalid file must not spare a second instance.
            result => result.unwrap_or(false),
        };
    if is_another {
        let here = &registry.node;
        let message = format!(
            "guest {vmid} has a process on '{here}', but its VMID now belongs to another guest; shut it down from inside, and \
             create it under a free VMID; 'pvecm cfg conflicts' on '{here}' has its configuration"
        );
        report(fencing, vmid, message).await;
        return instance.resume().await;
    }
    let rival_node = match holder {
        Holder::ThisNode => None,
        Holder::Other(node) => Some(node),
        Holder::Nobody | Holder::Invalid => owner.as_ref().filter(|owner| **owner != registry.node),
    };
    let rival = match rival_node {
        Some(node) => query(registry, vmid, node).await?,
        None => Rival::Absent,
    };
    // This read needs quorum and updates the replica. The claims are then read again, because the replica may have been
    // outdated, or a migration may have committed meanwhile.
    registry.store.get_linearizable(&quorate_formats::guest::lease::path(vmid)).await?;
    instance.refresh().await;
    if claims(registry, instance).await? != seen || !instance.is_live(fencing) {
        return Ok(());
    }
    let action = decide(holder, rival);
    if !is_due(action, since.elapsed()) {
        return Ok(());
    }
    match action {
        Action::Kill => {
            instance.kill();
            state.is_killed = true;
        }
        Action::TakeLease => {
            state.has_taken_lease = true;
            lease::restore(registry, vmid).await?;
            let message = format!("guest {vmid} was running without a lease; this node has taken it again");
            registry.cluster_log(Priority::Warning, message).await;
            return Ok(());
        }
        Action::Pause | Action::Run => {}
    }
    let applied = match action {
        Action::Pause => instance.pause().await,
        Action::Run => instance.resume().await,
        Action::Kill | Action::TakeLease => Ok(()),
    };
    let mut message = describe(registry, instance, &seen, rival_node.map_or("", String::as_str), action);
    if let Err(error) = applied {
        message = format!("{message}; its run state could not be changed: {error}");
    }
    report(fencing, vmid, message).await;
    Ok(())
}

async fn report(fencing: &Fencing, vmid: Vmid, message: String) {
    if fencing.conflicts.lock().insert(vmid, message.clone()).as_ref() != Some(&message) {
        tracing::error!(vmid = vmid.get(), "{message}");
        fencing.registry.notify_changed(vmid);
        fencing.registry.cluster_log(Priority::Error, message).await;
    }
}

/// Whether the configuration with this VMID describes another guest than the one that runs here.
async fn is_another_guest(registry: &Registry, vmid: Vmid, state: &mut Tracked) -> Result<bool, Error> {
    if state.identity.is_none() {
        state.identity = Identity::of(registry, vmid).await;
    }
    let Some(identity) = &state.identity else { return Ok(false) };
    let Some(loaded) = registry.find_config(vmid, Read::Local).await? else { return Ok(false) };
    identity.differs_from(registry, &loaded.config).await
}

async fn query(registry: &Registry, vmid: Vmid, node: &str) -> Result<Rival, Error> {
    let name = match (registry.cluster_nodes().await?.get(node), node.parse::<NodeName>()) {
        (Some(true), Ok(name)) => name,
        (Some(false), _) => return Ok(Rival::Unknown),
        // A removed node, or a former name of this one.
        _ => return Ok(Rival::Absent),
    };
    Ok(match status_on(registry, vmid, &name).await.map(|found| found.map(|status| status.state())) {
        Ok(Some(GuestState::Running)) => Rival::Running,
        Ok(None | Some(GuestState::Stopped | GuestState::Postmigrate)) => Rival::Absent,
        _ => Rival::Unknown,
    })
}

/// A guest's status on another node; `None` if it has neither its configuration nor a process there.
pub(crate) async fn status_on(
    registry: &Registry,
    vmid: Vmid,
    node: &NodeName,
) -> Result<Option<GuestStatus>, Status> {
    let mut client = GuestServiceClient::new(daemon_channel(&registry.root, "gatewayd").at(node));
    let request = deadline(GetStatusRequest { vmid: vmid.get(), ..Default::default() }, QUERY_TIMEOUT);
    match client.get_status(request).await {
        Err(status)
            if has_reason(&status, Reason::GuestElsewhere) || has_reason(&status, Reason::GuestUnknown) =>
        {
            Ok(None)
        }
        response => Ok(Some(response?.into_inner().status.unwrap_or_default())),
    }
}

fn describe(
    registry: &Registry,
    instance: &Instance,
    (holder, owner): &(Holder, Option<String>),
    rival: &str,
    action: Action,
) -> String {
    let (vmid, kind, here) = (instance.vmid, instance.kind(), &registry.node);
    let (tool, path) = (tool(kind), registry.config_path(kind, vmid));
    let stop = format!("or run '{tool} stop {vmid} --skiplock --at {here}'");
    let conflict = match (action, holder, owner) {
        (Action::Kill, ..) => {
            return format!(
                "guest {vmid} was running on both '{here}' and '{rival}'; the instance on '{here}' was killed; if they \
                 shared disks, check the guest's file systems"
            );
        }
        (Action::Pause, ..) => format!(
            "'{rival}' holds its lease and may run it too, so it is paused; if that node is definitely powered off, run \
             '{tool} start {vmid} --node-is-off {rival}' on '{here}'"
        ),
        (_, Holder::Other(_), _) => {
            format!("'{rival}' holds its lease; if it does not run there, delete /etc/pve/priv/lease/{vmid}")
        }
        (_, Holder::Invalid, _) => format!("its lease file is invalid; delete /etc/pve/priv/lease/{vmid}"),
        (_, _, Some(owner)) => {
            format!("its configuration is on '{owner}'; move that back to /etc/pve/{path}, {stop}")
        }
        (_, _, None) => format!("it has no configuration; restore /etc/pve/{path}, {stop}"),
    };
    format!("guest {vmid} has a process on '{here}', but {conflict}")
}

#[cfg(test)]
mod tests {
    use super::{Action::*, *};

    #[test]
    fn only_a_confirmed_second_instance_is_killed_and_never_by_the_lease_holder() {
        for (holder, expected) in [
            (Holder::ThisNode, [Run, Run, Run]),
            (Holder::Other("hp2".to_owned()), [Kill, Run, Pause]),
            (Holder::Nobody, [Kill, TakeLease, TakeLease]),
            (Holder::Invalid, [Kill, Run, Run]),
        ] {
            let actions = [Rival::Running, Rival::Absent, Rival::Unknown].map(|rival| decide(&holder, rival));
            assert_eq!(actions, expected, "{holder:?}");
        }
    }

    #[test]
    fn a_conflict_is_reported_within_five_seconds_however_slowly_the_rival_responds() {
        let queries = (0..).map(Duration::from_millis).take_while(|query| *query <= QUERY_TIMEOUT);
        for query in queries {
            for (action, is_immediate) in [(Kill, true), (TakeLease, true), (Pause, false), (Run, false)] {
                // Each check decides after its query, and the next one begins an interval later.
                let mut ages = (0..10_u32).map(|checks| (query + INTERVAL) * checks + query);
                let age = ages.find(|age| is_due(action, *age)).unwrap();
                assert!(if is_immediate { age == query } else { age >= GRACE }, "{action:?}, {query:?}");
                // The conflict can begin an interval before the first check.
                assert!(INTERVAL + age <= Duration::from_secs(5), "{action:?}, {query:?}");
            }
        }
    }
}
