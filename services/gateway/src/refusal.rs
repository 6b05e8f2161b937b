//! Adds context to a status.

use bytes::Bytes;
use tonic::Status;

/// The same status with a prefix before its message; code and details are preserved.
#[must_use]
pub fn prefixed(prefix: &str, status: &Status) -> Status {
    let message = format!("{prefix}: {}", status.message());
    Status::with_details(status.code(), message, Bytes::copy_from_slice(status.details()))
}
