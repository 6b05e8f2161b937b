//! A failure with its gRPC code, reason and details. It lists no cases: each part of clusterd builds its own errors.

use std::{collections::HashMap, io};

use bytes::Bytes;
use quorate_daemon::{
    status::{self, DOMAIN},
    telemetry::chain,
};
use quorate_pki::{ca::CaError, identity::IdentityError, peer::DialError};
use quorate_types::Reason;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, FieldViolation, StatusExt as _};

use crate::checks::{self, NOTHING_CHANGED, Violation};

/// Result of an operation of clusterd.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// A failed operation. The message reads `operation: cause; remedy; resulting state`.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    code: Code,
    message: String,
    kind: Box<Kind>,
}

/// The machine-readable part of an error.
#[derive(Debug, Clone)]
enum Kind {
    Unclassified,
    Rejected {
        reason: Reason,
        metadata: Vec<(&'static str, String)>,
        /// One line per problem.
        lines: Vec<String>,
    },
    InvalidField {
        field: String,
        description: String,
    },
    Preconditions(Vec<Violation>),
    /// The error of another daemon or node, or one from the journal. Its details are relayed unchanged, even if this release
    /// does not know them.
    Upstream(Status),
}

impl Error {
    fn of_kind(code: Code, message: impl Into<String>, kind: Kind) -> Self {
        Self { code, message: message.into(), kind: Box::new(kind) }
    }

    /// An error with a reason.
    pub fn new(code: Code, reason: Reason, message: impl Into<String>) -> Self {
        Self::of_kind(code, message, Kind::Rejected { reason, metadata: Vec::new(), lines: Vec::new() })
    }

    /// FAILED_PRECONDITION with a reason: the request is valid, but the present state does not allow it.
    pub fn precondition(reason: Reason, message: impl Into<String>) -> Self {
        Self::new(Code::FailedPrecondition, reason, message)
    }

    /// An error for which the API defines no reason.
    pub fn without_reason(code: Code, message: impl Into<String>) -> Self {
        Self::of_kind(code, message, Kind::Unclassified)
    }

    /// INTERNAL.
    pub fn internal(cause: impl ToString) -> Self {
        Self::without_reason(Code::Internal, cause.to_string())
    }

    /// INVALID_ARGUMENT without a reason or a field.
    pub fn invalid_argument(cause: impl ToString) -> Self {
        Self::without_reason(Code::InvalidArgument, cause.to_string())
    }

    /// INVALID_ARGUMENT for one field of the request.
    pub fn invalid_field(field: impl Into<String>, description: impl Into<String>) -> Self {
        let (field, description) = (field.into(), description.into());
        let message = format!("{field}: {description}");
        Self::of_kind(Code::InvalidArgument, message, Kind::InvalidField { field, description })
    }

    pub(crate) fn preconditions(message: String, violations: Vec<Violation>) -> Self {
        Self::of_kind(Code::FailedPrecondition, message, Kind::Preconditions(violations))
    }

    /// `INVALID_PARAMETERS`, with one line per problem.
    #[must_use]
    pub fn invalid_parameters(problems: Vec<String>) -> Self {
        let message = format!("invalid parameters; {NOTHING_CHANGED}");
        Self::new(Code::InvalidArgument, Reason::InvalidParameters, message).with_lines(problems)
    }

    /// `INVALID_PARAMETERS` for a single problem.
    pub fn invalid_parameter(problem: impl ToString) -> Self {
        Self::invalid_parameters(vec![problem.to_string()])
    }

    /// `DIGEST_MISMATCH`: the file has changed since the caller read it.
    #[must_use]
    pub fn digest_mismatch(path: &str) -> Self {
        let message = format!("{path} was modified concurrently (digest mismatch): read it again and retry");
        Self::new(Code::Aborted, Reason::DigestMismatch, message)
    }

    /// The error of a procedure that stopped on request.
    #[must_use]
    pub fn cancelled() -> Self {
        Self::new(Code::Cancelled, Reason::ProcedureCancelled, "the procedure was cancelled")
    }

    /// An I/O error, with the code that gRPC assigns to its kind.
    #[must_use]
    pub fn from_io(error: io::Error) -> Self {
        let message = error.to_string();
        Self::without_reason(Status::from(error).code(), message)
    }

    /// Rebuilds an error from its code, its message and [`Error::encoded_details`].
    #[must_use]
    pub fn from_encoded(code: Code, message: String, details: Bytes) -> Self {
        Status::with_details(code, message, details).into()
    }

    /// The error after every address of a cluster failed. A fingerprint mismatch takes precedence: it is not transient.
    ///
    /// # Panics
    /// If `errors` is empty.
    #[must_use]
    pub fn from_dial_errors(what: &str, errors: &[DialError]) -> Self {
        let all: Vec<String> = errors.iter().map(|error| chain(error)).collect();
        let message = format!("{what}: {}; {NOTHING_CHANGED}", all.join("; "));
        let mismatch = errors.iter().find_map(|error| match error {
            DialError::OtherCluster { mismatch, .. } => Some(mismatch),
            _ => None,
        });
        match mismatch {
            Some(mismatch) => Self::precondition(Reason::FingerprintMismatch, message)
                .with("expected", mismatch.expected)
                .with("found", mismatch.found),
            None => Self::new(Code::Unavailable, errors[0].reason(), message),
        }
    }

