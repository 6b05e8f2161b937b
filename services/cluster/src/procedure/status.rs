//! Results and errors of procedures in their wire format.

use std::collections::HashMap;

use prost::Message;
use prost_types::Any;
use quorate_daemon::status::{DOMAIN, plain};
use quorate_types::Reason;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, FieldViolation, StatusExt as _};

/// Wraps a result or an event detail. `name` is the name of the message in the package `quorate.cluster.v1`.
#[must_use]
pub fn pack(name: &str, message: &impl Message) -> Any {
    Any { type_url: format!("type.googleapis.com/quorate.cluster.v1.{name}"), value: message.encode_to_vec() }
}

/// An error with a list of problems, sent as `BadRequest` violations without a field, and an optional remedy.
#[must_use]
pub fn error_with_lines(
    code: Code,
    reason: Reason,
    message: impl Into<String>,
    lines: Vec<String>,
    next: Option<String>,
) -> Status {
    let metadata: HashMap<_, _> = next.map(|next| ("next".to_owned(), next)).into_iter().collect();
    let mut details = ErrorDetails::with_error_info(reason.as_str(), DOMAIN, metadata);
    if !lines.is_empty() {
        let violations: Vec<_> = within_trailer(lines).map(|line| FieldViolation::new("", line)).collect();
        details.set_bad_request(violations);
    }
    Status::with_error_details(code, message, details)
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

/// `INVALID_PARAMETERS`, with one line per problem.
#[must_use]
pub fn invalid_parameters(problems: Vec<String>) -> Status {
    let message = "invalid parameters; nothing was changed";
    error_with_lines(Code::InvalidArgument, Reason::InvalidParameters, message, problems, None)
}

/// The error of a procedure that stopped on request.
#[must_use]
pub fn cancelled() -> Status {
    plain(Code::Cancelled, Reason::ProcedureCancelled, "the procedure was cancelled")
}
