//! The node's log: systemd's journal, or the files that quorate-node writes.

pub(crate) mod files;
pub(crate) mod firewall;
mod systemd;

use prost::Message as _;
use quorate_daemon::Root;
use quorate_proto::system::v1::{JournalEntry, ReadJournalRequest, ReadJournalResponse};

use crate::{Error, Result, has_units};

const ENTRIES_DEFAULT: usize = 500;
const ENTRIES_MAX: u32 = 50_000;
/// Below the 4 MiB that a gRPC client accepts by default.
const RESPONSE_BYTES_MAX: usize = 3 << 20;
const MESSAGE_BYTES_MAX: usize = 8 << 10;

pub(crate) async fn read(root: &Root, request: ReadJournalRequest) -> Result<ReadJournalResponse> {
    check(&request)?;
    let limit = if request.limit == 0 { ENTRIES_DEFAULT } else { request.limit as usize };
    let is_backward = request.after_cursor.is_empty();
    // Both sources return the entries in the direction of reading.
    let ReadJournalResponse { mut entries, truncated } = if has_units(root) {
        systemd::read(&request, limit, &[]).await?
    } else {
        let root = root.clone();
        tokio::task::spawn_blocking(move || files::read(&root, &request)).await??
    };
    let mut bytes = 0;
    let fits = |entry: &&JournalEntry| {
        bytes += entry.encoded_len();
        bytes <= RESPONSE_BYTES_MAX
    };
    let count = entries.iter().take(limit).take_while(fits).count();
    let truncated = truncated || count < entries.len();
    entries.truncate(count);
    if is_backward {
        entries.reverse();
    }
    Ok(ReadJournalResponse { entries, truncated })
}

fn check(request: &ReadJournalRequest) -> Result<()> {
    let ReadJournalRequest { service, since, until, limit, after_cursor, before_cursor } = request;
    let is_word = |text: &str, marks: &str| {
        text.len() <= 255 && text.chars().all(|c| c.is_ascii_alphanumeric() || marks.contains(c))
    };
    let starts = [since.is_some(), !after_cursor.is_empty(), !before_cursor.is_empty()];
    let (field, problem) = if *limit > ENTRIES_MAX {
        ("limit", "expected at most 50000")
    } else if !is_word(service, ":-_.@\\") {
        ("service", "expected the name of a unit, such as quorate-configd")
    } else if !is_word(after_cursor, "=;-") || !is_word(before_cursor, "=;-") {
        return Err(invalid_cursor());
    } else if starts.into_iter().filter(|&is_set| is_set).count() > 1 {
        ("cursor", "a cursor excludes another cursor and 'since'")
    } else if since.zip(*until).is_some_and(|(since, until)| since.seconds > until.seconds) {
        ("since", "it is later than 'until'")
    } else {
        return Ok(());
    };
    Err(Error::Invalid(field, problem.into()))
}

fn invalid_cursor() -> Error {
    Error::Invalid("cursor", "expected the cursor of an entry of this node".into())
}

/// The cursor of a request, whichever its direction.
fn cursor(request: &ReadJournalRequest) -> Option<&String> {
    [&request.after_cursor, &request.before_cursor].into_iter().find(|cursor| !cursor.is_empty())
}

fn shortened(message: &str) -> String {
    message[..message.floor_char_boundary(MESSAGE_BYTES_MAX)].to_owned()
}

fn timestamp(microseconds: i64) -> prost_types::Timestamp {
    prost_types::Timestamp {
        seconds: microseconds.div_euclid(1_000_000),
        nanos: microseconds.rem_euclid(1_000_000) as i32 * 1000,
    }
}

fn seconds(entry: &JournalEntry) -> i64 {
    entry.time.unwrap_or_default().seconds
}
