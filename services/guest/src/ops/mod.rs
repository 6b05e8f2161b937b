//! The operations on guests. Each takes a whole request and chooses between VM and container, so front ends only translate.
//!
//! | path | holds |
//! |---|---|
//! | `create/`, `setup.rs` | create and destroy; the steps that follow a creation or a clone |
//! | `configure/`, `cloud_init/` | reading and changing settings, also of a running VM; the cloud-init drive |
//! | `power/` | start, shutdown, stop, suspend and reset: directly, through HA, or of all guests; hookscripts |
//! | `clone/`, `snapshot/`, `backup/`, `restore/` | copies of a guest |
//! | `disk/` | import, move, resize, unlink, rescan and templates |
//! | `migrate/`, `recover.rs` | both sides of a migration; taking over from an offline node |
//! | `pull.rs` | the operations that a pull from another host needs |
//! | `supervisor/`, `status.rs` | watching the guests' processes, and reattaching to them; the state that the API reports |
//! | `steps/` | the steps with which the engine undoes or completes an operation |
//! | `console/` | displays, serial ports and sessions in containers |
//!
//! In each folder, `vm` and `container` hold what differs between the two. A VM start goes through `power/mod.rs`,
//! `power/start.rs` and `power/vm.rs`.

pub(crate) mod backup;
pub(crate) mod clone;
pub(crate) mod cloud_init;
pub(crate) mod configure;
pub(crate) mod console;
pub(crate) mod create;
pub(crate) mod disk;
pub(crate) mod migrate;
pub(crate) mod power;
mod pull;
pub(crate) mod recover;
pub(crate) mod restore;
mod setup;
pub(crate) mod snapshot;
mod status;
mod steps;
pub(crate) mod supervisor;

use std::time::Duration;

use quorate_proto::guest::v1::GuestType;
use quorate_types::GuestKind;

/// The kind of guest that a request names, if it names one.
pub(crate) fn wanted_kind(wanted: GuestType) -> Option<GuestKind> {
    (wanted != GuestType::Unspecified).then(|| kind_of(wanted))
}

/// The kind of guest that a request means. One without a type means a VM.
pub(crate) fn kind_of(wanted: GuestType) -> GuestKind {
    if wanted == GuestType::Container { GuestKind::Container } else { GuestKind::Vm }
}

/// The timeout of a request, in which 0 stands for the default.
pub(crate) fn timeout_or(milliseconds: u64, default: Duration) -> Duration {
    if milliseconds == 0 { default } else { Duration::from_millis(milliseconds) }
}
