//! The support table: every setting of the files in `/etc/pve` is implemented, ignored with a warning, or rejected.
//!
//! Validation, authorization, guest start, `pvecm doctor`, REST, `--help`, the web UI and `docs/reference/settings.md` all derive
//! from this table. To implement a setting,
//! change its row, add a probe to guest-core's `support_tests.rs`, and regenerate the page with
//! `UPDATE_DOCS=1 cargo nextest run -p quorate-formats`.
//!
//! | file | holds |
//! |---|---|
//! | `schema.rs`, `policy.rs` | the types of the table |
//! | `vm.rs`, `vm_options.rs`, `container.rs`, `cluster.rs`, `corosync.rs`, `access.rs`, `firewall.rs`, `jobs.rs`, `node.rs`, `replication.rs` | the table |
//! | `check.rs`, `files.rs` | the checker, for a setting and for a whole file |
//! | `parse.rs` | the parsers that rows name |
//! | `reference.rs`, `summary.rs` | the reference page; `--help` and the web UI's table |
//!
//! Sources: qm.conf(5), pct.conf(5), pvesm(1), datacenter.cfg(5) and ha-manager(1) of Proxmox VE 9; corosync.conf(5).
//!
//! ```
//! use quorate_formats::settings::{Support, VM};
//!
//! assert_eq!(VM.check("net0", "virtio,bridge=vmbr0"), []);
//! assert_eq!(VM.check("net0", "virtio,bridge=vmbr0,tga=20")[0].support, Support::Rejected);
//! ```

mod access;
mod check;
mod cluster;
mod container;
mod corosync;
mod files;
mod firewall;
mod jobs;
mod node;
pub(crate) mod parse;
mod policy;
mod reference;
mod replication;
mod schema;
mod summary;
mod vm;
mod vm_options;

pub use access::{DOMAINS, REALM_SYNC, SECOND_FACTORS, TFA, USERS};
pub use check::{FINDINGS_MAX, Finding, KEYS_MAX, OPTIONS_MAX, excerpt};
pub use cluster::{DATA, DATACENTER, HA_GROUPS, HA_RESOURCES, HA_RULES, LIMITS, STORAGE, UNREAD};
pub use container::CONTAINER;
pub use corosync::{COROSYNC, corosync_keys};
pub use files::{check_file, check_line_ends, checked_files};
pub use firewall::{FIREWALL_CLUSTER, FIREWALL_GUEST, FIREWALL_HOST};
pub use jobs::{JOBS, SNAPSHOT_JOBS};
pub use node::NODE;
pub use policy::{Access, Applies, Policy};
pub use reference::reference_page;
pub use replication::REPLICATION;
pub use schema::{CorosyncSection, DataFile, Row, Schema, SectionSchema, Support, UnreadFile, Values};
pub use summary::{help, web_table};
pub use vm::VM;
pub use vm_options::CPU_MODELS;
