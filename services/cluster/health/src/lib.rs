//! The health of the cluster: one list of findings for `pvecm doctor`, REST, the web UI, metrics and notifications.
//!
//! Each node checks itself, and fetches the other nodes' results, so there is no leader and no need for quorum. A check
//! returns a `Result`, and its error becomes the finding `CHECK_FAILED`. The other parts of clusterd add theirs to the [`Monitor`].
//!
//! | module | holds |
//! |---|---|
//! | `service` | `DiagnosticsService` |
//! | `monitor`, `saved`, `mutes`, `metrics` | the list, its file, its mutes and its gauges |
//! | `examine`, `check`, `merge` | one examination; time limits and reuse of results; merging them, without I/O |
//! | `daemons` | the daemons' state and their own findings |
//! | `facts` | this node's facts |
//! | `disk` | the free space and the sync latency of the state directory |
//! | `collect`, `announce` | querying the nodes, and measuring their clocks; which of them have changed |
//! | `evaluate` | findings from the facts, without I/O |
//! | `capacity` | HA guests that would have no place after a node failure |
//! | `hardware` | VMs that lack KVM, or need firmware that Debian 13 lacks |
//! | `logins` | users who are denied login |
//! | `networks` | bridges, VLANs and MTUs that differ between nodes |
//! | `policies` | firewall and HA configuration that is not in effect; missing watchdogs |
//! | `rollbacks` | the last rollback of corosync.conf |
//! | `settings` | ignored and unsupported settings |
//! | `storages` | storages that are offline |
//! | `conflicts` | changes that were undone when two histories of the config store met |

mod announce;
mod capacity;
mod check;
mod collect;
mod conflicts;
mod daemons;
mod disk;
mod evaluate;
mod examine;
mod facts;
mod hardware;
mod logins;
mod maintenance;
mod merge;
mod metrics;
mod monitor;
mod mutes;
mod networks;
mod policies;
mod rollbacks;
mod saved;
mod service;
mod settings;
mod storages;

pub use self::{
    daemons::core_daemons,
    evaluate::{finding, of_error, some_of},
    facts::conf_problem,
    merge::key,
    monitor::{Monitor, Snapshot},
    service::serve,
};
