//! The integration tests of `quorate`, linked into one executable.

mod interrupted;
mod launchers;
mod netcheck;
mod newer_data;
mod supervision;
