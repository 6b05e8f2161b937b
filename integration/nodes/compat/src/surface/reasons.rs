//! Reason codes, from the product's sources: string literals, as in 709f926, and uses of `Reason::Variant`.
//!
//! An entry in the list of reasons counts only if the product uses its variant.
//!
//! Many need a fault that no session provokes, so all are checked here. Those that the session does provoke are also in `output.txt`.

use std::{collections::BTreeMap, fs, path::Path};

use super::Surface;

/// The list of reasons, with one `Variant = "CODE": "Meaning.",` per line.
const LIST: &str = "services/lib/types/src/reason/list.rs";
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
    let list_path = list_path(top);
    let list = fs::read_to_string(&list_path).unwrap_or_default();
    let entries = list.lines().filter_map(|line| line.trim().split_once(" = \""));
    let listed: BTreeMap<_, _> =
        entries.filter_map(|(variant, rest)| Some((variant, rest.split_once('"')?.0))).collect();
    let mut surface = Surface::default();
    for directory in ["cli", "services"] {
        walk(&top.join(directory), &mut |path, source| {
            if path != list_path {
                let typed = variants(source).filter_map(|variant| listed.get(variant).copied());
                codes(source).chain(typed).for_each(|code| surface.add(code, []));
            }
        });
    }
    surface
}

/// The reason codes of a release, without the literals that only look like one.
#[must_use]
pub fn record(top: &Path) -> Surface {
    let list = fs::read_to_string(list_path(top)).expect("a list of reasons");
    let mut surface = observe(top);
    surface.0.retain(|code, _| list.contains(&format!(" = \"{code}\":")));
    surface
}

/// Up to 0.2.0, the shared crates were directly below `services`.
fn list_path(top: &Path) -> std::path::PathBuf {
    top.join(if top.join(LIST).exists() { LIST } else { "services/types/src/reason/list.rs" })
}

fn walk(directory: &Path, visit: &mut impl FnMut(&Path, &str)) {
    for entry in fs::read_dir(directory).expect("a directory of sources") {
        let path = entry.expect("an entry").path();
        let stem = path.file_stem().unwrap_or_default().to_string_lossy();
        if ["tests", "testing", "node_modules", "playground"].contains(&&*stem) || stem.ends_with("_tests") {
            continue;
        }
        if path.is_dir() {
            walk(&path, visit);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let source = fs::read_to_string(&path).expect("a source file");
            visit(&path, &source);
        }
    }
}

/// The lines of a source file, without comments and without its test module.
fn code_lines(source: &str) -> impl Iterator<Item = &str> {
    let code = source.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    code.lines().filter(|line| !line.trim_start().starts_with("//") && !line.contains("value_name"))
}

/// The names that follow `Reason::`.
fn variants(source: &str) -> impl Iterator<Item = &str> {
    let paths = code_lines(source).flat_map(|line| line.split("Reason::").skip(1));
    paths.filter_map(|path| path.split(|c: char| !c.is_alphanumeric()).next())
}

/// The string literals that are reason codes.
fn codes(source: &str) -> impl Iterator<Item = &str> {
    code_lines(source).flat_map(|line| line.split('"').skip(1).step_by(2)).filter(|literal| {
        let is_upper_snake = literal.contains('_')
            && literal.starts_with(|c: char| c.is_ascii_uppercase())
            && literal.chars().all(|c| c.is_ascii_uppercase() || c.is_ascii_digit() || c == '_');
        SINGLE_WORDS.contains(literal)
            || is_upper_snake && !OTHER.iter().any(|other| literal.starts_with(other))
    })
}
