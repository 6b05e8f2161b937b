//! The files of high availability. Source: ha-manager(1).
//!
//! | module | file |
//! |---|---|
//! | [`resources`] | `ha/resources.cfg` |
//! | [`groups`] | `ha/groups.cfg` |
//! | [`rules`] | `ha/rules.cfg` |
//! | [`status`] | `ha/manager_status`, `nodes/NODE/lrm_status` |
//! | [`maintenance`] | `ha/maintenance.json` |
//! | [`disarm`] | `ha/disarm` |
//! | [`local_lease`] | `/run/quorate/ha-lease` |
//! | [`watchdog`] | the socket `/run/quorate/ha-watchdog` |

pub mod disarm;
pub mod groups;
pub mod local_lease;
pub mod maintenance;
pub mod resources;
pub mod rules;
pub mod sid;
pub mod status;
pub mod watchdog;

pub use disarm::Disarm;
pub use groups::Groups;
pub use local_lease::LocalLease;
pub use resources::Resources;
pub use sid::Sid;
