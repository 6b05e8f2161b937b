//! Tests of the configuration, of the queue, and of delivery to real servers on loopback.

mod config;
mod delivery;
mod queue;

use std::collections::BTreeMap;

use base64::prelude::{BASE64_STANDARD, Engine as _};

use crate::{config::Sources, notification::Notification};

/// Breaks out of a header, a URL, a JSON string, a template or a mail unless it is escaped.
const AWKWARD: &str = "a\"b\\ &x=1#/ü {{secrets.key}}\nBcc: other@example.org\n.\nend";

fn base64(text: &str) -> String {
    BASE64_STANDARD.encode(text)
}

/// Parses `KEY VALUE|KEY VALUE`.
fn settings(text: &str) -> BTreeMap<String, Vec<String>> {
    let mut settings = BTreeMap::<_, Vec<_>>::new();
    for item in text.split_terminator('|') {
        let (key, value) = item.split_once(' ').unwrap_or((item, ""));
        settings.entry(key.to_owned()).or_default().push(value.to_owned());
    }
    settings
}

fn sources(public: &str, private: &str) -> Sources {
    Sources { public: public.to_owned(), private: private.to_owned(), ..Sources::default() }
}

/// Of severity `info` and type `test`, from `n1`, on a Thursday at 10:00 UTC.
fn sample() -> Notification {
    Notification::test("t", "n1", 10 * 3600)
}
