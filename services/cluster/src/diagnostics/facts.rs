//! Collects the facts about this node.

use std::{
    fs::File,
    io::{self, Write as _},
    path::{Path, PathBuf},
    time::{Duration, Instant, SystemTime},
};

use corosync_conf::ClusterConf;
use nix::sys::statvfs::statvfs;
use quorate_daemon::client::deadline;
use quorate_pki::ca::CertificateFacts;
use quorate_proto::{
    config::v1::get_status_response::State,
    gateway::v1::{LinkFacts, NodeFacts},
    membership::v1::{CheckConfigurationRequest, ListLinksRequest},
};
use sha2::{Digest as _, Sha256};
use tonic::Code;

use super::{hardware, storages};
use crate::{
    LocalNode,
    corosync::COROSYNC_CONF,
    daemons::READ,
    lifecycle::{STATE_DIR, address, overview},
};

/// Samples of the disk latency.
const TRIES: usize = 5;
/// Payload of each sample: one file system block.
const BLOCK: [u8; 4096] = [0; 4096];

/// Collects all facts that can be determined. `proposed`, unless empty, is validated in place of the cluster's corosync.conf.
pub(super) async fn collect(node: &LocalNode, proposed: &str) -> NodeFacts {
    let received = SystemTime::now();
    let state_dir = node.root.state_dir(STATE_DIR);
    let (votes, tree, conf, links, daemons, sync_time, offline_storages, volumes, kvm) = tokio::join!(
        node.daemons.quorum_status(),
        node.daemons.store_status(),
        node.store.get(COROSYNC_CONF),
        links(node),
        overview::node(node),
        sync_time(state_dir.clone()),
        storages::offline(node),
        storages::volumes(node),
        hardware::has_kvm(node),
    );
    let tree = tree.unwrap_or_default();
    let tree_synchronised = tree.state() == State::Synchronised;
    let conf = conf.ok().flatten().map(|file| file.text()).unwrap_or_default();
    let local = node.local_conf();
    // Without a ring, the file that matters is the one that it fails with.
    let has_ring = votes.as_ref().is_ok_and(|votes| votes.ring_present);
    let current = local.as_deref().filter(|_| !has_ring).unwrap_or(&conf);
    let evaluated = if proposed.is_empty() { current } else { proposed };
    let (missing_addresses, conf_problem) = tokio::join!(missing(node, evaluated), problem(node, evaluated));
    let copies = tree.conf_state.unwrap_or_default();
    let difference = copies.differences.into_iter().find(|difference| difference.node == node.name.as_str());
    let identity = node.identity.current();
    let authority = identity.ca().and_then(|ca| CertificateFacts::from_der(ca).ok());
    NodeFacts {
        name: node.name.to_string(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        received: Some(received.into()),
        address: node.address.to_string(),
        local_conf: local.as_deref().map(digest).unwrap_or_default(),
        cluster_conf: if conf.is_empty() { String::new() } else { digest(&conf) },
        tree_synchronised,
        tree_version: tree.version,
        tree_checksum: tree.checksum,
        free_bytes: free_bytes(&state_dir),
        sync_time: sync_time.and_then(|time| time.try_into().ok()),
        certificate_ends: Some(identity.facts.not_after.into()),
        authority_ends: authority.map(|authority| authority.not_after.into()),
        daemons: daemons.daemons,
        links,
        quorate: votes.is_ok_and(|votes| votes.quorate),
        missing_addresses,
        conf_problem,
        conf_rollback: copies.rollback.map(|rollback| rollback.description).unwrap_or_default(),
        conf_difference: difference.map(|difference| difference.description).unwrap_or_default(),
        offline_storages: offline_storages.unwrap_or_default(),
        volumes,
        kvm,
        answered: Some(SystemTime::now().into()),
    }
}

/// This node's addresses in `conf` that no local interface has. membershipd reports names that do not resolve.
async fn missing(node: &LocalNode, conf: &str) -> Vec<String> {
    let Ok(conf) = ClusterConf::parse(conf) else { return Vec::new() };
    let Some(own) = conf.node_named(node.name.as_str()) else { return Vec::new() };
    let mut missing = Vec::new();
    for address in own.addresses.values() {
        let found = address::of_name(address).await;
        if !found.is_empty() && !found.into_iter().any(|address| address::is_local(address).is_ok()) {
            missing.push(address.clone());
        }
    }
    missing
}

/// Why membershipd cannot use `conf`; empty if it can, or if it is down.
pub(crate) async fn problem(node: &LocalNode, conf: &str) -> String {
    if conf.is_empty() {
        return String::new();
    }
    let request = CheckConfigurationRequest { corosync_conf: conf.to_owned() };
    match node.daemons.membership().check_configuration(deadline(request, READ)).await {
        Err(error) if error.code() == Code::FailedPrecondition => error.message().to_owned(),
        _ => String::new(),
    }
}

/// SHA-256 of a configuration, ignoring indentation and blank lines.
fn digest(text: &str) -> String {
    let mut hash = Sha256::new();
    for line in text.lines().map(str::trim).filter(|line| !line.is_empty()) {
        hash.update(line.as_bytes());
        hash.update(b"\n");
    }
    data_encoding::HEXLOWER.encode(&hash.finalize())
}

async fn links(node: &LocalNode) -> Vec<LinkFacts> {
    let answer = node.daemons.membership().list_links(deadline(ListLinksRequest {}, READ)).await;
    let links = answer.map(|answer| answer.into_inner().links).unwrap_or_default();
    let facts = links.into_iter().map(|link| LinkFacts {
        node_id: link.node_id,
        link: link.link,
        connected: link.connected,
        latency: link.latency,
        mtu: link.mtu,
    });
    facts.collect()
}

fn free_bytes(place: &Path) -> Option<u64> {
    let disk = statvfs(place).ok()?;
    Some(disk.blocks_available().saturating_mul(disk.fragment_size()))
}

/// Median latency of a write and fsync; `None` if the write fails.
async fn sync_time(place: PathBuf) -> Option<Duration> {
    let path = place.join("disk-check");
    let tried = tokio::task::spawn_blocking(move || {
        let mut times = (0..TRIES).map(|_| sync_once(&path)).collect::<io::Result<Vec<Duration>>>();
        let _ = std::fs::remove_file(&path);
        if let Ok(times) = &mut times {
            times.sort_unstable();
        }
        times
    });
    tried.await.ok()?.ok()?.get(TRIES / 2).copied()
}

fn sync_once(path: &Path) -> io::Result<Duration> {
    let begun = Instant::now();
    let mut file = File::create(path)?;
    file.write_all(&BLOCK)?;
    file.sync_all()?;
    Ok(begun.elapsed())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn how_a_configuration_is_indented_does_not_matter() {
        assert_eq!(digest("totem {\n  version: 2\n}\n"), digest("totem {\nversion: 2\n\n}"));
        assert_ne!(digest("totem {\n  version: 2\n}\n"), digest("totem {\n  version: 3\n}\n"));
    }

    #[tokio::test]
    async fn the_disk_is_tried_and_nothing_stays_on_it() {
        let place = tempfile::tempdir().unwrap();
        assert!(sync_time(place.path().to_owned()).await.is_some());
        assert_eq!(std::fs::read_dir(place.path()).unwrap().count(), 0);
        assert_eq!(sync_time(place.path().join("nowhere")).await, None);
    }
}
