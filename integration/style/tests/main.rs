//! The integration tests of `style-tests`, linked into one executable.

mod build;
mod cli_modules;
mod licences;
mod page;
mod reasons;
mod style;
