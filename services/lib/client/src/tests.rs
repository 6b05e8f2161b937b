//! The client against the fake configd, over a real socket.

use std::time::Duration;

use futures_util::FutureExt as _;
use quorate_daemon::{Root, status};
use quorate_proto::config::v1::{ListRequest, WatchRequest, WatchResponse};
use quorate_types::Reason;
use tempfile::TempDir;
use tonic::{Code, Request, Response, Status, Streaming};

use crate::{Changes, ConfigStore, Cursor, ErrorKind, Event, Priority, Transaction, Watch, fake::FakeStore};

fn setup() -> (TempDir, FakeStore, ConfigStore) {
    let dir = tempfile::tempdir().unwrap();
    let (root, fake) = (Root::new(dir.path()), FakeStore::default());
    fake.serve(&root);
    (dir, fake, ConfigStore::local(&root))
}

async fn next(watch: &mut Watch<Changes>) -> Event<Changes> {
    tokio::time::timeout(Duration::from_secs(20), watch.next()).await.expect("an event in time")
}

/// The next event, which must be a batch: its resync flag and its paths.
async fn batch(watch: &mut Watch<Changes>) -> (bool, Vec<String>) {
    match next(watch).await {
        Event::Message(batch) => {
            (batch.resync, batch.changes.into_iter().filter_map(|change| Some(change.entry?.path)).collect())
        }
        other => panic!("expected a batch, got {other:?}"),
    }
}

async fn disconnection(watch: &mut Watch<Changes>) -> ErrorKind {
    match next(watch).await {
        Event::Disconnected(error) => error.kind(),
        other => panic!("expected a disconnection, got {other:?}"),
    }
}

async fn start(store: &ConfigStore) -> Watch<Changes> {
    let mut watch = store.watch(["a", "b"]);
    assert!(matches!(next(&mut watch).await, Event::Connected));
    assert_eq!(batch(&mut watch).await, (true, vec![]));
    watch
}

#[tokio::test]
async fn listings_read_every_page() {
    let (_dir, fake, store) = setup();
    for path in ["d/1", "d/2", "d/3", "d/4", "d/sub/5", "dx/6"] {
        fake.put(path, "");
    }
    for page_size in 1..=7 {
        fake.set_page_size(page_size);
        assert_eq!(store.names("d").await.unwrap(), ["1", "2", "3", "4", "sub"]);
        let paths: Vec<_> =
            store.list_recursive("d").await.unwrap().into_iter().map(|entry| entry.path).collect();
        assert_eq!(paths, ["d/1", "d/2", "d/3", "d/4", "d/sub", "d/sub/5"]);
    }
    assert_eq!(store.names("").await.unwrap(), ["d", "dx"]);
    assert_eq!(store.list("missing").await.unwrap(), []);
    let missing = ListRequest { path: "missing".to_owned(), ..ListRequest::default() };
    assert_eq!(store.list_with(missing, Request::new).await.unwrap_err().kind(), ErrorKind::NotFound);
    assert_eq!(store.list("d/1").await.unwrap_err().kind(), ErrorKind::NotADirectory);
}

#[tokio::test]
async fn conditional_writes_need_the_current_version() {
    let (_dir, _fake, store) = setup();
    let first = store.create("d/f", "one").await.unwrap();
    assert_eq!(store.create("d/f", "again").await.unwrap_err().kind(), ErrorKind::AlreadyExists);
    let second = store.compare_and_swap("d/f", "two", first).await.unwrap();
    let stale = store.compare_and_swap("d/f", "stale", first).await.unwrap_err();
    assert_eq!(stale.kind(), ErrorKind::VersionMismatch);
    assert_eq!(store.delete("d/f", Some(first)).await.unwrap_err().kind(), ErrorKind::VersionMismatch);

    let file = store.get_linearizable("d/f").await.unwrap().unwrap();
    assert_eq!((file.text().as_str(), file.version), ("two", second));
    assert!(store.delete("d/f", Some(second)).await.unwrap());
    assert!(!store.delete("d/f", None).await.unwrap());
    assert_eq!(store.get("d/f").await.unwrap(), None);
    assert_eq!(store.compare_and_swap("d/f", "late", second).await.unwrap_err().kind(), ErrorKind::NotFound);
}

