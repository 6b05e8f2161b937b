//! Watch subscriptions: each receives its backlog, then every burst of changes below its prefixes.

use config_store_core::{Change, ConfigPath, Log, Replica, State, Tree};
use prost::Message as _;
use quorate_proto::config::v1 as proto;
use tokio::sync::mpsc::{self, error::TrySendError};

use crate::{
    convert,
    error::Error,
    handle::{BURSTS_MAX, Burst, Resume, Watch},
};

/// Bytes of changes after which a new burst begins. By default, a gRPC client accepts messages of up to 4 MiB.
const BURST_BYTES: usize = 1 << 20;

#[derive(Debug)]
struct Watcher {
    prefixes: Vec<ConfigPath>,
    /// The version that the watcher resumed from or was last notified of.
    seen_version: u64,
    /// The resume point, until it is verified against this replica's history.
    resumed: Option<Resume>,
    bursts: mpsc::Sender<Result<Burst, Error>>,
}

/// All watchers.
#[derive(Debug, Default)]
pub(crate) struct Watchers(Vec<Watcher>);

impl Watchers {
    /// Adds a watcher and collects the changes since `after`. That may be ahead of the committed version, after a restart or
    /// if the watcher comes from another node; it then receives only later changes. A watcher from another history must
    /// reload.
    pub(crate) fn add(
        &mut self,
        replica: &Replica,
        tree: &Tree,
        prefixes: Vec<ConfigPath>,
        after: Option<Resume>,
    ) -> Result<Watch, Error> {
        let (version, log) = (replica.committed(), replica.log());
        let (seen_version, backlog, resumed) = match after.map(|after| (after, after.fits(replica))) {
            None => (version, bursts(&[], &prefixes, tree, version, log), None),
            Some((_, Some(false))) => (version, vec![reloaded(version, log)], None),
            Some((after, fits)) => {
                let missed = replica
                    .changes_since(after.version)
                    .map_err(|compacted| Error::Compacted { oldest: compacted.oldest })?;
                let seen_version = version.max(after.version);
                let mut backlog = bursts(&missed, &prefixes, tree, seen_version, log);
                // Echo its resume point, because it may resume again before this replica is in sync.
                for burst in
                    backlog.iter_mut().filter(|burst| burst.version == after.version && fits.is_none())
                {
                    burst.history = after.history;
                }
                (seen_version, backlog, fits.is_none().then_some(after))
            }
        };
        // One slot is reserved for the error that ends the stream of a slow reader.
        let (sender, bursts) = mpsc::channel(BURSTS_MAX + 1);
        // A change drops the closed watchers, but an idle store has none. Pruning before the list grows is amortized O(1).
        if self.0.len() == self.0.capacity() {
            self.0.retain(|watcher| !watcher.bursts.is_closed());
            self.0.reserve(self.0.len());
        }
        self.0.push(Watcher { prefixes, seen_version, resumed, bursts: sender });
        Ok(Watch { backlog, bursts })
    }

    /// Resets the watchers that resumed in another history, once the replica is in sync.
    pub(crate) fn in_sync(&mut self, replica: &Replica) {
        self.0.retain_mut(|watcher| {
            match watcher.resumed.and_then(|after| after.fits(replica)) {
                Some(false) => return watcher.reset(replica.committed(), replica.log()),
                Some(true) => watcher.resumed = None,
                None => {}
            }
            true
        });
    }

    /// Sends committed changes to the watchers whose prefixes match.
    pub(crate) fn notify(&mut self, changes: &[Change], tree: &Tree, log: &Log) {
        let Some(version) = changes.last().map(|change| change.version) else { return };
        self.0.retain_mut(|watcher| {
            let known = changes.partition_point(|change| change.version <= watcher.seen_version);
            watcher.seen_version = version.max(watcher.seen_version);
            if !changes[known..].iter().any(|change| matches_any(change, &watcher.prefixes)) {
                return !watcher.bursts.is_closed();
            }
            let bursts = bursts(&changes[known..], &watcher.prefixes, tree, watcher.seen_version, log);
            bursts.into_iter().all(|burst| watcher.send(burst))
        });
    }

