//! A node's log, by cursor (`journal`) or by line number (`syslog`).

use jiff::{civil::DateTime, tz::TimeZone};
use prost_types::Timestamp;
use quorate_proto::system::v1::{JournalEntry, ReadJournalRequest};
use serde_json::{Value, json};

use super::system::{client, unit};
use crate::{Context, Error, Param, Result, Route};

const ENTRIES_MAX: u32 = 50_000;
const LOCAL_TIME: &str = "YYYY-MM-DD, optionally with HH:MM or HH:MM:SS";
const TRUNCATED: &str = "-- earlier entries are omitted; select them with 'until' --";

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get(
            "/nodes/{node}/journal",
            "Read the node's log, between its first and last cursor.",
            journal,
        )
        .params([
            Param::integer("since").min(0),
            Param::integer("until").min(0),
            Param::integer("lastentries").min(1).max(ENTRIES_MAX.into()),
            Param::string("startcursor").describe("The entries after this cursor."),
            Param::string("endcursor").describe("The entries before this cursor."),
        ]),
        Route::get("/nodes/{node}/syslog", "Read a page of the node's log, oldest first.", syslog).params([
            Param::integer("start").min(0),
            Param::integer("limit").min(0).describe("Default: 50."),
            Param::string("since").describe(format!("{LOCAL_TIME}.")),
            Param::string("until").describe(format!("{LOCAL_TIME}.")),
            Param::string("service"),
        ]),
    ]
}

pub(super) fn timestamp(seconds: i64) -> Timestamp {
    Timestamp { seconds, nanos: 0 }
}

fn local_time(c: &Context, name: &str) -> Result<Option<Timestamp>> {
    let Some(text) = c.str(name) else { return Ok(None) };
    let civil = text.parse::<DateTime>().ok().filter(|_| text.len() <= "YYYY-MM-DD HH:MM:SS".len());
    let time = civil.and_then(|time| time.to_zoned_datetime(TimeZone::system()).ok());
    let time = time.ok_or_else(|| Error::param(name, format!("expected {LOCAL_TIME}")))?;
    Ok(Some(timestamp(time.timestamp().as_second())))
}

/// An entry as one line, so that a message cannot pose as another entry.
fn line(c: &Context, entry: &JournalEntry) -> String {
    let time = jiff::Timestamp::from_second(entry.time.unwrap_or_default().seconds).unwrap_or_default();
    let time = time.to_zoned_datetime(TimeZone::system());
    let pid = if entry.pid == 0 { String::new() } else { format!("[{}]", entry.pid) };
    let line = format!(
        "{} {} {}{pid}: {}",
        time.strftime("%b %d %H:%M:%S"),
        c.node(),
        entry.identifier,
        entry.message
    );
    line.replace(char::is_control, " ")
}

async fn journal(c: Context) -> Result<Value> {
    let request = ReadJournalRequest {
        service: String::new(),
        since: c.int("since").map(timestamp),
        until: c.int("until").map(timestamp),
        limit: c.uint("lastentries")?.unwrap_or(ENTRIES_MAX),
        after_cursor: c.text("startcursor"),
        before_cursor: c.text("endcursor"),
    };
    let entries = client(&c).read_journal(request).await?.into_inner().entries;
    let given = c.str("startcursor").or(c.str("endcursor"));
    let cursor =
        |entry: Option<&JournalEntry>| entry.map(|entry| entry.cursor.as_str()).or(given).map(str::to_owned);
    let lines = entries.iter().map(|entry| line(&c, entry));
    Ok(cursor(entries.first()).into_iter().chain(lines).chain(cursor(entries.last())).collect())
}

async fn syslog(c: Context) -> Result<Value> {
    let request = ReadJournalRequest {
        service: unit(&c.text("service")).to_owned(),
        since: local_time(&c, "since")?,
        until: local_time(&c, "until")?,
        limit: ENTRIES_MAX,
        ..ReadJournalRequest::default()
    };
    let log = client(&c).read_journal(request).await?.into_inner();
    page(&c, &log.entries, log.truncated)
}

/// The numbered lines that `start` and `limit` select. The first line of a truncated log says that entries are missing.
pub(super) fn page(c: &Context, entries: &[JournalEntry], is_truncated: bool) -> Result<Value> {
    c.set_total(entries.len() as u64 + u64::from(is_truncated));
    let entries = is_truncated.then_some(None).into_iter().chain(entries.iter().map(Some));
    let limit = c.uint::<usize>("limit")?.filter(|&limit| limit > 0).unwrap_or(50);
    let page = entries.enumerate().skip(c.uint("start")?.unwrap_or(0)).take(limit);
    let text =
        |entry: Option<&JournalEntry>| entry.map_or_else(|| TRUNCATED.to_owned(), |entry| line(c, entry));
    Ok(page.map(|(at, entry)| json!({ "n": at + 1, "t": text(entry) })).collect())
}
