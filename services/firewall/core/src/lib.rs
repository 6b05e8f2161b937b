//! The firewall's logic, without I/O: compiles the parsed files into rules, and evaluates those for a packet.
//!
//! ```text
//! files -> file::File -> compile -> ruleset::Ruleset -> nft script
//!                          ^                       \--> verdict for a packet (simulate)
//!                    cluster facts
//! ```
//!
//! Everything is a pure function except [`Keeper`]. It remembers the last valid files, so that an error in a file never removes
//! rules, and rolls back new rules that cost the node its quorum. The parser is [`quorate_formats::firewall`].
//!
//! | file | holds |
//! |---|---|
//! | `facts.rs` | [`Facts`]: the cluster's members, networks and guests |
//! | `compile/` | from files and facts to rules |
//! | `ruleset/` | [`ruleset::Ruleset`]: the rules, their nft script and the packet simulator |
//! | `validate.rs` | the problems of a proposed file |
//! | `edit/` | edits of a file that keep its other lines |
//! | `keeper.rs`, `guard.rs` | which rules are active; the rollback after a loss of quorum |
//!
//! Source: nft(8).

pub mod compile;
pub mod edit;
pub mod facts;
pub mod guard;
pub mod keeper;
pub mod ruleset;
pub mod validate;

pub use address::Addresses;
pub use facts::Facts;
pub use keeper::Keeper;
pub use problem::Problem;
pub use quorate_formats::firewall::{address, file, macros, problem, service};
pub use ruleset::Ruleset;
