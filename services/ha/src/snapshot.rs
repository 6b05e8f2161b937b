//! Reads the cluster state for the manager and the agent: files, members and ring timing. Refreshed on every relevant change
//! and once a second.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use ha_core::{Files, Sid};
use quorate_client::Event;
use quorate_daemon::{
    Root,
    client::{DaemonChannel, daemon_channel, deadline},
};
use quorate_formats::{
    guest::{VmConfig, drive},
    paths::STORAGE_CFG,
    storage::StorageConfig,
};
use quorate_proto::{
    config::v1::Change,
    membership::v1::{self as membership, membership_service_client::MembershipServiceClient},
    quorum::v1::{self as quorum, quorum_node::State, quorum_service_client::QuorumServiceClient},
};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::{error::Result, store::Store, validation::ConfigErrors};

/// Refresh interval in the absence of changes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Deadline of queries to quorumd and membershipd.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// The cluster state as this node sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Snapshot {
    /// False after the node has left its cluster. The files then describe guests that may run on other nodes.
    pub(crate) in_cluster: bool,
    pub(crate) files: Files,
    pub(crate) config_errors: ConfigErrors,
    /// The config store accepts writes.
    pub(crate) writable: bool,
    /// This node has quorum.
    pub(crate) quorate: bool,
    /// Names of the nodes in the ring.
    pub(crate) members: BTreeSet<String>,
    /// Names of all nodes of the cluster.
    pub(crate) nodes: BTreeSet<String>,
    /// Worst-case time from a node's failure until the ring is operational again.
    pub(crate) ring_worst_case: Duration,
    /// The nodes that can access each guest's disks. A guest without an entry is unrestricted.
    pub(crate) usable: BTreeMap<Sid, BTreeSet<String>>,
}

struct SnapshotReader {
    root: Root,
    store: Store,
    quorum: QuorumServiceClient<DaemonChannel>,
    ring: MembershipServiceClient<DaemonChannel>,
    version: u64,
    last: Arc<Snapshot>,
}

/// Publishes each new snapshot until shutdown.
pub(crate) async fn run(
    root: Root,
    store: Store,
    snapshots: watch::Sender<Arc<Snapshot>>,
    shutdown: CancellationToken,
) {
    let mut reader = SnapshotReader {
        store: store.clone(),
        quorum: QuorumServiceClient::new(daemon_channel(&root, "quorumd")),
        ring: MembershipServiceClient::new(daemon_channel(&root, "membershipd")),
        root,
        version: 0,
        last: Arc::default(),
    };
    let reading = async {
        let mut changes = store.watch();
        loop {
            match reader.read().await {
                Ok(snapshot) if snapshot != *reader.last => {
                    reader.last = Arc::new(snapshot);
                    snapshots.send_replace(reader.last.clone());
                }
                Ok(_) => {}
                Err(error) => {
                    tracing::debug!(reason = %error, "cannot read the config store or the quorum status");
                    snapshots.send_if_modified(|snapshot| {
                        let changed = snapshot.writable;
                        *snapshot =
                            Arc::new(Snapshot { writable: false, quorate: false, ..(**snapshot).clone() });
                        reader.last = snapshot.clone();
                        changed
                    });
                }
            }

            // A refresh costs a dozen RPCs. Without HA resources, skip it for heartbeats and guest configs.
            let has_guests = !reader.last.files.resources().all().is_empty();
            let is_relevant = |change: &Change| {
                let is_own = |path: &str| path.starts_with("ha") || path.ends_with("/lrm_status");
                has_guests || change.entry.as_ref().is_none_or(|entry| is_own(&entry.path))
            };
            let relevant_change = async {
                loop {
                    match changes.next().await {
                        Event::Connected => {}
                        Event::Message(batch) if !batch.resync && !batch.changes.iter().any(is_relevant) => {}
                        Event::Message(_) | Event::Disconnected(_) => return,
                    }
                }
            };
            let _ = tokio::time::timeout(POLL_INTERVAL, relevant_change).await;
        }
    };
    shutdown.run_until_cancelled(reading).await;
}

