//! The integration tests of `style-tests`, linked into one executable.

mod build;
mod licences;
mod page;
mod reasons;
mod style;
