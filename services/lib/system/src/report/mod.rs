//! The support report of one node. It has only the sources that are named here, and of config files only the values that
//! `allow.rs` names. All text then passes through [`scrub`]. A source that fails is listed with its cause.

mod allow;
mod cluster;
mod host;
mod scrub;

use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use quorate_daemon::Root;

pub use self::{host::installed_packages, scrub::scrub};
use crate::{Error, Result};

/// The limit of each section in [`text`].
const TEXT_SECTION_BYTES: usize = 256 << 10;
/// The limit of each source. All are read at once.
const TIMEOUT: Duration = Duration::from_secs(25);

/// A file name, and the query for its content.
type Source<'a> = (String, BoxFuture<'a, Result<String>>);

fn source<'a>(name: &str, query: impl Future<Output = Result<String>> + Send + 'a) -> Source<'a> {
    (name.to_owned(), Box::pin(query))
}

/// The report as one text.
pub async fn text(root: &Root) -> String {
    let sections = sections(root, TEXT_SECTION_BYTES).await;
    sections.iter().map(|(name, content)| format!("==== {name} ====\n{}\n\n", content.trim_end())).collect()
}

/// The sections of the report by file name. Of each, the last `bytes_max` are kept.
pub async fn sections(root: &Root, bytes_max: usize) -> Vec<(String, String)> {
    let mut sections = Vec::new();
    for sources in [host::sources(root), cluster::sources(root), host::logs(root, bytes_max)] {
        for source in sources {
            sections.push(section(source, bytes_max));
        }
    }
    join_all(sections).await
}

async fn section((name, query): Source<'_>, bytes_max: usize) -> (String, String) {
    let result = tokio::time::timeout(TIMEOUT, query).await;
    let result =
        result.unwrap_or_else(|_| Err(Error::Failed(format!("no result within {} s", TIMEOUT.as_secs()))));
    let content = result.unwrap_or_else(unavailable);
    let finish = move || {
        let text = scrub(&content);
        match text.ceil_char_boundary(text.len().saturating_sub(bytes_max)) {
            0 => text,
            start => format!("# the first {start} bytes are omitted\n{}", &text[start..]),
        }
    };
    (name, tokio::task::spawn_blocking(finish).await.unwrap_or_else(unavailable))
}

fn unavailable(cause: impl std::fmt::Display) -> String {
    format!("# unavailable: {cause}\n")
}