impl SnapshotReader {
    async fn read(&mut self) -> Result<Snapshot> {
        let store_status = self.store.client.status().await?;
        let (version, writable) = (store_status.version, quorate_client::is_writable(&store_status));
        let votes =
            self.quorum.get_status(deadline(quorum::GetStatusRequest {}, QUERY_TIMEOUT)).await?.into_inner();
        let votes = votes.status.unwrap_or_default();
        let ring = self
            .ring
            .get_status(deadline(membership::GetStatusRequest {}, QUERY_TIMEOUT))
            .await?
            .into_inner();
        let is_member = |node: &&quorum::QuorumNode| node.state() == State::Member;
        let (files, config_errors) = if version == self.version && version > 0 {
            (self.last.files.clone(), self.last.config_errors.clone())
        } else {
            self.store.load(&self.last.files, &self.last.config_errors).await?
        };
        for newer in files.newer().filter(|newer| self.last.files.check_format(&newer.file).is_ok()) {
            tracing::error!("{newer}");
        }
        self.version = version;
        let nodes: BTreeSet<String> = votes.nodes.iter().map(|node| node.name.clone()).collect();
        let worst = ring.detection_worst_case.and_then(|time| time.try_into().ok());
        Ok(Snapshot {
            in_cluster: self.root.corosync_conf().exists(),
            usable: nodes_with_disks(&files, &nodes),
            files,
            config_errors,
            writable,
            quorate: votes.quorate,
            members: votes.nodes.iter().filter(is_member).map(|node| node.name.clone()).collect(),
            nodes,
            ring_worst_case: worst.unwrap_or(self.last.ring_worst_case),
        })
    }
}

/// The nodes that can access all disks of each guest. A storage must be enabled for the node, and shared unless the node
/// owns the guest.
fn nodes_with_disks(files: &Files, nodes: &BTreeSet<String>) -> BTreeMap<Sid, BTreeSet<String>> {
    let storages = StorageConfig::parse(files.text(STORAGE_CFG).as_bytes()).unwrap_or_default();
    let guests = files.resources().all().into_keys();
    guests
        .filter_map(|sid| {
            let owner = files.owner(sid)?;
            let config =
                VmConfig::parse(files.text(&ha_core::files::config_path(owner, sid)).as_bytes()).ok()?;
            let drives = drive::drives(&config).ok()?;
            let disks: Vec<_> = drives
                .iter()
                .filter_map(|drive| Some((drive.volume()?.storage(), drive.is_shared)))
                .collect();
            let has = |node: &String| {
                disks.iter().all(|(name, declared)| {
                    let storage = storages.get(name);
                    storage.is_some_and(|storage| {
                        storage.is_for(node) && (node == owner || *declared || storage.is_shared())
                    })
                })
            };
            Some((sid, nodes.iter().filter(|node| has(node)).cloned().collect()))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use ha_core::File;

    use super::*;

    #[test]
    fn a_guest_goes_only_where_its_disks_are() {
        let file = |text: &str| File { text: text.into(), version: 1 };
        let files = Files(BTreeMap::from([
            ("ha/resources.cfg".to_owned(), file("vm: 100\n\nvm: 101\n\nvm: 102\n\nvm: 103\n")),
            (
                STORAGE_CFG.to_owned(),
                file("nfs: san\n\tpath /san\n\tnodes hp1,hp2\n\ndir: local\n\tpath /x\n"),
            ),
            ("nodes/hp1/qemu-server/100.conf".to_owned(), file("scsi0: san:100/vm-100-disk-0.raw,size=1G\n")),
            (
                "nodes/hp1/qemu-server/101.conf".to_owned(),
                file("scsi0: local:101/vm-101-disk-0.raw,size=1G\n"),
            ),
            ("nodes/hp1/qemu-server/102.conf".to_owned(), file("cores: 1\n")),
            (
                "nodes/hp1/qemu-server/103.conf".to_owned(),
                file("scsi0: size=32G,file=san:103/vm-103-disk-0.raw\n"),
            ),
        ]));
        let nodes = BTreeSet::from(["hp1", "hp2", "hp3"].map(str::to_owned));
        let usable = nodes_with_disks(&files, &nodes);
        let of = |vmid: &str| usable[&vmid.parse().unwrap()].iter().map(String::as_str).collect::<Vec<_>>();
        assert_eq!(of("100"), ["hp1", "hp2"]);
        assert_eq!(of("101"), ["hp1"], "its disk is on one node only");
        assert_eq!(of("102"), ["hp1", "hp2", "hp3"]);
        assert_eq!(of("103"), ["hp1", "hp2"], "the volume need not be the first property");
    }
}
