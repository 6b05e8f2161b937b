//! Blocklisting the previous writers of an image at a takeover.
//!
//! QEMU has one client per image. A kernel client that was mapped without `noshare` serves all images of its host, and Ceph does
//! not show that. So a node marks the clients of its own mappings in the image's metadata, and only those are blocklisted.

use std::collections::BTreeMap;

use quorate_formats::guest::VolumeId;
use serde_json::Value;

use super::{Rbd, pool::items};
use crate::Error;

/// Begins the metadata key of a mark. The host's address follows, and the value is a client, such as `client4123`.
pub(super) const MARK_PREFIX: &str = "quorate.noshare.";
/// The kernel's watch cookies begin here (`CEPH_LINGER_ID_START` in Linux). Those of librbd are lower.
const KERNEL_COOKIES: u64 = 0xffff_0000_0000_0000;
/// The lifetime of a blocklist entry in seconds: ten years. A node that is cut off never learns of its entry, and sends its pending
/// writes whenever it returns.
const FENCE_SECONDS: &str = "315360000";

/// A client that can write to an image. One that has opened it read-only has neither a lock nor a watch.
#[derive(Debug)]
struct Writer<'a> {
    address: &'a str,
    is_kernel: bool,
    /// The ID and the locker of the exclusive lock, if it holds that.
    lock: Option<(&'a str, &'a str)>,
}

impl Rbd {
    /// Blocklists an image's writers, and returns their addresses. A failure skips no other writer.
    pub(super) fn blocklist_writers(&self, volume: &VolumeId) -> Result<Vec<String>, Error> {
        let locks = self.client.query(volume, self.on_image(&["lock", "ls"], volume, None)?)?;
        let status = self.client.query(volume, self.on_image(&["status"], volume, None)?)?;
        let own = self.local_clients(volume)?;
        let (mut fenced, mut result) = (Vec::new(), Ok(()));
        for (client, writer) in writers(&locks, &status) {
            if own.contains(&client) {
                continue;
            }
            match self.blocklist(volume, &client, &writer) {
                Ok(true) => fenced.push(writer.address.to_owned()),
                Ok(false) => {}
                Err(error) => result = Err(error),
            }
        }
        result.map(|()| fenced)
    }

    /// Returns `false` for a client that is not only this guest's.
    fn blocklist(&self, volume: &VolumeId, client: &str, writer: &Writer<'_>) -> Result<bool, Error> {
        if !is_one_client(writer.address) || (writer.is_kernel && !self.has_mark(volume, client)?) {
            tracing::warn!(%volume, address = writer.address, "cannot blocklist a Ceph client that may also serve other guests");
            return Ok(false);
        }
        // `profile rbd` allows both commands.
        if let Some((id, locker)) = writer.lock {
            // This blocklists the holder first.
            let tool = self.on_image(
                &["lock", "rm", "--rbd_blocklist_expire_seconds", FENCE_SECONDS],
                volume,
                None,
            )?;
            self.client.run(volume, tool.value(id).value(locker))?;
        } else if !writer.is_kernel && self.info(volume, None)?["mirroring"]["state"] == "enabled" {
            // `rbd-mirror` and Ceph's manager watch such an image.
            return Ok(false);
        } else {
            self.client.blocklist(volume, writer.address, FENCE_SECONDS)?;
        }
        Ok(true)
    }

    /// Removes the entry of a former client of this host, unless the kernel may still have that client. An entry that the Ceph
    /// user may not remove stays, which is harmless.
    pub(super) fn remove_entry(&self, volume: &VolumeId, address: &str) -> Result<bool, Error> {
        let nonce = |address: &str| address.rsplit('/').next().map(str::to_owned);
        if self.local_addresses(volume)?.iter().any(|local| nonce(local) == nonce(address)) {
            return Ok(false);
        }
        if !self.client.unblocklist(volume, address)? {
            tracing::info!(%volume, address, "this Ceph user may not remove an obsolete blocklist entry; 'ceph osd blocklist rm' does");
        }
        Ok(true)
    }

