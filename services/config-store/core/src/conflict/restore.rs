//! Plans the restore of a conflict copy: a three-way merge of whole files.
//!
//! Changes that shared a transaction are restored in one transaction, or not at all. Every operation is conditional on the
//! state that the plan saw, and a plan that was partly applied can be made again.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_formats::{
    guest::config::current_entries,
    ha::resources::{RequestedState, Resources},
    paths::{HA_RESOURCES, LEASES},
};

use super::undone::{NetChange, Subject, UndoneChanges};
use crate::{
    guest::GuestConfig,
    operation::{Expect, Operation},
    path::ConfigPath,
    transaction::Transaction,
    tree::{COROSYNC_CONF, Tree},
};

/// The restore of one file or guest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoreStep {
    /// Its path in the conflict copy.
    pub path: ConfigPath,
    /// Whether the abandoned history deleted it.
    pub is_deletion: bool,
    /// Why it is not restored.
    pub obstacle: Option<String>,
}

/// The difference between a conflict copy and the config store.
#[derive(Debug, Default)]
pub struct RestorePlan {
    /// The changes that are not in effect.
    pub steps: Vec<RestoreStep>,
    /// Applies the steps without an obstacle, in this order.
    pub transactions: Vec<Transaction>,
}

impl UndoneChanges {
    /// Plans the restore into `tree`. With `overwrite`, the copy replaces files that the prevailing history has changed too.
    #[must_use]
    pub fn restore(&self, tree: &Tree, overwrite: bool) -> RestorePlan {
        let (mut plan, mut made) = (RestorePlan::default(), BTreeSet::new());
        for group in self.groups() {
            let (mut steps, mut operations) = (Vec::new(), Vec::new());
            for (subject, change) in group.into_iter().map(|subject| (subject, &self.changes[subject])) {
                if !change.is_in_effect(subject, tree) {
                    let planned = self.operations(subject, change, tree, overwrite);
                    let obstacle = planned.map(|planned| operations.extend(planned)).err();
                    steps.push(RestoreStep {
                        path: change.path.clone(),
                        is_deletion: change.content.is_none(),
                        obstacle,
                    });
                }
            }
            let blocked = steps.iter().find(|step| step.obstacle.is_some());
            let mut obstacle =
                blocked.map(|step| format!("it was changed in one transaction with '{}'", step.path));
            if obstacle.is_none() && !operations.is_empty() {
                let missing: BTreeSet<ConfigPath> =
                    operations.iter().flat_map(|one| missing_parents(one, tree)).collect();
                let mkdirs = missing.difference(&made).cloned().map(|path| Operation::Mkdir { path });
                match Transaction::new(mkdirs.chain(operations).collect()) {
                    Ok(transaction) => {
                        plan.transactions.push(transaction);
                        made.extend(missing);
                    }
                    Err(_) => obstacle = Some("it and its related changes exceed one transaction".to_owned()),
                }
            }
            for step in steps {
                plan.steps.push(RestoreStep { obstacle: step.obstacle.or_else(|| obstacle.clone()), ..step });
            }
        }
        plan
    }

    /// The transaction that marks the changes as restored or dismissed.
    #[must_use]
    pub fn resolution(&self, tree: &Tree) -> Transaction {
        let put = Operation::Put { path: self.marker(), expect: Expect::Any, content: Bytes::new() };
        let mkdirs = missing_parents(&put, tree).into_iter().map(|path| Operation::Mkdir { path });
        Transaction::new(mkdirs.chain([put]).collect()).expect("at most four small operations")
    }

    /// The subjects, partitioned so that no transaction spans two groups. Guests come first, so that HA finds their configs.
    fn groups(&self) -> Vec<BTreeSet<&Subject>> {
        let mut neighbors: BTreeMap<&Subject, Vec<&Subject>> =
            self.changes.keys().map(|subject| (subject, Vec::new())).collect();
        for transaction in &self.transactions {
            let members: Vec<&Subject> =
                transaction.iter().filter(|subject| self.changes.contains_key(subject)).collect();
            for pair in members.windows(2) {
                neighbors.entry(pair[0]).or_default().push(pair[1]);
                neighbors.entry(pair[1]).or_default().push(pair[0]);
            }
        }
        let mut groups = Vec::new();
        while let Some((first, mut open)) = neighbors.pop_last() {
            let mut group = BTreeSet::from([first]);
            while let Some(next) = open.pop() {
                group.insert(next);
                open.extend(neighbors.remove(next).unwrap_or_default());
            }
            groups.push(group);
        }
        groups
    }

