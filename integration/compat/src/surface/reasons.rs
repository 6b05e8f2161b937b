//! Reason codes, from the string literals of the product's sources.
//!
//! Many need a fault that no session provokes, so all are checked here. Those that the session does provoke are also in `output.txt`.

use std::{fs, path::Path};

use super::Surface;

/// Reason codes are in upper snake case. These are the ones without an underscore.
const SINGLE_WORDS: [&str; 17] = [
    "ABORTED",
    "ARCHIVE",
    "CANCELLED",
    "COMPACTED",
    "CONFLICTS",
    "DATABASE",
    "INCOMPLETE",
    "INTERNAL",
    "OVERLOADED",
    "PROBE",
    "START",
    "STOPPING",
    "SYNCHRONISING",
    "UNAUTHENTICATED",
    "UNAVAILABLE",
    "UNIMPLEMENTED",
    "UNKNOWN",
];
/// Prefixes of other literals in that case: environment variables and QMP events.
const OTHER: [&str; 10] = [
    "QUORATE_",
    "OTEL_",
    "CARGO_",
    "WATCHDOG_",
    "NOTIFY_SOCKET",
    "BLOCK_IO_",
    "BLOCK_JOB_",
    "JOB_STATUS_",
    "RTC_CHANGE",
    "GUEST_PANICKED",
];

/// The reason codes in a source tree.
#[must_use]
pub fn observe(top: &Path) -> Surface {
    let mut surface = Surface::default();
    for directory in ["cli", "services"] {
        walk(&top.join(directory), &mut surface);
    }
    surface
}

fn walk(directory: &Path, surface: &mut Surface) {
    for entry in fs::read_dir(directory).expect("a directory of sources") {
        let path = entry.expect("an entry").path();
        let stem = path.file_stem().unwrap_or_default().to_string_lossy();
        if ["tests", "testing", "node_modules"].contains(&&*stem) || stem.ends_with("_tests") {
            continue;
        }
        if path.is_dir() {
            walk(&path, surface);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let source = fs::read_to_string(&path).expect("a source file");
            codes(&source).for_each(|code| surface.add(code, []));
        }
    }
}

/// The codes in a source file, without those in comments and in its test module.
fn codes(source: &str) -> impl Iterator<Item = &str> {
    let code = source.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    let lines =
        code.lines().filter(|line| !line.trim_start().starts_with("//") && !line.contains("value_name"));
    lines.flat_map(|line| line.split('"').skip(1).step_by(2)).filter(|literal| {
        let is_upper_snake = literal.contains('_')
            && literal.starts_with(|c: char| c.is_ascii_uppercase())
            && literal.chars().all(|c| c.is_ascii_uppercase() || c.is_ascii_digit() || c == '_');
        SINGLE_WORDS.contains(literal)
            || is_upper_snake && !OTHER.iter().any(|other| literal.starts_with(other))
    })
}
