//! Running containers with LXC.
//!
//! | file | contents |
//! |---|---|
//! | `settings.rs` | LXC's configuration file |
//! | `template.rs` | [`Template`]: the archive that fills a new root file system |
//! | `log.rs` | LXC's log: why a container did not start, or has stopped |
//!
//! Sources: pct.conf(5); lxc.container.conf(5) of LXC 5.

pub mod log;
mod settings;
mod template;

pub use settings::{FIRST_ID, IDS, MEMORY, settings};
pub use template::{Template, TemplateError};