    fn operations(
        &self,
        subject: &Subject,
        change: &NetChange,
        tree: &Tree,
        overwrite: bool,
    ) -> Result<Vec<Operation>, String> {
        let current = subject.find(tree);
        let target =
            current.as_ref().filter(|_| !change.is_placed).map_or(&change.path, |(path, _)| path).clone();
        check_target(&target, tree)?;
        let mut operations = Vec::new();
        if let (Subject::Guest(vmid), Some((path, entry))) = (subject, &current) {
            let kind = |path| GuestConfig::of(path).map(|guest| guest.kind);
            if (!change.existed && entry.inode() > self.common) || kind(path) != kind(&change.path) {
                return Err(format!("VMID {vmid} now belongs to another guest, '{path}'"));
            }
            if current_entries(&String::from_utf8_lossy(entry.content())).any(|(key, _)| key == "lock") {
                return Err(format!("guest {vmid} is locked"));
            }
            if change.content.is_none() || *path != target {
                operations.push(require_stopped(*vmid, tree)?);
            }
        }
        let newer = match &current {
            Some((_, entry)) => (entry.head().version > self.common).then_some("changed"),
            None => change.existed.then_some("deleted"),
        };
        if let Some(newer) = newer.filter(|_| !overwrite) {
            return Err(format!("the cluster has {newer} it since; --overwrite restores it anyway"));
        }
        let mut expect = Expect::Absent;
        if let Some((path, entry)) = current {
            expect = Expect::Version(entry.head().version);
            if change.content.is_none() {
                operations.push(Operation::Delete { path, expect });
            } else if path != target {
                operations.push(Operation::Rename {
                    from: path,
                    to: target.clone(),
                    expect,
                    no_replace: true,
                });
                expect = Expect::Present;
            }
        }
        operations.extend(change.content.clone().map(|content| Operation::Put {
            path: target,
            expect,
            content,
        }));
        Ok(operations)
    }
}

fn check_target(path: &ConfigPath, tree: &Tree) -> Result<(), String> {
    let names: Vec<&str> = path.names().collect();
    if matches!(
        names[..],
        [COROSYNC_CONF | "pve-root-ca.pem"]
            | ["priv", "corosync.key" | "qdevice.pem" | "qdevice.key" | "pve-root-ca.key" | "removed", ..]
            | ["nodes", _, "pve-ssl.pem" | "gateway" | "joining" | "renaming"]
    ) {
        return Err("it is part of the cluster's membership; repeat the command that changed it".to_owned());
    }
    if let ["nodes", node, _, ..] = names[..]
        && tree.get(&known_path(&format!("nodes/{node}"))).is_none()
    {
        return Err(format!("the cluster has no node '{node}'"));
    }
    let is_file = |parent: ConfigPath| tree.get(&parent).is_some_and(|entry| !entry.is_directory());
    if tree.get(path).is_some_and(|entry| entry.is_directory()) || parents(path).any(is_file) {
        return Err("a file and a directory would have the same name".to_owned());
    }
    Ok(())
}

/// The precondition for moving or deleting a guest's config: no node holds its lease, and HA does not place it.
fn require_stopped(vmid: u32, tree: &Tree) -> Result<Operation, String> {
    let path = known_path(&format!("{LEASES}/{vmid}"));
    if tree.get(&path).is_some() {
        return Err(format!("guest {vmid} is running, so it is neither moved nor deleted"));
    }
    let resources = tree.get(&known_path(HA_RESOURCES)).map(|file| String::from_utf8_lossy(file.content()));
    let resources = Resources::parse(&resources.unwrap_or_default()).unwrap_or_default().all();
    if resources
        .iter()
        .any(|(sid, resource)| sid.guest().get() == vmid && resource.wanted != RequestedState::Ignored)
    {
        return Err(format!("guest {vmid} is managed by HA, so it is neither moved nor deleted"));
    }
    Ok(Operation::Check { path, expect: Expect::Absent })
}

