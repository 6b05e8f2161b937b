//! Backups on a `restic` storage. Stock restic is the judge of their content.

mod checks;
mod disks;
mod fixture;
mod increments;
mod recovery;
mod storage;
