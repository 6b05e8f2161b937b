//! Collects the facts about this node.

use std::{
    collections::BTreeSet,
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use clusterd_base::{
    COROSYNC_CONF, NodeAccess, addresses,
    daemons::READ,
    error::{Error, Result},
    read_cache,
};
use corosync_conf::ClusterConf;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use quorate_daemon::{
    client::deadline,
    findings::{Finding, checked},
};
use quorate_formats::paths::RESOLVED_CONFLICTS;
use quorate_pki::{ca::CertificateFacts, identity};
use quorate_proto::{
    config::v1::get_status_response::State,
    gateway::v1::{LinkFacts, NodeFacts},
    guest::v1::RescanVolumesResponse,
    membership::v1::{CheckConfigurationRequest, ListLinksRequest},
};
use sha2::{Digest as _, Sha256};
use tonic::Code;

use super::{
    announce::{self, Announcement},
    check::{Added, Depth, LOCAL, Memo, digest_of, within},
    conflicts, daemons, disk, hardware,
    monitor::INTERVAL,
    networks, policies, storages,
};

/// The checks that yield facts. The findings that follow from those facts have the same path.
pub(super) const LINKS: &str = "membershipd/links";
pub(super) const CONF: &str = "corosync.conf";
pub(super) const DISK: &str = "disk";
pub(super) const FIREWALL: &str = "filterd/status";
pub(super) const VOLUMES: &str = "guestd/volumes";
pub(super) const KVM: &str = "guestd/kvm";

const MINUTE: Duration = Duration::from_secs(60);

/// Examines this node.
pub(super) struct Collector {
    node: Arc<NodeAccess>,
    pub(super) added: Added,
    /// The last facts, and when they were complete.
    last: Mutex<Option<(Instant, NodeFacts)>>,
    pub(super) changes: Announcement,
    /// Makes the other nodes share one examination if `last` is too old.
    renewal: tokio::sync::Mutex<()>,
    sync_time: Memo<Option<Duration>>,
    /// Held by the thread that tests the disk, so that a hung disk blocks only one.
    disk_test: Arc<tokio::sync::Mutex<()>>,
    volumes: Memo<RescanVolumesResponse>,
    kvm: Memo<bool>,
    conflicts: Memo<Vec<Finding>>,
    conf_problem: Memo<String>,
}

/// The findings of one node.
struct Found<'a> {
    node: &'a str,
    list: Vec<Finding>,
}

impl Found<'_> {
    /// The fact, or else a finding that it is unknown.
    fn fact<T>(&mut self, check: &str, result: Result<T>) -> Option<T> {
        result.map_err(|error| self.list.extend(checked(self.node, check, Err(error)))).ok()
    }
}

impl Collector {
    pub(super) fn new(node: Arc<NodeAccess>) -> Self {
        Self {
            node,
            added: Added::default(),
            last: Mutex::default(),
            changes: Announcement::default(),
            renewal: tokio::sync::Mutex::default(),
            sync_time: Memo::new(10 * MINUTE, |time| {
                time.is_none_or(|time| time > super::evaluate::SYNC_MAX)
            }),
            disk_test: Arc::default(),
            volumes: Memo::new(60 * MINUTE, storages::needs_recheck).rate_limited(),
            kvm: Memo::new(10 * MINUTE, |_| false),
            conflicts: Memo::new(60 * MINUTE, |found| !found.is_empty()),
            conf_problem: Memo::new(MINUTE, |problem| !problem.is_empty()),
        }
    }

    /// Runs the added checks.
    pub(super) async fn added_findings(&self) -> Vec<Finding> {
        self.added.run(self.node.name.as_str(), LOCAL).await
    }

    /// The facts of the last examination, unless the next one is overdue, with the current time.
    pub(super) async fn recent(&self) -> NodeFacts {
        let received = Some(SystemTime::now().into());
        let _renewal = self.renewal.lock().await;
        let last = self.last.lock().clone();
        let facts = match last {
            Some((time, facts)) if time.elapsed() < INTERVAL + LOCAL => facts,
            _ => self.collect(Depth::Periodic, "").await,
        };
        NodeFacts { received, answered: Some(SystemTime::now().into()), ..facts }
    }

    /// Collects all facts. `proposed`, unless empty, is validated in place of the cluster's corosync.conf.
    pub(super) fn collect<'a>(&'a self, depth: Depth, proposed: &'a str) -> BoxFuture<'a, NodeFacts> {
        Box::pin(async move {
            let facts = self.gather(depth, proposed).await;
            if proposed.is_empty() {
                *self.last.lock() = Some((Instant::now(), facts.clone()));
                self.changes.note(announce::of_facts(&facts));
            }
            facts
        })
    }