    /// Makes all watchers reload.
    pub(crate) fn reset(&mut self, version: u64, log: &Log) {
        self.0.retain_mut(|watcher| watcher.reset(version, log));
    }
}

impl Resume {
    /// Whether the replica's history contains this resume point; `None` while it is behind and not in sync.
    fn fits(self, replica: &Replica) -> Option<bool> {
        if self.version > replica.log().tip() {
            return matches!(replica.state(), State::Synced | State::Local).then_some(false);
        }
        let own = history_at(replica.log(), self.version);
        Some(own == self.history || own == 0 || self.history == 0)
    }
}

/// A digest of the history up to a version; 0 if the log does not have it.
fn history_at(log: &Log, version: u64) -> u64 {
    let start = log.get(version).and_then(|record| record.chain.first_chunk());
    start.map_or(0, |start| u64::from_le_bytes(*start))
}

fn reloaded(version: u64, log: &Log) -> Burst {
    Burst { changes: vec![convert::reloaded(version)], version, history: history_at(log, version) }
}

impl Watcher {
    fn reset(&mut self, version: u64, log: &Log) -> bool {
        (self.seen_version, self.resumed) = (version, None);
        self.send(reloaded(version, log))
    }

    /// Returns false if the watcher has disconnected or is too slow.
    fn send(&self, burst: Burst) -> bool {
        if self.bursts.capacity() <= 1 {
            let _ = self.bursts.try_send(Err(Error::SlowReader));
            return false;
        }
        !matches!(self.bursts.try_send(Ok(burst)), Err(TrySendError::Closed(_)))
    }
}

fn matches_any(change: &Change, prefixes: &[ConfigPath]) -> bool {
    prefixes.iter().any(|prefix| convert::matches_prefix(change, prefix))
}

/// The changes below any of the prefixes. The last burst carries `version`.
fn bursts(changes: &[Change], prefixes: &[ConfigPath], tree: &Tree, version: u64, log: &Log) -> Vec<Burst> {
    let wanted = changes.iter().filter(|change| matches_any(change, prefixes));
    let mut bursts = split(wanted.map(|change| convert::change(change, tree)), version);
    bursts.iter_mut().for_each(|burst| burst.history = history_at(log, burst.version));
    bursts
}

/// Splits changes into one or more bursts that each fit into a message. A version or transaction is never split, so a watch
/// can resume after any burst.
fn split(changes: impl Iterator<Item = proto::Change>, version: u64) -> Vec<Burst> {
    let mut bursts = Vec::new();
    let (mut open, mut bytes) = (Burst { version, ..Burst::default() }, 0);
    for change in changes {
        let last = open.changes.last().filter(|last| !last.more).map(|last| last.version);
        if bytes >= BURST_BYTES && last.is_some_and(|last| last < change.version) {
            open.version = last.unwrap_or(version);
            bursts.push(std::mem::replace(&mut open, Burst { version, ..Burst::default() }));
            bytes = 0;
        }
        bytes += change.encoded_len();
        open.changes.push(change);
    }
    bursts.push(open);
    bursts
}

#[cfg(test)]
mod tests {
    use quorate_proto::config::v1::change::Kind;

    use super::*;

    fn change(version: u64) -> proto::Change {
        let entry = proto::Entry { path: "x".repeat(200), ..proto::Entry::default() };
        proto::Change { version, entry: Some(entry), ..proto::Change::default() }
    }

    fn written(version: u64) -> Change {
        Change {
            version,
            kind: config_store_core::ChangeKind::Written,
            path: "storage.cfg".parse().expect("a path"),
            from: None,
            inode: 2,
            removed: None,
            writer: 1,
            mtime: 0,
            caller: None,
            more: false,
        }
    }