    /// Adds metadata to an error from [`Error::new`].
    #[must_use]
    pub fn with(self, key: &'static str, value: impl ToString) -> Self {
        self.with_all([(key, value)])
    }

    /// Adds several entries of metadata.
    #[must_use]
    pub fn with_all(mut self, entries: impl IntoIterator<Item = (&'static str, impl ToString)>) -> Self {
        if let Kind::Rejected { metadata, .. } = &mut *self.kind {
            metadata.extend(entries.into_iter().map(|(key, value)| (key, value.to_string())));
        }
        self
    }

    /// Adds one line per problem to an error from [`Error::new`]. On the wire, they are `BadRequest` violations without a field.
    #[must_use]
    pub fn with_lines(mut self, problems: impl IntoIterator<Item = String>) -> Self {
        if let Kind::Rejected { lines, .. } = &mut *self.kind {
            lines.extend(problems);
        }
        self
    }

    /// Adds the remedy, if there is one, as the metadata `next`.
    #[must_use]
    pub fn with_remedy<'a>(self, remedy: impl Into<Option<&'a str>>) -> Self {
        self.with_all(remedy.into().map(|remedy| ("next", remedy)))
    }

    /// Prefixes the message with the operation that failed.
    #[must_use]
    pub fn context(self, what: impl AsRef<str>) -> Self {
        Self { message: format!("{}: {}", what.as_ref(), self.message), ..self }
    }

    /// Appends the resulting state to the message.
    #[must_use]
    pub fn outcome(self, state: impl AsRef<str>) -> Self {
        Self { message: format!("{}; {}", self.message, state.as_ref()), ..self }
    }

    /// The gRPC code.
    #[must_use]
    pub fn code(&self) -> Code {
        self.code
    }

    /// The message.
    #[must_use]
    pub fn message(&self) -> &str {
        &self.message
    }

    /// The reason, if there is one that this release knows.
    #[must_use]
    pub fn reason(&self) -> Option<Reason> {
        status::reason_of(&self.clone().into())
    }

    /// The reason code as sent, even if this release does not know it.
    #[must_use]
    pub fn reason_code(&self) -> Option<String> {
        status::reason(&self.clone().into()).map(|info| info.reason)
    }

    /// The details as an encoded `google.rpc.Status`; empty if there are none.
    pub(crate) fn encoded_details(&self) -> Vec<u8> {
        Status::from(self.clone()).details().to_vec()
    }

    /// Whether a retry may succeed: a daemon is restarting, or the ring is re-forming.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        matches!(self.code, Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::Unknown)
            || matches!(self.reason(), Some(Reason::NotQuorate | Reason::OutcomeUnknown))
    }

    /// Whether a write was rejected because the config store differs from what was read.
    #[must_use]
    pub fn is_conflict(&self) -> bool {
        quorate_client::Error::from(Status::from(self.clone())).is_conflict()
    }

    /// Whether the error has this reason.
    #[must_use]
    pub fn is(&self, reason: Reason) -> bool {
        self.reason() == Some(reason)
    }

    /// An entry of the metadata.
    #[must_use]
    pub fn metadata(&self, key: &str) -> Option<String> {
        status::reason(&self.clone().into())?.metadata.remove(key)
    }

    /// The failed checks, if the error lists any.
    #[must_use]
    pub fn violations(&self) -> Vec<Violation> {
        match &*self.kind {
            Kind::Preconditions(violations) => violations.clone(),
            Kind::Upstream(status) => {
                let listed =
                    status.get_details_precondition_failure().into_iter().flat_map(|it| it.violations);
                listed
                    .map(|one| Violation {
                        reason: one.r#type,
                        subject: one.subject,
                        description: one.description,
                        metadata: Vec::new(),
                    })
                    .collect()
            }
            _ => Vec::new(),
        }
    }

    /// Whether a check with this reason is among the failed ones.
    #[must_use]
    pub fn has_violation(&self, reason: Reason) -> bool {
        self.violations().iter().any(|violation| reason.is(&violation.reason))
    }
}

impl From<Error> for Status {
    fn from(Error { code, message, kind }: Error) -> Self {
        match *kind {
            Kind::Unclassified => Self::new(code, message),
            Kind::Rejected { reason, metadata, lines } => {
                Self::with_error_details(code, message, details(reason, metadata, lines))
            }
            Kind::InvalidField { field, description } => Self::with_error_details(
                code,
                message,
                ErrorDetails::with_bad_request_violation(field, description),
            ),
            Kind::Preconditions(violations) => {
                Self::with_error_details(code, message, checks::details(violations))
            }
            Kind::Upstream(status) => Self::with_details(code, message, status.details().to_vec().into()),
        }
    }
}

