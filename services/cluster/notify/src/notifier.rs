//! Follows the configuration and drains the queue, with one attempt at a time for each target. It has no timer while idle.

use std::{collections::HashSet, sync::Arc, time::Duration};

use parking_lot::Mutex;
use quorate_client::{ConfigStore, Event};
use quorate_daemon::{Daemon, backoff::Backoff, clock, findings::Finding};
use quorate_proto::cluster::v1::SendNotificationRequest;
use sha2::{Digest as _, Sha256};
use tokio::{
    sync::{Notify, watch},
    task::JoinSet,
    time::Instant,
};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::{
    config::Config,
    notification::Notification,
    queue::{DIRECT, Message, Queue},
    store::{PATHS, Snapshot},
    target::{Failure, Host, Target, mail::Addressing},
};

const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// A shorter outage is not a finding.
const FAILURE_GRACE: Duration = Duration::from_secs(5);
/// How long a shutdown waits for running attempts, which would otherwise be repeated.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(2);

/// A node's notification queue. It implements `NotificationService`; clones share their state.
#[derive(Clone)]
pub struct Notifier(pub(crate) Arc<Shared>);

pub(crate) struct Shared {
    pub(crate) host: Host,
    pub(crate) store: ConfigStore,
    queue: Mutex<Queue>,
    /// Keeps an older configuration from replacing a newer one.
    reloading: tokio::sync::Mutex<()>,
    queued: Notify,
    /// Ends the pauses between attempts.
    pub(crate) retry: watch::Sender<()>,
}

impl Notifier {
    /// Loads the queue from the daemon's state directory. An unreadable file becomes a finding.
    #[must_use]
    pub fn open(daemon: &Daemon, store: ConfigStore) -> Self {
        Self(Arc::new(Shared {
            host: Host {
                name: daemon.node.name.to_string(),
                root: daemon.root.clone(),
                has_systemd: daemon.manager.is_present(),
            },
            store,
            queue: Mutex::new(Queue::open(daemon.root.state_dir(daemon.name).join("notifications"))),
            reloading: tokio::sync::Mutex::default(),
            queued: Notify::new(),
            retry: watch::Sender::new(()),
        }))
    }

    /// Queues a notification. It waits only for the local disk.
    ///
    /// # Errors
    /// INVALID_ARGUMENT for an empty title or too many fields.
    pub async fn send(&self, request: SendNotificationRequest) -> Result<(), Status> {
        let notification = Notification::new(&request, &self.0.host.name, clock::now())?;
        let key = (!request.key.is_empty())
            .then(|| data_encoding::HEXLOWER.encode(&Sha256::digest(&request.key)[..16]));
        let shared = self.0.clone();
        self.with_queue(move |queue| {
            queue.submit(&notification, &request.mailto, key);
            if queue.has_deferred() {
                shared.retry.send_replace(());
            }
            shared.queued.notify_one();
        })
        .await;
        Ok(())
    }

    /// Invalid entries, failing targets and dropped messages.
    pub async fn findings(&self) -> Vec<Finding> {
        let node = self.0.host.name.clone();
        self.with_queue(move |queue| queue.findings(&node, clock::now())).await
    }

    /// Delivers until the shutdown.
    pub async fn run(self, shutdown: CancellationToken) {
        tokio::join!(shutdown.run_until_cancelled(self.follow()), self.dispatch(&shutdown));
    }

