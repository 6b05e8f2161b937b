//! Checks for free disk space before a create or join.
//!
//! A join that runs out of space midway can be neither completed nor rolled back.

use nix::sys::statvfs::statvfs;
use quorate_daemon::Root;
use quorate_types::Reason;

use crate::checks::Checks;

/// Required free space in bytes: the new store beside the archived one, and the store's log (32 MiB).
const FREE_MIN: u64 = 64 << 20;
const MIB: u64 = 1 << 20;

/// Checks the free space of `var/lib/quorate`.
pub(super) fn check(root: &Root, checks: &mut Checks) {
    let state = root.state_dir("");
    match statvfs(&state) {
        Ok(disk) => {
            let free = disk.blocks_available().saturating_mul(disk.fragment_size());
            evaluate(&state.display().to_string(), free, checks);
        }
        Err(error) => tracing::warn!(%error, path = %state.display(), "cannot determine the free disk space"),
    }
}

fn evaluate(place: &str, free: u64, checks: &mut Checks) {
    if free >= FREE_MIN {
        return;
    }
    let (free, needed) = (free / MIB, FREE_MIN / MIB);
    let why = format!("{place} has {free} MiB free, a node needs {needed} MiB; free up disk space");
    checks.fail(Reason::NoSpace, place, why).with("free_mib", free).with("needed_mib", needed);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_without_room_is_refused_with_numbers() {
        let mut checks = Checks::default();
        evaluate("/var/lib/quorate", 3 * MIB + 5, &mut checks);
        let error = checks.finish("cannot join").unwrap_err();
        assert!(error.message().contains("has 3 MiB free, a node needs 64 MiB"), "{}", error.message());
    }

    #[test]
    fn enough_room_and_a_directory_that_is_not_there_are_no_failed_check() {
        let mut checks = Checks::default();
        evaluate("/var/lib/quorate", FREE_MIN, &mut checks);
        check(&Root::new("/nowhere"), &mut checks);
        assert!(checks.finish("cannot join").is_ok());
    }
}
