//! Disk replication: its jobs, their records in the config store, and the rules by which a guest moves to a replica.
//!
//! A job states what the operator wants. Its record states what the copies hold, and alone decides the roles: a takeover or a
//! migration writes only the record, and the new owner then [updates](Config::follow) `target` and `source` in the job.
//!
//! | module | contents |
//! |---|---|
//! | [`config`] | `replication.cfg` |
//! | [`selection`] | the volumes that a guest's jobs copy |
//! | [`sync`], [`promotion`] | the record of a synchronous job; the rule for a takeover |
//! | [`scheduled`] | the record of a guest's scheduled jobs, with the same rule for them |

pub mod config;
pub mod promotion;
pub mod scheduled;
pub mod selection;
pub mod sync;

use std::ops::RangeInclusive;

pub use config::{Config, Definition, Job, JobId, Mode, Removal};
use quorate_types::Vmid;
pub use selection::Selection;

use crate::paths::REPLICATION;

/// The TCP ports of synchronous replicas. Each keeps one for as long as its VM runs, so they are apart from those of migrations.
pub const EXPORT_PORTS: RangeInclusive<u16> = 61_000..=61_255;

/// The directory of the records of one mode.
#[must_use]
pub fn directory(mode: Mode) -> String {
    format!("{REPLICATION}/{mode}")
}

/// The path of a guest's record. A guest has at most one of the two.
#[must_use]
pub fn path(mode: Mode, vmid: Vmid) -> String {
    format!("{}/{vmid}.json", directory(mode))
}

/// The inverse of [`path`]; `None` for any other path.
#[must_use]
pub fn parse_path(text: &str) -> Option<(Mode, Vmid)> {
    let vmid = text.rsplit('/').next()?.strip_suffix(".json")?.parse().ok()?;
    [Mode::Scheduled, Mode::Sync].into_iter().find(|mode| path(*mode, vmid) == text).map(|mode| (mode, vmid))
}

/// Replaces a node's name, and returns whether it was `old`.
fn rename(node: &mut String, old: &str, new: &str) -> bool {
    let is_old = node == old;
    if is_old {
        new.clone_into(node);
    }
    is_old
}