fn details(reason: Reason, metadata: Vec<(&str, String)>, lines: Vec<String>) -> ErrorDetails {
    let metadata: HashMap<_, _> = metadata.into_iter().map(|(key, value)| (key.to_owned(), value)).collect();
    let mut details = ErrorDetails::with_error_info(reason.as_str(), DOMAIN, metadata);
    if !lines.is_empty() {
        let violations: Vec<_> = within_trailer(lines).map(|line| FieldViolation::new("", line)).collect();
        details.set_bad_request(violations);
    }
    details
}

/// Error details travel in an HTTP/2 trailer, which clients limit to between 8 and 16 KiB including base64 overhead.
fn within_trailer(lines: Vec<String>) -> impl Iterator<Item = String> {
    const BYTES_MAX: usize = 5000;
    const OVERHEAD_PER_LINE: usize = 6;
    let mut bytes = 0;
    let fits = |line: &&String| {
        bytes += line.len() + OVERHEAD_PER_LINE;
        bytes <= BYTES_MAX
    };
    let kept = lines.iter().take_while(fits).count();
    let omitted = (kept < lines.len()).then(|| format!("({} more not shown)", lines.len() - kept));
    lines.into_iter().take(kept).chain(omitted)
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        Self::of_kind(status.code(), status.message().to_owned(), Kind::Upstream(status))
    }
}

impl From<quorate_client::Error> for Error {
    fn from(error: quorate_client::Error) -> Self {
        error.into_status().into()
    }
}

impl From<CaError> for Error {
    fn from(error: CaError) -> Self {
        Self::precondition(Reason::CertificateFailed, chain(&error))
    }
}

impl From<IdentityError> for Error {
    fn from(error: IdentityError) -> Self {
        Self::new(Code::Internal, Reason::IdentityNotChanged, chain(&error))
    }
}

impl From<quorate_state::Newer> for Error {
    fn from(error: quorate_state::Newer) -> Self {
        Self::precondition(Reason::StateFormatNewer, error.to_string()).with("path", &error.file)
    }
}

impl From<quorate_state::FileError> for Error {
    fn from(error: quorate_state::FileError) -> Self {
        match error {
            quorate_state::FileError::Newer(newer) => newer.into(),
            quorate_state::FileError::Unreadable { .. } => Self::internal(error),
        }
    }
}

/// [`Error::context`] for results.
pub trait Context<T> {
    /// Converts the error and prefixes its message with the operation that failed.
    ///
    /// # Errors
    /// The error of `self`.
    fn context(self, what: impl AsRef<str>) -> Result<T>;
}

impl<T, E: Into<Error>> Context<T> for Result<T, E> {
    fn context(self, what: impl AsRef<str>) -> Result<T> {
        self.map_err(|error| Error::context(error.into(), what))
    }
}

#[cfg(test)]
mod tests {
    use quorate_pki::{fingerprint::Fingerprint, tls::FingerprintMismatch};

    use super::*;

    #[test]
    fn a_relayed_error_keeps_a_reason_of_a_newer_release() {
        let upstream = status::error_named(Code::Aborted, "FROM_THE_FUTURE", "no");

        let status = Status::from(Error::from(upstream).context("cannot join").outcome("rolled back"));

        assert_eq!((status.code(), status.message()), (Code::Aborted, "cannot join: no; rolled back"));
        assert_eq!(status::reason(&status).unwrap().reason, "FROM_THE_FUTURE");
    }

    #[test]
    fn a_long_list_of_problems_fits_into_a_trailer() {
        let status = Status::from(Error::invalid_parameters(vec!["x".repeat(94); 1000]));
        let request = status.get_details_bad_request().unwrap();
        assert_eq!(request.field_violations.last().unwrap().description, "(950 more not shown)");
        assert!(status.details().len() < 6000);
    }

    #[test]
    fn a_missing_quorum_or_daemon_is_transient_and_a_rejection_is_not() {
        let received = |code, reason| Error::from(status::plain(code, reason, "no"));
        assert!(received(Code::FailedPrecondition, Reason::NotQuorate).is_transient());
        assert!(received(Code::Aborted, Reason::OutcomeUnknown).is_transient());
        assert!(received(Code::Unavailable, Reason::DaemonUnavailable).is_transient());
        let mismatch = received(Code::Aborted, Reason::VersionMismatch);
        assert!(mismatch.is_conflict() && !mismatch.is_transient());
    }

    #[test]
    fn a_fingerprint_mismatch_takes_precedence_over_other_dial_errors() {
        let found = Fingerprint([2; 32]);
        let mismatch = FingerprintMismatch { expected: Fingerprint([1; 32]), found, server: found };
        let errors = [
            DialError::Unresolvable { address: "n1:8006".into() },
            DialError::OtherCluster { address: "n2:8006".into(), mismatch },
        ];
        let error = Error::from_dial_errors("cannot join", &errors);
        assert_eq!(error.reason(), Some(Reason::FingerprintMismatch));
        assert_eq!(error.metadata("found"), Some(Fingerprint([2; 32]).to_string()));
        assert!(error.message().contains("'n1:8006' does not resolve"), "{error}");
    }
}