fn known_path(text: &str) -> ConfigPath {
    text.parse().expect("a path of valid names")
}

fn parents(path: &ConfigPath) -> impl Iterator<Item = ConfigPath> + use<> {
    std::iter::successors(path.parent(), ConfigPath::parent).filter(|parent| !parent.is_root())
}

fn missing_parents(operation: &Operation, tree: &Tree) -> BTreeSet<ConfigPath> {
    let Operation::Put { path, .. } = operation else { return BTreeSet::new() };
    parents(path).filter(|parent| tree.get(parent).is_none()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ConflictHeader, Envelope, Epoch, Extensions, Log, Record, RequestId, conflict::items};

    const ON_A: &str = "nodes/a/lxc/100.conf";
    const ON_B: &str = "nodes/b/lxc/100.conf";

    /// Applies transactions that are separated by `;`. Their operations are `PATH=CONTENT`, `FROM>TO`, `-PATH` and `DIRECTORY`.
    fn run(tree: &mut Tree, script: &str) -> Log {
        let (mut log, expect) = (Log::new(tree.version(), [0; 32]), Expect::Any);
        let parse = |word: &str| match (word.split_once('='), word.split_once('>'), word.strip_prefix('-')) {
            (Some((path, text)), ..) => Operation::Put {
                path: known_path(path),
                expect,
                content: (text.replace('|', "\n") + "\n").into(),
            },
            (_, Some((from, to)), _) => {
                Operation::Rename { from: known_path(from), to: known_path(to), expect, no_replace: false }
            }
            (.., Some(path)) => Operation::Delete { path: known_path(path), expect },
            _ => Operation::Mkdir { path: known_path(word) },
        };
        for line in script.split_terminator(';') {
            let operation = Operation::Transaction(
                Transaction::new(line.split_whitespace().map(parse).collect()).unwrap(),
            );
            let steps = tree.transact(1, 1, &operation).unwrap();
            let request = RequestId(u128::from(tree.version()).to_le_bytes());
            let envelope = Envelope {
                request,
                origin: 1,
                mtime: 1,
                trace: None,
                extensions: Extensions::default(),
                operation,
            };
            for record in Record::of(Epoch::LOCAL, &[0; 32], &envelope, &[], &steps) {
                log.push(record);
            }
        }
        log
    }

    fn fork_with(lost: &str, won: &str, has_log: bool, is_acknowledged: bool) -> (UndoneChanges, Tree) {
        let mut winner = Tree::new();
        run(
            &mut winner,
            &format!(
                "ha priv priv/lease nodes nodes/a nodes/a/lxc nodes/b nodes/b/lxc {ON_A}=old x=old y=old"
            ),
        );
        let (mut loser, common, epoch) = (winner.clone(), winner.version(), Epoch::LOCAL);
        let log = run(&mut loser, lost);
        let log = if has_log { log } else { Log::new(loser.version(), [0; 32]) };
        run(&mut winner, won);
        let header = ConflictHeader {
            number: 0,
            epoch,
            version: loser.version(),
            common,
            winner_epoch: epoch,
            winner_version: 0,
        };
        (UndoneChanges::of(&items(&header, &[], &loser, &log, &winner, is_acknowledged)), winner)
    }

    fn fork(lost: &str, won: &str) -> (UndoneChanges, Tree) {
        fork_with(lost, won, true, true)
    }

    /// The files after a restore, and the obstacles.
    fn restored((undone, mut tree): (UndoneChanges, Tree), overwrite: bool) -> (String, String) {
        let plan = undone.restore(&tree, overwrite);
        for transaction in plan.transactions {
            tree.transact(1, 1, &Operation::Transaction(transaction)).unwrap();
        }
        assert!(undone.restore(&tree, overwrite).transactions.is_empty());
        let files = tree.entries().filter(|entry| !entry.is_directory()).map(|entry| {
            format!(
                "{}={}",
                tree.path_of(entry.inode()).unwrap(),
                String::from_utf8_lossy(entry.content()).trim()
            )
        });
        let files = Vec::from_iter(files.collect::<BTreeSet<_>>()).join(" ");
        (files, plan.steps.into_iter().filter_map(|step| step.obstacle).collect())
    }

    #[test]
    fn writes_moves_and_deletions_return_even_after_the_log_has_dropped_them() {
        let lost = format!("d d/new=1; -x; y>z; {ON_A}>{ON_B}; priv/lease/100=b; tmp=1; -tmp");
        for has_log in [true, false] {
            let expected = format!("d/new=1 {ON_B}=old tmp=theirs z=old");
            assert_eq!(
                restored(fork_with(&lost, "tmp=theirs", has_log, true), false),
                (expected, String::new())
            );
        }
    }

    #[test]
    fn a_newer_change_blocks_its_whole_transaction_unless_it_is_overwritten() {
        for (won, kept) in [("x=newer", " x=newer"), ("-x", "")] {
            let forked = fork("tmp=1; tmp>x y=1; z=1", won);
            let (files, obstacles) = restored(forked.clone(), false);
            assert_eq!(files, format!("{ON_A}=old{kept} y=old z=1"));
            assert!(obstacles.contains("--overwrite") && obstacles.contains("one transaction with 'x'"));
            assert_eq!(restored(forked, true).0, format!("{ON_A}=old x=1 y=1 z=1"));
        }
    }

    #[test]
    fn overwriting_spares_running_guests_other_guests_and_the_membership() {
        for (lost, won, obstacle) in [
            (&*format!("{ON_A}>{ON_B}"), "priv/lease/100=a", "is running"),
            (&format!("-{ON_A}"), "priv/lease/100=a", "is running"),
            (&format!("{ON_A}>{ON_B}"), "ha/resources.cfg=ct:100", "managed by HA"),
            (&format!("{ON_A}=new"), &format!("{ON_A}=lock:backup"), "is locked"),
            ("nodes/a/lxc/101.conf=ours", "nodes/b/lxc/101.conf=theirs", "another guest"),
            ("nodes/a/lxc/101.conf=ours", "nodes/a/lxc/101.conf=theirs", "another guest"),
            ("nodes/b/lxc/101.conf=ours", "-nodes/b/lxc -nodes/b", "no node 'b'"),
            ("corosync.conf=1", "", "membership"),
            ("d d/f=1", "d=1", "same name"),
        ] {
            let (undone, tree) = fork(lost, won);
            let plan = undone.restore(&tree, true);
            assert!(
                plan.transactions.is_empty() && plan.steps[0].obstacle.as_ref().unwrap().contains(obstacle),
                "{plan:?}"
            );
        }
    }

    #[test]
    fn an_edit_follows_its_guest_and_a_start_after_the_plan_prevents_a_move() {
        let forked = fork(&format!("{ON_A}=new"), &format!("{ON_A}>{ON_B}"));
        assert_eq!(restored(forked, true).0, format!("{ON_B}=new x=old y=old"));
        let (undone, mut tree) = fork(&format!("{ON_A}>{ON_B}"), "");
        let transaction = undone.restore(&tree, false).transactions.remove(0);
        run(&mut tree, "priv/lease/100=a");
        assert!(tree.transact(1, 1, &Operation::Transaction(transaction)).is_err());
    }

    #[test]
    fn only_acknowledged_changes_of_users_need_review() {
        let recovery = format!("ha/manager_status=1 {ON_A}>{ON_B}; priv/lease/100=b");
        for lost in
            ["nodes/a/lrm_status=1; priv/lock", &recovery, &format!("{ON_A}=old|lock:backup"), "x=same"]
        {
            assert_eq!(fork(lost, "x=same").0.count(), 0, "{lost}");
        }
        assert_eq!(fork_with("x=1", "", true, false).0.count(), 0);
        let (undone, mut tree) = fork("x=1; -y", "");
        assert_eq!((undone.count(), undone.is_resolved(&tree)), (2, false));
        tree.transact(1, 1, &Operation::Transaction(undone.resolution(&tree))).unwrap();
        assert!(fork("x=1; -y; nodes/a/lrm_status=1", "").0.is_resolved(&tree), "another node's copy");
        assert!(!fork("x=2; -y", "").0.is_resolved(&tree));
    }
}
