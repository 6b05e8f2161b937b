//! The rules that hold for every write of a configuration.

use std::sync::Arc;

use quorate_types::{Reason, Vmid};

use super::*;
use crate::{
    Caller, Intent,
    testing::{FakeStore, registry},
};

const HERE: &str = "nodes/hp1/qemu-server/100.conf";
const THERE: &str = "nodes/hp2/qemu-server/100.conf";

/// Rejects a configuration with a name, and adds a file to the transaction of any other.
struct Guard;

impl WriteGuard for Guard {
    fn admit<'a>(
        &'a self,
        (_, config): (&'a LoadedConfig, &'a VmConfig),
        transaction: &'a mut Transaction,
    ) -> BoxFuture<'a, Result<Permit, Error>> {
        Box::pin(async move {
            if config.get("name").is_some() {
                let (code, reason) = (Code::FailedPrecondition, Reason::ReplicationUnsupported);
                return Err(Error::Vetoed { code, reason, message: String::new() });
            }
            transaction.put("guarded", "yes", None);
            Ok(None)
        })
    }
}

async fn access_to(registry: &Registry) -> (WriteAccess, LoadedConfig) {
    let vmid = Vmid::try_from(100).unwrap();
    let loaded = registry.load_config(vmid).await.unwrap();
    let clearance = loaded.admit(Intent::Configure, Caller::USER).unwrap();
    (clearance.write_access(registry.lock_guest(vmid).await, Arc::new(Guard)), loaded)
}

fn put(path: &str) -> Transaction {
    let mut transaction = Transaction::default();
    transaction.put(path, "yes", None);
    transaction
}

#[tokio::test]
async fn the_guard_can_reject_a_change_or_join_its_transaction() {
    let configd = FakeStore::default();
    configd.put(HERE, "memory: 16\n");
    let (_root, registry) = registry("hp1", &configd);
    let (access, loaded) = access_to(&registry).await;
    let save = async |text: &[u8]| {
        let config = VmConfig::parse(text).unwrap();
        registry.write(access.write(&loaded, Change::Replace(&config))).await
    };

    let rejected = save(b"name: a\n").await;
    assert!(matches!(rejected, Err(Error::Vetoed { .. })));
    assert_eq!(configd.text(HERE).unwrap(), "memory: 16\n");

    save(b"memory: 32\n").await.unwrap();
    assert_eq!(configd.text(HERE).unwrap(), "memory: 32\n");
    assert!(configd.text("guarded").is_some());
}

#[tokio::test]
async fn no_kind_of_change_commits_anything_after_a_concurrent_write() {
    let configd = FakeStore::default();
    configd.put(HERE, "memory: 16\n");
    let (_root, registry) = registry("hp1", &configd);
    let (access, loaded) = access_to(&registry).await;
    configd.put(HERE, "memory: 64\n");
    let other = VmConfig::parse(b"memory: 32\n").unwrap();

    for change in [
        Change::Keep,
        Change::Replace(&loaded.config),
        Change::Replace(&other),
        Change::Move { to: "hp2", config: None },
        Change::Move { to: "hp2", config: Some(&other) },
        Change::Delete,
    ] {
        let write = access.write(&loaded, change).with(put("lease"));
        assert!(registry.write(write).await.unwrap_err().conflict().is_some());
        assert_eq!((configd.text(HERE).unwrap().as_str(), configd.text("lease")), ("memory: 64\n", None));
    }
}

#[tokio::test]
async fn a_failover_moves_a_guest_without_waiting_for_its_lock() {
    let configd = FakeStore::default();
    configd.put(HERE, "memory:   16\n");
    let (_root, registry) = registry("hp1", &configd);
    let (_held, loaded) = access_to(&registry).await;

    let access = loaded.admit_failover(Caller::USER).unwrap();
    let write = access.write(&loaded, Change::Move { to: "hp2", config: None });
    registry.write(write.with(put("record"))).await.unwrap();

    assert_eq!((configd.text(HERE), configd.text(THERE).unwrap().as_str()), (None, "memory:   16\n"));
    assert!(configd.text("record").is_some());
}

#[tokio::test]
#[should_panic(expected = "without the checks that a write needs")]
async fn the_admission_of_a_stop_permits_no_write() {
    let configd = FakeStore::default();
    configd.put(HERE, "memory: 16\n");
    let (_root, registry) = registry("hp1", &configd);
    let loaded = registry.load_config(Vmid::try_from(100).unwrap()).await.unwrap();
    let clearance = loaded.admit(Intent::Stop, Caller::USER).unwrap();
    clearance.write_access(registry.lock_guest(loaded.vmid).await, Arc::new(Guard));
}
