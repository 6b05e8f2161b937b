//! Nodes with ZFS, as far as a run can tell, and a guest whose writes are numbered.

use std::collections::{BTreeMap, BTreeSet};

use quorate_formats::replication::{
    JobId,
    scheduled::{JobState, Record, Replica},
};
use replication_core::scheduled::{
    Obstacle, Snapshot, Volume,
    plan::{Run, Step},
    receiver::{self, Preparation},
};

/// The writes that a volume or snapshot holds.
pub(crate) type Content = BTreeSet<u64>;

#[derive(Debug, Clone, Default)]
pub(crate) struct Dataset {
    pub(crate) volume: Volume,
    pub(crate) content: Content,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Node {
    pub(crate) datasets: BTreeMap<String, Dataset>,
    pub(crate) set_aside: Vec<Content>,
}

#[derive(Debug, Clone)]
pub(crate) struct World {
    pub(crate) nodes: BTreeMap<String, Node>,
    pub(crate) record: Record,
    /// The guest's volumes and snapshots.
    pub(crate) volumes: BTreeSet<String>,
    pub(crate) listed: BTreeSet<String>,
    /// By GUID.
    contents: BTreeMap<u64, Content>,
    /// What the guest had in each volume when a snapshot of this name was taken.
    instants: BTreeMap<String, BTreeMap<String, Content>>,
    pub(crate) full_copies: usize,
    counter: u64,
}

pub(crate) fn job(number: u32) -> JobId {
    JobId { vmid: "100".parse().expect("it is a VMID"), number }
}

impl World {
    /// A guest on node `a` with two volumes, and a job to each target.
    pub(crate) fn new(targets: &[&str]) -> Self {
        let jobs = (0..).zip(targets.iter().map(|target| JobState::new(target))).collect();
        let mut world = Self {
            nodes: ["a", "b", "c"].map(|name| (name.to_owned(), Node::default())).into(),
            record: Record { jobs, ..Record::new("a") },
            volumes: BTreeSet::new(),
            listed: BTreeSet::new(),
            contents: BTreeMap::new(),
            instants: BTreeMap::new(),
            full_copies: 0,
            counter: 0,
        };
        ["disk-0", "disk-1"].into_iter().for_each(|id| world.allocate(id));
        world
    }

    fn next(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }

    pub(crate) fn node(&mut self, name: &str) -> &mut Node {
        self.nodes.get_mut(name).expect("it is a node")
    }

    pub(crate) fn own(&mut self, id: &str) -> &mut Dataset {
        let owner = self.record.source.clone();
        self.node(&owner).datasets.get_mut(id).expect("the guest has it")
    }

    pub(crate) fn create(&mut self, node: &str, id: &str) {
        let volume = Volume { id: id.to_owned(), guid: self.next(), ..Volume::default() };
        self.node(node).datasets.insert(id.to_owned(), Dataset { volume, content: Content::new() });
    }

    /// Gives the guest a new volume, in place of any of that name.
    pub(crate) fn allocate(&mut self, id: &str) {
        self.record.forget_volume(id);
        self.create(&self.record.source.clone(), id);
        self.volumes.insert(id.to_owned());
        self.write();
    }

    pub(crate) fn free(&mut self, id: &str) {
        self.record.forget_volume(id);
        self.volumes.remove(id);
        self.node(&self.record.source.clone()).datasets.remove(id);
    }

    pub(crate) fn write(&mut self) {
        for id in self.volumes.clone() {
            let number = self.next();
            self.own(&id).content.insert(number);
            self.own(&id).volume.written_bytes += 1;
        }
    }

    pub(crate) fn content(&self, node: &str) -> BTreeMap<String, Content> {
        let content = |id: &String| Some((id.clone(), self.nodes[node].datasets.get(id)?.content.clone()));
        self.volumes.iter().filter_map(content).collect()
    }

    pub(crate) fn snapshot(&mut self, name: &str) {
        for id in self.volumes.clone() {
            let guid = self.next();
            let Dataset { volume, content } = self.own(&id);
            assert!(volume.named(name).is_none(), "{id}@{name} exists");
            let (written_bytes, content) = (std::mem::take(&mut volume.written_bytes), content.clone());
            volume.snapshots.push(Snapshot {
                name: name.to_owned(),
                guid,
                written_bytes,
                ..Snapshot::default()
            });
            self.contents.insert(guid, content);
        }
        self.instants.insert(name.to_owned(), self.content(&self.record.source));
    }

    pub(crate) fn delete_snapshot(&mut self, node: &str, id: &str, name: &str) {
        let volume = &mut self.node(node).datasets.get_mut(id).expect("it exists").volume;
        let Some(at) = volume.snapshots.iter().position(|one| one.name == name) else { return };
        let deleted = volume.snapshots.remove(at);
        assert!(deleted.clones.is_empty(), "{id}@{name} has a clone");
        *volume.snapshots.get_mut(at).map_or(&mut volume.written_bytes, |next| &mut next.written_bytes) +=
            deleted.written_bytes;
    }

    /// Carries out a preparation.
    pub(crate) fn prepare(&mut self, node: &str, id: &str, preparation: Preparation) {
        let Some(mut dataset) = self.node(node).datasets.remove(id) else { return };
        let (base, is_kept) = match preparation {
            Preparation::Create => panic!("{id} exists"),
            Preparation::Delete => (None, false),
            Preparation::Rewind(name) => (Some(name), false),
            Preparation::SetAside(base) => (base, true),
        };
        if is_kept {
            self.node(node).set_aside.push(dataset.content.clone());
        }
        let Some(base) = base else { return };
        let snapshots = &mut dataset.volume.snapshots;
        let at = snapshots.iter().position(|one| one.name == base).expect("it has the base");
        assert!(is_kept || snapshots[at + 1..].iter().all(|one| one.clones.is_empty()));
        snapshots.truncate(at + 1);
        snapshots[at].clones.extend(is_kept.then(|| "kept".to_owned()));
        dataset.content.clone_from(&self.contents[&snapshots[at].guid]);
        dataset.volume.written_bytes = 0;
        self.node(node).datasets.insert(id.to_owned(), dataset);
    }

