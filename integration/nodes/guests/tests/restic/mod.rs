//! Backups on a `restic` storage. Stock restic is the judge of their content.

mod fixture;
mod increments;
mod storage;
