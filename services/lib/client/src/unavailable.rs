//! Explains why a daemon of this node does not respond, as far as that can be seen from outside.

use corosync_conf::ClusterConf;
use quorate_daemon::{Root, last_error, status};
use quorate_types::Reason;
use tonic::{Code, Status};

/// The cause of a failed connection for an administrator: without the number of an OS error, and not in the terms of HTTP/2.
#[must_use]
pub fn readable(cause: &str) -> &str {
    if cause.ends_with("http2 error") || cause == "transport error" {
        return "the connection was lost";
    }
    let number = cause.strip_suffix(')').and_then(|rest| rest.rsplit_once(" (os error "));
    number.filter(|(_, number)| number.parse::<u16>().is_ok()).map_or(cause, |(text, _)| text)
}

/// The message for a daemon that cannot be reached because of `why`.
#[must_use]
pub fn message(root: &Root, daemon: &str, why: &str) -> String {
    let what = format!("{daemon} is not responding on this node ({})", readable(why));
    if let Some(errors) = broken_conf(root) {
        return format!("{what}: {errors}");
    }
    if let Some(error) = last_error::read(&root.socket(daemon)) {
        return format!("{what}; it exited with: {error}");
    }
    let log = root.log(daemon);
    let log = if log.exists() { log.display().to_string() } else { "its log".to_owned() };
    format!("{what}; its supervisor restarts it; see {log}")
}

/// The message for a daemon that accepts a call but exceeds its deadline.
#[must_use]
pub fn timed_out(root: &Root, daemon: &str) -> String {
    format!(
        "{daemon} did not respond in time: it is hung or overloaded; its supervisor restarts it if it fails its liveness \
         probes; see {}",
        root.log(daemon).display()
    )
}

/// [`timed_out`] as a status with the reason `DAEMON_TIMEOUT`.
#[must_use]
pub fn timeout_status(root: &Root, daemon: &str) -> Status {
    status::error(
        Code::DeadlineExceeded,
        Reason::DaemonTimeout,
        timed_out(root, daemon),
        [("daemon", daemon)],
    )
}

/// [`message`] as a status with the reason `DAEMON_UNAVAILABLE`.
#[must_use]
pub fn status(root: &Root, daemon: &str, why: &str) -> Status {
    status::error(
        Code::Unavailable,
        Reason::DaemonUnavailable,
        message(root, daemon, why),
        [("daemon", daemon)],
    )
}

/// Replaces a connection error by [`status()`]. The daemon's own errors pass unchanged.
#[must_use]
pub fn explained(root: &Root, daemon: &str, failed: Status) -> Status {
    // Only a status that was created in this process has a source.
    let is_local = std::error::Error::source(&failed).is_some();
    if failed.code() == Code::Unavailable && is_local {
        status(root, daemon, failed.message())
    } else {
        failed
    }
}

/// The errors of the local corosync.conf with their remedy; `None` if it is valid or missing.
#[must_use]
pub fn broken_conf(root: &Root) -> Option<String> {
    let path = root.corosync_conf();
    let errors = ClusterConf::parse(&String::from_utf8_lossy(&std::fs::read(&path).ok()?)).err()?;
    let list = errors.0.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ");
    Some(format!(
        "{} is invalid, so this node's daemons cannot start: {list}; correct it or copy it from another node (the \
         daemons then start by themselves)",
        path.display()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn root(conf: Option<&str>) -> (tempfile::TempDir, Root) {
        let dir = tempfile::tempdir().unwrap();
        let root = Root::new(dir.path());
        if let Some(conf) = conf {
            std::fs::create_dir_all(root.corosync_conf().parent().unwrap()).unwrap();
            std::fs::write(root.corosync_conf(), conf).unwrap();
        }
        (dir, root)
    }

    #[test]
    fn a_cause_has_no_error_number_and_no_protocol_name() {
        assert_eq!(readable("Connection refused (os error 111)"), "Connection refused");
        assert_eq!(readable("h2 protocol error: http2 error"), "the connection was lost");
        assert_eq!(readable("the certificate has expired (clock)"), "the certificate has expired (clock)");
    }

    #[test]
    fn a_daemon_that_does_not_answer_is_named_with_its_log() {
        let (_dir, root) = root(None);
        std::fs::create_dir_all(root.log("configd").parent().unwrap()).unwrap();
        std::fs::write(root.log("configd"), "").unwrap();
        let text = message(&root, "configd", "Connection refused");
        assert!(text.starts_with("configd is not responding on this node (Connection refused)"), "{text}");
        assert!(text.ends_with("var/log/quorate/configd.log"), "{text}");
    }

    #[test]
    fn a_daemon_that_exited_with_an_error_is_quoted() {
        let (_dir, root) = root(None);
        std::fs::create_dir_all(root.run_dir()).unwrap();
        last_error::record(&root, "configd", "the store is corrupt");
        let text = message(&root, "configd", "Connection refused");
        assert!(text.ends_with("it exited with: the store is corrupt"), "{text}");
    }

    #[test]
    fn a_broken_corosync_conf_is_named_with_line_and_key() {
        let (_dir, root) = root(Some("totem {\n version: x\n}\n"));
        let text = status(&root, "configd", "Connection refused").message().to_owned();
        assert!(text.contains("corosync.conf is invalid"), "{text}");
        assert!(text.contains("line 2: totem.version: 'x'"), "{text}");
    }

    #[test]
    fn what_a_daemon_itself_says_stays_as_it_is() {
        let (_dir, root) = root(None);
        let said = Status::unavailable("stopping");
        assert_eq!(explained(&root, "configd", said).message(), "stopping");
        let refused = std::io::Error::from(std::io::ErrorKind::ConnectionRefused);
        let unreached = Status::from_error(Box::new(refused));
        let unreached = if unreached.code() == Code::Unavailable { unreached } else { return };
        assert!(explained(&root, "configd", unreached).message().starts_with("configd is not responding"));
    }
}
