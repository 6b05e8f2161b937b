//! The fenced node whose kernel may still write a container's cache back, and which relies on the takeover to wait for its image
//! locks or to blocklist it.
//!
//! Its HA status shows that only until it rejoins, or for ever if it stays dead. So the first attempt of the takeover writes its
//! name to a file, and a successful start empties that file. Statuses that are older than an empty file are settled.

use quorate_formats::ha::status::MountProtection;
use quorate_types::Vmid;

use super::takeover::{declarations, fenced_holders, is_declared};
use crate::{error::Error, registry::Guests};

/// Precedes the name in the file. Any other content is an unknown writer.
const PREFIX: &str = "format 1\nnode ";

/// Such a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LateWriter {
    node: String,
    /// An operator has declared that it is off.
    is_off: bool,
}

fn path(vmid: Vmid) -> String {
    format!("{}/{vmid}.writer", declarations())
}

impl LateWriter {
    /// Finds and records it. Call this with the guest's lease held.
    pub(crate) async fn find(guests: &Guests, vmid: Vmid) -> Result<Option<Self>, Error> {
        let record = guests.store.get(&path(vmid)).await?;
        let (text, settled) = record.map(|file| (file.text(), file.version)).unwrap_or_default();
        let node = if text.is_empty() {
            let holders = fenced_holders(guests, vmid).await?.split_off(&settled);
            let found = holders.into_values().rfind(|(_, agent)| {
                agent
                    .protection
                    .get(&MountProtection::Enabled)
                    .is_some_and(|vmids| vmids.contains(&vmid.get()))
            });
            let Some((holder, _)) = found else { return Ok(None) };
            write(guests, vmid, &format!("{PREFIX}{holder}\n")).await;
            holder
        } else {
            text.strip_prefix(PREFIX).map_or("(unknown)", str::trim).to_owned()
        };
        Ok(Some(Self { node, is_off: is_declared(guests, vmid).await? }))
    }

    /// Its name, unless it is known to be off.
    pub(crate) fn live_node(&self) -> Option<&str> {
        (!self.is_off).then_some(&self.node)
    }

    /// Records that the container has started.
    pub(crate) async fn settle(self, guests: &Guests, vmid: Vmid) {
        write(guests, vmid, "").await;
    }
}

/// Best effort, because a full config store must not block a failover.
async fn write(guests: &Guests, vmid: Vmid, text: &str) {
    if let Err(error) = guests.store.put(&path(vmid), text.to_owned(), None).await {
        tracing::warn!(vmid = vmid.get(), %error, "cannot record which node may still write to the container's volumes");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{FakeStore, guests};

    const RELIES: &str = r#"{"state":"fenced","guarded":["ct:100"],"protection":{"enabled":[100]}}"#;

    #[tokio::test]
    async fn a_writer_is_awaited_from_its_fence_until_the_next_start() {
        let configd = FakeStore::default();
        let (_root, guests) = guests("hp1", &configd);
        let vmid = Vmid::try_from(100).unwrap();
        let find = async || LateWriter::find(&guests, vmid).await.unwrap();
        configd.put("nodes/hp2/lrm_status", RELIES.replace("fenced", "active"));
        assert_eq!(find().await, None, "a relocation");

        configd.put("nodes/hp2/lrm_status", RELIES);
        configd.put("nodes/hp3/lrm_status", r#"{"state":"fenced","guarded":["ct:100"]}"#);
        assert_eq!(find().await.unwrap().live_node(), Some("hp2"), "hp3 has only waited for it");
        assert_eq!(configd.text(&path(vmid)).unwrap(), include_str!("../../tests/data/late-writer-v1.txt"));
        find().await.unwrap().settle(&guests, vmid).await;
        assert_eq!(find().await, None, "it stays dead");

        configd.put("nodes/hp2/lrm_status", RELIES);
        assert!(find().await.is_some(), "it was fenced again");
        configd.put("nodes/hp2/lrm_status", r#"{"state":"active"}"#);
        assert_eq!(find().await.unwrap().live_node(), Some("hp2"), "it has rejoined");
        configd.put("priv/quorate/jobs/takeover/100", "");
        assert_eq!(find().await.unwrap().live_node(), None, "it is declared off");
    }
}
