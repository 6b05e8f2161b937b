//! Bounds on what a client costs before it has logged in.
//!
//! A request that needs no credentials is read in full, within a size limit and a deadline, before any service sees it.

use axum::body::Body;
use http_body_util::BodyExt as _;
use quorate_daemon::status;
use tonic::{Code, Status};

use crate::{
    framing::{PREFIX, message_length},
    limits::{ANONYMOUS_REQUEST_MAX, ANONYMOUS_REQUEST_TIMEOUT, REJECTION_MAX},
};

/// Buffers the body of an anonymous request.
///
/// # Errors
/// RESOURCE_EXHAUSTED, reason `REQUEST_TOO_LARGE`; DEADLINE_EXCEEDED, reason `REQUEST_TIMEOUT`; INVALID_ARGUMENT if it cannot be read.
pub async fn read(body: Body) -> Result<Body, Status> {
    tokio::time::timeout(ANONYMOUS_REQUEST_TIMEOUT, collect(body)).await.unwrap_or_else(|_| {
        let seconds = ANONYMOUS_REQUEST_TIMEOUT.as_secs();
        let message = format!("a login request must arrive within {seconds} s");
        Err(status::error(Code::DeadlineExceeded, "REQUEST_TIMEOUT", message, [("seconds", seconds)]))
    })
}

async fn collect(mut body: Body) -> Result<Body, Status> {
    let mut bytes = Vec::new();
    while let Some(frame) = body.frame().await {
        let frame =
            frame.map_err(|error| Status::invalid_argument(format!("cannot read the request: {error}")))?;
        let Some(data) = frame.data_ref() else { continue };
        bytes.extend_from_slice(data);
        // The announced length counts as well: the decoder would allocate it.
        let announced = message_length(&bytes).unwrap_or(0);
        if announced.max(bytes.len().saturating_sub(PREFIX)) > ANONYMOUS_REQUEST_MAX {
            let message = format!("a login request is limited to {ANONYMOUS_REQUEST_MAX} bytes");
            let limit = [("limit", ANONYMOUS_REQUEST_MAX)];
            return Err(status::error(Code::ResourceExhausted, "REQUEST_TOO_LARGE", message, limit));
        }
    }
    Ok(Body::from(bytes))
}

/// A rejection with at most [`REJECTION_MAX`] bytes of its message. Some quote the request, and the gateway buffers them for a
/// client that does not read. Code and reason are preserved.
#[must_use]
pub fn brief(status: &Status) -> Status {
    let text = status.message();
    if text.len() <= REJECTION_MAX {
        return status.clone();
    }
    let head = (0..=REJECTION_MAX / 2).rfind(|at| text.is_char_boundary(*at)).unwrap_or(0);
    let tail = (text.len() - REJECTION_MAX / 2..text.len())
        .find(|at| text.is_char_boundary(*at))
        .unwrap_or(text.len());
    let message = format!("{}[{} bytes omitted]{}", &text[..head], tail - head, &text[tail..]);
    match status::reason(status) {
        Some(found) => status::error_named(status.code(), &found.reason, message),
        None => Status::new(status.code(), message),
    }
}
