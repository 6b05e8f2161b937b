//! The precondition `quorate-guest: VMID/INCARNATION`, which keeps a call from reaching a later guest with the same VMID.
//!
//! It applies to every method, since firewall rules, HA resources and pools also name a guest by its VMID. Each gateway on the
//! path of a call checks it against its own replica, so that a guest can still be stopped without quorum.

use http::HeaderMap;
use quorate_client::ConfigStore;
use quorate_formats::guest::creation::{self, Creation};
use quorate_task::SeenGuests;

use crate::{authz::config_of, error::Error};

const HEADER: &str = SeenGuests::HEADER;

/// Rejects a call if a guest that its header names has been deleted or replaced.
pub(super) async fn check(store: &ConfigStore, headers: &HeaderMap) -> Result<(), Error> {
    let invalid = || Error::invalid_field(HEADER, "expected VMID/INCARNATION, such as 100/1767225600000");
    for (vmid, expected) in SeenGuests::parse(headers).ok_or_else(invalid)? {
        let (_, config) = config_of(store, vmid.get()).await?;
        // The record is written when a creation ends, so a reserved VMID still has that of the earlier guest.
        let is_reserved = config.values().eq([("lock", "create")]);
        let exists = !is_reserved && store.guest(vmid.get()).await?.is_some();
        let record = store.get(&creation::path(vmid)).await?;
        // As in the list of resources, an unreadable record counts as none.
        let record = record.and_then(|file| Creation::parse(vmid, &file.content).ok());
        if !exists || record.map_or(0, |record| record.incarnation()) != expected {
            return Err(Error::GuestReplaced(vmid.get()));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use quorate_client::fake::FakeStore;
    use quorate_daemon::Root;
    use quorate_types::Reason;
    use tonic::Code;

    use super::*;

    #[tokio::test]
    async fn only_the_guest_that_the_caller_saw_passes() {
        let (directory, configd) = (tempfile::tempdir().unwrap(), FakeStore::default());
        let root = Root::new(directory.path());
        let _running = configd.serve(&root).drop_guard();
        let store = ConfigStore::local(&root);
        let checked = async |value: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert(HEADER, value.parse().unwrap());
            check(&store, &headers).await.err().map(|error| (error.code(), error.reason()))
        };
        let conflict = Some((Code::Aborted, Some(Reason::GuestReplaced)));
        check(&store, &HeaderMap::new()).await.unwrap();
        assert_eq!(checked("100/0").await, conflict, "a deleted guest");

        configd.put("nodes/hp1/qemu-server/100.conf", "memory: 16\n");
        assert_eq!(checked("100/0").await, None, "a guest without a record");

        configd.put("priv/quorate/jobs/created/100.json", r#"{"format_version":1,"time":1700000000}"#);
        assert_eq!(checked("100/0").await, conflict);
        assert_eq!(checked("100/1600000000000").await, conflict);
        assert_eq!(checked("100/1700000000000").await, None);

        configd.put("nodes/hp1/qemu-server/100.conf", "lock: create\nmemory: 16\n");
        assert_eq!(checked("100/1700000000000").await, None, "a guest whose disk is being moved");
        configd.put("nodes/hp1/qemu-server/100.conf", "lock: create\n");
        assert_eq!(checked("100/1700000000000").await, conflict, "a successor that is being created");

        for invalid in ["", "100", "100/", "7/0", "100/-1", "100/0/0"] {
            assert_eq!(checked(invalid).await.unwrap().0, Code::InvalidArgument, "{invalid}");
        }
    }
}
