//! What went wrong, as `error[REASON]: message` with details and next steps below it.
//!
//! The daemons decide what to say: the message, the reason and every detail come out of the gRPC status. Only what
//! happens before a daemon answers is worded here.

use std::{
    io,
    net::SocketAddr,
    path::{Path, PathBuf},
};

use quorate_daemon::status::code_name;
use quorate_rest::{Call, Verb};
use quorate_types::Reason;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt as _};

use crate::exit::Exit;

/// What can be done about a node without a ring.
const NEXT_NO_RING: &str = "next: if this persists, fix the cause; the daemons recover without a restart";
/// What is known of a write when nobody answered in time.
const UNKNOWN_OUTCOME: &str = "the outcome is unknown: the change may have been applied or may still be; check before retrying, or increase --timeout";

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    /// The command has printed its result, which calls for this exit status. Nothing more is printed.
    #[error("the command has ended with status {}", .0.code())]
    Reported(Exit),
    /// The arguments contradict each other or the formats; one sentence per bad parameter.
    #[error("invalid parameters; nothing was changed")]
    Parameters(Vec<String>),
    /// The node's gateway cannot be reached.
    #[error("cannot reach the gateway of this node at {}", socket.display())]
    Gateway {
        /// Where it should listen.
        socket: PathBuf,
        /// What the connection attempt said.
        status: Box<Status>,
    },
    /// The node's gateway did not answer in time. It answers for daemons that hang.
    #[error("gatewayd on this node did not respond in time")]
    Silent {
        /// Where it listens.
        socket: PathBuf,
    },
    /// The connection to the gateway broke before the answer was complete.
    #[error("the connection to this node's gateway was lost before the response was complete")]
    Broken(Box<Status>),
    /// A daemon refused a call or failed in it.
    #[error("{}", .0.message())]
    Call(Box<Status>),
    /// This node has no cluster configuration.
    #[error("this node is not part of a cluster")]
    NotClustered,
    /// This node is in a cluster, but in no ring.
    #[error("this node is part of a cluster but has no ring")]
    NoRing {
        /// Why, as the daemons tell it.
        reason: String,
    },
    /// A stream of answers ended before its last answer.
    #[error("{0} did not complete")]
    Incomplete(&'static str),
    /// Neither a token nor a password was given.
    #[error("a join token or a member's root password is required")]
    TokenMissing,
    /// The user did not confirm a member's fingerprint.
    #[error("the fingerprint was not confirmed; the password was not sent")]
    FingerprintNotConfirmed,
    /// The file to be sent cannot be read.
    #[error("cannot read {}", path.display())]
    ReadInput {
        /// Which file.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// The file to be sent is longer than anything that can be sent.
    #[error("{} is larger than {max} bytes, which exceeds the config store's file size limit; nothing was changed", path.display())]
    InputTooLong {
        /// Which file.
        path: PathBuf,
        /// The most that can be sent.
        max: u64,
    },
    /// `pct push` or `pct pull` failed.
    #[error("cannot copy {from} to {to}: {reason}")]
    Transfer {
        /// The source.
        from: String,
        /// The destination.
        to: String,
        /// The cause.
        reason: String,
    },
    /// A directory on the way to the path does not exist, and was not to be made.
    #[error("{}", .0.message())]
    ParentMissing(Box<Status>),
    /// An archive cannot be written or used.
    #[error("cannot use {}", path.display())]
    Archive {
        /// The archive.
        path: PathBuf,
        /// Why.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// A database cannot be imported.
    #[error("cannot import {}; nothing was changed", path.display())]
    Database {
        /// The database.
        path: PathBuf,
        /// Why.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// A database cannot be written.
    #[error("cannot export to {}", path.display())]
    Export {
        /// The database.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// Files cannot be brought into the tree as it is; one sentence for each.
    #[error("{} conflict(s) with the contents of /etc/pve; nothing was changed", .0.len())]
    Conflicts(Vec<String>),
    /// Guests that could not be moved.
    #[error("{} guest(s) could not be migrated off node '{node}'", left.len())]
    GuestsLeft {
        /// The node.
        node: String,
        /// Why, one sentence for each.
        left: Vec<String>,
    },
    /// Nobody said yes.
    #[error("the operation was not confirmed; nothing was changed")]
    NotConfirmed,
    /// The key of the ring cannot be written.
    #[error("cannot write a key to {}", path.display())]
    WriteKey {
        /// Which file.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// The answer cannot be printed.
    #[error("cannot write the output")]
    WriteOutput(#[from] io::Error),
    /// The network cannot be probed.
    #[error("cannot probe the network from UDP {address}")]
    Probe {
        /// Where the probes come from.
        address: SocketAddr,
        /// What the operating system said.
        source: io::Error,
    },
    /// The process cannot be set up.
    #[error("cannot initialize the command")]
    Start(#[source] Box<dyn std::error::Error + Send + Sync>),
}

impl Exit {
    /// Ends a command that has printed its result with this status, unless that result `is_good`.
    ///
    /// # Errors
    /// [`Error::Reported`].
    pub(crate) const fn unless(self, is_good: bool) -> Result<(), Error> {
        if is_good { Ok(()) } else { Err(Error::Reported(self)) }
    }
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        // Only a status that was made on this side has a cause in this process.
        let is_local = std::error::Error::source(&status).is_some();
        match status.code() {
            Code::Unknown | Code::Cancelled | Code::Internal if is_local => Self::Broken(Box::new(status)),
            _ => Self::Call(Box::new(status)),
        }
    }
}

impl From<quorate_client::Error> for Error {
    fn from(error: quorate_client::Error) -> Self {
        error.into_status().into()
    }
}

impl Error {
    /// A deadline of the command itself has passed. Its reason distinguishes it from a gateway that is silent.
    pub(crate) fn timed_out(message: String) -> Self {
        quorate_daemon::status::plain(Code::DeadlineExceeded, Reason::DeadlineExceeded, message).into()
    }

    /// For `map_err` on reading an input of the command.
    pub(crate) fn unreadable(path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::ReadInput { path: path.into(), source }
    }

    /// One invalid parameter.
    pub(crate) fn invalid(problem: impl Into<String>) -> Self {
        Self::Parameters(vec![problem.into()])
    }

    /// Whether the reader of the output is gone: the command has done its work.
    pub(crate) fn is_broken_pipe(&self) -> bool {
        matches!(self, Self::WriteOutput(error) if error.kind() == io::ErrorKind::BrokenPipe)
    }

    /// The same; but where something does not exist, and directories on the way to the path were not to be made, with
    /// the way to have them made.
    pub(crate) fn hinting_at_parents(self, may_lack_parents: bool) -> Self {
        match self {
            Self::Call(status) if may_lack_parents && status.code() == Code::NotFound => {
                Self::ParentMissing(status)
            }
            other => other,
        }
    }

    /// The error as it is printed by a command that may have changed something.
    pub(crate) fn report_of_change(&self) -> Report {
        let mut report = self.report();
        let unknown = match self {
            Self::Silent { .. } | Self::Broken(_) => true,
            Self::Call(status) => {
                status.code() == Code::DeadlineExceeded
                    && matches!(
                        Reason::from_code(&report.reason),
                        Some(Reason::DaemonTimeout | Reason::DeadlineExceeded)
                    )
            }
            _ => false,
        };
        if unknown {
            let next = report.details.iter().position(|line| line.starts_with("next: "));
            report.details.insert(next.unwrap_or(report.details.len()), UNKNOWN_OUTCOME.to_owned());
        }
        report
    }

    /// The error as it is printed.
    pub(crate) fn report(&self) -> Report {
        let message = self.to_string();
        let report =
            |reason: Reason, details: Vec<String>| Report { reason: reason.into(), message, details };
        match self {
            Self::Parameters(problems) => report(Reason::InvalidParameters, problems.clone()),
            Self::Gateway { socket, status } => {
                report(Reason::GatewayUnreachable, gateway_details(socket, status))
            }
            Self::Silent { socket } => report(Reason::DeadlineExceeded, silent_details(socket)),
            Self::Broken(status) => report(Reason::ConnectionBroken, vec![format!("cause: {}", innermost(status)), "next: pvecm status".into()]),
            Self::Call(status) => Report::of_status(status),
            Self::NotClustered => report(Reason::NotClustered, next_to_be_clustered()),
            Self::NoRing { reason } => {
                report(Reason::NoRing, vec![format!("cause: {reason}"), NEXT_NO_RING.into()])
            }
            Self::Incomplete(_) | Self::Reported(_) => report(Reason::Incomplete, vec!["next: pvecm status".into()]),
            Self::FingerprintNotConfirmed => report(Reason::NotConfirmed, Vec::new()),
            Self::TokenMissing => report(Reason::TokenMissing, next_for_token()),
            Self::ReadInput { .. } => {
                report(Reason::ReadInput, [causes(self), vec!["nothing was changed".into()]].concat())
            }
            Self::InputTooLong { .. } => report(Reason::FileTooLarge, Vec::new()),
            Self::ParentMissing(status) => {
                let mut report = Report::of_status(status);
                report.details.push("next: use --parents to create missing parent directories".into());
                report
            }
            Self::Archive { .. } => report(Reason::Archive, causes(self)),
            Self::Database { .. } | Self::Export { .. } => report(Reason::Database, causes(self)),
            Self::Conflicts(conflicts) => report(Reason::Conflicts, conflicts.clone()),
            Self::GuestsLeft { node, left } => {
                let next = format!("next: fix the cause, then run 'pvecm evacuate {node}' again to continue");
                report(Reason::GuestsLeft, [&left[..], &[next]].concat())
            }
            Self::NotConfirmed => report(Reason::NotConfirmed,
                vec![
                    "next: confirm the prompt on a terminal, or use --force (--yes for expected, separate and shutdown); --dry-run shows what would change"
                        .into(),
                ],
            ),
            Self::WriteKey { .. } => report(Reason::WriteOutput,
                [causes(self), vec!["an existing key is never overwritten: move or delete it first".into()]].concat(),
            ),
            Self::WriteOutput(_) => report(Reason::WriteOutput, causes(self)),
            Self::Transfer { .. } => report(Reason::WriteOutput, Vec::new()),
            Self::Probe { .. } => report(Reason::Probe, causes(self)),
            Self::Start(_) => report(Reason::Start, causes(self)),
        }
    }
}

fn gateway_details(socket: &Path, status: &Status) -> Vec<String> {
    let cause = innermost(status);
    let is_permission = cause.contains("Permission denied");
    let mut details = vec![format!("cause: {cause}"), "nothing was changed".into()];
    if is_permission {
        details.push(
            "next: run this as root or as the user that runs the daemons; other users cannot access the socket"
                .into(),
        );
        return details;
    }
    if let Some(error) = quorate_daemon::last_error::read(socket) {
        details.insert(1, format!("gatewayd exited with: {error}"));
    }
    let next = "next: check that quorate-node is running on this node and that --root (or QUORATE_ROOT) is its root directory";
    details.push(next.into());
    if let Some(log) = gateway_log(socket) {
        details.push(format!("      if it is running, see {}", log.display()));
    }
    details
}

/// The gateway's log, if there is one. The socket is ROOT/run/quorate/gatewayd.sock.
fn gateway_log(socket: &Path) -> Option<PathBuf> {
    let log = socket.ancestors().nth(3)?.join("var/log/quorate/gatewayd.log");
    log.exists().then_some(log)
}

fn silent_details(socket: &Path) -> Vec<String> {
    let why = "gatewayd is unresponsive, or the request needs a longer --timeout";
    vec![gateway_log(socket).map_or_else(|| why.to_owned(), |log| format!("{why}; see {}", log.display()))]
}

fn next_to_be_clustered() -> Vec<String> {
    vec!["next: pvecm create NAME".into(), "  or: pvecm add ADDRESS --token TOKEN".into()]
}

fn next_for_token() -> Vec<String> {
    vec![
        "nothing was changed".into(),
        "next: run `pvecm token create` on a member, then `pvecm add ADDRESS --token TOKEN` here".into(),
        "the token is also read from the environment (QUORATE_TOKEN)".into(),
        "or give the root password: on a terminal, or on standard input together with --fingerprint".into(),
    ]
}

/// What stands behind an error, from the outside in.
fn causes(error: &dyn std::error::Error) -> Vec<String> {
    let first = error.source();
    std::iter::successors(first, |error| error.source()).map(|cause| format!("cause: {cause}")).collect()
}

/// The last cause in the chain behind a status: the operating system's word.
fn innermost(status: &Status) -> String {
    let first: Option<&dyn std::error::Error> = std::error::Error::source(status);
    std::iter::successors(first, |error| error.source())
        .last()
        .map_or_else(|| status.message().to_owned(), ToString::to_string)
}

/// An error as the user sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Report {
    /// Upper-case words joined by `_`: stable, for programs and for looking it up.
    pub(crate) reason: String,
    /// One sentence: what failed.
    pub(crate) message: String,
    /// Why, with numbers; what state things are in; what to do next. One line each.
    pub(crate) details: Vec<String>,
}

impl Report {
    /// Adds the words that Proxmox VE has for this failure of `command` on `node`, because its scripts search for them.
    pub(crate) fn add_known_text(&mut self, status: &Status, command: &str, node: &str) {
        let verb = match command {
            "qm start" | "pct start" => Verb::Start,
            "qm destroy" | "pct destroy" => Verb::Destroy,
            "ha-manager remove" => Verb::Delete,
            _ => Verb::Other,
        };
        let call = Call { node, is_container: command.starts_with("pct "), verb };
        let text = call.known_text(&status.clone().into(), |_| None);
        if let Some(text) = text.filter(|text| !self.message.contains(text)) {
            self.details.insert(0, text);
        }
    }

    /// What a daemon said.
    fn of_status(status: &Status) -> Self {
        let details = status.get_error_details();
        let reason = details
            .error_info()
            .map_or_else(|| code_name(status.code()).to_owned(), |info| info.reason.clone());
        let message = if status.message().is_empty() { "no message" } else { status.message() };
        let mut details = detail_lines(&details, message);
        if Reason::from_code(&reason) == Some(Reason::UnknownMethod) {
            details.push("next: upgrade the node, whose daemons are older than this command".into());
        }
        Self { reason, message: message.to_owned(), details }
    }
}

/// Every detail of a status that its message does not tell, the most important first: failed checks, bad fields,
/// facts, what to do next.
fn detail_lines(details: &ErrorDetails, message: &str) -> Vec<String> {
    let mut lines = failed_checks(details, message);
    if let Some(request) = details.bad_request() {
        let fields = request.field_violations.iter().filter(|field| !message.contains(&field.description));
        lines.extend(fields.map(|field| match field.field.as_str() {
            "" => field.description.clone(),
            name => format!("{name}: {}", field.description),
        }));
    }
    lines.extend(facts(details, message));
    if let Some(delay) = details.retry_info().and_then(|info| info.retry_delay) {
        lines.push(format!("retry after {:.1} s", delay.as_secs_f32()));
    }
    if let Some(help) = details.help() {
        lines.extend(help.links.iter().map(|link| format!("see: {} ({})", link.url, link.description)));
    }
    lines
}

fn failed_checks(details: &ErrorDetails, message: &str) -> Vec<String> {
    let Some(failure) = details.precondition_failure() else { return Vec::new() };
    let checks = failure.violations.iter().filter(|check| !message.contains(&check.description));
    let width = checks.clone().map(|check| check.subject.chars().count()).max().unwrap_or(0);
    let line = |subject: &str, text: &str| format!("FAIL {subject:<width$}  {text}");
    checks.map(|check| line(&check.subject, &check.description)).collect()
}

/// Whether a text has a value as a word of its own: `2` is in `2 needed` and not in `hp2`.
fn tells(text: &str, value: &str) -> bool {
    let is_part = |letter: char| letter.is_alphanumeric();
    text.match_indices(value).any(|(start, _)| {
        let before = text[..start].chars().next_back();
        let after = text[start + value.len()..].chars().next();
        !before.is_some_and(is_part) && !after.is_some_and(is_part)
    })
}

/// The facts of an `ErrorInfo`: votes in one sentence, the rest by name, the next step last.
fn facts(details: &ErrorDetails, message: &str) -> Vec<String> {
    let Some(info) = details.error_info() else { return Vec::new() };
    let mut facts: Vec<(&str, &str)> = info.metadata.iter().map(|(key, value)| (&**key, &**value)).collect();
    facts.sort_unstable();
    let mut lines = Vec::new();
    let value = |name: &str| info.metadata.get(name);
    if let (Some(present), Some(expected), Some(needed)) =
        (value("votes_present"), value("votes_expected"), value("votes_needed"))
    {
        lines.push(format!("votes present {present} of {expected} expected, {needed} needed"));
        facts.retain(|(key, _)| !key.starts_with("votes_"));
    }
    facts.retain(|(key, value)| *key != "reasons" && !value.split(',').all(|part| tells(message, part)));
    facts.sort_by_key(|(key, _)| *key == "next");
    lines.extend(facts.iter().map(|(key, value)| format!("{}: {value}", key.replace('_', " "))));
    lines
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;

    fn not_quorate() -> Status {
        let metadata = [
            ("votes_present", "1"),
            ("votes_expected", "3"),
            ("votes_needed", "2"),
            ("missing", "hp2 (since 12:30:13), hp3 (since 12:30:11)"),
            ("next", "bring back one of hp2, hp3"),
        ];
        let metadata: HashMap<String, String> =
            metadata.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect();
        let details = ErrorDetails::with_error_info("NOT_QUORATE", "quorate", metadata);
        Status::with_error_details(Code::FailedPrecondition, "no quorum, the tree is read-only", details)
    }

    #[test]
    fn an_error_also_has_the_words_that_scripts_for_proxmox_ve_search_for() {
        let details = |reason, command| {
            let status =
                quorate_daemon::status::error(Code::NotFound, reason, "guest 100", [("vmid", "100")]);
            let mut report = Report::of_status(&status);
            report.add_known_text(&status, command, "hp1");
            report.details
        };
        assert_eq!(
            details(Reason::GuestUnknown, "pct status"),
            ["Configuration file 'nodes/hp1/lxc/100.conf' does not exist"]
        );
        assert_eq!(details(Reason::GuestRunning, "qm start"), ["VM 100 already running"]);
        assert_eq!(details(Reason::GuestRunning, "qm destroy"), ["VM 100 is running - destroy failed"]);
        assert!(details(Reason::GuestRunning, "qm template").is_empty());
    }

    #[test]
    fn an_unknown_method_suggests_an_upgrade() {
        let status =
            quorate_daemon::status::plain(Code::Unimplemented, Reason::UnknownMethod, "unknown".to_owned());
        assert!(Error::from(status).report().details[0].starts_with("next: upgrade"));
    }

    #[test]
    fn a_missing_quorum_is_told_with_votes_who_is_missing_and_what_to_do() {
        let report = Error::from(not_quorate()).report();
        let expected = "error[NOT_QUORATE]: no quorum, the tree is read-only\n  \
            votes present 1 of 3 expected, 2 needed\n  \
            missing: hp2 (since 12:30:13), hp3 (since 12:30:11)\n  \
            next: bring back one of hp2, hp3";
        assert_eq!(report.to_string(), expected);
    }

    #[test]
    fn a_connection_that_broke_is_told_apart_from_what_a_daemon_said() {
        let reset = || std::io::Error::from(std::io::ErrorKind::ConnectionReset);
        let local = Error::from(Status::from_error(Box::new(reset()))).report_of_change();
        assert_eq!(local.reason, "CONNECTION_BROKEN");
        assert_eq!(local.details[0], "cause: connection reset");
        assert!(local.details[1].contains("may have been applied"), "{local}");
        assert_eq!(Error::from(Status::unknown("the daemon's own words")).report().reason, "UNKNOWN");
    }

    #[test]
    fn a_socket_that_others_may_not_use_is_told_apart_from_one_that_is_not_there() {
        let failure = |kind: io::ErrorKind, text: &str| {
            let status = Box::new(Status::from_error(Box::new(io::Error::new(kind, text))));
            Error::Gateway { socket: "/nowhere/run/quorate/gatewayd.sock".into(), status }.report()
        };
        let refused = failure(io::ErrorKind::PermissionDenied, "Permission denied (os error 13)");
        assert!(refused.details.last().unwrap().contains("as root"), "{refused}");
        let absent = failure(io::ErrorKind::NotFound, "No such file or directory");
        assert!(absent.details.last().unwrap().contains("quorate-node is running"), "{absent}");
    }

    #[test]
    fn a_missing_directory_on_the_way_comes_with_the_option_that_makes_it() {
        let missing = || Error::from(Status::not_found("'a' does not exist"));
        let hinted = missing().hinting_at_parents(true).report();
        assert!(hinted.details.last().unwrap().contains("--parents"), "{hinted}");
        assert!(missing().hinting_at_parents(false).report().details.is_empty());
    }

    #[test]
    fn every_failed_check_has_a_line_and_their_texts_are_aligned() {
        let mut details = ErrorDetails::new();
        details.add_precondition_failure_violation("CHECK", "guests", "this node has guests 100, 101");
        details.add_precondition_failure_violation("CHECK", "time", "the clock differs by 4.2 s");
        let status = Status::with_error_details(Code::FailedPrecondition, "cannot join", details);
        let lines = Error::from(status).report().details;
        assert_eq!(
            lines,
            ["FAIL guests  this node has guests 100, 101", "FAIL time    the clock differs by 4.2 s"]
        );
    }

    #[test]
    fn what_the_message_tells_is_not_repeated() {
        let metadata = [("subject", "hp2"), ("node", "hp3"), ("limit", "2")];
        let metadata: HashMap<String, String> =
            metadata.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect();
        let mut details = ErrorDetails::with_error_info("NODE_ID_TAKEN", "quorate", metadata);
        details.add_precondition_failure_violation("NODE_ID_TAKEN", "2", "node id 2 is used by 'hp3'");
        let message = "cannot admit 'hp2': node id 2 is used by 'hp3'; nothing was changed";
        let status = Status::with_error_details(Code::FailedPrecondition, message, details);
        assert_eq!(Error::from(status).report().details, Vec::<String>::new());
    }

    #[test]
    fn a_value_is_told_only_as_a_word_of_its_own() {
        assert!(tells("2 needed", "2"));
        assert!(tells("node 'hp2'", "hp2"));
        assert!(!tells("node hp2", "2"));
        assert!(!tells("20 needed", "2"));
    }

    #[test]
    fn a_status_without_details_shows_its_code_as_the_reason() {
        let report = Error::from(Status::unavailable("quorumd does not answer")).report();
        assert_eq!(report.to_string(), "error[UNAVAILABLE]: quorumd does not answer");
    }

    #[test]
    fn an_answer_that_did_not_come_leaves_the_outcome_of_a_change_open_and_of_nothing_else() {
        let details = ErrorDetails::with_error_info("DAEMON_TIMEOUT", "quorate", HashMap::new());
        let silent = Status::with_error_details(Code::DeadlineExceeded, "configd did not answer", details);
        for (error, reason) in [
            (Error::from(Status::deadline_exceeded("no answer within 10 s")), "DEADLINE_EXCEEDED"),
            (Error::from(silent), "DAEMON_TIMEOUT"),
        ] {
            assert_eq!(error.report().details, Vec::<String>::new());
            assert_eq!(error.report_of_change().reason, reason);
            assert_eq!(error.report_of_change().details, [UNKNOWN_OUTCOME]);
        }
        let silent = Error::Silent { socket: "/nowhere/run/quorate/gatewayd.sock".into() };
        assert!(!silent.report().to_string().contains("may have been applied"));
        assert_eq!(silent.report_of_change().details[1], UNKNOWN_OUTCOME);
        assert_eq!(Error::NotClustered.report_of_change(), Error::NotClustered.report());
    }

    #[test]
    fn a_closed_pipe_is_told_apart_from_other_failures_of_the_output() {
        assert!(Error::WriteOutput(io::ErrorKind::BrokenPipe.into()).is_broken_pipe());
        assert!(!Error::WriteOutput(io::ErrorKind::StorageFull.into()).is_broken_pipe());
    }
}