    fn list(&self, node: &str) -> Vec<Volume> {
        self.nodes[node].datasets.values().map(|dataset| dataset.volume.clone()).collect()
    }

    /// Runs a job for at most `limit` changes, of which a stream has two, and returns whether it has ended.
    pub(crate) fn run(&mut self, number: u32, mut limit: usize) -> Result<bool, Obstacle> {
        let (id, owner, node) =
            (job(number), self.record.source.clone(), self.record.jobs[&number].target.clone());
        let (record, listed, target) = (self.record.clone(), self.listed.clone(), self.list(&node));
        let sources = |world: &Self| -> Vec<Volume> {
            world.list(&owner).into_iter().filter(|one| world.volumes.contains(&one.id)).collect()
        };
        let before = sources(self);
        let run = Run { job: Some(id), record: &record, listed: &listed, source: &before, target: &target };
        run.check()?;
        // The clock stands still.
        let name = id.snapshot(run.snapshot_time(id, 1));
        self.snapshot(&name);
        let mut is_over = || limit.checked_sub(1).map(|left| limit = left).is_none();
        for step in (Run { source: &sources(self), ..run }).steps(&name)? {
            if is_over() {
                return Ok(false);
            }
            let state = self.record.jobs[&number].clone();
            let found =
                |world: &Self, id: &str| world.nodes[&node].datasets.get(id).map(|one| one.volume.clone());
            match step {
                Step::Withdraw(volumes) => {
                    let replica = self.record.jobs.get_mut(&number).and_then(|state| state.replica.as_mut());
                    replica.expect("it is recorded").volumes.retain(|id| !volumes.contains(id));
                }
                Step::Delete(volumes) => {
                    for volume in volumes {
                        assert_eq!(
                            receiver::check_delete((id, &state), &found(self, &volume).expect("listed")),
                            Ok(())
                        );
                        self.node(&node).datasets.remove(&volume);
                    }
                }
                Step::PruneSource(volume, all) => {
                    all.iter().for_each(|one| self.delete_snapshot(&owner, &volume, &one.name))
                }
                Step::PruneTarget(volume, all) => {
                    let copy = found(self, &volume).expect("listed");
                    for one in copy.snapshots.iter().filter(|one| all.iter().any(|due| due.guid == one.guid))
                    {
                        if receiver::check_prune(Some((id, &state)), &copy, one).is_ok() {
                            self.delete_snapshot(&node, &volume, &one.name);
                        }
                    }
                }
                Step::Send { volume, base, snapshot } => {
                    let base = base.map(|base| base.guid);
                    let preparation =
                        receiver::prepare(Some((id, &state)), &volume, found(self, &volume).as_ref(), base)?;
                    self.prepare(&node, &volume, preparation);
                    if is_over() {
                        return Ok(false);
                    }
                    self.receive(&node, &volume, base, snapshot);
                }
                Step::Record => {
                    let replica = Replica { snapshot: name.clone(), time: 1, volumes: self.volumes.clone() };
                    self.record.jobs.get_mut(&number).expect("it exists").succeed(replica, 0);
                }
            }
            self.check_replicas();
        }
        Ok(true)
    }

    /// `zfs receive` without `-F`.
    fn receive(&mut self, node: &str, id: &str, base: Option<u64>, snapshot: Snapshot) {
        if base.is_none() {
            assert!(!self.nodes[node].datasets.contains_key(id));
            self.create(node, id);
            self.full_copies += 1;
        }
        let new = self.contents[&snapshot.guid].clone();
        let Dataset { volume, content } = self.node(node).datasets.get_mut(id).expect("it exists");
        assert_eq!((volume.snapshots.last().map(|one| one.guid), volume.written_bytes), (base, 0));
        assert!(volume.named(&snapshot.name).is_none(), "{id}@{} exists", snapshot.name);
        volume.snapshots.push(Snapshot {
            written_bytes: u64::from(*content != new),
            clones: Vec::new(),
            ..snapshot
        });
        *content = new;
    }

    /// Each recorded replica is on its node, and has what the guest had at one instant.
    pub(crate) fn check_replicas(&self) {
        for JobState { target, replica, .. } in self.record.jobs.values() {
            for (name, id) in replica.iter().flat_map(|it| it.volumes.iter().map(|id| (&it.snapshot, id))) {
                let found = self.nodes[target].datasets[id].volume.named(name).expect("the target has it");
                assert_eq!(self.contents[&found.guid], self.instants[name][id]);
            }
        }
    }

    /// HA restarts the guest on a job's target; `false` if it may not.
    pub(crate) fn take_over(&mut self, number: u32) -> bool {
        let JobState { target, replica, .. } = self.record.jobs[&number].clone();
        let Some(replica) = replica.filter(|replica| self.volumes.is_subset(&replica.volumes)) else {
            return false;
        };
        self.record = self.record.taken_over(&target);
        assert_eq!(self.record.rollback.take(), Some(replica.clone()));
        for id in self.volumes.clone() {
            let preparation = receiver::take_over(&self.own(&id).volume, &replica.snapshot, false)
                .expect("it has the snapshot");
            self.prepare(&target, &id, preparation);
            assert_eq!(
                self.own(&id).content.clone(),
                self.instants[&replica.snapshot][&id],
                "not the recorded instant"
            );
        }
        true
    }
}
