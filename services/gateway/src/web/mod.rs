//! People with browsers: the page, logging in, and what a session is.
//!
//! Whoever has logged in has a ticket, signed with a key of the cluster, in a cookie. So every node knows it, and needs no quorum for
//! that. What its user may do is looked up at each call.
//!
//! | file | holds |
//! |---|---|
//! | `page.rs` | the files of the page, which are part of this program |
//! | `certificate.rs` | a certificate that browsers know, if there is one |
//! | `translate.rs` | gRPC-Web, as browsers speak it |
//! | `origin.rs` | which calls come from a browser, and from which page |
//! | `ticket.rs` | the signed ticket |
//! | `sessions.rs` | the key, and the sessions that were ended before their time |
//! | `hashing.rs` | bounded concurrency for password hashes |
//! | `links.rs`, `attempts.rs` | login links of this node; how often somebody may be wrong |
//! | `users.rs`, `passwords.rs` | `user.cfg` and `priv/shadow.cfg` |
//! | `accounts.rs`, `acl.rs`, `factors.rs` | whether a user may log in: its role, and restrictions that cannot be enforced |
//! | `old_nodes.rs` | calls that are forwarded by or to a node of the first release |
//! | `login.rs`, `people.rs`, `grpc.rs` | AccessService |

pub mod accounts;
pub mod acl;
pub mod attempts;
pub mod certificate;
pub mod factors;
pub mod grpc;
pub mod hashing;
pub mod links;
pub mod login;
pub mod old_nodes;
pub mod origin;
pub mod page;
pub mod passwords;
pub mod people;
pub mod sessions;
pub mod ticket;
pub mod translate;

pub use quorate_formats::users;