    #[test]
    fn a_watcher_that_resumes_ahead_of_the_committed_version_gets_no_duplicates() {
        let node = quorate_types::NodeId::new(1).expect("not 0");
        let replica =
            Replica::load(config_store_core::Settings::new(node, 1), config_store_core::Image::default());
        let (mut watchers, tree) = (Watchers::default(), Tree::new());
        let Watch { backlog, mut bursts } = watchers
            .add(&replica, &tree, vec![ConfigPath::root()], Some(Resume { version: 7, history: 0 }))
            .expect("nothing is missing");
        assert_eq!(
            backlog.iter().map(|burst| (burst.changes.len(), burst.version)).collect::<Vec<_>>(),
            [(0, 7)]
        );

        watchers.notify(&[written(5), written(6)], &tree, replica.log());
        watchers.notify(&[written(7), written(8)], &tree, replica.log());

        let received = bursts.try_recv().expect("a burst").expect("no error");
        assert_eq!(received.changes.iter().map(|change| change.version).collect::<Vec<_>>(), [8]);
        assert_eq!(received.version, 8);
        assert!(bursts.try_recv().is_err());
    }

    #[test]
    fn closed_watchers_do_not_accumulate_in_an_idle_store() {
        let node = quorate_types::NodeId::new(1).expect("not 0");
        let replica =
            Replica::load(config_store_core::Settings::new(node, 1), config_store_core::Image::default());
        let (mut watchers, tree) = (Watchers::default(), Tree::new());
        let mut add = || watchers.add(&replica, &tree, vec![ConfigPath::root()], None).expect("a watch");
        let mut open = add();

        for _ in 0..1000 {
            drop(add());
        }

        assert!(watchers.0.len() <= 8, "{} watchers", watchers.0.len());
        watchers.notify(&[written(5)], &tree, replica.log());
        assert_eq!(open.bursts.try_recv().expect("a burst").expect("no error").version, 5);
    }

    #[test]
    fn after_a_reset_a_watcher_receives_versions_that_it_had_seen() {
        let node = quorate_types::NodeId::new(1).expect("not 0");
        let replica =
            Replica::load(config_store_core::Settings::new(node, 1), config_store_core::Image::default());
        let (mut watchers, tree) = (Watchers::default(), Tree::new());
        let mut watch = watchers
            .add(&replica, &tree, vec![ConfigPath::root()], Some(Resume { version: 7, history: 0 }))
            .expect("nothing is missing");

        watchers.reset(4, replica.log());
        watchers.notify(&[written(5)], &tree, replica.log());

        let mut versions = Vec::new();
        while let Ok(Ok(burst)) = watch.bursts.try_recv() {
            versions.push(burst.version);
        }
        assert_eq!(versions, [4, 5]);
    }

    /// A stand-alone replica that has created these directories.
    fn standalone_with(names: &[&str]) -> Replica {
        use config_store_core::{Image, Input, Operation, OperationRequest, Output, RequestId, Settings};
        let now = std::time::Instant::now();
        let node = quorate_types::NodeId::new(1).expect("not 0");
        let mut replica = Replica::load(Settings::new(node, 1), Image::default());
        replica.handle_input(now, Input::LocalMode(true));
        for (handle, name) in (1..).zip(names) {
            let operation = Operation::Mkdir { path: name.parse().expect("a path") };
            let (id, extensions) = (RequestId([handle as u8; 16]), Default::default());
            let request =
                OperationRequest { sync_deadline: None, id, mtime: 0, trace: None, extensions, operation };
            let deadline = now + std::time::Duration::from_secs(1);
            replica.handle_input(now, Input::Request { handle, request, deadline });
            while let Some(output) = replica.poll_output() {
                if let Output::Store(batch) = output {
                    replica.handle_input(now, Input::Stored { batch: batch.id });
                }
            }
        }
        replica
    }

    fn kinds(bursts: &[Burst]) -> Vec<Kind> {
        bursts.iter().flat_map(|burst| &burst.changes).map(proto::Change::kind).collect()
    }