#[tokio::test]
async fn fifty_concurrent_changes_of_one_file_all_succeed() {
    let (_dir, fake, store) = setup();
    fake.put("shared", "");
    let append = async || {
        let mut contention = crate::Contention::default();
        loop {
            let file = store.get_linearizable("shared").await.unwrap().unwrap();
            match store.compare_and_swap("shared", file.text() + "x", file.version).await {
                Err(error) if error.is_conflict() && contention.retry().await => {}
                result => return result,
            }
        }
    };
    futures_util::future::try_join_all((0..50).map(|_| append())).await.unwrap();
    assert_eq!(fake.text("shared").unwrap().len(), 50);
}

#[tokio::test]
async fn a_check_reports_a_creation_a_change_and_a_deletion_as_conflicts() {
    let (_dir, fake, store) = setup();
    fake.put("other", "");
    fake.put("f", "");
    let old = fake.version() - 1;
    for (path, version, expected) in [
        ("f", 0, ErrorKind::AlreadyExists),
        ("f", old, ErrorKind::VersionMismatch),
        ("missing", old, ErrorKind::NotFound),
    ] {
        let mut transaction = Transaction::default();
        transaction.check(path, version);
        let error = store.transact(transaction).await.unwrap_err();
        assert_eq!((error.kind(), error.is_conflict()), (expected, true));
    }
}

#[tokio::test]
async fn a_rejected_transaction_changes_nothing() {
    let (_dir, fake, store) = setup();
    fake.put("f", "");
    let mut transaction = Transaction::default();
    transaction.mkdir("d");
    transaction.rename("f", "d/f");
    transaction.delete("d", None);

    assert!(store.transact(transaction.clone()).await.unwrap_err().is_conflict());
    assert_eq!(fake.paths(), ["f"]);
    store.transact(transaction.take(2)).await.unwrap();
    assert_eq!(fake.paths(), ["d", "d/f"]);
    assert_eq!((transaction.take(9).len(), transaction.len()), (1, 0));
}

#[tokio::test]
async fn an_error_passes_on_the_code_and_reason() {
    let (_dir, fake, store) = setup();
    fake.mkdir("d");
    fake.set_quorate(false);

    let error = store.put("f", "", None).await.unwrap_err();

    assert_eq!(error.kind(), ErrorKind::NotQuorate);
    let status = Status::from(error);
    assert_eq!(status.code(), Code::FailedPrecondition);
    assert_eq!(status::reason_of(&status), Some(Reason::NotQuorate));
    assert!(!store.is_writable().await);
    // An existing directory needs no write.
    store.ensure_dir("d").await.unwrap();
    assert_eq!(store.ensure_dir("e").await.unwrap_err().kind(), ErrorKind::NotQuorate);
}

#[tokio::test]
async fn the_error_hook_sees_transport_errors() {
    let dir = tempfile::tempdir().unwrap();
    let store = ConfigStore::local(&Root::new(dir.path()))
        .with_error_hook(|status| Status::new(status.code(), "configd is not running"));

    let error = store.get("f").await.unwrap_err();

    assert_eq!((error.kind(), error.message()), (ErrorKind::Unavailable, "configd is not running"));
}

#[tokio::test]
async fn log_entries_carry_the_syslog_priority() {
    let (_dir, fake, store) = setup();
    store.log("filterd", Priority::Warning, "text").await;
    let [entry] = &fake.log()[..] else { panic!("expected one entry") };
    assert_eq!(
        (&*entry.user, &*entry.tag, entry.priority, &*entry.message),
        ("root@pam", "filterd", 4, "text")
    );
}

