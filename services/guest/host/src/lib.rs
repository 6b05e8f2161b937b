//! What guestd's VMs and containers both use on their host.
//!
//! | module | holds |
//! |---|---|
//! | [`process`], [`run_dir`] | pidfds; a guest's run directory |
//! | [`scope`] | its systemd scope |
//! | [`guard`] | its HA guard |
//! | [`bridges`] | its ports on bridges |
//! | [`console`] | the limits on its consoles |
//! | [`program`] | the versions of the host's programs |

pub mod bridges;
pub mod console;
mod error;
pub mod guard;
pub mod process;
pub mod program;
pub mod run_dir;
pub mod scope;

pub use self::error::Error;
