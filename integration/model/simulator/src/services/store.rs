//! The config store as the daemons use it: a mirror of the local replica, transactions and read barriers.

use std::{collections::BTreeMap, rc::Rc, time::Duration};

use config_store_core::{Checksum, ConfigPath, Expect, Operation, Reply, Transaction, Tree};
use ha_core::{
    Edit, File, Files, Sid,
    files::{agent_of, config_of, lease_of},
    model::Inventory,
};
use quorate_formats::{
    guest::lease,
    ha::{
        maintenance::{self, Maintenance},
        rules,
    },
};
use update_core::Record;

use super::{
    replication,
    task::{Node, Result},
};
use crate::mutation::Mutation;

/// The deadline of a request, as in had.
const TIMEOUT: Duration = Duration::from_secs(5);

/// One version of the tree, parsed. Replicas that have the same tree share it.
#[derive(Clone, Default)]
pub(super) struct Mirror {
    pub(super) version: u64,
    checksum: Checksum,
    all: BTreeMap<String, File>,
    /// What had mirrors for its agent and manager.
    pub(super) files: Files,
    pub(super) inventory: Inventory,
    pub(super) maintenance: Rc<Maintenance>,
    pub(super) update: Option<Rc<Record>>,
}

impl Mirror {
    pub(super) fn shows(&self, tree: &Tree) -> bool {
        self.version == tree.version() && self.checksum == tree.checksum()
    }

    /// The mirror of another version of the tree.
    pub(super) fn follow(&self, tree: &Tree, mutation: Option<Mutation>) -> Self {
        let mut next = Self { version: tree.version(), checksum: tree.checksum(), ..self.clone() };
        next.inventory = next.inventory.in_cluster(Some(replication::CLUSTER));
        let mut gone = self.all.clone();
        for entry in tree.entries().filter(|entry| !entry.is_directory()) {
            let path = tree.path_of(entry.inode()).expect("an entry of the tree has a path");
            let version = entry.head().version;
            if !gone
                .remove(path.as_str())
                .is_some_and(|old| old.version == version && old.text.as_bytes() == entry.content())
            {
                let text = String::from_utf8_lossy(entry.content()).as_ref().into();
                next.set(path.as_str(), Some(File { text, version }), mutation);
            }
        }
        for path in gone.keys() {
            next.set(path, None, mutation);
        }
        next
    }

    /// The resources never change, and come first in the tree.
    fn set(&mut self, path: &str, file: Option<File>, mutation: Option<Mutation>) {
        let text = file.as_ref().map_or("", |file| &file.text);
        if path == maintenance::PATH {
            self.maintenance = Rc::new(Maintenance::parse(text).expect("the mover reads what it wrote"));
        } else if path == update_core::PATH {
            self.update = file
                .as_ref()
                .map(|_| Rc::new(Record::parse(text.as_bytes()).expect("the update reads what it wrote")));
        }
        if Inventory::wants(path) {
            self.inventory.set(path, file.as_ref());
        }
        let is_mirrored = match config_of(path).map(|(sid, _)| sid).or_else(|| lease_of(path)) {
            Some(sid) => self.files.resources().contains_key(&sid),
            None if path == rules::PATH => mutation != Some(Mutation::IgnoreRules),
            None => path.starts_with("ha/") || agent_of(path).is_some(),
        };
        if is_mirrored {
            self.files.set(path, file.clone());
        }
        match file {
            Some(file) => self.all.insert(path.to_owned(), file),
            None => self.all.remove(path),
        };
    }

    pub(super) fn text(&self, path: &str) -> &str {
        self.all.get(path).map_or("", |file| &file.text)
    }

    /// The version of a file; 0 if it does not exist.
    pub(super) fn version_of(&self, path: &str) -> u64 {
        self.all.get(path).map_or(0, |file| file.version)
    }

    /// An edit that replaces this version of a file.
    pub(super) fn put(&self, path: &str, text: String) -> Edit {
        Edit::Put { path: path.to_owned(), text, expected: self.version_of(path) }
    }

