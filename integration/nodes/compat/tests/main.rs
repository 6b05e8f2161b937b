//! The integration tests of `compat-tests`, linked into one executable.

mod journal;
mod long_hardware;
mod long_upgrade;
mod restart;
mod stored;
mod surface;
