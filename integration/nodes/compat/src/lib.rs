//! Compatibility with released versions: their stored data opens, and their interfaces still exist.
//!
//! `compat-record` runs a release's programs and writes `releases/COMMIT/`; the tests compare the current programs with every such
//! directory. See `README.md`.
//!
//! | module | holds |
//! |---|---|
//! | [`release`] | where the recordings and the programs of a release are |
//! | [`nodes`] | helpers for running nodes |
//! | [`state`] | fixtures: stored state and backups |
//! | [`surface`] | commands, flags, JSON keys, exit and reason codes, metrics, REST routes |
//!
//! Functions panic on failure: they are the assertions of tests.

pub mod nodes;
pub mod release;
pub mod state;
pub mod surface;
