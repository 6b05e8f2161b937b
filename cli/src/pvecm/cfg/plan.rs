//! Bringing files into the tree: what would change, what stands against it, and doing it in transactions.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use corosync_conf::{ClusterConf, DEVICE_CREDENTIALS_PATH, RING_KEY_PATH};
use quorate_config_backup::{
    Entry, FILE_MAX, Node, Snapshot,
    paths::{is_below, is_runtime_state, vmid},
};
use quorate_daemon::client::deadline;
use quorate_proto::config::v1::{
    TransactOperation, TransactRequest,
    transact_operation::{Mkdir, Operation, Put},
};
use serde::Serialize;

use super::{
    super::ask::ask,
    identity,
    room::{LIMITS, Room},
};
use crate::{client::Client, error::Error, output::printable};

/// The members of the cluster: never touched unless that is asked for.
const COROSYNC_CONF: &str = "corosync.conf";
/// Operations and bytes of one transaction: within the bounds of the service, with room for names.
const OPERATIONS: usize = 200;
const BYTES: usize = 2 << 20;
/// Time for one transaction.
const WITHIN: Duration = Duration::from_secs(30);

/// What to bring in.
#[derive(Debug, Clone, Default)]
pub(super) struct Choice {
    /// Only this path and what is below.
    pub(super) prefix: Option<String>,
    /// Also corosync.conf, and the keys that go with it.
    pub(super) corosync_conf: bool,
    /// Into a node without a cluster, or in local mode: it takes any corosync.conf that can be read.
    pub(super) alone: bool,
}

impl Choice {
    fn has(&self, path: &str) -> bool {
        let wanted = self.prefix.as_ref().is_none_or(|prefix| is_below(path, prefix));
        // An earlier key of the ring is one that removed nodes have.
        let is_the_rings = [COROSYNC_CONF, RING_KEY_PATH, DEVICE_CREDENTIALS_PATH].contains(&path);
        wanted && (self.corosync_conf || !is_the_rings) && !is_runtime_state(path)
    }
}

/// What happens to a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Step {
    /// A directory is made.
    Directory,
    /// A file is made.
    New,
    /// A file gets other content.
    Changed,
    /// limits.cfg gives room for the other changes, until the last one replaces it.
    Interim,
}

/// A change, as it is printed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct Change {
    step: Step,
    path: String,
    /// Of the new content.
    size: usize,
    #[serde(skip)]
    content: Bytes,
    /// The version that it replaces.
    #[serde(skip)]
    replaces: u64,
}

/// What is to be done.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub(super) struct Plan {
    pub(super) changes: Vec<Change>,
    /// Files that are as they should be.
    pub(super) unchanged: usize,
    /// Files of the tree that the copy has not; they stay.
    pub(super) only_in_the_tree: usize,
    /// Files of another cluster's identity, and earlier credentials of this one, which are not brought in.
    pub(super) spared: Vec<String>,
    /// Why nothing can be done, one sentence each.
    pub(super) conflicts: Vec<String>,
}

