//! Authentication and authorization.
//!
//! A logged-in user holds a ticket, signed with a cluster-wide key, in a cookie. Every node can verify it without quorum.
//! The user's role is looked up on every call.
//!
//! | file | holds |
//! |---|---|
//! | `caller.rs`, `authenticator.rs` | the identity of a call, and how it is established |
//! | `policy.rs` | the rule of every method |
//! | `members.rs`, `busy_callers.rs` | node certificates, checked against the membership |
//! | `service.rs`, `login.rs`, `users.rs` | AccessService: logins and user management |
//! | `ticket.rs`, `sessions.rs` | signed tickets; the key and the revocation list |
//! | `links.rs`, `throttle.rs` | login links; limits on failed logins |
//! | `passwords.rs`, `hashing.rs` | password hashes; bounded concurrency for them |
//! | `root_password.rs` | the host's root password, with which a node joins |
//! | `accounts.rs`, `acl.rs`, `factors.rs` | a user's role, and restrictions that cannot be enforced |
//! | `compat.rs` | calls that are forwarded by or to a node of the first release |

pub mod accounts;
pub mod acl;
pub mod authenticator;
mod busy_callers;
mod caller;
pub mod compat;
pub mod factors;
pub mod hashing;
pub mod links;
pub mod login;
pub mod members;
pub mod passwords;
mod policy;
mod root_password;
pub mod service;
pub mod sessions;
pub mod throttle;
pub mod ticket;
mod users;

pub use caller::{Caller, Role};
pub use policy::{Rule, check, rule};
