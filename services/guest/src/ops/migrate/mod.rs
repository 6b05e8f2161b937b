//! The operations that migrationd needs on each node (`services/migration/core/README.md`). Ownership of a guest follows from the
//! replicated configuration alone, never from the state of a process.
//!
//! A live migration calls `begin_migration` on the source, `start_incoming` on the target, `commit` on the source, `resume` on
//! the target and `release_source`. An abort calls `stop_incoming` and `end_migration`.
//!
//! | file | holds |
//! |---|---|
//! | `source.rs`, `target.rs` | the two sides |
//! | `vm.rs`, `container.rs` | the obstacles of each kind of guest; the restart of a container |
//! | `mobility.rs` | what ties a guest to its node |
//! | `volumes.rs` | the volumes that move, and obstacles among them |
//! | `flush.rs` | disks with `cache=unsafe`, which QEMU does not flush |
//! | `mirror_targets.rs` | the block nodes through which disks arrive on LVM, ZFS and RBD |
//! | `fd_passing.rs` | the connection to the other node that migrationd passes to QEMU |

pub(crate) mod container;
pub(crate) mod fd_passing;
pub(crate) mod flush;
mod mirror_targets;
pub(crate) mod mobility;
pub(crate) mod source;
pub(crate) mod target;
mod vm;
mod volumes;

use quorate_formats::guest::VmConfig;
use quorate_types::Vmid;

use crate::{
    admit::Admitted,
    error::{Error, RegistryError},
};

pub(crate) use guest_core::admission::MIGRATION_ID as ID;
pub(crate) use guestd_registry::owner::check_migration_id as check_id;

fn mismatch(vmid: Vmid, reason: impl Into<String>) -> Error {
    Error::MigrationMismatch { vmid: vmid.get(), reason: reason.into() }
}

fn conflict_error(vmid: Vmid, error: RegistryError) -> Error {
    // migrationd repeats a commit after a mismatch, which would never get past an entry in the target's place.
    if error.conflict().is_some_and(|conflict| conflict.kind() != quorate_client::ErrorKind::AlreadyExists) {
        mismatch(vmid, "its configuration was modified concurrently")
    } else {
        error.into()
    }
}

/// Rejects a configuration that is not locked by the migration with this ID.
fn check_migration(vmid: Vmid, config: &VmConfig, id: &str) -> Result<(), Error> {
    match config.get(ID) {
        Some(found) if found == id => Ok(()),
        Some(found) => Err(mismatch(vmid, format!("its configuration is locked by migration '{found}'"))),
        None => Err(mismatch(vmid, "its configuration is not locked by a migration")),
    }
}

async fn remove_lock(guest: &mut Admitted<'_>) -> Result<(), Error> {
    guest.config.remove("lock");
    guest.config.remove(ID);
    guest.save().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_migration_is_known_by_its_id() {
        let vmid = Vmid::try_from(100).unwrap();
        let config = VmConfig::parse(b"lock: migrate\nmigrationid: m-1\n").unwrap();
        assert!(check_migration(vmid, &config, "m-1").is_ok());
        for (config, id) in [(&config, "m-2"), (&VmConfig::default(), "m-1")] {
            assert!(matches!(check_migration(vmid, config, id), Err(Error::MigrationMismatch { .. })));
        }
        for bad in ["", "M", "a b", &"a".repeat(65)] {
            assert!(check_id(bad).is_err(), "{bad}");
        }
    }
}
