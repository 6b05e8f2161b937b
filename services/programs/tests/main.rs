//! The integration tests of `quorate`, linked into one executable.

mod interrupted;
mod netcheck;
mod supervision;