impl Plan {
    /// What makes the tree have what the copy has.
    pub(super) fn of(copy: &Snapshot, tree: &Snapshot, choice: &Choice) -> Self {
        let mut plan = Self::default();
        let mut guests: BTreeMap<u32, &str> =
            tree.keys().filter_map(|path| Some((vmid(path)?, &**path))).collect();
        let mut paths: BTreeMap<&str, &Node> = BTreeMap::new();
        let is_foreign = identity::differs(copy, tree);
        for (path, copied) in copy.iter().filter(|(path, _)| choice.has(path)) {
            if (is_foreign && identity::has(path)) || identity::is_rolled_back(path, &copied.node, tree) {
                if matches!(copied.node, Node::File(_)) {
                    plan.spared.push(path.clone());
                }
                continue;
            }
            // The way to it is made, whatever the copy says of it.
            let parents = path.match_indices('/').map(|(at, _)| &path[..at]);
            for parent in parents {
                paths.entry(parent).or_insert(&Node::Directory);
            }
            paths.insert(path, &copied.node);
        }
        for (path, node) in paths {
            let there = tree.get(path).map(|there| (&there.node, there.version));
            match (node, there) {
                (Node::Directory, Some((Node::Directory, _))) => {}
                (Node::Directory, None) => plan.add(Step::Directory, path, &Bytes::new(), 0),
                (Node::Directory, Some(_)) => {
                    plan.conflict(path, "is a file in the tree, and a directory here")
                }
                (Node::File(_), Some((Node::Directory, _))) => {
                    plan.conflict(path, "is a directory in the tree, and a file here");
                }
                (Node::File(new), Some((Node::File(old), _))) if new == old => plan.unchanged += 1,
                (Node::File(new), _) if new.len() > FILE_MAX => plan.conflict(path, "has more than 4 MiB"),
                (Node::File(new), Some((_, version))) => plan.add(Step::Changed, path, new, version),
                (Node::File(new), None) => {
                    let owner = vmid(path).and_then(|vmid| Some((vmid, guests.insert(vmid, path)?)));
                    match owner {
                        Some((vmid, owner)) => {
                            let why = format!("has VMID {vmid}, which is in use by '{}'", printable(owner));
                            plan.conflict(path, &why);
                        }
                        None => plan.add(Step::New, path, new, 0),
                    }
                }
            }
        }
        plan.judge_conf(tree, choice);
        plan.make_room(copy, tree, choice);
        let alone = |(path, there): &(&String, &Entry)| {
            matches!(there.node, Node::File(_)) && choice.has(path) && !copy.contains_key(*path)
        };
        plan.only_in_the_tree = tree.iter().filter(alone).count();
        plan
    }

    /// Sees to it that configd does not stop the changes halfway for what corosync.conf says.
    fn judge_conf(&mut self, tree: &Snapshot, choice: &Choice) {
        let read = |content: &Bytes| ClusterConf::parse(std::str::from_utf8(content).ok()?).ok();
        let Some(change) = self.changes.iter().find(|change| change.path == COROSYNC_CONF) else { return };
        let present = match tree.get(COROSYNC_CONF).map(|there| &there.node) {
            Some(Node::File(content)) if !choice.alone => read(content).map(|conf| conf.totem),
            _ => None,
        };
        let why = match (read(&change.content).map(|conf| conf.totem), present) {
            (None, _) => "has mistakes".to_owned(),
            (Some(new), Some(present)) if new.cluster_name != present.cluster_name => {
                format!("is that of another cluster, '{}'", printable(&new.cluster_name))
            }
            (Some(new), Some(present)) if new.config_version <= present.config_version => {
                let (new, present) = (new.config_version, present.config_version);
                format!("has config_version {new}, which must be higher than {present}")
            }
            _ => return,
        };
        self.conflict(COROSYNC_CONF, &why);
    }

    /// Sees to it that no limit stops the changes halfway: what shrinks comes first, the copy's limits last.
    fn make_room(&mut self, copy: &Snapshot, tree: &Snapshot, choice: &Choice) {
        self.changes.sort_by_key(|change| (change.path == LIMITS, change.size >= size(tree, &change.path)));
        let (given, needed) = (Room::given_by(tree), self.needs(tree));
        let lacking = given.lacks(&needed);
        if lacking.is_empty() {
            return;
        }
        let limits = copy.get(LIMITS).filter(|_| choice.has(LIMITS)).map(|limits| &limits.node);
        let Some(Node::File(last)) = limits else {
            self.conflicts.extend(lacking);
            return;
        };
        // A copy may hold more than its own limits allow: they were lowered afterwards.
        let allowed = given.at_least(&Room::given_by(copy)).at_least(&Room::taken_by(copy));
        self.conflicts.extend(allowed.lacks(&needed));
        let version = tree.get(LIMITS).map_or(0, |there| there.version);
        if self.changes.last().is_none_or(|change| change.path != LIMITS) {
            self.unchanged = self.unchanged.saturating_sub(1);
            self.add(Step::Changed, LIMITS, last, version);
        }
        let interim = Bytes::from(allowed.at_least(&needed.ample()).text());
        self.add(Step::Interim, LIMITS, &interim, version);
        self.changes.rotate_right(1);
    }

