//! Archives of guests, in the format of Proxmox VE: VMA, a header with the configuration and then the disks' blocks.
//!
//! | file | holds |
//! |---|---|
//! | `header.rs` | [`Header`]: which disks there are, and the files that go with them |
//! | `extent.rs` | [`Extent`]: up to 59 clusters of the disks, without the zeros |
//! | `tracker.rs` | [`ClusterTracker`]: checks that each cluster occurs once |
//! | `config.rs` | the guest's configuration on its way into an archive and out of it |
//! | `trust.rs` | [`Trust`]: which of its lines a restore keeps |
//! | `defaults.rs` | `/etc/vzdump.conf` |
//! | `name.rs` | [`Name`]: `vzdump-qemu-100-2026_12_17-18_00_00.vma.zst` |
//! | `retention.rs` | [`Retention`]: which archives a prune keeps |
//!
//! Numbers are big-endian, but for the lengths of blobs. An archive has checksums over its headers alone; those over the data
//! are the compression's.
//!
//! Sources: `vma_spec.txt` of Proxmox's QEMU; names and options as vzdump(1) describes them.

pub mod config;
pub mod defaults;
pub mod extent;
pub mod header;
pub mod name;
pub mod retention;
pub mod tracker;
pub mod trust;

pub use extent::Extent;
pub use header::Header;
pub use name::Name;
pub use retention::Retention;
pub use tracker::ClusterTracker;
pub use trust::Trust;

/// Bytes of a block: what is left out if it is zero.
pub const BLOCK: usize = 4096;
/// Blocks of a cluster.
pub const BLOCKS: usize = 16;
/// Bytes of a cluster.
pub const CLUSTER: usize = BLOCK * BLOCKS;

/// An invalid archive.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ArchiveError {
    /// The signature is missing.
    #[error("not a VMA archive")]
    Magic,
    /// A later format.
    #[error("unsupported VMA version {0}; expected 1")]
    Version(u32),
    /// A header is damaged.
    #[error("corrupt archive: checksum mismatch in {0}")]
    Checksum(&'static str),
    /// A header has an invalid field.
    #[error("corrupt archive: {0}")]
    Malformed(&'static str),
    /// An extent of another archive.
    #[error("corrupt archive: an extent belongs to another archive")]
    Foreign,
    /// A cluster is repeated.
    #[error("corrupt archive: duplicate cluster {number} of '{device}'")]
    Twice {
        /// The disk.
        device: String,
        /// The cluster.
        number: u32,
    },
    /// Clusters are missing.
    #[error("incomplete archive: '{device}' has {there} of {needed} clusters")]
    Missing {
        /// The disk.
        device: String,
        /// The clusters found.
        there: u64,
        /// The clusters expected.
        needed: u64,
    },
}
