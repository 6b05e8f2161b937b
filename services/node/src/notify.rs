//! The socket on which a stopping daemon requests more time, as it does from systemd.
//!
//! Source: `EXTEND_TIMEOUT_USEC=` in sd_notify(3).

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use quorate_daemon::Root;
use quorate_program::Program;
use tokio::{
    net::UnixDatagram,
    time::{Instant, timeout_at},
};

/// How long to wait for `systemctl`. A slower systemd is busy, but reachable.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// `run/quorate/<name>.notify`, a daemon's `NOTIFY_SOCKET`. It is removed when this is dropped.
#[derive(Debug)]
pub(crate) struct NotifySocket {
    socket: UnixDatagram,
    path: PathBuf,
}

impl NotifySocket {
    pub(crate) fn bind(root: &Root, name: &str) -> io::Result<Self> {
        let path = root.run_dir().join(format!("{name}.notify"));
        // A killed supervisor leaves its socket behind.
        let _ = fs::remove_file(&path);
        Ok(Self { socket: UnixDatagram::bind(&path)?, path })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for NotifySocket {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

/// Whether systemd runs the host but rejects this process, as it may in a user namespace.
pub(crate) async fn is_systemd_unreachable() -> bool {
    if !Path::new("/run/systemd/system").exists() {
        return false;
    }
    let result = Program::new("systemctl", "systemd").arg("list-jobs").deadline(QUERY_TIMEOUT).run().await;
    !matches!(result, Ok(_) | Err(quorate_program::Error::TimedOut(..)))
}

/// The next request for time. Other notifications are discarded.
pub(crate) async fn next_request(notify: Option<&NotifySocket>) -> Duration {
    let mut buffer = [0_u8; 256];
    if let Some(notify) = notify {
        while let Ok(length) = notify.socket.recv(&mut buffer).await {
            if let Some(time) = requested_time(&String::from_utf8_lossy(&buffer[..length])) {
                return time;
            }
        }
    }
    std::future::pending().await
}

fn requested_time(message: &str) -> Option<Duration> {
    let value = message.lines().find_map(|line| line.strip_prefix("EXTEND_TIMEOUT_USEC="))?;
    value.parse().ok().map(Duration::from_micros)
}

/// Ends after `grace`, or at the latest time that the daemon has requested. `report` gets the remaining time whenever it grows.
pub(crate) async fn stop_timeout(
    notify: Option<&NotifySocket>,
    grace: Duration,
    mut report: impl FnMut(Duration),
) {
    let mut deadline = Instant::now() + grace;
    report(grace);
    while let Ok(time) = timeout_at(deadline, next_request(notify)).await {
        let end = Instant::now() + time;
        if end > deadline {
            deadline = end;
            report(time);
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    /// A socket that has received `messages`.
    async fn received(messages: &[&str]) -> (tempfile::TempDir, NotifySocket) {
        let directory = tempfile::tempdir().unwrap();
        let root = Root::new(directory.path());
        fs::create_dir_all(root.run_dir()).unwrap();
        fs::write(root.run_dir().join("had.notify"), "stale").unwrap();
        let notify = NotifySocket::bind(&root, "had").unwrap();
        let sender = std::os::unix::net::UnixDatagram::unbound().unwrap();
        for message in messages {
            sender.send_to(message.as_bytes(), notify.path()).unwrap();
        }
        notify.socket.readable().await.unwrap();
        (directory, notify)
    }

    #[tokio::test]
    async fn a_request_extends_the_stop_timeout_and_none_shortens_it() {
        let messages = [
            "STOPPING=1",
            "EXTEND_TIMEOUT_USEC=soon",
            "EXTEND_TIMEOUT_USEC=7200000000",
            "EXTEND_TIMEOUT_USEC=1",
        ];
        let (_directory, notify) = received(&messages).await;
        let mut reported = Vec::new();
        let expiry = stop_timeout(Some(&notify), Duration::ZERO, |time| reported.push(time));
        assert!(timeout(Duration::from_millis(50), expiry).await.is_err());
        assert_eq!(reported, [Duration::ZERO, Duration::from_secs(7200)]);
    }

    #[tokio::test]
    async fn the_stop_timeout_ends_after_the_requested_time() {
        let (_directory, notify) = received(&["EXTEND_TIMEOUT_USEC=30000"]).await;
        let began = Instant::now();
        let expiry = stop_timeout(Some(&notify), Duration::ZERO, |_| {});
        timeout(Duration::from_secs(60), expiry).await.unwrap();
        assert!(began.elapsed() >= Duration::from_millis(30));

        let path = notify.path().to_owned();
        drop(notify);
        assert!(!path.exists());
    }
}
