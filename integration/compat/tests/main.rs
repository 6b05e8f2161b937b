//! The integration tests of `compat-tests`, linked into one executable.

mod client;
mod long_levels;
mod long_upgrade;
mod restart;
mod stored;
mod surface;
