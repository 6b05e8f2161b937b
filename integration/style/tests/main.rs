//! The integration tests of `style-tests`, linked into one executable.

mod licences;
mod page;
mod style;
