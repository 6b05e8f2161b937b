//! Notifications to systemd: readiness, status, watchdog and shutdown.
//!
//! Without `NOTIFY_SOCKET` nothing is sent. A failed send is only logged.
//!
//! The sd-notify crate formats the messages and reads the watchdog settings. The socket is ours, because `sd_notify::notify`
//! blocks while the manager's queue is full, which would stall a single-threaded daemon, and does not support abstract
//! addresses.
//!
//! Source: sd_notify(3), sd_watchdog_enabled(3) of systemd 252.

use std::{
    io,
    os::{
        linux::net::SocketAddrExt as _,
        unix::net::{SocketAddr, UnixDatagram},
    },
    sync::Arc,
    time::Duration,
};

use sd_notify::NotifyState;
use tokio_util::sync::CancellationToken;

use crate::liveness::{Liveness, LivenessProbe};

/// Probes per watchdog timeout: one may be lost and one may be late.
const PROBES_PER_TIMEOUT: u32 = 3;

/// The service manager that started this process, if any.
#[derive(Debug, Clone, Default)]
pub struct ServiceManager {
    socket: Option<Arc<UnixDatagram>>,
    /// `WatchdogSec=` of the unit.
    watchdog_timeout: Option<Duration>,
}

/// The notification socket is unusable.
#[derive(Debug, thiserror::Error)]
#[error("cannot connect to the service manager at NOTIFY_SOCKET='{socket}'")]
pub struct ConnectError {
    socket: String,
    #[source]
    source: io::Error,
}

impl ServiceManager {
    /// Reads `NOTIFY_SOCKET`, `WATCHDOG_USEC` and `WATCHDOG_PID`.
    ///
    /// # Errors
    /// [`ConnectError`].
    pub fn from_env() -> Result<Self, ConnectError> {
        Self::new(&std::env::var("NOTIFY_SOCKET").unwrap_or_default(), sd_notify::watchdog_enabled())
    }

    /// `address` is a path, `@` and an abstract name, or empty if there is no manager.
    fn new(address: &str, watchdog_timeout: Option<Duration>) -> Result<Self, ConnectError> {
        if address.is_empty() {
            return Ok(Self::default());
        }
        let socket =
            connect(address).map_err(|source| ConnectError { socket: address.to_owned(), source })?;
        let watchdog_timeout = watchdog_timeout.filter(|timeout| !timeout.is_zero());
        Ok(Self { socket: Some(Arc::new(socket)), watchdog_timeout })
    }

    /// Whether a service manager receives the notifications.
    #[must_use]
    pub fn is_present(&self) -> bool {
        self.socket.is_some()
    }

    pub(crate) fn feed_watchdog(&self) {
        self.notify(&NotifyState::Watchdog);
    }

    /// Reports that the daemon accepts calls.
    pub fn ready(&self) {
        self.notify(&NotifyState::Ready);
    }

    /// Sets the line that `systemctl status` shows.
    pub fn status(&self, line: &str) {
        self.notify(&NotifyState::Status(&line.replace('\n', " ")));
    }

    /// Extends the stop timeout to `time` from now.
    pub fn needs_time(&self, time: Duration) {
        // `NotifyState::ExtendTimeoutUsec` holds at most 71 minutes; shutting down the guests may take longer.
        self.notify(&NotifyState::Custom(&format!("EXTEND_TIMEOUT_USEC={}", time.as_micros())));
    }

    /// Feeds the watchdog, if the unit has one, after each successful probe. At shutdown, reports that the daemon is stopping.
    pub(crate) async fn run_watchdog(&self, mut daemon: LivenessProbe, shutdown: CancellationToken) {
        let feed = async {
            let Some(interval) = self.watchdog_timeout.map(|timeout| timeout / PROBES_PER_TIMEOUT) else {
                return std::future::pending().await;
            };
            loop {
                crate::sleep_to_tick(interval).await;
                if daemon.probe(interval).await == Liveness::Responsive {
                    self.feed_watchdog();
                }
            }
        };
        let () = shutdown.run_until_cancelled(feed).await.unwrap_or_default();
        self.notify(&NotifyState::Stopping);
    }

