//! Authorization: what each method requires of its caller. A method without an entry is rejected.
//!
//! Every caller must have the kind of credentials in the method's [`Rule`]. A user or API token must also hold privileges on the
//! ACL paths that the request names, and sees only those entries of a list that it may audit. The router applies all three, on the
//! node that receives a call and again on the node that serves it.
//!
//! | file | holds |
//! |---|---|
//! | `table.rs`, `method.rs` | the requirement of every method |
//! | `rule.rs` | kinds of credentials |
//! | `needs.rs` | the privileges that one call needs |
//! | `guests.rs`, `keys.rs`, `volumes.rs`, `files.rs` | the needs of guest operations, guest settings, volumes and config store paths |
//! | `tags.rs` | the tag policy |
//! | `text_limits.rs` | the lengths of the strings in a request |
//! | `filters.rs` | the entries of a response that a caller sees |

mod files;
mod filters;
mod guests;
mod keys;
mod method;
mod needs;
mod rule;
mod table;
mod tags;
pub(crate) mod text_limits;
mod volumes;

pub use method::Method;
pub(crate) use needs::Needs;
pub use rule::Rule;
pub use table::method;

#[cfg(test)]
mod tests;
