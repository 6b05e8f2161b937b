//! Reads packs back, because a listing does not show damage that keeps the size of a file.
//!
//! A damaged pack is never deleted: the fault may be temporary, and older backups may need the rest of it. A backup stores
//! its blobs again instead. The pack then overlaps with another one, by which later requests find it without any state.

use std::{collections::BTreeSet, ops::Range};

use backup_format::{Id, index::Index};
use parking_lot::Mutex;

use crate::{
    Result,
    backend::Kind,
    job::Meter,
    parallel,
    repository::{Repository, is_loss},
};

/// The seconds within which the backups read every clean chunk and every pack once.
const AUDIT_PERIOD: u64 = 30 * 24 * 3600;
/// The largest pack; one with the largest tree fits.
const PACK_MAX: u64 = 1 << 30;
/// The most packs that are being read, which bounds the memory.
const READS_MAX: usize = 3;

/// Whether a backup reads an item, given the time since the previous one. The audit sweeps the items with the clock, so it
/// needs no state.
pub(crate) fn is_audited(number: usize, count: usize, between: Range<i64>) -> bool {
    let position = |time: i64| i128::from(time) * count as i128 / i128::from(AUDIT_PERIOD);
    let (first, last) = (position(between.start), position(between.end));
    // After the clock was set back, it is unknown how much time has passed.
    last < first || (number as i128 - first).rem_euclid(count as i128) <= last - first
}

/// The packs that a backup reads back. The name of a pack selects its second within the period.
pub(crate) fn due_packs(index: &Index, between: Range<i64>) -> BTreeSet<Id> {
    let is_due = |id: &Id| {
        let second = u64::from_be_bytes(id.0.as_chunks::<8>().0[0]) % AUDIT_PERIOD;
        is_audited(second as usize, AUDIT_PERIOD as usize, between.clone())
    };
    index.packs().iter().copied().filter(is_due).chain(index.overlapping_packs()).collect()
}

/// Reads packs at a rate in bytes per second, and returns those that are damaged or unreadable. Each draws a warning.
pub(crate) fn damaged_packs(
    repository: &Repository,
    packs: BTreeSet<Id>,
    rate: Option<u64>,
) -> Result<BTreeSet<Id>> {
    let (meter, damaged) = (Meter::new(&repository.job, 0, rate), Mutex::new(BTreeSet::new()));
    parallel::for_each(
        READS_MAX,
        packs.into_iter(),
        || (),
        |(), id| {
            let error = match repository.load(Kind::Pack, id, PACK_MAX) {
                Ok(content) => return meter.admit(content.len() as u64),
                Err(error) => error,
            };
            repository.job.check()?;
            // A bad sector looks like a fault of the whole target, but must not fail every later backup.
            if !is_loss(&error) {
                repository.backend.size(repository.file(Kind::Pack, id))?;
            }
            repository
                .job
                .warn_of_damage(&error, "; move that file out of the repository, and back up again");
            damaged.lock().insert(id);
            Ok(())
        },
    )?;
    Ok(damaged.into_inner())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_audit_covers_the_disk_in_thirty_days_and_reads_little_more() {
        for (count, interval) in
            [(1, 3600), (1000, 3600), (1000, 86_400), (77, 7 * 86_400), (50, 40 * 86_400)]
        {
            let (start, mut reads) = (1_800_000_123, vec![0; count]);
            let backups = AUDIT_PERIOD.div_ceil(interval);
            for time in (0..backups).map(|backup| (start + backup * interval).cast_signed()) {
                let between = time..time + interval.cast_signed();
                (0..count).filter(|it| is_audited(*it, count, between.clone())).for_each(|it| reads[it] += 1);
            }
            assert!(!reads.contains(&0), "{count} chunks, every {interval} s");
            assert!(reads.iter().sum::<u64>() <= count as u64 * 5 / 4 + backups + 1);
        }
    }
}