    /// An edit that deletes this version of a file.
    pub(super) fn delete(&self, path: &str) -> Edit {
        Edit::Delete { path: path.to_owned(), expected: self.version_of(path) }
    }

    /// The node that has a guest's config.
    pub(super) fn owner(&self, sid: Sid) -> Option<usize> {
        self.inventory.guest(sid.vmid()).map(|guest| super::task::index(guest.node))
    }

    /// The node that holds a guest's lease.
    pub(super) fn holder(&self, sid: Sid) -> Option<usize> {
        let lease = lease::Lease::parse(self.text(&lease::path(sid.guest())).as_bytes()).ok()?;
        Some(super::task::index(&lease.node))
    }
}

pub(super) fn path(text: &str) -> ConfigPath {
    text.parse().expect("a valid path")
}

pub(super) fn operation(edit: Edit) -> Operation {
    let expect = |version| if version == 0 { Expect::Absent } else { Expect::Version(version) };
    match edit {
        Edit::Put { path: at, text, expected } => {
            Operation::Put { path: path(&at), expect: expect(expected), content: text.into() }
        }
        Edit::Rename { from, to } => {
            Operation::Rename { from: path(&from), to: path(&to), expect: Expect::Any, no_replace: true }
        }
        Edit::Delete { path: at, expected } => {
            Operation::Delete { path: path(&at), expect: expect(expected) }
        }
        Edit::Check { path: at, expected } => Operation::Check { path: path(&at), expect: expect(expected) },
    }
}

fn version(reply: Option<Reply>) -> Result<u64> {
    Ok(reply.ok_or("configd does not respond")?.map_err(|error| error.to_string())?.version)
}

impl Node {
    /// The local replica as last seen. It may be stale.
    pub(super) fn mirror(&self) -> Rc<Mirror> {
        self.host(|host| host.mirror.clone())
    }

    /// Submits operations as one transaction, or a read barrier if there are none. `None` if configd does not reply.
    pub(super) async fn submit(&self, operations: Vec<Operation>) -> Option<Reply> {
        self.submit_within(TIMEOUT, None, operations).await
    }

    pub(super) async fn submit_within(
        &self,
        timeout: Duration,
        sync_timeout: Option<Duration>,
        operations: Vec<Operation>,
    ) -> Option<Reply> {
        let operation = (!operations.is_empty())
            .then(|| Operation::Transaction(Transaction::new(operations).expect("within the limits")));
        let ticket = self.with(|world| {
            let (node, id) = (world.hosts[self.index].id, world.next_id());
            world.cluster.submit(node, id, operation, timeout, sync_timeout)
        });
        self.tick().await;
        self.within(timeout, |world| world.cluster.take_reply(ticket)).await
    }

    /// Touches a file if the replica is a learner, and returns its text if another member confirms that.
    pub(super) async fn touch_as_learner(&self, file: &str, timeout: Duration) -> Option<String> {
        let ticket = self.with(|world| {
            let (node, id) = (world.hosts[self.index].id, world.next_id());
            world.cluster.touch(node, id, path(file), timeout)
        });
        let content = self.within(timeout, |world| world.cluster.take_touched(ticket)).await??;
        Some(String::from_utf8_lossy(&content).into_owned())
    }

    /// Commits edits, and returns the new version of the tree. After an error they may have been committed nevertheless.
    pub(super) async fn transact(&self, edits: Vec<Edit>) -> Result<u64> {
        version(self.submit(edits.into_iter().map(operation).collect()).await)
    }

    /// The same for the manager, whose edits a mutation may change.
    pub(super) async fn commit_round(&self, timeout: Duration, edits: Vec<Edit>) -> Result<u64> {
        let operations =
            self.with(|world| edits.into_iter().map(|edit| replication::operation(world, edit)).collect());
        version(self.submit_within(timeout, None, operations).await)
    }

    /// A linearizable read.
    pub(super) async fn latest(&self) -> Result<Rc<Mirror>> {
        let version = self.transact(Vec::new()).await?;
        Some(self.mirror())
            .filter(|mirror| mirror.version >= version)
            .ok_or_else(|| "configd does not respond".to_owned())
    }
}
