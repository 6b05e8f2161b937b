//! Authorization: the credentials and privileges that each method requires. A method without an entry is rejected.
//!
//! Every caller must have the kind of credentials in the method's [`Rule`]. A user or API token must also hold privileges on the
//! ACL paths that the request names, and sees only those entries of a list that it may audit. The router applies all three, on the
//! node that receives a call and again on the node that serves it.
//!
//! | file | holds |
//! |---|---|
//! | `table.rs`, `method.rs` | the requirement of every method |
//! | `rule.rs` | kinds of credentials |
//! | `requirements.rs` | the privileges that one call requires |
//! | `guests.rs`, `keys.rs`, `volumes.rs`, `files.rs` | the requirements of guest operations, guest settings, volumes and config store paths |
//! | `replicas.rs` | the requirement of a replication job that HA creates |
//! | `tags.rs` | the tag policy |
//! | `text_limits.rs` | length limits for the strings in a request |
//! | `filters.rs` | removal of the response entries that a caller may not see |

mod files;
mod filters;
mod guests;
mod keys;
mod method;
mod replicas;
mod requirements;
mod rule;
mod table;
mod tags;
pub(crate) mod text_limits;
mod volumes;

pub use method::Method;
pub(crate) use requirements::{Requirements, config_of};
pub use rule::Rule;
pub use table::method;

#[cfg(test)]
mod tests;