    async fn gather(&self, depth: Depth, proposed: &str) -> NodeFacts {
        let (node, received) = (&*self.node, SystemTime::now());
        let state_dir = identity::directory(&node.root);
        let timed_sync = async {
            let test = disk::sync_time(state_dir.clone(), self.disk_test.clone());
            Ok(tokio::time::timeout(LOCAL, test).await.unwrap_or(Some(LOCAL)))
        };
        let sync_time = async {
            let store = read_cache::current_status(&node.daemons).await.unwrap_or_default();
            let is_responsive = disk::is_responsive(&state_dir, self.disk_test.clone()).await;
            self.sync_time
                .get(depth, digest_of((disk::symptoms(&state_dir, &store), is_responsive)), timed_sync)
                .await
        };
        let volumes = async {
            let inputs = within(LOCAL, storages::scan_inputs(node)).await?;
            self.volumes.get(depth, inputs, storages::volumes(node)).await
        };
        let reported = async {
            // Listing the storages probes them, and guestd reports the result of the last probe.
            let offline = match depth {
                Depth::Full => within(LOCAL, storages::offline(node)).await,
                Depth::Periodic => Ok(Vec::new()),
            };
            (offline, daemons::reported(node).await)
        };
        let (
            mut facts,
            (daemons, masked),
            (offline, reported),
            added,
            links,
            firewall,
            sync_time,
            volumes,
            kvm,
            interfaces,
        ) = tokio::join!(
            self.of_configuration(depth, proposed),
            daemons::states(node),
            reported,
            self.added_findings(),
            links(node),
            policies::firewall_status(node.daemons.channel("filterd")),
            sync_time,
            volumes,
            self.kvm.get(depth, hardware::is_kvm_loaded().into(), hardware::has_kvm(node)),
            within(LOCAL, networks::facts(node)),
        );
        let list = [std::mem::take(&mut facts.findings), masked, reported, added].concat();
        let mut found = Found { node: node.name.as_str(), list };
        let identity = node.identity.current();
        let authority = identity.ca().and_then(|ca| CertificateFacts::from_der(ca).ok());
        NodeFacts {
            name: node.name.to_string(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            received: Some(received.into()),
            address: node.address.to_string(),
            free_bytes: found.fact(DISK, disk::free_bytes(&state_dir)),
            sync_time: found.fact(DISK, sync_time).flatten().and_then(|time| time.try_into().ok()),
            certificate_ends: Some(identity.facts.not_after.into()),
            authority_ends: authority.map(|authority| authority.not_after.into()),
            daemons,
            links: found.fact(LINKS, links).unwrap_or_default(),
            offline_storages: found.fact("guestd/probe", offline).unwrap_or_default(),
            volumes: found.fact(VOLUMES, volumes),
            kvm: found.fact(KVM, kvm),
            firewall: found.fact(FIREWALL, firewall),
            interfaces: found.fact("interfaces", interfaces).unwrap_or_default(),
            monitored: true,
            findings: found.list,
            answered: Some(SystemTime::now().into()),
            ..facts
        }
    }

    /// The facts about quorum, the config store and corosync.conf.
    async fn of_configuration(&self, depth: Depth, proposed: &str) -> NodeFacts {
        let node = &*self.node;
        let mut found = Found { node: node.name.as_str(), list: Vec::new() };
        let (votes, tree, conf) = tokio::join!(
            node.daemons.quorum_status(),
            read_cache::current_status(&node.daemons),
            read_cache::get(&node.store, COROSYNC_CONF)
        );
        let votes = found.fact("quorumd", votes).unwrap_or_default();
        let tree = found.fact("configd", tree).unwrap_or_default();
        let conf =
            found.fact(CONF, conf.map_err(Error::from)).flatten().map(|file| file.text()).unwrap_or_default();
        let local = node.local_conf();
        // Without a ring, the file that matters is the one that it fails with.
        let current = local.as_deref().filter(|_| !votes.ring_present).unwrap_or(&conf);
        let evaluated = if proposed.is_empty() { current } else { proposed };
        let key_changed = node.root.authkey().metadata().and_then(|key| key.modified()).ok();
        let problem = async {
            let hosts = tokio::time::timeout(LOCAL / 2, resolved(evaluated)).await.ok();
            let inputs = digest_of((evaluated, votes.ring_present, key_changed, hosts));
            self.conf_problem.get(depth, inputs, check_conf(node, evaluated)).await
        };
        let conflicts = async {
            if tree.conflict_copies == 0 {
                return Ok(Vec::new());
            }
            let resolved = node.store.list(RESOLVED_CONFLICTS).await?;
            let versions: Vec<u64> = resolved.iter().map(|entry| entry.version).collect();
            let check = conflicts::findings(node);
            self.conflicts.get(depth, digest_of((tree.conflict_copies, tree.epoch, versions)), check).await
        };
        let (missing, problem, conflicts) =
            tokio::join!(within(LOCAL, async { Ok(missing(node, evaluated).await) }), problem, conflicts,);
        found.list.extend(checked(found.node, conflicts::CONFLICTS, conflicts));
        let tree_synchronised = tree.state() == State::Synchronised;
        let copies = tree.conf_state.unwrap_or_default();
        let difference =
            copies.differences.into_iter().find(|difference| difference.node == node.name.as_str());
        NodeFacts {
            local_conf: local.as_deref().map(digest).unwrap_or_default(),
            cluster_conf: if conf.is_empty() { String::new() } else { digest(&conf) },
            tree_synchronised,
            tree_version: tree.version,
            tree_checksum: tree.checksum,
            quorate: votes.quorate,
            missing_addresses: found.fact(CONF, missing).unwrap_or_default(),
            conf_problem: found.fact(CONF, problem).unwrap_or_default(),
            conf_rollback: copies.rollback.map(|rollback| rollback.description).unwrap_or_default(),
            conf_difference: difference.map(|difference| difference.description).unwrap_or_default(),
            findings: found.list,
            ..NodeFacts::default()
        }
    }
}

/// This node's addresses in `conf` that no local interface has. membershipd reports names that do not resolve.
async fn missing(node: &NodeAccess, conf: &str) -> Vec<String> {
    let Ok(conf) = ClusterConf::parse(conf) else { return Vec::new() };
    let Some(own) = conf.node_named(node.name.as_str()) else { return Vec::new() };
    let mut missing = Vec::new();
    for address in own.addresses.values() {
        let found = addresses::of_name(address).await;
        if !found.is_empty() && !found.into_iter().any(|address| addresses::is_local(address).is_ok()) {
            missing.push(address.clone());
        }
    }
    missing
}

/// The addresses of the host names in `conf`.
async fn resolved(conf: &str) -> BTreeSet<IpAddr> {
    let mut found = BTreeSet::new();
    for member in ClusterConf::parse(conf).map(|conf| conf.nodes).unwrap_or_default() {
        for name in member.addresses.values() {
            if name.parse::<IpAddr>().is_err() {
                found.extend(addresses::of_name(name).await);
            }
        }
    }
    found
}

/// Why membershipd cannot use `conf`; empty if it can, or if it is down.
pub async fn conf_problem(node: &NodeAccess, conf: &str) -> String {
    check_conf(node, conf).await.unwrap_or_default()
}

async fn check_conf(node: &NodeAccess, conf: &str) -> Result<String> {
    if conf.is_empty() {
        return Ok(String::new());
    }
    let request = CheckConfigurationRequest { corosync_conf: conf.to_owned() };
    match node.daemons.membership().check_configuration(deadline(request, READ)).await {
        Err(error) if error.code() == Code::FailedPrecondition => Ok(error.message().to_owned()),
        Err(error) => Err(error.into()),
        Ok(_) => Ok(String::new()),
    }
}

/// SHA-256 of a configuration, ignoring indentation and blank lines.
pub(super) fn digest(text: &str) -> String {
    let mut hash = Sha256::new();
    for line in text.lines().map(str::trim).filter(|line| !line.is_empty()) {
        hash.update(line.as_bytes());
        hash.update(b"\n");
    }
    data_encoding::HEXLOWER.encode(&hash.finalize())
}

async fn links(node: &NodeAccess) -> Result<Vec<LinkFacts>> {
    let answer = node.daemons.membership().list_links(deadline(ListLinksRequest {}, READ)).await;
    let links = answer?.into_inner().links;
    let facts = links.into_iter().map(|link| LinkFacts {
        node_id: link.node_id,
        link: link.link,
        connected: link.connected,
        latency: link.latency,
        latency_recent_min: link.latency_recent_min,
        mtu: link.mtu,
    });
    Ok(facts.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn how_a_configuration_is_indented_does_not_matter() {
        assert_eq!(digest("totem {\n  version: 2\n}\n"), digest("totem {\nversion: 2\n\n}"));
        assert_ne!(digest("totem {\n  version: 2\n}\n"), digest("totem {\n  version: 3\n}\n"));
    }
}
