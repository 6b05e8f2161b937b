//! What this node sees: files of the tree, who is in the ring, and how fast the ring is. Looked at with every change of these files,
//! and once a second.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use guest_core::{StorageConfig, VmConfig, command_line};
use ha_core::{Files, Sid};
use quorate_daemon::{
    Root,
    client::{DaemonChannel, daemon_channel, deadline},
};
use quorate_proto::{
    config::v1::Change,
    membership::v1::{self as membership, membership_service_client::MembershipServiceClient},
    quorum::v1::{self as quorum, quorum_node::State, quorum_service_client::QuorumServiceClient},
};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::{
    mistakes::Mistakes,
    tree::{STORAGES, Tree},
};

/// How often is looked without a change.
const EVERY: Duration = Duration::from_secs(1);
/// Deadline of a question to another daemon.
const ASK: Duration = Duration::from_secs(2);

/// What this node sees.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Snapshot {
    /// This node is in a cluster. Elsewhere the files speak of one that it has left: its guests may run on other nodes by now.
    pub(crate) in_cluster: bool,
    /// The files.
    pub(crate) files: Files,
    /// What is wrong with them.
    pub(crate) mistakes: Mistakes,
    /// The tree can be written.
    pub(crate) writable: bool,
    /// This node has quorum.
    pub(crate) quorate: bool,
    /// Names of the nodes in the ring.
    pub(crate) members: BTreeSet<String>,
    /// Names of all nodes of the cluster.
    pub(crate) nodes: BTreeSet<String>,
    /// Longest time from the death of a node until the ring goes on.
    pub(crate) ring_worst_case: Duration,
    /// Where guests find their disks; those that find them everywhere are left out.
    pub(crate) usable: BTreeMap<Sid, BTreeSet<String>>,
}

struct Eyes {
    root: Root,
    tree: Tree,
    quorum: QuorumServiceClient<DaemonChannel>,
    ring: MembershipServiceClient<DaemonChannel>,
    version: u64,
    last: Arc<Snapshot>,
}

/// Tells each new snapshot, until shutdown.
pub(crate) async fn keep_looking(
    root: Root,
    tree: Tree,
    seen: watch::Sender<Arc<Snapshot>>,
    shutdown: CancellationToken,
) {
    let mut eyes = Eyes {
        tree: tree.clone(),
        quorum: QuorumServiceClient::new(daemon_channel(&root, "quorumd")),
        ring: MembershipServiceClient::new(daemon_channel(&root, "membershipd")),
        root,
        version: 0,
        last: Arc::default(),
    };
    let looking = async {
        let mut changes = None;
        loop {
            match eyes.look().await {
                Ok(snapshot) if snapshot != *eyes.last => {
                    eyes.last = Arc::new(snapshot);
                    seen.send_replace(eyes.last.clone());
                }
                Ok(_) => {}
                Err(status) => {
                    tracing::debug!(reason = status.message(), "the tree or the votes cannot be read");
                    seen.send_if_modified(|snapshot| {
                        let changed = snapshot.writable;
                        *snapshot =
                            Arc::new(Snapshot { writable: false, quorate: false, ..(**snapshot).clone() });
                        eyes.last = snapshot.clone();
                        changed
                    });
                }
            }
            if changes.is_none() {
                changes = tree.watch().await.ok();
            }
            // Not for signs of life, nor for guests while none is under its care: each look is a dozen questions.
            let has_guests = !eyes.last.files.resources().all().is_empty();
            let matters = |change: &Change| {
                let is_own = |path: &str| path.starts_with("ha") || path.ends_with("/lrm_status");
                has_guests || change.entry.as_ref().is_none_or(|entry| is_own(&entry.path))
            };
            let change = async {
                let Some(stream) = &mut changes else { return std::future::pending().await };
                loop {
                    match stream.message().await {
                        Ok(Some(told)) if !told.changes.iter().any(matters) => {}
                        told => return told,
                    }
                }
            };
            if let Ok(Ok(None) | Err(_)) = tokio::time::timeout(EVERY, change).await {
                changes = None;
                tokio::time::sleep(EVERY / 10).await;
            }
        }
    };
    shutdown.run_until_cancelled(looking).await;
}

