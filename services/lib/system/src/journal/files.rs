//! Merges the ends of the log files that quorate-node writes. A cursor is `TIME;PROGRAM;OFFSET`, and sorts as text.

use std::{
    fs::File,
    io::{self, Read as _, Seek as _, SeekFrom},
    path::Path,
};

use quorate_daemon::Root;
use quorate_proto::system::v1::{JournalEntry, ReadJournalRequest, ReadJournalResponse};
use serde_json::Value;

use super::{cursor, invalid_cursor, seconds, shortened, timestamp};
use crate::{Error, Result, services::DAEMONS};

/// How much is read of each file.
const TAIL_BYTES: u64 = 1 << 20;

/// The programs that have a log file.
pub(crate) fn programs() -> Vec<&'static str> {
    DAEMONS.iter().map(|(name, _)| *name).chain(["quorate-node"]).collect()
}

pub(super) fn read(root: &Root, request: &ReadJournalRequest) -> Result<ReadJournalResponse> {
    if cursor(request).is_some_and(|cursor| cursor.split(';').count() != 3) {
        return Err(invalid_cursor());
    }
    let wanted = request.service.trim_end_matches(".service").trim_start_matches("quorate-");
    let mut programs = programs();
    programs.retain(|name| wanted.is_empty() || name.trim_start_matches("quorate-") == wanted);
    let Some(first) = programs.first().map(|name| root.log(name)) else {
        return Err(Error::Invalid(
            "service",
            "without systemd, only Quorate's daemons have a log, such as quorate-configd".into(),
        ));
    };
    programs.retain(|name| root.log(name).exists());
    if programs.is_empty() {
        return Err(Error::Failed(format!(
            "{} does not exist; see the output of quorate-node instead",
            first.display()
        )));
    }
    let mut response = ReadJournalResponse::default();
    let is_late_enough = |entry: &JournalEntry| {
        entry.cursor > request.after_cursor
            && request.since.is_none_or(|since| seconds(entry) >= since.seconds)
    };
    for program in programs {
        let (offset, content) = tail(&root.log(program), TAIL_BYTES)?;
        let entries = parse(program, offset, &content);
        response.truncated |= offset > 0 && entries.first().is_none_or(is_late_enough);
        response.entries.extend(entries.into_iter().filter(is_late_enough));
    }
    response.entries.retain(|entry| {
        (request.before_cursor.is_empty() || entry.cursor < request.before_cursor)
            && request.until.is_none_or(|until| seconds(entry) <= until.seconds)
    });
    response.entries.sort_by(|a, b| a.cursor.cmp(&b.cursor));
    if request.after_cursor.is_empty() {
        response.entries.reverse();
    }
    Ok(response)
}

/// The lines that begin within a file's last `bytes`, and their offset.
pub(crate) fn tail(path: &Path, bytes: u64) -> Result<(u64, Vec<u8>)> {
    let read = || {
        let mut file = File::open(path)?;
        let start = file.metadata()?.len().saturating_sub(bytes);
        file.seek(SeekFrom::Start(start))?;
        let mut content = Vec::new();
        file.take(bytes).read_to_end(&mut content)?;
        let partial = content
            .split_inclusive(|&byte| byte == b'\n')
            .next()
            .filter(|_| start > 0)
            .map_or(0, <[u8]>::len);
        io::Result::Ok((start + partial as u64, content.split_off(partial)))
    };
    read().map_err(|error| Error::Failed(format!("cannot read {}: {error}", path.display())))
}

/// A line without a time, such as that of a panic, has the time and priority of the line before it.
fn parse(program: &str, mut offset: u64, content: &[u8]) -> Vec<JournalEntry> {
    let (mut time, mut priority) = (0, 6);
    let entry = |bytes: &[u8]| {
        let line = String::from_utf8_lossy(bytes);
        let message;
        (time, priority, message) = split(&line).unwrap_or((time, priority, &line));
        let cursor = format!("{time:020};{program};{offset:020}");
        offset += bytes.len() as u64;
        JournalEntry {
            time: Some(timestamp(time)),
            identifier: program.into(),
            pid: 0,
            priority,
            message: shortened(message.trim_end()),
            cursor,
        }
    };
    content.split_inclusive(|&byte| byte == b'\n').map(entry).collect()
}

/// The time in microseconds, the priority and the message of a line in either `QUORATE_LOG_FORMAT`.
fn split(line: &str) -> Option<(i64, u32, &str)> {
    let json: Value;
    let (time, level, message) = if line.starts_with('{') {
        json = serde_json::from_str(line).ok()?;
        (json["timestamp"].as_str()?, json["level"].as_str()?, line)
    } else {
        let (time, rest) = line.split_once(' ')?;
        (time, rest.split_whitespace().next()?, rest.trim_start())
    };
    let priority = match level {
        "ERROR" => 3,
        "WARN" => 4,
        "INFO" => 6,
        _ => 7,
    };
    Some((time.parse::<jiff::Timestamp>().ok()?.as_microsecond(), priority, message))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn text_json_and_continued_lines_have_a_time_and_a_priority() {
        let log = b"1970-01-01T00:00:05.1Z  WARN a\n\xff more\n{\"timestamp\":\"1970-01-01T00:00:09Z\",\"level\":\"ERROR\"}\n";
        let entries = parse("had", 0, log);
        let read: Vec<_> = entries.iter().map(|entry| (seconds(entry), entry.priority)).collect();
        assert_eq!(read, [(5, 4), (5, 4), (9, 3)]);
        assert_eq!(entries[0].message, "WARN a");
    }

    proptest! {
        #[test]
        fn a_line_has_the_same_cursor_wherever_the_tail_begins(
            log in "(2027-01-02T03:04:0[0-9]Z  INFO [a-zä{ ]{0,9}\n){0,9}",
            bytes in 0..400_u64,
        ) {
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(&file, &log).unwrap();
            let (offset, content) = tail(file.path(), bytes).unwrap();
            prop_assert!(parse("had", 0, log.as_bytes()).ends_with(&parse("had", offset, &content)));
        }
    }
}
