//! Batching, and resuming from the journal against a fake configd.

use std::{
    path::Path,
    time::{SystemTime, UNIX_EPOCH},
};

use quorate_client::fake::FakeStore;
use quorate_config_backup::{Entry, Node};
use quorate_daemon::Root;
use tokio_util::sync::CancellationToken;

use super::{super::plan::Selection, *};
use crate::procedure::Runner;

const ID: &str = "00000000000000aa";
const OLD_LIMITS: &str = "file: 5\n";
const NEW_LIMITS: &str = "entries: 9999\n";

fn file(content: impl Into<Bytes>, version: u64) -> Entry {
    Entry { node: Node::File(content.into()), version, modified: 0 }
}

fn batches(mut restore: Restore, input: Bytes) -> Vec<Vec<Operation>> {
    let operations = decode(input, restore.total).unwrap();
    let mut batches = Vec::new();
    while restore.applied < restore.total {
        let batch = restore.next_batch(&operations);
        restore.advance(batch.len(), 100 + batches.len() as u64);
        batches.push(batch);
    }
    batches
}

/// A store with low limits, and a restore of 250 files into it: interim limits, 200 changes, then the rest.
struct Fixture {
    directory: tempfile::TempDir,
    fake: FakeStore,
    client: ConfigStore,
    restore: Restore,
    input: Bytes,
    /// Time since the last journal write.
    age: Duration,
}

impl Fixture {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let (root, fake) = (Root::new(directory.path()), FakeStore::default());
        fake.serve(&root);
        fake.put(LIMITS_CFG, OLD_LIMITS);
        let current = Snapshot::from([(LIMITS_CFG.to_owned(), file(OLD_LIMITS, fake.version()))]);
        let mut backup: Snapshot = (0..250).map(|n| (format!("d/{n:03}"), file("restored", 1))).collect();
        backup.insert(LIMITS_CFG.to_owned(), file(NEW_LIMITS, 1));
        let (restore, input) =
            Restore::of(&Plan::of(&backup, &current, &Selection::default()), &current, false);
        Self { directory, fake, client: ConfigStore::local(&root), restore, input, age: Duration::ZERO }
    }

    /// Commits the next transaction, as an earlier clusterd would have, and optionally records it.
    async fn commit_batch(&mut self, is_recorded: bool) {
        let batch = self.restore.next_batch(&decode(self.input.clone(), self.restore.total).unwrap());
        let version = self.client.transact(batch.clone().into()).await.unwrap().version;
        if is_recorded {
            self.restore.advance(batch.len(), version);
        }
    }

    fn runner(&self) -> Runner {
        Runner::open(self.directory.path().join("journal"), CancellationToken::new()).unwrap()
    }

    /// Writes a journal of format 1 and resumes from it.
    fn resume(&self, is_cancelled: bool) -> Runner {
        let limits = self.restore.interim_limits.as_ref().unwrap();
        let last_active =
            (SystemTime::now() - self.age).duration_since(UNIX_EPOCH).unwrap().as_secs() * 1_000_000;
        let record = serde_json::json!({
            "format_version": 1, "id": ID, "kind": "restore", "description": "", "user": "root@unix:7/0",
            "root_only": true, "locks": ["restore"], "started": 1, "resumes": 0, "cancel_requested": is_cancelled,
            "events": [], "end": null, "last_active": last_active, "cluster": null,
            "state": {
                "total": 253, "applied": self.restore.applied, "version": self.restore.version,
                "writes_corosync_conf": false, "standalone": self.restore.standalone,
                "interim_limits": { "previous": limits.previous, "version": limits.version },
            },
        });
        let journal = self.directory.path().join("journal");
        let write = |extension: &str, content: &[u8]| {
            std::fs::write(journal.join(Path::new(ID).with_extension(extension)), content).unwrap();
        };
        std::fs::create_dir(&journal).unwrap();
        write("json", record.to_string().as_bytes());
        write("input", &self.input);
        let runner = self.runner();
        runner.resume::<Restore>(&self.client);
        runner
    }

    fn restored(&self) -> usize {
        self.fake.paths().iter().filter(|path| self.fake.text(path).as_deref() == Some("restored")).count()
    }
}

#[test]
fn transactions_are_bounded_and_nothing_is_left_out() {
    let size = |n: usize| match n {
        0..7 => 700_000,
        7 => 3 << 20,
        _ => 0,
    };
    let change = |n: usize| Change {
        kind: ChangeKind::New,
        path: format!("f{n}"),
        content: vec![0; size(n)].into(),
        replaces: 0,
    };
    let plan = Plan { changes: (0..500).map(change).collect(), ..Plan::default() };
    let (restore, input) = Restore::of(&plan, &Snapshot::new(), false);
    let batches = batches(restore, input.clone());
    assert_eq!(batches.iter().map(Vec::len).collect::<Vec<_>>(), [2, 2, 2, 1, 1, 200, 200, 92]);
    assert!(batches.concat() == decode(input, 500).unwrap());
}

