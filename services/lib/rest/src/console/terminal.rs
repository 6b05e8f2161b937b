//! The input of a terminal: the line `USER:TICKET`, then `0:LENGTH:BYTES` (data), `1:COLUMNS:ROWS:` (size) and `2` (keepalive).

use bytes::{Buf as _, BytesMut};
use quorate_proto::guest::v1::{OpenConsoleRequest, TerminalSize};

use super::client::{End, Input};
use crate::server::upgrade::MESSAGE_MAX;

/// Digits of a number in a frame.
const DIGITS_MAX: usize = 6;
const MALFORMED: &str = "expected 0:LENGTH:BYTES, 1:COLUMNS:ROWS: or 2";

/// Reads the first line. The URL had the same ticket, so the comparison reveals nothing.
pub(super) async fn authenticate(input: &mut Input, user: &str, ticket: &str) -> Result<(), End> {
    for expected in format!("{user}:{ticket}\n").bytes() {
        if input.take(1).await?[0] != expected {
            return Err(End::Violation("expected USER:TICKET and a line feed"));
        }
    }
    Ok(())
}

/// Removes the next frame from the buffer; `None` if it is incomplete. Keepalives are skipped.
pub(super) fn parse(buffer: &mut BytesMut) -> Result<Option<OpenConsoleRequest>, &'static str> {
    buffer.advance(buffer.iter().take_while(|byte| **byte == b'2').count());
    let mut rest = &buffer[..];
    let Some(kind) = number(&mut rest)? else { return Ok(None) };
    if kind > 1 {
        return Err(MALFORMED);
    }
    let Some(first) = number(&mut rest)? else { return Ok(None) };
    if kind == 1 {
        let Some(rows) = number(&mut rest)? else { return Ok(None) };
        buffer.advance(buffer.len() - rest.len());
        return Ok(Some(OpenConsoleRequest {
            size: Some(TerminalSize { rows, columns: first }),
            ..Default::default()
        }));
    }
    let length = first as usize;
    if length > MESSAGE_MAX {
        return Err("a frame exceeds 256 KiB");
    }
    if rest.len() < length {
        return Ok(None);
    }
    buffer.advance(buffer.len() - rest.len());
    Ok(Some(OpenConsoleRequest { data: buffer.split_to(length).freeze(), ..Default::default() }))
}

/// Consumes `DIGITS:`; `None` if it is incomplete.
fn number(bytes: &mut &[u8]) -> Result<Option<u32>, &'static str> {
    let count = bytes.iter().take(DIGITS_MAX).take_while(|byte| byte.is_ascii_digit()).count();
    match bytes.get(count) {
        None => Ok(None),
        Some(b':') if count > 0 => {
            let value = bytes[..count].iter().fold(0, |value, digit| value * 10 + u32::from(digit - b'0'));
            *bytes = &bytes[count + 1..];
            Ok(Some(value))
        }
        Some(_) => Err(MALFORMED),
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, test_runner::RngSeed};

    use super::*;

    fn parse_all(bytes: &[u8], chunk: usize) -> Result<Vec<OpenConsoleRequest>, &'static str> {
        let (mut buffer, mut requests) = (BytesMut::new(), Vec::new());
        for chunk in bytes.chunks(chunk) {
            buffer.extend_from_slice(chunk);
            while let Some(request) = parse(&mut buffer)? {
                requests.push(request);
            }
        }
        Ok(requests)
    }

    /// An encoded frame, and the request that it stands for.
    fn frame() -> impl Strategy<Value = (Vec<u8>, Option<OpenConsoleRequest>)> {
        prop_oneof![
            Just((b"2".to_vec(), None)),
            vec(any::<u8>(), 0..40).prop_map(|data| {
                let encoded = [format!("0:{}:", data.len()).as_bytes(), &data].concat();
                (encoded, Some(OpenConsoleRequest { data: data.into(), ..Default::default() }))
            }),
            (0..1_000_000_u32, 0..1000_u32).prop_map(|(columns, rows)| {
                let size = Some(TerminalSize { rows, columns });
                (
                    format!("1:{columns}:{rows}:").into_bytes(),
                    Some(OpenConsoleRequest { size, ..Default::default() }),
                )
            }),
        ]
    }

    #[test]
    fn malformed_and_oversized_frames_are_rejected_before_their_data_arrives() {
        for text in ["x", "3:", "0::", "0:-1:", "0:262145:", "0:1234567", "1:80:24x", "0:1:ab"] {
            assert!(parse_all(text.as_bytes(), 1).is_err(), "{text}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn frames_survive_any_split(frames in vec(frame(), 0..8), chunk in 1..64_usize) {
            let (encoded, expected): (Vec<_>, Vec<_>) = frames.into_iter().unzip();
            let expected: Vec<_> = expected.into_iter().flatten().collect();
            prop_assert_eq!(parse_all(&encoded.concat(), chunk), Ok(expected));
        }

        #[test]
        fn the_split_does_not_change_the_result_of_any_input(
            bytes in vec(prop::sample::select(b"000112::::9x\xff".to_vec()), 0..40),
            chunk in 1..8_usize,
        ) {
            prop_assert_eq!(parse_all(&bytes, chunk), parse_all(&bytes, 64));
        }
    }
}
