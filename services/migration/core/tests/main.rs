//! The integration tests of `migration-core`, linked into one executable.

mod explore;
mod transfer;
mod world;