#[tokio::test]
async fn a_watch_resumes_without_losing_or_repeating_a_change() {
    let (_dir, fake, store) = setup();
    let mut watch = start(&store).await;
    fake.put("a", "");
    assert_eq!(batch(&mut watch).await, (false, vec!["a".to_owned()]));

    fake.disconnect_watchers();
    assert_eq!(disconnection(&mut watch).await, ErrorKind::Unavailable);
    fake.put("unwatched", "");
    fake.put("b", "");
    // Cancelled during the backoff.
    assert!(watch.next().now_or_never().is_none());

    assert!(matches!(next(&mut watch).await, Event::Connected));
    assert_eq!(batch(&mut watch).await, (false, vec!["b".to_owned()]));
}

#[tokio::test]
async fn a_watch_requests_a_resync_after_compaction_and_after_a_reload() {
    let (_dir, fake, store) = setup();
    let mut watch = start(&store).await;
    fake.disconnect_watchers();
    disconnection(&mut watch).await;
    fake.put("a", "");
    fake.compact();

    assert_eq!(disconnection(&mut watch).await, ErrorKind::Compacted);
    assert!(matches!(next(&mut watch).await, Event::Connected));
    assert_eq!(batch(&mut watch).await, (true, vec![]));

    fake.clear();
    assert_eq!(batch(&mut watch).await, (true, vec![]));
}

#[tokio::test]
async fn a_watch_waits_for_configd_and_starts_after_the_given_version() {
    let dir = tempfile::tempdir().unwrap();
    let (root, fake) = (Root::new(dir.path()), FakeStore::default());
    fake.put("a", "");
    let mut watch = ConfigStore::local(&root).watch_after([""], fake.version());
    fake.put("b", "");
    assert_eq!(disconnection(&mut watch).await, ErrorKind::Unavailable);

    fake.serve(&root);

    assert!(matches!(next(&mut watch).await, Event::Connected));
    assert_eq!(batch(&mut watch).await, (false, vec!["b".to_owned()]));
}

#[tokio::test]
async fn a_watch_after_the_current_version_starts_with_an_empty_batch() {
    let (_dir, fake, store) = setup();
    fake.put("a", "");
    let mut watch = store.watch_after([""], fake.version());

    assert!(matches!(next(&mut watch).await, Event::Connected));
    assert_eq!(batch(&mut watch).await, (false, vec![]));
}

#[tokio::test]
async fn a_cursor_sets_the_position_the_retry_delay_and_the_message_for_a_closed_stream() {
    /// Reconnects at once after a broken stream, and practically never after a failed call.
    struct Versions(ConfigStore, u64);

    impl Cursor for Versions {
        type Message = WatchResponse;
        type Item = Changes;

        const CLOSED: &'static str = "no more versions";

        async fn open(&mut self) -> Result<Response<Streaming<WatchResponse>>, Status> {
            let request = WatchRequest { after_version: Some(self.1), ..WatchRequest::default() };
            self.0.config_client().watch(request).await
        }

        fn receive(&mut self, WatchResponse { changes, version, .. }: WatchResponse) -> Option<Changes> {
            self.1 = version;
            Some(Changes { resync: false, changes, version })
        }

        fn retry_delay(&self, was_open: bool) -> Option<Duration> {
            Some(Duration::from_secs(if was_open { 0 } else { 3600 }))
        }
    }

    let (_dir, fake, store) = setup();
    let mut watch = Watch::resuming(Versions(store, fake.version()));
    for path in ["a", "b"] {
        fake.put(path, "");
        assert!(matches!(next(&mut watch).await, Event::Connected));
        assert_eq!(batch(&mut watch).await, (false, vec![path.to_owned()]));
        fake.disconnect_watchers();
        let Event::Disconnected(error) = next(&mut watch).await else { panic!("expected a disconnection") };
        assert_eq!(error.message(), "no more versions");
    }

    fake.put("c", "");
    fake.compact();
    assert_eq!(disconnection(&mut watch).await, ErrorKind::Compacted);
    assert!(tokio::time::timeout(Duration::from_millis(200), watch.next()).await.is_err());
}
