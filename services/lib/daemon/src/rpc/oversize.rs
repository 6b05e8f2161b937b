//! Size limits of HTTP/2 headers: request metadata and error statuses.
//!
//! Error texts quote user input, and a status is sent as headers. A client treats oversized headers as a protocol error and may
//! close its connection, so a status is shortened before it leaves the process.

use std::collections::{BTreeMap, HashMap};

use http::{HeaderMap, Request};
use quorate_types::Reason;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt as _};

use crate::status;

/// Bytes of a request's path and metadata, counted as in RFC 9113, 6.5.2.
pub const METADATA_MAX: usize = 16 * 1024;
/// Bytes of an encoded status that is sent unchanged. tonic clients accept 16 KiB of headers.
pub const STATUS_MAX: usize = 14 * 1024;
/// Bytes of a status after shortening. Clients built on gRPC's C core accept 8 KiB.
const SHORTENED_MAX: usize = 7 * 1024;
/// Bytes of the message that the first attempt keeps.
const MESSAGE_KEPT: usize = 2048;
/// Bytes that are kept of one word, such as a quoted name.
const WORD_KEPT: usize = 128;
/// Overhead of one header field (RFC 9113, 6.5.2).
const FIELD_OVERHEAD: usize = 32;

fn size(headers: &HeaderMap) -> usize {
    headers.iter().map(|(name, value)| name.as_str().len() + value.len() + FIELD_OVERHEAD).sum()
}

/// Rejects a request whose metadata exceeds [`METADATA_MAX`].
pub(super) fn check_metadata<B>(request: &Request<B>) -> Result<(), Status> {
    let size = size(request.headers()) + request.uri().path().len();
    if size <= METADATA_MAX {
        return Ok(());
    }
    let message = format!("the request has {size} bytes of metadata; the limit is {METADATA_MAX} bytes");
    let numbers = [("size", size), ("limit", METADATA_MAX)];
    Err(status::error(Code::ResourceExhausted, Reason::MetadataTooLarge, message, numbers))
}

/// Shortens the status in these headers or trailers if they exceed [`STATUS_MAX`]. Code and reason are preserved.
pub(super) fn shorten_status(headers: &mut HeaderMap) {
    if size(headers) <= STATUS_MAX {
        return;
    }
    let Some(status) = Status::from_header_map(headers) else { return };
    let (message, details) = (elide_words(status.message()), status.get_error_details());
    headers.remove(Status::GRPC_MESSAGE);
    headers.remove(Status::GRPC_STATUS_DETAILS);
    // The encoded size depends on the text (percent-encoding triples some bytes), so halve until it fits.
    let mut kept = MESSAGE_KEPT;
    while kept > 0 {
        let message =
            format!("{} (shortened: errors are limited to {STATUS_MAX} bytes)", elide(&message, kept));
        let short = Status::with_error_details(status.code(), message, shorten_details(&details, kept));
        let mut encoded = HeaderMap::new();
        if short.add_header(&mut encoded).is_ok() && size(&encoded) <= SHORTENED_MAX {
            headers.extend(encoded);
            return;
        }
        kept /= 2;
    }
}

/// The details that Quorate uses, with texts and lists cut in proportion to `kept`.
fn shorten_details(details: &ErrorDetails, kept: usize) -> ErrorDetails {
    let (text, items) = (|text: &str| elide(&elide_words(text), kept / 4), kept / 64);
    let mut short = ErrorDetails::new();
    if let Some(info) = details.error_info() {
        let sorted: BTreeMap<_, _> = info.metadata.iter().collect();
        let metadata: HashMap<_, _> =
            sorted.into_iter().take(items).map(|(key, value)| (text(key), text(value))).collect();
        short.set_error_info(info.reason.clone(), info.domain.clone(), metadata);
    }
    for violation in details.bad_request().iter().flat_map(|bad| &bad.field_violations).take(items) {
        short.add_bad_request_violation(text(&violation.field), text(&violation.description));
    }
    for violation in details.precondition_failure().iter().flat_map(|failed| &failed.violations).take(items) {
        let (subject, description) = (text(&violation.subject), text(&violation.description));
        short.add_precondition_failure_violation(violation.r#type.clone(), subject, description);
    }
    short
}

/// Cuts each overlong word, which keeps the explanation between two quoted values.
fn elide_words(text: &str) -> String {
    text.split_inclusive(char::is_whitespace).map(|word| elide(word, WORD_KEPT)).collect()
}

/// The start and the end of a text, `kept` bytes in all: the end usually holds the cause.
fn elide(text: &str, kept: usize) -> String {
    if text.len() <= kept {
        return text.to_owned();
    }
    let head = (0..=kept / 2).rfind(|at| text.is_char_boundary(*at)).unwrap_or(0);
    let tail =
        (text.len() - kept / 2..text.len()).find(|at| text.is_char_boundary(*at)).unwrap_or(text.len());
    format!("{}[{} bytes omitted]{}", &text[..head], tail - head, &text[tail..])
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn sent(status: &Status) -> (usize, Status) {
        let mut headers = HeaderMap::new();
        status.add_header(&mut headers).unwrap();
        shorten_status(&mut headers);
        (size(&headers), Status::from_header_map(&headers).unwrap())
    }

    #[test]
    fn a_status_within_the_limit_is_unchanged() {
        let status =
            status::error(Code::NotFound, Reason::NotFound, "n".repeat(3000), [("name", "n".repeat(3000))]);
        let (_, received) = sent(&status);
        assert_eq!((received.message(), received.details()), (status.message(), status.details()));
    }

    #[test]
    fn an_oversized_status_keeps_its_code_reason_numbers_and_explanation() {
        let name = "n".repeat(100_000);
        let message = format!("name '{name}' has more than 255 bytes; rename '{name}'");
        let metadata = [("name", name.as_str()), ("limit", "255")];

        let (size, received) =
            sent(&status::error(Code::InvalidArgument, Reason::PathInvalid, message, metadata));

        assert!(size <= SHORTENED_MAX, "{size}");
        assert_eq!(received.code(), Code::InvalidArgument);
        assert!(received.message().contains("nn' has more than 255 bytes; rename 'nn"), "{received:?}");
        let reason = status::reason(&received).unwrap();
        assert_eq!((reason.reason.as_str(), reason.metadata["limit"].as_str()), ("PATH_INVALID", "255"));
    }

    #[test]
    fn an_oversized_invalid_field_is_still_named() {
        let (_, received) = sent(&status::invalid_field("name", "x ".repeat(50_000)));
        assert_eq!(received.get_details_bad_request().unwrap().field_violations[0].field, "name");
    }

    #[test]
    fn oversized_metadata_is_rejected_with_the_limit() {
        let request = |bytes| Request::builder().header("x", "v".repeat(bytes)).body(()).unwrap();
        check_metadata(&request(METADATA_MAX - 100)).unwrap();
        let status = check_metadata(&request(METADATA_MAX)).unwrap_err();
        assert!(status.message().ends_with("the limit is 16384 bytes"), "{status:?}");
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]
        #[test]
        fn any_status_fits_and_keeps_its_reason(piece in "\\PC{1,12}", times in 1..5000_usize, keys in 0..40) {
            let text = piece.repeat(times);
            let metadata = (0..keys).map(|key| (key.to_string(), piece.repeat(times / 10)));
            let (size, received) = sent(&status::error(Code::Aborted, Reason::VersionMismatch, text, metadata));
            prop_assert!(size <= STATUS_MAX);
            prop_assert_eq!(status::reason(&received).unwrap().reason, "VERSION_MISMATCH");
        }
    }
}
