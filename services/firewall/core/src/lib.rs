//! The firewall, without input and output: what its files mean, the rules that follow from them, and what these do to a packet.
//!
//! ```text
//! files -> file::File -> compile -> ruleset::Ruleset -> text for nft
//!                          ^                       \--> what happens to a packet (simulate)
//!                   facts of the cluster
//! ```
//!
//! Everything is a pure function, but for [`Keeper`]: it remembers which texts were good, so that a mistake in a file never
//! takes rules away, and goes back to them when new rules cost the node its quorum.
//!
//! | file | holds |
//! |---|---|
//! | `address.rs`, `service.rs`, `macros.rs` | addresses; protocols and ports; names for services |
//! | `file/` | [`file::File`]: `cluster.fw`, `host.fw`, `VMID.fw`, and what is wrong in them |
//! | `problem.rs` | [`Problem`]: errors and warnings about the files |
//! | `facts.rs` | [`Facts`]: what the rules need to know of the cluster |
//! | `compile/` | from files and facts to rules |
//! | `ruleset/` | [`ruleset::Ruleset`]: the rules; as text for nft; asked about a packet |
//! | `keeper.rs`, `guard.rs` | which rules are in force; whether new ones cost the quorum |
//!
//! Sources: the files are those of Proxmox VE's firewall, as its handbook documents them; nft(8).

pub mod address;
pub mod compile;
pub mod facts;
pub mod file;
pub mod guard;
pub mod keeper;
pub mod macros;
pub mod problem;
pub mod ruleset;
pub mod service;

pub use address::Addresses;
pub use facts::Facts;
pub use keeper::Keeper;
pub use problem::Problem;
pub use ruleset::Ruleset;