    /// Whether a takeover would blocklist this host's mapping of an image. Without the exclusive lock, Ceph forgets a client
    /// that is silent for 30 s.
    pub(super) fn can_be_blocklisted(&self, volume: &VolumeId) -> Result<bool, Error> {
        let has_lock = items(&self.info(volume, None)?["features"]).any(|name| name == "exclusive-lock");
        let metadata = self.metadata(volume)?.unwrap_or_default();
        Ok(has_lock && self.local_clients(volume)?.iter().any(|client| is_marked(&metadata, client)))
    }

    fn has_mark(&self, volume: &VolumeId, client: &str) -> Result<bool, Error> {
        Ok(self.metadata(volume)?.is_some_and(|metadata| is_marked(&metadata, client)))
    }

    /// An image's metadata, if it has any.
    pub(super) fn metadata(&self, volume: &VolumeId) -> Result<Option<Value>, Error> {
        let tool = self.on_image(&["image-meta", "list"], volume, None)?.args(&["--format", "json"]);
        let json = self.client.run(volume, tool)?;
        // Without metadata, `rbd` prints nothing.
        if json.trim().is_empty() { Ok(None) } else { self.client.parse(&json).map(Some) }
    }
}

/// The writers in `rbd lock ls` and `rbd status`, by client. An administrator's lock does not count.
fn writers<'a>(locks: &'a Value, status: &'a Value) -> BTreeMap<String, Writer<'a>> {
    let mut found = BTreeMap::new();
    for watcher in items(&status["watchers"]) {
        let address = watcher["address"].as_str().unwrap_or_default();
        let is_kernel = watcher["cookie"].as_u64().is_none_or(|cookie| cookie >= KERNEL_COOKIES);
        found.insert(format!("client{}", watcher["client"]), Writer { address, is_kernel, lock: None });
    }
    for lock in items(locks) {
        let [id, locker, address] =
            ["id", "locker", "address"].map(|key| lock[key].as_str().unwrap_or_default());
        if let Some(cookie) = id.strip_prefix("auto ").and_then(|cookie| cookie.parse::<u64>().ok()) {
            let writer = Writer { address, is_kernel: cookie >= KERNEL_COOKIES, lock: Some((id, locker)) };
            found.insert(locker.replace('.', ""), writer);
        }
    }
    found
}

fn is_marked(metadata: &Value, client: &str) -> bool {
    metadata
        .as_object()
        .into_iter()
        .flatten()
        .any(|(key, value)| key.starts_with(MARK_PREFIX) && value.as_str() == Some(client))
}

/// Whether an address has a nonce. Without one, Ceph blocklists the whole host.
fn is_one_client(address: &str) -> bool {
    address.rsplit_once('/').is_some_and(|(_, nonce)| nonce.parse::<u64>().is_ok_and(|nonce| nonce != 0))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn watchers_and_the_holder_of_the_exclusive_lock_are_writers() {
        let locks = json!([
            { "id": "auto 18446462598732840961", "locker": "client.1", "address": "a:0/1" },
            { "id": "backup", "locker": "client.4", "address": "a:0/4" },
            { "id": "auto x", "locker": "client.5", "address": "a:0/5" },
            { "id": "auto 139643345791728", "locker": "client.6", "address": "a:0/6" },
        ]);
        let status = json!({ "watchers": [
            { "client": 1, "cookie": KERNEL_COOKIES + 1, "address": "a:0/1" },
            { "client": 2, "cookie": KERNEL_COOKIES + 1, "address": "a:0/2" },
            { "client": 3, "cookie": 7, "address": "a:0/3" },
        ] });
        let found = writers(&locks, &status);
        let found: Vec<_> =
            found.iter().map(|(client, it)| (client.as_str(), it.is_kernel, it.lock.is_some())).collect();
        assert_eq!(
            found,
            [
                ("client1", true, true),
                ("client2", true, false),
                ("client3", false, false),
                ("client6", false, true)
            ]
        );
    }

    #[test]
    fn a_mark_and_an_address_name_exactly_one_client() {
        let metadata = json!({ "quorate.noshare.192.0.2.1:0": "client12", "note": "client3" });
        assert_eq!(
            ["client12", "client1", "client3"].map(|it| is_marked(&metadata, it)),
            [true, false, false]
        );
        assert_eq!(["a:0/7", "a:0/0", "a:0", ""].map(is_one_client), [true, false, false, false]);
    }
}
