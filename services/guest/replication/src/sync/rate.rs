//! The limit of a copy for which neither the job nor `datacenter.cfg` has one.

use replication_core::{Cause, Record};

/// The limit of a copy in the background, in bytes per second. It leaves most of an SSD and of a 10 Gbit/s link to the guests, and
/// still copies a terabyte in under an hour and a half.
const BACKGROUND: u64 = 200_000_000;

/// The limit in bytes per second. It is 0, which is unlimited, for a copy that an administrator waits for: the first one, the one
/// after a migration, and the move of a running VM's current replica.
pub(super) fn fallback(record: &Record, is_running: bool) -> u64 {
    match record.unprotected.map(|it| it.cause) {
        Some(Cause::Created | Cause::Moved) => 0,
        Some(Cause::CopyReplaced) if is_running => 0,
        _ => BACKGROUND,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn healing_is_limited_and_a_requested_copy_is_not() {
        let new = Record::new("hp1", "hp2", 0, 0);
        let current = new.syncing().current();
        for (record, is_running, expected) in [
            (new.syncing(), false, 0),
            (new.next_generation(Cause::BitmapLost, 1).syncing(), true, 0),
            (current.moved_to("hp3", 1).syncing(), true, 0),
            (current.retargeted("hp3", 1).syncing(), true, 0),
            (current.retargeted("hp3", 1).syncing(), false, BACKGROUND),
            (current.stale(Cause::ReplicaLost, 1).retargeted("hp3", 2).syncing(), true, BACKGROUND),
            (current.stale(Cause::Planned, 1).retargeted("hp3", 2).syncing(), true, BACKGROUND),
        ] {
            assert_eq!(fallback(&record, is_running), expected, "{record:?}");
        }
    }
}
