//! Errors, with the HTTP statuses of Proxmox VE.

use std::{collections::BTreeMap, fmt};

use quorate_daemon::status;
use quorate_types::Reason;
use tonic::{Code, Status};
use tonic_types::StatusExt as _;

/// The result of a handler.
pub type Result<T, E = Error> = std::result::Result<T, E>;

const VERIFICATION_FAILED: &str = "Parameter verification failed.";
/// The status for a node that cannot be reached.
const NODE_UNREACHABLE: u16 = 595;

/// A failed call. The first line of its message is the text that clients match; further lines explain.
#[derive(Debug, Clone)]
pub struct Error(Box<Details>);

#[derive(Debug, Clone, Default)]
struct Details {
    status: u16,
    message: String,
    complaints: BTreeMap<String, String>,
    reason: Option<Reason>,
    metadata: BTreeMap<String, String>,
    has_headline: bool,
}

impl Error {
    /// An error with this HTTP status.
    pub fn new(status: u16, message: impl Into<String>) -> Self {
        Self(Box::new(Details { status, message: message.into(), ..Details::default() }))
    }

    /// Status 500, which also stands for "not found" and "exists".
    pub fn failed(message: impl Into<String>) -> Self {
        Self::new(500, message)
    }

    /// Status 501.
    pub fn unsupported(message: impl Into<String>) -> Self {
        Self::new(501, message)
    }

    /// Status 400 for one parameter.
    pub fn param(name: impl Into<String>, complaint: impl Into<String>) -> Self {
        Self::params(BTreeMap::from([(name.into(), complaint.into())]))
    }

    /// Status 400, with a complaint for each named parameter.
    #[must_use]
    pub fn params(complaints: BTreeMap<String, String>) -> Self {
        let mut error = Self::new(400, VERIFICATION_FAILED);
        (error.0.complaints, error.0.has_headline) = (complaints, true);
        error
    }

    /// Puts `text` before the message, as its first line.
    #[must_use]
    pub fn headline(mut self, text: impl Into<String>) -> Self {
        self.0.message = format!("{}\n{}", text.into(), self.0.message);
        self.0.has_headline = true;
        self
    }

    /// The HTTP status.
    #[must_use]
    pub fn status(&self) -> u16 {
        self.0.status
    }

    /// The whole message.
    #[must_use]
    pub fn message(&self) -> &str {
        &self.0.message
    }

    /// The complaint about each invalid parameter.
    #[must_use]
    pub fn complaints(&self) -> &BTreeMap<String, String> {
        &self.0.complaints
    }

    /// The reason of the gRPC error, if the error is one.
    #[must_use]
    pub fn reason(&self) -> Option<Reason> {
        self.0.reason
    }

    /// A value in the metadata of the gRPC error.
    pub(crate) fn metadata(&self, key: &str) -> Option<&str> {
        self.0.metadata.get(key).map(String::as_str)
    }

    /// Files the complaint about the gRPC field `field` under the parameter `name`.
    pub(crate) fn rename(&mut self, field: &str, name: &str) {
        if let Some(complaint) = self.0.complaints.remove(field) {
            self.0.complaints.insert(name.to_owned(), complaint);
        }
    }

    pub(crate) fn has_headline(&self) -> bool {
        self.0.has_headline
    }
}

impl From<Status> for Error {
    fn from(failure: Status) -> Self {
        let info = status::reason(&failure);
        let reason = info.as_ref().and_then(|info| Reason::from_code(&info.reason));
        let metadata: BTreeMap<_, _> = info.into_iter().flat_map(|info| info.metadata).collect();
        let text = failure.message();
        let mut error = match (failure.code(), reason) {
            (_, Some(Reason::NodeUnreachable)) => Self::new(NODE_UNREACHABLE, text),
            (_, Some(Reason::TooManyAttempts | Reason::TooManyCalls)) => Self::new(429, text),
            (_, Some(Reason::LoginRefused)) => Self::new(401, text).headline("authentication failure"),
            (Code::Unauthenticated, _) => Self::new(401, text).headline("Authentication failed!"),
            (Code::PermissionDenied, _) => {
                let headline = match (metadata.get("path"), metadata.get("privilege")) {
                    (Some(path), Some(privilege)) => format!("Permission check failed ({path}, {privilege})"),
                    _ => format!("Permission check failed ({})", text.lines().next().unwrap_or_default()),
                };
                Self::new(403, text).headline(headline)
            }
            (Code::Unimplemented, _) => Self::unsupported(text),
            (Code::InvalidArgument, _) => invalid(&failure, &metadata),
            _ => Self::failed(text),
        };
        (error.0.reason, error.0.metadata) = (reason, metadata);
        error
    }
}

/// Status 400, with a complaint for each field that the gRPC error names.
fn invalid(failure: &Status, metadata: &BTreeMap<String, String>) -> Error {
    let violations = failure.get_details_bad_request().into_iter().flat_map(|found| found.field_violations);
    let mut complaints: BTreeMap<_, _> = violations.map(|found| (found.field, found.description)).collect();
    if let Some(name) = metadata.get("key").or(metadata.get("field")) {
        complaints.entry(name.clone()).or_insert_with(|| failure.message().to_owned());
    }
    if complaints.is_empty() { Error::new(400, failure.message()) } else { Error::params(complaints) }
}

impl fmt::Display for Error {
    /// `STATUS MESSAGE`, then one line for each complaint.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.0.status, self.0.message)?;
        self.0.complaints.iter().try_for_each(|(name, complaint)| write!(f, "\n{name}: {complaint}"))
    }
}

impl std::error::Error for Error {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grpc_errors_get_the_statuses_and_texts_that_clients_expect() {
        let denied = [("path", "/vms/100"), ("privilege", "VM.Audit")];
        let table = [
            (status::plain(Code::Unavailable, Reason::NodeUnreachable, "down"), "595 down"),
            (status::plain(Code::NotFound, Reason::NotFound, "gone"), "500 gone"),
            (Status::unauthenticated("expired"), "401 Authentication failed!\nexpired"),
            (Status::unimplemented("old"), "501 old"),
            (
                status::error(Code::PermissionDenied, Reason::PermissionDenied, "no", denied),
                "403 Permission check failed (/vms/100, VM.Audit)\nno",
            ),
            (status::invalid_field("name", "too long"), "400 Parameter verification failed.\nname: too long"),
            (
                status::error(Code::InvalidArgument, Reason::KeyInvalid, "bad", [("key", "net0")]),
                "400 Parameter verification failed.\nnet0: bad",
            ),
        ];
        for (status, expected) in table {
            assert_eq!(Error::from(status).to_string(), expected);
        }
    }
}
