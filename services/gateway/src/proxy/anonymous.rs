//! Resource limits for unauthenticated requests.
//!
//! A request that needs no credentials is read in full, within a size limit and a deadline, before any service sees it.

use axum::body::Body;
use http_body_util::BodyExt as _;

use super::{
    framing::{PREFIX, message_length},
    limits::{ANONYMOUS_REQUEST_MAX, ANONYMOUS_REQUEST_TIMEOUT},
};
use crate::error::Error;

/// Buffers the body of an anonymous request.
///
/// # Errors
/// RESOURCE_EXHAUSTED, reason `REQUEST_TOO_LARGE`; DEADLINE_EXCEEDED, reason `REQUEST_TIMEOUT`; INVALID_ARGUMENT if it cannot be read.
pub async fn read(body: Body) -> Result<Body, Error> {
    tokio::time::timeout(ANONYMOUS_REQUEST_TIMEOUT, collect(body)).await.unwrap_or(Err(Error::RequestTimeout))
}

async fn collect(mut body: Body) -> Result<Body, Error> {
    let mut bytes = Vec::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| Error::UnreadableRequest(error.to_string()))?;
        let Some(data) = frame.data_ref() else { continue };
        bytes.extend_from_slice(data);
        // The announced length counts as well: the decoder would allocate it.
        let announced = message_length(&bytes).unwrap_or(0);
        if announced.max(bytes.len().saturating_sub(PREFIX)) > ANONYMOUS_REQUEST_MAX {
            return Err(Error::RequestTooLarge);
        }
    }
    Ok(Body::from(bytes))
}
