//! The integration tests of `quorate-formats`, linked into one executable.

mod credentials;
mod files;
mod ha_status;
mod policies;
mod replication;
mod schemas;
mod settings;
mod syntax;
