//! File formats of `/etc/pve`, without I/O and without dependencies, so that every service can use them.
//!
//! [`settings`] classifies every key and option of these files as implemented, ignored or rejected.

pub mod settings;
