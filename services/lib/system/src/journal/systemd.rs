//! Reads systemd's journal. Source: journalctl(1), and its JSON format.

use quorate_program::Program;
use quorate_proto::system::v1::{JournalEntry, ReadJournalRequest, ReadJournalResponse};
use serde_json::Value;

use super::{cursor, seconds, shortened, timestamp};
use crate::{Error, Result};

/// `--lines` and `--after-cursor` are not used: their meaning in combination with filters depends on the version.
pub(super) async fn read(
    request: &ReadJournalRequest,
    limit: usize,
    filters: &[&str],
) -> Result<ReadJournalResponse> {
    let start = cursor(request).cloned();
    let journalctl = Program::new("journalctl", "systemd")
        .args([
            "--no-pager",
            "--all",
            "--output=json",
            "--output-fields=MESSAGE,PRIORITY,SYSLOG_IDENTIFIER,_COMM,_PID",
        ])
        .args(filters)
        .args(request.after_cursor.is_empty().then_some("--reverse"))
        .args(start.as_ref().map(|cursor| format!("--cursor={cursor}")))
        .args((!request.service.is_empty()).then(|| format!("--unit={}", request.service)))
        .args(request.since.map(|time| format!("--since=@{}", time.seconds.max(0))))
        .args(request.until.map(|time| format!("--until=@{}.999999", time.seconds.max(0))));
    // One more for the entry at the cursor, and one to tell whether the limit leaves any out.
    let output = journalctl.first_lines(limit + 2).output().await?;
    // With `--grep`, journalctl fails without a message if nothing matches.
    let is_unmatched = !filters.is_empty() && output.stdout.is_empty() && output.stderr.is_empty();
    if !output.status.success() && !is_unmatched {
        return Err(Error::Failed(output.message()));
    }
    if output.stdout.is_empty() && output.stderr.contains("No journal files") {
        return Err(Error::Failed(format!("cannot read the journal: {}", output.stderr.trim())));
    }
    let (text, truncated) = (output.stdout, output.is_cut);
    let entries =
        tokio::task::spawn_blocking(move || text.lines().map(parse).collect::<Option<Vec<_>>>()).await?;
    let mut entries = entries.ok_or_else(|| Error::Failed("journalctl printed an invalid entry".into()))?;
    entries.retain(|entry| Some(&entry.cursor) != start.as_ref());
    // Backward from a cursor, journalctl may ignore `--until`.
    entries.retain(|entry| request.until.is_none_or(|until| seconds(entry) <= until.seconds));
    Ok(ReadJournalResponse { entries, truncated })
}

fn parse(line: &str) -> Option<JournalEntry> {
    let entry: Value = serde_json::from_str(line).ok()?;
    let get = |key: &str| field(&entry[key]);
    Some(JournalEntry {
        time: Some(timestamp(get("__REALTIME_TIMESTAMP")?.parse().ok()?)),
        identifier: get("SYSLOG_IDENTIFIER").or_else(|| get("_COMM")).unwrap_or_default(),
        pid: get("_PID").and_then(|pid| pid.parse().ok()).unwrap_or(0),
        priority: get("PRIORITY").and_then(|priority| priority.parse().ok()).unwrap_or(6),
        message: get("MESSAGE").unwrap_or_default(),
        cursor: get("__CURSOR")?,
    })
}

/// A field is text, an array of bytes, or an array of those if it is repeated.
fn field(value: &Value) -> Option<String> {
    let Some(items) = value.as_array() else { return value.as_str().map(shortened) };
    let bytes: Option<Vec<u8>> = items.iter().map(|byte| u8::try_from(byte.as_u64()?).ok()).collect();
    bytes.map(|bytes| shortened(&String::from_utf8_lossy(&bytes))).or_else(|| field(items.first()?))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    proptest! {
        #[test]
        fn each_encoding_of_a_message_is_read(text in ".{0,20}") {
            for message in [json!(text), json!(text.as_bytes()), json!([text, "second"])] {
                let line = json!({"__CURSOR": "s=1", "__REALTIME_TIMESTAMP": "7000001", "MESSAGE": message});
                let entry = parse(&line.to_string()).unwrap();
                prop_assert_eq!(&entry.message, &text);
                prop_assert_eq!(entry.time.map(|time| (time.seconds, time.nanos)), Some((7, 1000)));
            }
        }
    }
}
