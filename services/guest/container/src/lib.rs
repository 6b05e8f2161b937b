//! The LXC containers of guestd.
//!
//! A container is tracked through its monitor process, which is not a child of this daemon and exits last. Its file systems are
//! mounted only in the monitor's mount namespace. It counts as stopped once the devices of its images are released: then no
//! process is left, and all its writes are in the files.
//!
//! This crate reads no guest's configuration and takes no guest lock: its caller does, and passes the configuration in.
//!
//! | file | holds |
//! |---|---|
//! | `containers.rs`, `container.rs` | [`Containers`], the table of running containers; the handle of one |
//! | `launch.rs`, `stop.rs` | starting LXC and reattaching to it; shutdown and stop |
//! | `stage.rs`, `staging.rs`, `loop_device.rs` | the private mount namespace; abandoning it; images as block devices |
//! | `image_lock.rs`, `late_writes.rs` | the lock of a mounted image; the volumes that a takeover could damage |
//! | `stale_mark.rs` | mounting a local volume at once after a power loss |
//! | `limits.rs` | changing the limits of a running container |
//! | `users.rs` | the IDs of an unprivileged container, and its path to the stage |
//! | `root_fs.rs` | confined access to a container's files |
//! | `volumes.rs` | locating, formatting and freezing volumes |
//! | `image_copy.rs`, `write_tracker.rs` | copying volumes while the container runs; the blocks that it writes meanwhile |
//! | `follower.rs` | those blocks until the container has stopped, for a migration |
//! | `host_mount.rs`, `file_systems.rs` | `pct mount`; `pct df` and `pct fstrim` |
//! | `devices.rs`, `mknod.rs` | devices of the host; creating device nodes for a container |
//! | `network.rs`, `interfaces.rs` | veth devices on bridges; the interfaces inside a container |
//! | `attach.rs` | commands and consoles |
//! | `guard.rs`, `suspension.rs` | the HA guard, and fencing; which containers it may suspend |
//! | `mount_guard.rs` | fencing the mounts of a start, which precede the guard |

pub mod attach;
mod container;
mod containers;
mod devices;
mod error;
mod fenced_mark;
pub mod file_systems;
mod follower;
mod guard;
pub mod host_mount;
mod image_copy;
mod image_lock;
mod interfaces;
mod late_writes;
pub mod launch;
pub mod limits;
pub mod loop_device;
pub mod mknod;
mod mount_guard;
mod network;
pub mod root_fs;
pub mod stage;
mod staging;
mod stale_mark;
mod stop;
mod suspension;
mod users;
pub mod volumes;
mod write_tracker;

pub use self::{
    container::{Container, RUN_STATE_FILE},
    containers::{Containers, InitSystems},
    error::Error,
    follower::Follower,
};
