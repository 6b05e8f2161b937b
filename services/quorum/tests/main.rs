//! The integration tests of `quorumd`, linked into one executable.

mod configuration;
mod qdevice;
mod ring;
mod support;
