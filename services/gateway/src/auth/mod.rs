//! Authentication.
//!
//! A logged-in user holds a ticket, signed with a cluster-wide key, and a script an API token. Every node can verify both without
//! quorum. Permissions are looked up on every call.
//!
//! | file | holds |
//! |---|---|
//! | `caller.rs`, `authenticator.rs` | the identity of a call, and how it is established |
//! | `members.rs`, `busy_callers.rs` | node certificates, checked against the membership |
//! | `service.rs`, `login.rs` | AccessService: logins of browsers |
//! | `api_login.rs` | TicketService: logins of API clients |
//! | `provider_login.rs`, `openid_login.rs` | logins by PAM or a directory; by OpenID Connect |
//! | `standing.rs` | whether PAM or a directory still accepts an account |
//! | `console_tickets.rs` | ConsoleTicketService: tickets for the WebSockets of consoles |
//! | `ticket.rs`, `sessions.rs` | signed tickets; the key, the revocation list and the cache of the accounts |
//! | `digest_file.rs` | whether that cache is current |
//! | `links.rs`, `throttle.rs` | login links; limits on failed logins |
//! | `passwords.rs`, `hashing.rs` | password hashes; bounded concurrency for them |
//! | `second_factor.rs`, `codes.rs` | second factors at a login, and their lockout; TOTP codes and recovery keys |
//! | `root_password.rs` | the host's root password, with which a node joins |
//! | `elevation.rs` | single calls of a web session that this password gives the rights of root |
//! | `accounts.rs`, `factors.rs` | account status and second-factor requirements |

pub mod accounts;
pub mod api_login;
pub mod authenticator;
mod busy_callers;
mod caller;
pub mod codes;
pub mod console_tickets;
mod digest_file;
pub mod elevation;
pub mod factors;
pub mod hashing;
pub mod links;
pub mod login;
pub mod members;
pub(crate) mod openid_login;
pub mod passwords;
mod provider_login;
mod root_password;
pub(crate) mod second_factor;
pub mod service;
pub mod sessions;
mod standing;
pub mod throttle;
pub mod ticket;

pub(crate) use caller::ascii_name;
pub use caller::{Caller, Role};
pub(crate) use quorate_daemon::clock::now;
