//! The integration tests of `corosync-conf`, linked into one executable.

mod examples;
mod property;
mod spellings;