    fn watch(watchers: &mut Watchers, replica: &Replica, after: Option<Resume>) -> Watch {
        watchers.add(replica, replica.tree(), vec![ConfigPath::root()], after).expect("nothing is missing")
    }

    #[test]
    fn a_watcher_that_resumes_in_another_history_or_beyond_the_end_reloads() {
        let mut watchers = Watchers::default();
        let first = watch(&mut watchers, &standalone_with(&["a", "b"]), None).backlog.remove(0);
        let after = Some(Resume { version: first.version, history: first.history });
        let mut received = |names| kinds(&watch(&mut watchers, &standalone_with(names), after).backlog);

        assert_eq!(received(&["a", "b", "c"]), [Kind::Put]);
        assert_eq!(received(&["x", "b", "c"]), [Kind::Reloaded]);
        assert_eq!(received(&["a"]), [Kind::Reloaded]);
    }

    #[test]
    fn a_resume_point_ahead_of_the_replica_is_validated_once_it_is_in_sync() {
        let history = history_at(standalone_with(&["a", "b"]).log(), 3);
        for (names, expected) in [(["a", "b"], None), (["x", "b"], Some(vec![Kind::Reloaded]))] {
            let node = quorate_types::NodeId::new(1).expect("not 0");
            let empty = Replica::load(config_store_core::Settings::new(node, 1), Default::default());
            let mut watchers = Watchers::default();
            let mut watch = watch(&mut watchers, &empty, Some(Resume { version: 3, history }));
            assert_eq!((kinds(&watch.backlog), watch.backlog[0].history), (vec![], history));

            watchers.in_sync(&standalone_with(&names));

            assert_eq!(
                watch.bursts.try_recv().ok().map(|burst| kinds(&[burst.expect("no error")])),
                expected
            );
        }
    }

    #[test]
    fn a_change_is_sent_once_if_any_prefix_matches() {
        let path = |text: &str| text.parse::<ConfigPath>().expect("a path");
        let changes = [(1, "ha/groups.cfg"), (2, "hardware"), (3, "storage.cfg")];
        let changes = changes.map(|(version, name)| Change { path: path(name), ..written(version) });

        let received = bursts(
            &changes,
            &["storage.cfg", "ha", "ha/groups.cfg"].map(path),
            &Tree::new(),
            3,
            &Log::default(),
        );

        assert_eq!(received[0].changes.iter().map(|change| change.version).collect::<Vec<_>>(), [1, 3]);
    }

    #[test]
    fn an_empty_backlog_is_one_empty_burst_with_the_tree_version() {
        let bursts = split(std::iter::empty(), 9);
        assert_eq!((bursts.len(), bursts[0].changes.len(), bursts[0].version), (1, 0, 9));
    }

    #[test]
    fn a_long_backlog_comes_in_messages_of_a_mebibyte_and_can_be_resumed_after_each() {
        let bursts = split((1..=20_000).map(change), 20_500);

        assert!(bursts.len() > 3, "{}", bursts.len());
        let mut next = 1;
        for (at, burst) in bursts.iter().enumerate() {
            let bytes: usize = burst.changes.iter().map(|change| change.encoded_len()).sum();
            assert!(bytes < BURST_BYTES + 1024, "{bytes}");
            assert_eq!(burst.changes[0].version, next);
            next = burst.changes.last().map_or(0, |last| last.version) + 1;
            let expected = if at + 1 == bursts.len() { 20_500 } else { next - 1 };
            assert_eq!(burst.version, expected);
        }
        assert_eq!(next, 20_001);
    }

    #[test]
    fn changes_of_one_transaction_stay_together() {
        let changes =
            (1..=20_000).map(|version| proto::Change { more: version != 10_000, ..change(version) });
        let bursts = split(changes, 20_000);
        assert_eq!(bursts.iter().map(|burst| burst.version).collect::<Vec<_>>(), [10_000, 20_000]);
    }

    #[test]
    fn changes_of_one_version_stay_together() {
        let bursts = split((0..10_000).map(|_| change(7)), 7);
        assert_eq!(bursts.len(), 1);
    }
}
