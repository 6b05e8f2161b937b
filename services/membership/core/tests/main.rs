//! The integration tests of `membership-core`, linked into one executable.

mod cve;
mod knet;
mod mutations;
mod packets;
mod ring;
mod stack;
mod wire;
