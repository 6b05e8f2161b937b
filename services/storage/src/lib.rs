//! Storages and their volumes, behind one [`Plugin`] interface.
//!
//! A plugin knows how one type of storage names, creates, copies and deletes volumes. It knows nothing of guests or of the
//! cluster: the caller decides whether a volume may be changed. Every function here blocks, possibly for as long as a file
//! server takes to respond, so call it off the async runtime.
//!
//! | file | holds |
//! |---|---|
//! | `plugin.rs` | the interface |
//! | `host.rs` | what a plugin needs from its node |
//! | `tool.rs` | running a tool with a deadline |
//! | `names.rs` | the names of volumes and snapshots on LVM, ZFS and RBD |
//! | `dir/` | the plugin for directories and mounted shares |
//! | `source.rs` | the source of a copy, and the checks of an untrusted image |
//! | `qcow2.rs` | the files that a qcow2 header refers to |
//! | `qemu_img.rs` | running `qemu-img` |
//!
//! To add a type of storage, implement [`Plugin`], return it from [`activate`], and teach
//! [`VolumeId`](quorate_formats::guest::VolumeId) its volume names.

mod dir;
mod error;
mod host;
mod names;
mod plugin;
mod qcow2;
mod qemu_img;
mod source;
mod tool;

use std::sync::Arc;

use quorate_formats::storage::Storage;

pub use crate::{
    dir::{check_file, location::Location},
    error::Error,
    host::{ClusterLock, Host, LOCK_VALIDITY},
    plugin::{Image, Name, Observer, Plugin, SnapshotAction, Space, Transfer, Usage},
    source::Source,
};

/// Verifies that a storage of `storage.cfg` is online, and returns its plugin.
///
/// # Errors
/// [`Error::Unusable`] if it is offline, misconfigured or of an unsupported type.
pub fn activate(entry: &Storage, host: &Host) -> Result<Arc<dyn Plugin>, Error> {
    let unusable = |reason| Error::unusable(&entry.name, reason);
    Ok(Arc::new(dir::Directory::activate(entry, &host.root).map_err(unusable)?))
}