    /// The lowest limits that let the changes pass in their order. Only what grows is held against them, and limits.cfg never.
    fn needs(&self, tree: &Snapshot) -> Room {
        let (mut taken, mut needed) = (Room::taken_by(tree), Room::default());
        for change in self.changes.iter().filter(|change| change.path != LIMITS) {
            let old = size(tree, &change.path);
            taken.total = taken.total - old + change.size;
            if change.size > old {
                needed.file = needed.file.max(change.size);
                needed.total = needed.total.max(taken.total);
            }
            if change.step != Step::Changed {
                taken.entries += 1;
                needed.entries = taken.entries;
            }
        }
        needed
    }

    fn add(&mut self, step: Step, path: &str, content: &Bytes, replaces: u64) {
        let (path, content) = (path.to_owned(), content.clone());
        self.changes.push(Change { step, path, size: content.len(), content, replaces });
    }

    fn conflict(&mut self, path: &str, why: &str) {
        self.conflicts.push(format!("'{}' {why}", printable(path)));
    }

    /// For people: a line for each change, then the numbers.
    pub(super) fn text(&self) -> String {
        let line = |change: &Change| match change.step {
            Step::Directory => format!("directory  {}/\n", printable(&change.path)),
            Step::New => format!("new        {}  {} bytes\n", printable(&change.path), change.size),
            Step::Changed => format!("changed    {}  {} bytes\n", printable(&change.path), change.size),
            Step::Interim => format!("interim    {LIMITS}  raised until the last change\n"),
        };
        let mut text: String = self.changes.iter().map(line).collect();
        let why = "the cluster keeps its present identity and credentials";
        text.extend(self.spared.iter().map(|path| format!("spared     {}  {why}\n", printable(path))));
        text.extend(self.conflicts.iter().map(|conflict| format!("conflict   {conflict}\n")));
        text + &format!(
            "{} to change, {} unchanged, {} only in the tree (they stay), {} conflicts\n",
            self.changes.len(),
            self.unchanged,
            self.only_in_the_tree,
            self.conflicts.len()
        )
    }

    /// Performs it, or says why not. Each transaction happens as a whole; what was done before a refusal stays.
    pub(super) async fn perform(&self, client: &Client) -> Result<u64, Error> {
        if !self.conflicts.is_empty() {
            return Err(Error::Conflicts(self.conflicts.clone()));
        }
        let (mut version, mut done, mut interim) = (0, 0, None);
        for batch in self.batches() {
            let operations: Vec<TransactOperation> =
                batch.iter().map(|change| operation(change, interim)).collect();
            let request = TransactRequest { operations, request_id: Bytes::new() };
            let request = deadline(request, client.timeout_or(WITHIN));
            let answer = client.config().transact(request).await.map_err(client.failure());
            let answer = answer.map_err(|error| partly(error, done, self.changes.len()))?;
            version = answer.into_inner().version;
            if matches!(batch, [Change { step: Step::Interim, .. }]) {
                interim = Some(version);
            }
            done += batch.len();
        }
        Ok(version)
    }

    fn batches(&self) -> Vec<&[Change]> {
        let mut batches = Vec::new();
        let (mut begin, mut bytes) = (0, 0);
        for (at, change) in self.changes.iter().enumerate() {
            // Interim limits go alone, so that their version is that of their transaction.
            let alone = self.changes[begin].step == Step::Interim;
            if at > begin && (alone || at - begin == OPERATIONS || bytes + change.size > BYTES) {
                batches.push(&self.changes[begin..at]);
                (begin, bytes) = (at, 0);
            }
            bytes += change.size;
        }
        if begin < self.changes.len() {
            batches.push(&self.changes[begin..]);
        }
        batches
    }
}

fn size(tree: &Snapshot, path: &str) -> usize {
    tree.get(path).map_or(0, |there| there.node.size())
}

fn partly(error: Error, done: usize, all: usize) -> Error {
    if done > 0 {
        let text =
            format!("{done} of {all} changes were made before this; run the command again for the others");
        crate::output::remark("note", &text);
    }
    error
}

/// `interim` is the version of the interim limits, once they are written.
fn operation(change: &Change, interim: Option<u64>) -> TransactOperation {
    let path = change.path.clone();
    let operation = match change.step {
        Step::Directory => Operation::Mkdir(Mkdir { path }),
        Step::New | Step::Changed | Step::Interim => {
            let expected_version = Some(interim.filter(|_| path == LIMITS).unwrap_or(change.replaces));
            Operation::Put(Put { path, content: change.content.clone(), expected_version })
        }
    };
    TransactOperation { operation: Some(operation) }
}

