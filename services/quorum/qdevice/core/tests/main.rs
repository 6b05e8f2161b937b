//! The integration tests of `qdevice-core`, linked into one executable.

mod client;
mod wire;