    fn notify(&self, state: &NotifyState<'_>) {
        let Some(socket) = &self.socket else { return };
        let what = state.to_string();
        if let Err(error) = socket.send(what.as_bytes()) {
            tracing::debug!(what, %error, "cannot notify the service manager");
        }
    }
}

fn connect(name: &str) -> io::Result<UnixDatagram> {
    let address = match name.strip_prefix('@') {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(name)?,
    };
    let socket = UnixDatagram::unbound()?;
    socket.connect_addr(&address)?;
    // A manager that does not read must not stop a daemon.
    socket.set_nonblocking(true)?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;
    use crate::{node::NodeConfig, paths::Root, server::Server, start::Daemon};

    /// The manager's end of the socket, and its address.
    fn manager() -> (TempDir, tokio::net::UnixDatagram, String) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let socket = tokio::net::UnixDatagram::bind(&path).unwrap();
        (dir, socket, path.display().to_string())
    }

    async fn next(socket: &tokio::net::UnixDatagram) -> String {
        let mut buffer = [0; 256];
        let received = tokio::time::timeout(Duration::from_secs(20), socket.recv(&mut buffer)).await;
        String::from_utf8(buffer[..received.expect("a message in time").unwrap()].to_vec()).unwrap()
    }

    #[tokio::test]
    async fn each_message_is_one_datagram_and_a_status_is_one_line() {
        let (_dir, socket, address) = manager();
        let manager = ServiceManager::new(&address, None).unwrap();
        manager.ready();
        manager.status("two\nlines");
        manager.needs_time(Duration::from_secs(3));
        let told = [next(&socket).await, next(&socket).await, next(&socket).await];
        assert_eq!(told, ["READY=1", "STATUS=two lines", "EXTEND_TIMEOUT_USEC=3000000"]);
    }

    #[tokio::test]
    async fn an_abstract_name_is_a_socket_too() {
        let name = format!("quorate-test-{}", std::process::id());
        let address = SocketAddr::from_abstract_name(&name).unwrap();
        let socket = UnixDatagram::bind_addr(&address).unwrap();
        socket.set_nonblocking(true).unwrap();
        let socket = tokio::net::UnixDatagram::from_std(socket).unwrap();
        ServiceManager::new(&format!("@{name}"), None).unwrap().ready();
        assert_eq!(next(&socket).await, "READY=1");
    }

    #[test]
    fn without_a_manager_nothing_is_sent_and_one_that_is_gone_is_named() {
        ServiceManager::new("", None).unwrap().ready();
        let error = ServiceManager::new("/nowhere/notify", None).unwrap_err();
        assert!(error.to_string().contains("/nowhere/notify"), "{error}");
    }

    #[tokio::test]
    async fn a_manager_that_does_not_read_does_not_block_the_daemon() {
        let (_dir, socket, address) = manager();
        let manager = ServiceManager::new(&address, None).unwrap();
        manager.needs_time(Duration::from_secs(7200));
        for _ in 0..2000 {
            manager.feed_watchdog();
        }
        assert_eq!(next(&socket).await, "EXTEND_TIMEOUT_USEC=7200000000");
    }

    #[tokio::test]
    async fn the_watchdog_is_fed_only_once_the_daemon_responds() {
        let (dir, socket, address) = manager();
        let manager = ServiceManager::new(&address, Some(Duration::from_millis(150))).unwrap();
        let root = Root::new(dir.path());
        std::fs::create_dir_all(root.run_dir()).unwrap();
        let mut daemon = Daemon::new("quorumd", root.clone(), NodeConfig::named("hp1".parse().unwrap()));
        daemon.manager = manager.clone();
        let server = Server::new(&daemon).bind(&daemon.socket()).unwrap();

        let watched = manager.clone();
        let shutdown = daemon.shutdown.clone();
        let sign = LivenessProbe::new(&root, "quorumd");
        let signs = tokio::spawn(async move { watched.run_watchdog(sign, shutdown).await });
        // The socket is bound but not served yet, so the first message reports that the daemon responds.
        let served = tokio::spawn(server.serve(daemon.shutdown.clone()));
        let told = next(&socket).await;
        assert_eq!(told, "READY=1");
        while next(&socket).await != "WATCHDOG=1" {}
        daemon.shutdown.cancel();
        signs.await.unwrap();
        served.await.unwrap().unwrap();
        while next(&socket).await != "STOPPING=1" {}
    }
}