impl Eyes {
    async fn look(&mut self) -> Result<Snapshot, Status> {
        let (version, writable) = self.tree.state().await?;
        let votes = self.quorum.get_status(deadline(quorum::GetStatusRequest {}, ASK)).await?.into_inner();
        let votes = votes.status.unwrap_or_default();
        let ring = self.ring.get_status(deadline(membership::GetStatusRequest {}, ASK)).await?.into_inner();
        let is_member = |node: &&quorum::QuorumNode| node.state() == State::Member;
        let (files, mistakes) = if version == self.version && version > 0 {
            (self.last.files.clone(), self.last.mistakes.clone())
        } else {
            self.tree.files(&self.last.files, &self.last.mistakes).await?
        };
        for newer in files.newer().filter(|newer| self.last.files.check_format(&newer.file).is_ok()) {
            tracing::error!("{newer}");
        }
        self.version = version;
        let nodes: BTreeSet<String> = votes.nodes.iter().map(|node| node.name.clone()).collect();
        let worst = ring.detection_worst_case.and_then(|time| time.try_into().ok());
        Ok(Snapshot {
            in_cluster: self.root.corosync_conf().exists(),
            usable: usable(&files, &nodes),
            files,
            mistakes,
            writable,
            quorate: votes.quorate,
            members: votes.nodes.iter().filter(is_member).map(|node| node.name.clone()).collect(),
            nodes,
            ring_worst_case: worst.unwrap_or(self.last.ring_worst_case),
        })
    }
}

/// Which nodes have the disks of a guest: the one that owns it has all; others only what is shared, and theirs to use.
fn usable(files: &Files, nodes: &BTreeSet<String>) -> BTreeMap<Sid, BTreeSet<String>> {
    let storages = StorageConfig::parse(files.text(STORAGES).as_bytes()).unwrap_or_default();
    let guests = files.resources().all().into_keys();
    guests
        .filter_map(|sid| {
            let place = files.place(sid)?;
            let config =
                VmConfig::parse(files.text(&ha_core::tree::config_path(place, sid)).as_bytes()).ok()?;
            let drives = command_line::drives(&config).ok()?;
            let disks: Vec<_> = drives
                .iter()
                .filter_map(|drive| Some((drive.volume()?.storage(), drive.is_shared)))
                .collect();
            let has = |node: &String| {
                disks.iter().all(|(name, declared)| {
                    let storage = storages.get(name);
                    storage.is_some_and(|storage| {
                        storage.is_for(node) && (node == place || *declared || storage.is_shared())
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
            ("ha/resources.cfg".to_owned(), file("vm: 100\n\nvm: 101\n\nvm: 102\n")),
            (STORAGES.to_owned(), file("nfs: san\n\tpath /san\n\tnodes hp1,hp2\n\ndir: local\n\tpath /x\n")),
            ("nodes/hp1/qemu-server/100.conf".to_owned(), file("scsi0: san:100/vm-100-disk-0.raw,size=1G\n")),
            (
                "nodes/hp1/qemu-server/101.conf".to_owned(),
                file("scsi0: local:101/vm-101-disk-0.raw,size=1G\n"),
            ),
            ("nodes/hp1/qemu-server/102.conf".to_owned(), file("cores: 1\n")),
        ]));
        let nodes = BTreeSet::from(["hp1", "hp2", "hp3"].map(str::to_owned));
        let usable = usable(&files, &nodes);
        let of = |vmid: &str| usable[&vmid.parse().unwrap()].iter().map(String::as_str).collect::<Vec<_>>();
        assert_eq!(of("100"), ["hp1", "hp2"]);
        assert_eq!(of("101"), ["hp1"], "its disk is on one node only");
        assert_eq!(of("102"), ["hp1", "hp2", "hp3"]);
    }
}
