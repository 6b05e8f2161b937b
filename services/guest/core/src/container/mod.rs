//! Running containers with LXC.
//!
//! | file | contents |
//! |---|---|
//! | `settings.rs` | LXC's configuration file |
//! | `limits.rs` | the limits of its memory and CPUs |
//! | `id_map.rs` | [`IdMap`]: the host's IDs of a container's users and groups |
//! | `device.rs`, `mknod.rs` | devices of the host; the device nodes that a container may create |
//! | `setup/` | the files that are written into a container |
//! | `template.rs` | [`Template`]: the archive that fills a new root file system |
//! | `copy.rs` | the configuration of a backup, a restored container and a clone |
//! | `log.rs` | LXC's log: why a container did not start, or has stopped |
//!
//! Sources: pct.conf(5); lxc.container.conf(5) of LXC 5.

pub mod copy;
mod device;
mod id_map;
pub mod limits;
pub mod log;
pub mod mknod;
mod settings;
pub mod setup;
mod template;

pub use device::{Device, DeviceNode};
pub use id_map::IdMap;
pub use settings::{Host, MEMORY, check, choose_cpus, emulates_mknod, seccomp_rules, settings, shell_word};
pub use template::{Template, TemplateError};
