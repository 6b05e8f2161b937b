//! The gRPC status of a state file from a newer release.

use quorate_daemon::status;
use quorate_state::{Newer, REASON_NEWER};
use tonic::{Code, Status};

/// FAILED_PRECONDITION, with the file, both versions and the remedy.
pub(crate) fn newer(error: Newer) -> Status {
    status::error(Code::FailedPrecondition, REASON_NEWER, error.to_string(), [("path", error.file.as_str())])
}