    /// `work` completes even if the caller is cancelled.
    pub(crate) async fn with_queue<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Queue) -> T + Send + 'static,
    ) -> T {
        let shared = self.0.clone();
        match tokio::task::spawn_blocking(move || work(&mut shared.queue.lock())).await {
            Ok(result) => result,
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            // The runtime is shutting down.
            Err(_) => std::future::pending().await,
        }
    }

    async fn follow(&self) {
        let mut watch = self.0.store.watch(PATHS);
        loop {
            if matches!(watch.next().await, Event::Message(it) if it.resync || !it.changes.is_empty()) {
                let mut backoff = Backoff::new();
                while !self.reload().await {
                    backoff.sleep().await;
                }
            }
        }
    }

    /// Returns whether the config store could be read.
    pub(crate) async fn reload(&self) -> bool {
        let _reloading = self.0.reloading.lock().await;
        let is_writable = self.0.store.is_writable().await;
        let Ok(Snapshot { sources, public_version, .. }) = Snapshot::read(&self.0.store).await else {
            return false;
        };
        // A wiped replica is empty until its peers refill it.
        let may_be_wiped = !is_writable && public_version == 0 && sources.emails.is_empty();
        let shared = self.0.clone();
        self.with_queue(move |queue| {
            if may_be_wiped && queue.config.as_ref().is_some_and(|config| config.sources != sources) {
                return false;
            }
            if queue.configure(sources, clock::now()) {
                shared.retry.send_replace(());
            }
            shared.queued.notify_one();
            true
        })
        .await
    }

    /// Runs a worker for each target that has messages.
    async fn dispatch(&self, shutdown: &CancellationToken) {
        let (mut workers, mut targets) = (JoinSet::new(), HashSet::new());
        while !shutdown.is_cancelled() {
            for (_, message) in self
                .with_queue(|queue| queue.config.as_ref().map(|_| queue.heads()))
                .await
                .unwrap_or_default()
            {
                if targets.insert(message.target.clone()) {
                    workers.spawn(self.clone().drain(message.target.clone(), shutdown.clone()));
                }
            }
            tokio::select! {
                () = shutdown.cancelled() => {}
                () = self.0.queued.notified() => {}
                Some(target) = workers.join_next() => {
                    targets.remove(&target.expect("a worker does not panic"));
                }
            }
        }
        let _ = tokio::time::timeout(SHUTDOWN_GRACE, workers.join_all()).await;
    }

    /// Delivers a target's messages in order, and returns its name when none is left.
    async fn drain(self, target: String, shutdown: CancellationToken) -> String {
        let (mut pause, mut since) = (PAUSE_MIN, Instant::now());
        while !shutdown.is_cancelled() {
            let mut retry = self.0.retry.subscribe();
            let (config, heads) = self.with_queue(|queue| (queue.config.clone(), queue.heads())).await;
            let Some((config, (id, message))) =
                config.zip(heads.into_iter().find(|(_, it)| it.target == target))
            else {
                break;
            };
            // In its own task, so that a message that panics a library cannot stop clusterd after every restart.
            let mut attempt = JoinSet::new();
            attempt.spawn(self.clone().attempt(config, message.clone()));
            let panicked = || Err(Failure::Rejected("internal error; see clusterd's log".to_owned()));
            match attempt.join_next().await.and_then(Result::ok).unwrap_or_else(panicked) {
                Ok(()) => {
                    tracing::info!(
                        name = target,
                        title = message.notification.title,
                        "delivered a notification"
                    );
                    self.with_queue(move |queue| queue.delivered(id, &message.target)).await;
                }
                Err(Failure::Rejected(cause)) => {
                    self.with_queue(move |queue| queue.discard(id, &cause, clock::now())).await
                }
                Err(Failure::Deferred(_, recipients)) => {
                    self.with_queue(move |queue| queue.defer(id, recipients)).await;
                }
                Err(Failure::Retryable(cause)) => {
                    if pause == PAUSE_MIN {
                        tracing::warn!(name = target, cause, "cannot deliver a notification; retrying");
                    }
                    if since.elapsed() >= FAILURE_GRACE {
                        self.with_queue(move |queue| queue.failed(&message.target, &cause, clock::now()))
                            .await;
                    }
                    shutdown.run_until_cancelled(tokio::time::timeout(pause, retry.changed())).await;
                    // Early retries must not postpone the finding.
                    pause = (pause * 2).min(PAUSE_MAX).min(since.elapsed() + PAUSE_MIN);
                    continue;
                }
            }
            (pause, since) = (PAUSE_MIN, Instant::now());
        }
        target
    }

    async fn attempt(self, config: Arc<Config>, message: Arc<Message>) -> Result<(), Failure> {
        let direct;
        let target = if message.target == DIRECT {
            direct = Target::Sendmail(Addressing::direct(&message.mailto, &config.sources)?);
            if direct.lacks_recipients() {
                return Err(Failure::Rejected("no recipient has an address any more".to_owned()));
            }
            &direct
        } else {
            config
                .target(&message.target)
                .ok_or_else(|| "the target does not exist".to_owned())?
                .as_target()?
        };
        target.deliver(&message.notification, &message.deferred, &self.0.host, &config.sources).await
    }
}
