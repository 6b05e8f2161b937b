//! Support for all tests with real processes. The files beside this crate are its counterparts for Python and shell.

pub mod host;
pub mod receivers;
pub mod skip;
pub mod sshd;
pub mod wait;
