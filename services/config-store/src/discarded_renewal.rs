//! Publishes this node's last HA renewal that a merge discards, because its guards may still follow it.
//!
//! The other nodes read it from their own status stores, so they need no daemon of this node to avoid a second instance.
//! See `services/ha/core/README.md`, "A discarded extension".

use std::{
    fs, io,
    path::PathBuf,
    time::{Duration, Instant},
};

use bytes::Bytes;
use config_store_core::{Checksum, Entry, Tree, status::VALUE_MAX};
use quorate_daemon::atomic_file::AtomicWrite;
use quorate_formats::{
    guest::lease::{self, Lease},
    ha::{
        Sid,
        status::{self, ANY_GUEST, AgentStatus, DISCARDED_RENEWAL},
    },
};
use quorate_types::NodeName;

use crate::{error::Error, identity::IdentitySource, status::Status};

/// The delay after a failed attempt to save the value.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The publisher. It does not depend on the disk: the renewal comes from the tree in memory, and a copy in the run directory
/// lasts as long as the guests can.
pub(crate) struct DiscardedRenewal {
    node: NodeName,
    file: PathBuf,
    status: Status,
    /// The timestamp of the published renewal.
    timestamp: u64,
    /// The arguments of the last [`Self::record`].
    examined: Option<(Checksum, u64)>,
    /// A value that could not be saved, and the time of the next attempt.
    unsaved: Option<(String, Instant)>,
}

impl DiscardedRenewal {
    /// Publishes the renewal that a previous process has recorded.
    pub(crate) fn restore(identities: &IdentitySource, status: Status) -> Result<Self, Error> {
        let (node, file) = (identities.name().clone(), identities.root().run_dir().join(DISCARDED_RENEWAL));
        let mut publisher = Self { node, file, status, timestamp: 0, examined: None, unsaved: None };
        match fs::read_to_string(&publisher.file) {
            Ok(value) => {
                publisher.timestamp = status::parse::<AgentStatus>(&value).map_or(0, |it| it.timestamp);
                publisher.publish(value.into());
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(source) => return Err(Error::ReadDiscardedRenewal { path: publisher.file, source }),
        }
        Ok(publisher)
    }

    /// Publishes the node's renewal if `tree` has one after the version `common`, from which on its writes will be discarded.
    pub(crate) fn record(&mut self, tree: &Tree, common: u64) {
        let examined = Some((tree.checksum(), common));
        if std::mem::replace(&mut self.examined, examined) == examined {
            return;
        }
        // A later merge may discard only guestd's correction of an older renewal.
        let renewal = renewal_after(self.node.as_str(), tree, common);
        let Some(renewal) = renewal.filter(|renewal| renewal.timestamp >= self.timestamp) else { return };
        self.timestamp = renewal.timestamp;
        let value = encode(&renewal);
        self.publish(value.clone().into());
        self.save(value);
    }

    /// When [`Self::retry`] acts.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.unsaved.as_ref().map(|(_, at)| *at)
    }

    /// Repeats a failed attempt to save the value, if it is due.
    pub(crate) fn retry(&mut self, now: Instant) {
        if let Some((value, _)) = self.unsaved.take_if(|(_, at)| *at <= now) {
            self.save(value);
        }
    }

    /// Blocks the driver, so that the file precedes the merge. The run directory is in memory.
    fn save(&mut self, value: String) {
        self.unsaved = AtomicWrite::new().no_sync().write(&self.file, &value).err().map(|error| {
            tracing::error!(path = %self.file.display(), %error, "cannot save the discarded HA renewal for a restart of configd");
            (value, Instant::now() + RETRY_DELAY)
        });
    }

    fn publish(&self, value: Bytes) {
        if let Err(error) = self.status.publish(DISCARDED_RENEWAL, value) {
            tracing::error!(%error, "cannot publish the discarded HA renewal");
        }
    }
}

/// The value to publish, in the format of `lrm_status`. It always fits into the status store.
fn encode(renewal: &AgentStatus) -> String {
    let whole = status::print(renewal);
    if whole.len() <= VALUE_MAX {
        return whole;
    }
    let mut summary = AgentStatus { timestamp: renewal.timestamp, ..AgentStatus::default() };
    summary.other.insert(ANY_GUEST.to_owned(), serde_json::Value::Bool(true));
    status::print(&summary)
}

/// The node's renewal after a version. A guest that it has started since without a guard counts as exempt.
fn renewal_after(node: &str, tree: &Tree, common: u64) -> Option<AgentStatus> {
    let is_discarded = |entry: &&Entry| entry.head().version > common;
    let own = tree.get(&status::agent_path(node).parse().ok()?).filter(is_discarded)?;
    let AgentStatus { timestamp, lifetime_ms, guarded, mut exempt, .. } =
        status::parse(&String::from_utf8_lossy(own.content()))?;
    let directory = lease::DIRECTORY.parse().ok().and_then(|path| tree.get(&path));
    let leased = directory
        .into_iter()
        .flat_map(|directory| tree.children(directory.inode()))
        .filter(is_discarded)
        .filter(|file| Lease::parse(file.content()).is_ok_and(|held| held.node == node))
        .filter_map(|file| file.head().name.parse::<Sid>().ok());
    exempt.extend(leased.filter(|sid| !guarded.contains(sid)));
    Some(AgentStatus { timestamp, lifetime_ms, guarded, exempt, ..AgentStatus::default() })
}

