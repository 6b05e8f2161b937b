//! The integration tests of `quorate-formats`, linked into one executable.

mod schemas;
mod settings;
mod syntax;
