//! The guests that run before a trial. None starts during it: guestd holds a start until the trial's announcement ends.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use clusterd_base::{NodeAccess, error::Result};
use futures_util::future::join_all;
use quorate_daemon::{
    Root,
    network_interlock::{Announcement, Side, announce, announced},
};
use quorate_formats::{
    paths, replication,
    storage::{Storage, StorageKind},
};
use quorate_proto::guest::v1::{GuestState, GuestStatus};
use tokio::time::{Instant, sleep};

use super::{
    kernel::{Link, Snapshot},
    mounts, not_ready, shares,
};

/// The limit for listing a node's guests. It is shorter than the time for which a peer waits for this node's interfaces.
pub(super) const TIMEOUT: Duration = Duration::from_secs(3);
/// How long a trial waits for the starts that have begun before it.
pub(super) const STARTS_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Announces the trial `id`, and waits up to `limit` until no guest is starting or getting a device.
pub(super) async fn hold_starts(root: &Root, id: &str, limit: Duration) -> Result<Announcement> {
    let failed = |error: std::io::Error| not_ready(format!("cannot hold the starts of guests: {error}"));
    let (announcement, deadline) = (announce(root, Side::Trial, id).map_err(failed)?, Instant::now() + limit);
    loop {
        let busy = Vec::from_iter(announced(root, Side::Guest).map_err(failed)?);
        if busy.is_empty() {
            return Ok(announcement);
        } else if Instant::now() >= deadline {
            return Err(not_ready(format!(
                "guests are starting, moving a disk or getting a device ({}); retry when their tasks have ended",
                busy.join(", ")
            )));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// The running guests that depend on this node's network.
#[derive(Default)]
pub(super) struct Running {
    /// The guests with a process on this node; `None` if guestd does not respond.
    local: Option<Vec<GuestStatus>>,
    /// The guests of other nodes, by the storage that this node serves to them.
    pub(super) served: BTreeMap<String, BTreeSet<u32>>,
    /// The VMs of any node that replicate synchronously from or to this one.
    pub(super) replicated: BTreeSet<u32>,
}

impl Running {
    pub(super) async fn list(node: &NodeAccess, kernel: &Snapshot) -> Result<Self> {
        let (local, served, replicated) =
            tokio::join!(running_on(node, node.name.as_str()), served(node, kernel), replicated(node));
        Ok(Self { local, served: served?, replicated: replicated? })
    }

    pub(super) fn is_known(&self) -> bool {
        self.local.is_some()
    }

    /// The guests that are known to have a process here.
    pub(super) fn vmids(&self) -> BTreeSet<u32> {
        self.local.iter().flatten().map(|status| status.vmid).collect()
    }

    /// The VMs that are migrating to this node. Its configuration does not show their disks yet.
    pub(super) fn incoming(&self) -> impl Iterator<Item = u32> {
        self.local.iter().flatten().filter(|it| it.state() == GuestState::Incoming).map(|it| it.vmid)
    }

    pub(super) fn may_run(&self, vmid: u32) -> bool {
        !self.is_known() || self.pid(vmid).is_some()
    }

    pub(super) fn pid(&self, vmid: u32) -> Option<u32> {
        self.local.iter().flatten().find(|status| status.vmid == vmid).map(|status| status.pid)
    }
}

async fn running_on(node: &NodeAccess, name: &str) -> Option<Vec<GuestStatus>> {
    let mut statuses = tokio::time::timeout(TIMEOUT, node.guests_of(name, TIMEOUT)).await.ok()??;
    statuses.retain(|status| status.state() != GuestState::Stopped);
    Some(statuses)
}

/// The running ones of these guests, given with their nodes. A guest counts as running unless its node reports otherwise.
async fn running_among(node: &NodeAccess, guests: &[(String, u32)]) -> BTreeSet<u32> {
    let owners: BTreeSet<&str> = guests.iter().map(|(owner, _)| owner.as_str()).collect();
    let lists = join_all(owners.iter().map(|owner| running_on(node, owner))).await;
    let running: BTreeMap<&str, _> = owners.into_iter().zip(lists).collect();
    let may_run = |(owner, vmid): &&(String, u32)| {
        running[owner.as_str()].as_ref().is_none_or(|all| all.iter().any(|status| status.vmid == *vmid))
    };
    guests.iter().filter(may_run).map(|(_, vmid)| *vmid).collect()
}

async fn replicated(node: &NodeAccess) -> Result<BTreeSet<u32>> {
    let (name, jobs) = (node.name.as_str(), shares::read(node, paths::REPLICATION_CFG).await?);
    if jobs.is_empty() {
        return Ok(BTreeSet::new());
    }
    let jobs = SyncJobs::parse(&jobs);
    let mut guests = node.store.guests().await?;
    guests.retain(|guest| guest.r#type != "lxc" && jobs.involves(guest.vmid, &guest.node, name));
    let guests: Vec<_> = guests.into_iter().map(|guest| (guest.node, guest.vmid)).collect();
    Ok(running_among(node, &guests).await)
}

/// The synchronous jobs by VMID, with `None` for an invalid job or file, since either keeps its replicas.
struct SyncJobs(Option<BTreeMap<u32, Option<replication::Job>>>);

impl SyncJobs {
    fn parse(text: &str) -> Self {
        let is_sync = |job: &replication::Job| job.mode == replication::Mode::Sync && job.is_active();
        Self(replication::Config::parse(text.as_bytes()).ok().map(|config| {
            let all =
                config.definitions().into_iter().filter_map(|it| Some((it.id?.vmid.get(), it.job.ok())));
            all.filter(|(_, job)| job.as_ref().is_none_or(is_sync)).collect()
        }))
    }

    /// Whether `node` may have a copy of a VM of `owner`.
    fn involves(&self, vmid: u32, owner: &str, node: &str) -> bool {
        match self.0.as_ref().map(|jobs| jobs.get(&vmid)) {
            Some(None) => false,
            Some(Some(Some(job))) => owner == node || job.target_from(owner) == Some(node),
            Some(Some(None)) | None => true,
        }
    }
}

async fn served(node: &NodeAccess, kernel: &Snapshot) -> Result<BTreeMap<String, BTreeSet<u32>>> {
    let (name, storages) = (node.name.as_str(), shares::storages(node).await?);
    let own: Vec<&Storage> = storages.all().iter().filter(|it| is_served_by(it, name, kernel)).collect();
    let mut users = Vec::new();
    if !own.is_empty() {
        for guest in node.store.guests().await?.into_iter().filter(|guest| guest.node != name) {
            for source in shares::writable_sources(&shares::config(node, &guest).await?) {
                let storage =
                    source.split_once(':').and_then(|(name, _)| own.iter().find(|it| it.name == name));
                users.extend(storage.map(|storage| (storage.name.clone(), guest.node.clone(), guest.vmid)));
            }
        }
    }
    let guests: Vec<_> = users.iter().map(|(_, owner, vmid)| (owner.clone(), *vmid)).collect();
    let running = running_among(node, &guests).await;
    let mut served: BTreeMap<String, BTreeSet<u32>> = BTreeMap::new();
    for (storage, _, vmid) in users.into_iter().filter(|(.., vmid)| running.contains(vmid)) {
        served.entry(storage).or_default().insert(vmid);
    }
    Ok(served)
}

/// Whether a storage names this node, or one of its addresses, as its server. Ceph outlasts the loss of one monitor.
fn is_served_by(storage: &Storage, node: &str, kernel: &Snapshot) -> bool {
    let is_own = |host: &str| match host.parse::<IpAddr>() {
        Ok(ip) => kernel.links.values().flat_map(Link::networks).any(|network| network.addr() == ip),
        Err(_) => host.split('.').next().is_some_and(|label| label.eq_ignore_ascii_case(node)),
    };
    !matches!(storage.kind(), StorageKind::Rbd | StorageKind::CephFs)
        && mounts::hosts(storage).iter().any(|(host, _)| is_own(host))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_trial_holds_new_starts_while_it_waits_for_earlier_ones() {
        let directory = tempfile::tempdir().unwrap();
        let root = Root::new(directory.path());
        let trials = || Vec::from_iter(announced(&root, Side::Trial).unwrap());
        let start = announce(&root, Side::Guest, "100").unwrap();
        let error = hold_starts(&root, "a", POLL_INTERVAL).await.unwrap_err();
        assert!(error.message().contains("getting a device (100)"), "{}", error.message());
        assert!(trials().is_empty());

        let finish = async {
            assert_eq!(trials(), ["b"]);
            drop(start);
        };
        let (held, ()) = tokio::join!(biased; hold_starts(&root, "b", STARTS_TIMEOUT), finish);
        let _held = held.unwrap();
        assert_eq!(trials(), ["b"]);
    }

    #[test]
    fn a_synchronous_job_involves_both_of_its_nodes_and_an_invalid_one_all() {
        let job = |vmid: u32, options: &str| format!("local: {vmid}-0\n\ttarget hp2\n{options}\n");
        let jobs = [
            job(100, "\tmode sync\n"),
            job(101, ""),
            job(102, "\tmode sync\n\tdisable 1\n"),
            job(103, "\tmode sync\n\trate fast\n"),
        ];
        let involved = |text: &str, node: &str| {
            let jobs = SyncJobs::parse(text);
            Vec::from_iter((100..105).filter(|vmid| jobs.involves(*vmid, "hp1", node)))
        };
        for (node, vmids) in [("hp1", &[100, 103][..]), ("hp2", &[100, 103]), ("hp3", &[103])] {
            assert_eq!(involved(&jobs.concat(), node), vmids, "{node}");
        }
        assert_eq!(involved("\ttarget hp2\n", "hp3").len(), 5);
    }

    #[test]
    fn an_incoming_vm_rules_out_any_trial() {
        use crate::risks::{Risks, tests::errors};
        for (state, is_rejected) in [(GuestState::Incoming, true), (GuestState::Running, false)] {
            let status = GuestStatus { vmid: 100, state: state.into(), ..GuestStatus::default() };
            let risks =
                Risks::new(Default::default(), &Running { local: Some(vec![status]), ..Running::default() });
            assert_eq!(errors(&risks).contains("migrating to this node (100)"), is_rejected);
        }
    }
}