#[cfg(test)]
mod tests {
    use config_store_core::{Expect, Operation};
    use quorate_daemon::Root;

    use super::*;
    use crate::view::View;

    const OWN: &str = "nodes/hp1/lrm_status";

    fn tree_of(files: &[(&str, String)]) -> Tree {
        let mut tree = Tree::new();
        for path in ["nodes", "nodes/hp1", "priv", "priv/lease"] {
            tree.apply(1, 0, &Operation::Mkdir { path: path.parse().unwrap() }).unwrap();
        }
        for (path, content) in files {
            let write = Operation::Put {
                path: path.parse().unwrap(),
                expect: Expect::Any,
                content: content.clone().into(),
            };
            tree.apply(1, 0, &write).unwrap();
        }
        tree
    }

    fn renewed(timestamp: u64) -> Tree {
        tree_of(&[(OWN, format!(r#"{{"timestamp":{timestamp},"exempt":["vm:100"]}}"#))])
    }

    /// A new process of configd on this root.
    fn start(root: &Root) -> Result<DiscardedRenewal, Error> {
        fs::create_dir_all(root.run_dir()).unwrap();
        let identities = IdentitySource::of(root.clone(), "hp1");
        DiscardedRenewal::restore(&identities, Status::new(View::new(Tree::new()), identities.clone()))
    }

    fn published(publisher: &DiscardedRenewal) -> Option<AgentStatus> {
        let value = publisher.status.fetch("discarded-ha-renewal", "").ok()?;
        status::parse(&String::from_utf8_lossy(&value))
    }

    #[test]
    fn only_an_own_discarded_lease_without_a_guard_adds_an_exemption() {
        let held = |node: &str| Lease { node: node.to_owned(), since: 1 }.print();
        let tree = tree_of(&[
            ("priv/lease/104", held("hp1")),
            ("priv/lease/100", held("hp1")),
            ("priv/lease/102", held("hp1")),
            ("priv/lease/103", held("hp2")),
            (OWN, r#"{"timestamp":9,"guarded":["vm:100"],"exempt":["vm:101"]}"#.to_owned()),
        ]);
        let common = tree.version() - 4;
        let renewal = renewal_after("hp1", &tree, common).unwrap();
        assert_eq!(
            (renewal.timestamp, renewal.exempt),
            (9, ["101", "102"].map(|it| it.parse().unwrap()).into())
        );
        assert_eq!(renewal_after("hp2", &tree, common), None);
        assert_eq!(renewal_after("hp1", &tree, tree.version()), None);
    }

    #[test]
    fn the_latest_renewal_is_published_again_after_a_restart_without_any_store() {
        let directory = tempfile::tempdir().unwrap();
        let root = Root::new(directory.path());
        let mut first = start(&root).unwrap();
        assert_eq!(published(&first), None);
        first.record(&renewed(9), 1);
        let renewal = published(&first).unwrap();
        assert_eq!((renewal.timestamp, renewal.exempt.len()), (9, 1));

        let mut second = start(&root).unwrap();
        second.record(&renewed(7), 1);
        assert_eq!(published(&second), Some(renewal));
        second.record(&renewed(11), 1);
        assert_eq!(published(&start(&root).unwrap()).unwrap().timestamp, 11);
    }

    #[test]
    fn a_failed_save_is_retried_and_an_unreadable_file_prevents_the_start() {
        let directory = tempfile::tempdir().unwrap();
        let root = Root::new(directory.path());
        let mut publisher = start(&root).unwrap();
        fs::create_dir(&publisher.file).unwrap();
        publisher.record(&renewed(9), 1);
        assert_eq!(published(&publisher).unwrap().timestamp, 9);
        assert!(matches!(start(&root), Err(Error::ReadDiscardedRenewal { .. })));

        fs::remove_dir(&publisher.file).unwrap();
        publisher.retry(publisher.deadline().unwrap());
        assert_eq!((published(&start(&root).unwrap()).unwrap().timestamp, publisher.deadline()), (9, None));
    }

    #[test]
    fn a_renewal_with_too_many_guests_is_published_for_any_guest() {
        let renewal = |guests: u32| AgentStatus {
            timestamp: 9,
            guarded: (100_000..100_000 + guests)
                .map(|vmid| vmid.to_string().parse::<Sid>().unwrap())
                .collect(),
            ..AgentStatus::default()
        };
        let recorded = |renewal: &AgentStatus| {
            let directory = tempfile::tempdir().unwrap();
            let mut publisher = start(&Root::new(directory.path())).unwrap();
            publisher.record(&tree_of(&[(OWN, status::print(renewal))]), 1);
            published(&publisher).unwrap()
        };
        assert_eq!(recorded(&renewal(2700)), renewal(2700));
        let summary = status::parse::<AgentStatus>(r#"{"timestamp":9,"any_guest":true}"#).unwrap();
        assert_eq!(recorded(&renewal(2800)), summary);
    }
}