/// Asks on the terminal.
///
/// # Errors
/// [`Error::NotConfirmed`] if the answer is no, or nobody can be asked.
pub(super) fn confirm(question: &str) -> Result<(), Error> {
    let line = ask(&format!("{question} (yes/no): "))?;
    if matches!(line.trim(), "y" | "yes") { Ok(()) } else { Err(Error::NotConfirmed) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn copy(entries: &[(&str, Option<&'static str>)]) -> Snapshot {
        let node = |content: &Option<&'static str>| match content {
            Some(content) => Node::File(Bytes::from_static(content.as_bytes())),
            None => Node::Directory,
        };
        let copied = |content| Entry { node: node(content), version: 7, modified: 0 };
        entries.iter().map(|(path, content)| ((*path).to_owned(), copied(content))).collect()
    }

    fn steps(plan: &Plan) -> Vec<(Step, &str)> {
        plan.changes.iter().map(|change| (change.step, change.path.as_str())).collect()
    }

    #[test]
    fn only_what_differs_is_changed_and_directories_come_first() {
        let tree = copy(&[("a", Some("1")), ("b", Some("2")), ("c", Some("3"))]);
        let wanted = copy(&[("a", Some("1")), ("b", Some("new")), ("d/e/f", Some("4"))]);
        let plan = Plan::of(&wanted, &tree, &Choice::default());
        let expected =
            [(Step::Changed, "b"), (Step::Directory, "d"), (Step::Directory, "d/e"), (Step::New, "d/e/f")];
        assert_eq!(steps(&plan), expected);
        assert_eq!((plan.unchanged, plan.only_in_the_tree, plan.conflicts.len()), (1, 1, 0));
        assert_eq!(plan.changes[0].replaces, 7, "nobody else's write is lost");
        assert_eq!(Plan::of(&tree, &tree, &Choice::default()).changes, []);
    }

    #[test]
    fn one_limit_is_raised_before_and_another_lowered_after_the_files() {
        let wanted = copy(&[("a", Some("much")), (LIMITS, Some("file: 4\nentries: 1"))]);
        let plan = Plan::of(&wanted, &copy(&[(LIMITS, Some("file: 1"))]), &Choice::default());
        assert_eq!(steps(&plan), [(Step::Interim, LIMITS), (Step::New, "a"), (Step::Changed, LIMITS)]);
        assert_eq!(plan.changes[0].content, "file: 18\ntotal: 134217728\nentries: 262144\n");
        assert_eq!((plan.batches()[0].len(), plan.conflicts.len()), (1, 0));
        let expected = |at: usize, interim| match operation(&plan.changes[at], interim).operation {
            Some(Operation::Put(put)) => put.expected_version,
            _ => None,
        };
        assert_eq!(
            [expected(0, None), expected(1, Some(8)), expected(2, Some(8))],
            [Some(7), Some(0), Some(8)]
        );
    }

    #[test]
    fn a_file_above_the_limit_of_its_own_backup_comes_back() {
        let limits = (LIMITS, Some("file: 1"));
        let plan = Plan::of(&copy(&[limits, ("z", Some("much"))]), &copy(&[limits]), &Choice::default());
        assert_eq!(steps(&plan), [(Step::Interim, LIMITS), (Step::New, "z"), (Step::Changed, LIMITS)]);
        assert_eq!(plan.changes[2].content, "file: 1");
        assert_eq!((plan.unchanged, plan.conflicts.len()), (0, 0));
    }

    #[test]
    fn files_shrink_before_others_grow_and_what_cannot_fit_is_not_begun() {
        let tree = copy(&[(LIMITS, Some("total: 14")), ("z", Some("much"))]);
        let wanted = copy(&[("a", Some("much")), (LIMITS, Some("total: 14")), ("z", Some("1"))]);
        let plan = Plan::of(&wanted, &tree, &Choice::default());
        assert_eq!(steps(&plan), [(Step::Changed, "z"), (Step::New, "a")]);
        assert!(plan.conflicts.is_empty());
        let plan = Plan::of(&wanted, &tree, &Choice { prefix: Some("a".to_owned()), ..Choice::default() });
        assert_eq!(plan.conflicts, ["'limits.cfg' must first allow 'total: 17' or more"]);
    }

    #[test]
    fn the_identity_of_another_cluster_is_spared_and_the_own_restored() {
        let paths = [
            "nodes/a/pve-ssl.pem",
            "priv/corosync.key",
            "priv/pve-root-ca.key",
            "priv/qdevice.pem",
            "priv/removed/b/removed.json",
            "pve-root-ca.pem",
            "user.cfg",
        ];
        let wanted = copy(&paths.map(|path| (path, Some("one"))));
        let tree = |authority| copy(&[("pve-root-ca.pem", Some(authority))]);
        let plan =
            Plan::of(&wanted, &tree("other"), &Choice { corosync_conf: true, alone: false, prefix: None });
        assert_eq!(steps(&plan), [(Step::New, "user.cfg")]);
        assert_eq!(plan.spared, paths[..6]);
        assert!(plan.text().contains("spared     priv/pve-root-ca.key"));
        for tree in [tree("one"), Snapshot::new()] {
            let plan = Plan::of(&wanted, &tree, &Choice::default());
            assert!(plan.spared.is_empty());
            assert!(steps(&plan).contains(&(Step::New, "priv/pve-root-ca.key")));
            assert!(!steps(&plan).contains(&(Step::New, RING_KEY_PATH)), "only with corosync.conf");
        }
    }

    #[test]
    fn the_own_backup_fills_in_credentials_and_rolls_none_back() {
        let paths =
            ["nodes/a/pve-ssl.pem", "priv/authorized_keys", "priv/quorate/sessions", "priv/quorate/tokens/1"];
        let all = |content| copy(&paths.map(|path| (path, Some(content))));
        let plan = |tree: &Snapshot| Plan::of(&all("old"), tree, &Choice::default());
        assert_eq!(plan(&all("new")).spared, paths);
        assert_eq!(plan(&all("new")).changes, []);
        assert_eq!(plan(&Snapshot::new()).spared, paths[2..]);
        assert_eq!(plan(&all("old")).unchanged, 4);
    }

    #[test]
    fn another_clusters_certificate_for_browsers_is_spared() {
        let paths = ["nodes/a/pveproxy-ssl.key", "nodes/a/pveproxy-ssl.pem"];
        let wanted = copy(&paths.map(|path| (path, Some("theirs"))));
        let tree = copy(&[("pve-root-ca.pem", Some("ours")), (paths[1], Some("ours"))]);
        assert_eq!(Plan::of(&wanted, &tree, &Choice::default()).spared, paths);
    }

    #[test]
    fn runtime_state_is_never_brought_in() {
        let paths = [
            "ha/crm_commands",
            "ha/groups.cfg",
            "ha/manager_status",
            "local/config",
            "nodes/a/joining",
            "nodes/a/lrm_status",
            "priv/lease/100",
        ];
        let plan =
            Plan::of(&copy(&paths.map(|path| (path, Some("x")))), &Snapshot::new(), &Choice::default());
        assert_eq!(steps(&plan), [(Step::Directory, "ha"), (Step::New, "ha/groups.cfg")]);
    }

    #[test]
    fn a_corosync_conf_that_would_be_refused_is_a_conflict() {
        let conf = |cluster: &str, version: u64, node: &str| {
            let text = format!(
                "totem {{\n version: 2\n cluster_name: {cluster}\n config_version: {version}\n transport: udpu\n}}\n\
                 nodelist {{\n node {{\n name: {node}\n nodeid: 1\n ring0_addr: 127.0.0.1\n }}\n}}\n\
                 quorum {{\n provider: corosync_votequorum\n}}\n"
            );
            let copied = Entry { node: Node::File(text.into()), version: 7, modified: 0 };
            Snapshot::from([(COROSYNC_CONF.to_owned(), copied)])
        };
        let tree = conf("lab", 5, "a");
        let alone = Choice { corosync_conf: true, alone: true, prefix: None };
        assert!(Plan::of(&conf("lab", 4, "a"), &tree, &alone).conflicts.is_empty());
        for (wanted, conflicts) in [
            (conf("lab", 4, "a"), 1),
            (conf("lab", 5, "b"), 1),
            (conf("other", 6, "a"), 1),
            (copy(&[(COROSYNC_CONF, Some("x"))]), 1),
            (conf("lab", 5, "a"), 0),
            (conf("lab", 6, "a"), 0),
        ] {
            let plan = Plan::of(&wanted, &tree, &Choice { corosync_conf: true, alone: false, prefix: None });
            assert_eq!(plan.conflicts.len(), conflicts, "{plan:?}");
            let elsewhere = Choice { corosync_conf: true, alone: false, prefix: Some("priv".to_owned()) };
            assert!(Plan::of(&wanted, &tree, &elsewhere).conflicts.is_empty());
        }
    }

    #[test]
    fn limits_that_are_lowered_come_last() {
        let wanted = copy(&[("limits.cfg", Some("file: 2048K")), ("z", Some("much"))]);
        let plan = Plan::of(&wanted, &copy(&[("limits.cfg", Some("file: 4M"))]), &Choice::default());
        assert_eq!(steps(&plan), [(Step::New, "z"), (Step::Changed, "limits.cfg")]);
    }

    #[test]
    fn corosync_conf_and_locks_are_left_alone_unless_asked_for() {
        let wanted = copy(&[("corosync.conf", Some("x")), ("priv/lock/ha", None), ("priv/key", Some("k"))]);
        let plan = |choice: &Choice| Plan::of(&wanted, &Snapshot::new(), choice);
        assert_eq!(steps(&plan(&Choice::default())), [(Step::Directory, "priv"), (Step::New, "priv/key")]);
        let with = Choice { corosync_conf: true, alone: false, prefix: Some("corosync.conf".to_owned()) };
        assert_eq!(steps(&plan(&with)), [(Step::New, "corosync.conf")]);
    }

    #[test]
    fn a_prefix_takes_whole_names_only() {
        let wanted = copy(&[("nodes/hp1/config", Some("x")), ("nodes/hp11/config", Some("x"))]);
        let choice = Choice { prefix: Some("nodes/hp1".to_owned()), ..Choice::default() };
        let plan = Plan::of(&wanted, &copy(&[("nodes", None)]), &choice);
        assert_eq!(steps(&plan), [(Step::Directory, "nodes/hp1"), (Step::New, "nodes/hp1/config")]);
    }

    #[test]
    fn what_stands_against_it_is_told_by_name() {
        let tree = copy(&[("d", None), ("f", Some("1")), ("nodes/a/lxc/100.conf", Some("x"))]);
        let wanted = copy(&[
            ("d", Some("file")),
            ("f", None),
            ("nodes/b/lxc/100.conf", Some("x")),
            ("nodes/b/lxc/101.conf", Some("x")),
            ("nodes/c/lxc/101.conf", Some("x")),
        ]);
        let plan = Plan::of(&wanted, &tree, &Choice::default());
        let told = plan.conflicts.join("\n");
        assert_eq!(plan.conflicts.len(), 4, "{told}");
        assert!(
            told.contains("'nodes/b/lxc/100.conf' has VMID 100, which is in use by 'nodes/a/lxc/100.conf'")
        );
        assert!(
            told.contains("'nodes/c/lxc/101.conf' has VMID 101, which is in use by 'nodes/b/lxc/101.conf'")
        );
    }

    #[test]
    fn transactions_are_bounded_and_nothing_is_left_out() {
        let content = Bytes::from(vec![0; 700_000]);
        let change = |at: usize, content: &Bytes| Change {
            step: Step::New,
            path: format!("f{at}"),
            size: content.len(),
            content: content.clone(),
            replaces: 0,
        };
        let large = (0..7).map(|at| change(at, &content));
        let small = (7..500).map(|at| change(at, &Bytes::new()));
        let plan = Plan { changes: large.chain(small).collect(), ..Plan::default() };
        let batches = plan.batches();
        assert!(batches.iter().all(|batch| batch.len() <= OPERATIONS));
        assert!(batches.iter().all(|batch| batch.iter().map(|change| change.size).sum::<usize>() <= BYTES));
        assert_eq!(batches.concat(), plan.changes);
    }
}
