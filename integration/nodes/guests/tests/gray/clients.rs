//! The clients that run during a fault: a timed writer per node, and a reader that looks for stale reads.

use std::time::{Duration, Instant, SystemTime};

use cluster_tests::PATIENCE;
use playground::Node;
use quorate_daemon::client::{DaemonChannel, deadline};
use quorate_proto::config::v1::{GetRequest, PutRequest, config_service_client::ConfigServiceClient};
use tokio::{sync::watch, task::JoinHandle, time::sleep};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

/// The pause between two calls of a client. A stall is measured too short by at most this much.
const PAUSE: Duration = Duration::from_millis(40);
/// The deadline of one call.
const CALL: Duration = Duration::from_secs(30);
/// The size of each written file, in bytes.
const FILE_BYTES: usize = 1024;

/// A node's config store, through its gateway.
#[derive(Clone)]
pub(super) struct Store(ConfigServiceClient<DaemonChannel>);

impl Store {
    pub(super) fn of(node: &Node) -> Self {
        Self(ConfigServiceClient::new(node.gateway()))
    }

    pub(super) async fn put(&mut self, path: &str, content: Vec<u8>) -> Result<(), Status> {
        let (path, content) = (path.to_owned(), content.into());
        let request = PutRequest { path, content, make_parents: true, ..PutRequest::default() };
        self.0.put(deadline(request, CALL)).await.map(drop)
    }

    async fn get(&mut self, path: &str, linearizable: bool) -> Result<Vec<u8>, Status> {
        let request = GetRequest { path: path.to_owned(), linearizable };
        Ok(self.0.get(deadline(request, CALL)).await?.into_inner().content.to_vec())
    }
}

/// The content that a writer gives a file.
fn content(path: &str) -> Vec<u8> {
    path.bytes().cycle().take(FILE_BYTES).collect()
}

/// The results of one writer.
#[derive(Debug, Clone, Default)]
pub(super) struct Writes {
    /// The paths of the acknowledged files, in order.
    pub(super) acknowledged: Vec<String>,
    /// The longest time from the first attempt of a write to its acknowledgement.
    pub(super) longest: Duration,
    /// When that write ended, to find it in the logs.
    pub(super) longest_ended: Option<SystemTime>,
    /// The errors of the attempts that were retried.
    pub(super) errors: Vec<String>,
}

impl Writes {
    /// Asserts that a node's replica has every acknowledged file, with its content.
    pub(super) async fn assert_stored_on(&self, node: &Node) {
        let mut store = Store::of(node);
        for path in &self.acknowledged {
            match store.get(path, false).await {
                Ok(stored) => assert!(stored == content(path), "{path} differs on {}", node.name()),
                Err(status) => panic!("{} lost the acknowledged {path}: {status}", node.name()),
            }
        }
    }
}

/// Writes one new file after another through a node, and retries each until it is acknowledged.
pub(super) struct Writer {
    writes: watch::Receiver<Writes>,
    stop: CancellationToken,
    task: JoinHandle<()>,
}

impl Writer {
    pub(super) fn start(node: &Node, directory: &str) -> Self {
        let (publish, writes) = watch::channel(Writes::default());
        let stop = CancellationToken::new();
        let directory = format!("{directory}/{}", node.name());
        let task = tokio::spawn(write(Store::of(node), directory, publish, stop.clone()));
        Self { writes, stop, task }
    }

    /// Waits until `count` more writes are acknowledged.
    pub(super) async fn progress(&mut self, count: usize) {
        let wanted = self.writes.borrow().acknowledged.len() + count;
        let reached = self.writes.wait_for(|writes| writes.acknowledged.len() >= wanted);
        let is_reached = tokio::time::timeout(PATIENCE, reached).await.is_ok_and(|seen| seen.is_ok());
        assert!(is_reached, "no progress in {PATIENCE:?}: {:?}", self.writes.borrow().errors.last());
    }

    /// Stops once the current write is acknowledged.
    pub(super) async fn stop(self) -> Writes {
        self.stop.cancel();
        let ended = tokio::time::timeout(PATIENCE, self.task).await;
        let writes = self.writes.borrow().clone();
        assert!(matches!(ended, Ok(Ok(()))), "a write is never acknowledged: {:?}", writes.errors.last());
        writes
    }
}

async fn write(mut store: Store, directory: String, publish: watch::Sender<Writes>, stop: CancellationToken) {
    while !stop.is_cancelled() {
        let path = format!("{directory}/{}", publish.borrow().acknowledged.len());
        let started = Instant::now();
        while let Err(status) = store.put(&path, content(&path)).await {
            publish.send_modify(|writes| writes.errors.push(status.message().to_owned()));
            sleep(PAUSE).await;
        }
        let took = started.elapsed();
        publish.send_modify(|writes| {
            writes.acknowledged.push(path);
            if took > writes.longest {
                (writes.longest, writes.longest_ended) = (took, Some(SystemTime::now()));
            }
        });
        sleep(PAUSE).await;
    }
}

/// Reads, linearizably, the file that a writer on another node had acknowledged last. A read may fail, but not miss the file.
pub(super) struct Reader {
    stop: CancellationToken,
    task: JoinHandle<Vec<String>>,
}

impl Reader {
    pub(super) fn start(node: &Node, writer: &Writer) -> Self {
        let stop = CancellationToken::new();
        let task = tokio::spawn(read(Store::of(node), writer.writes.clone(), stop.clone()));
        Self { stop, task }
    }

    /// Returns the paths whose read was stale.
    pub(super) async fn stop(self) -> Vec<String> {
        self.stop.cancel();
        self.task.await.expect("the reader does not panic")
    }
}

async fn read(mut store: Store, writes: watch::Receiver<Writes>, stop: CancellationToken) -> Vec<String> {
    let mut stale = Vec::new();
    while !stop.is_cancelled() {
        let last = writes.borrow().acknowledged.last().cloned();
        if let Some(path) = last {
            match store.get(&path, true).await {
                Ok(stored) if stored != content(&path) => stale.push(path),
                Err(status) if status.code() == Code::NotFound => stale.push(path),
                _ => {}
            }
        }
        sleep(PAUSE).await;
    }
    stale
}