#[tokio::test]
async fn the_final_limits_replace_exactly_the_interim_ones() {
    let fixture = Fixture::new();
    let batches = batches(fixture.restore, fixture.input);
    assert_eq!(batches.iter().map(Vec::len).collect::<Vec<_>>(), [1, 200, 52]);
    let expected = |operation: &Operation| match operation {
        Operation::Put(put) => put.expected_version,
        _ => None,
    };
    let found = [&batches[0][0], &batches[1][1], &batches[2][51]].map(expected);
    assert_eq!(found, [Some(fixture.fake.version()), Some(0), Some(100)]);
}

#[tokio::test]
async fn a_restore_resumes_after_a_crash_before_or_after_any_transaction() {
    for recorded in 0..3 {
        for has_unrecorded in [false, true] {
            let mut fixture = Fixture::new();
            for _ in 0..recorded {
                fixture.commit_batch(true).await;
            }
            if has_unrecorded {
                fixture.commit_batch(false).await;
            }
            let result: RestoreResult = fixture.resume(false).wait(ID).await.unwrap();
            assert_eq!(result, RestoreResult { applied: 253, version: fixture.fake.version() });
            assert_eq!(fixture.restored(), 250);
            assert_eq!(fixture.fake.text(LIMITS_CFG).unwrap(), NEW_LIMITS);
        }
    }
}

#[tokio::test]
async fn a_write_during_the_interruption_is_kept_and_the_limits_are_rolled_back() {
    let mut fixture = Fixture::new();
    fixture.commit_batch(true).await;
    fixture.commit_batch(true).await;
    fixture.fake.put("d/240", "newer");
    let error = fixture.resume(false).wait::<RestoreResult>(ID).await.unwrap_err();
    assert!(error.is(Reason::AlreadyExists), "{error:?}");
    assert_eq!((fixture.restored(), fixture.fake.text("d/240").unwrap()), (199, "newer".to_owned()));
    assert_eq!(fixture.fake.text(LIMITS_CFG).unwrap(), OLD_LIMITS);
}

#[tokio::test]
async fn a_cancelled_restore_rolls_back_limits_that_it_had_not_recorded() {
    let mut fixture = Fixture::new();
    fixture.commit_batch(false).await;
    let error = fixture.resume(true).wait::<RestoreResult>(ID).await.unwrap_err();
    assert!(error.is(Reason::ProcedureCancelled), "{error:?}");
    assert_eq!((fixture.restored(), fixture.fake.text(LIMITS_CFG).unwrap()), (0, OLD_LIMITS.to_owned()));
}

#[tokio::test]
async fn a_cancelled_restore_writes_no_further_transaction_after_a_restart() {
    let mut fixture = Fixture::new();
    fixture.commit_batch(true).await;
    let error = fixture.resume(true).wait::<RestoreResult>(ID).await.unwrap_err();
    assert!(error.is(Reason::ProcedureCancelled), "{error:?}");
    assert_eq!(fixture.restored(), 0);
}

#[tokio::test]
async fn limits_stay_raised_if_the_previous_ones_would_leave_the_store_full() {
    let mut fixture = Fixture::new();
    fixture.restore.interim_limits.as_mut().unwrap().previous = Some("entries: 100\n".to_owned());
    fixture.commit_batch(true).await;
    fixture.commit_batch(true).await;
    let raised = fixture.fake.text(LIMITS_CFG);
    fixture.resume(true).wait::<RestoreResult>(ID).await.unwrap_err();
    assert_eq!(fixture.fake.text(LIMITS_CFG), raised);
    let fits = |bytes, entries| capacity::has_headroom(Limits::default(), bytes, entries);
    assert_eq!([fits(100 << 20, 200_000), fits(128 << 20, 0), fits(0, 262_000)], [true, false, false]);
}

#[tokio::test]
async fn a_restore_does_not_resume_after_a_long_time_or_in_another_store_mode() {
    for (hours, standalone, expected) in [(1, false, "was not resumed"), (0, true, "local mode")] {
        let mut fixture = Fixture::new();
        fixture.commit_batch(true).await;
        (fixture.age, fixture.restore.standalone) = (Duration::from_secs(hours * 3600), standalone);
        let version = fixture.fake.version();
        let error = fixture.resume(false).wait::<RestoreResult>(ID).await.unwrap_err();
        assert!(error.message().contains(expected), "{error:?}");
        assert_eq!(fixture.fake.version(), version);
    }
}

#[tokio::test]
async fn without_quorum_a_new_restore_fails_and_an_interrupted_one_waits() {
    let fixture = Fixture::new();
    fixture.fake.set_quorate(false);
    let (runner, restore) = (fixture.runner(), fixture.restore.clone());
    let id = runner.start_with_input(restore, fixture.client.clone(), String::new(), fixture.input.clone());
    let error = runner.wait::<RestoreResult>(&id.await.unwrap()).await.unwrap_err();
    assert!(error.is(Reason::NotQuorate), "{error:?}");

    let mut fixture = Fixture::new();
    fixture.commit_batch(true).await;
    fixture.fake.set_quorate(false);
    let runner = fixture.resume(false);
    assert!(
        tokio::time::timeout(Duration::from_millis(100), runner.wait::<RestoreResult>(ID)).await.is_err()
    );
    fixture.fake.set_quorate(true);
    runner.wait::<RestoreResult>(ID).await.unwrap();
    assert_eq!(fixture.restored(), 250);
}
