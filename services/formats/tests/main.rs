//! The integration tests of `quorate-formats`, linked into one executable.

mod settings;
