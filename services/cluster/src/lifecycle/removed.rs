//! `ListRemovedNodes`: the removed nodes, and whether they still send ring packets with their old configuration.

use std::{
    net::IpAddr,
    time::{Duration, UNIX_EPOCH},
};

use quorate_daemon::scoped;
use quorate_proto::{gateway::v1::RemovedNode, membership::v1::Stranger};

use super::remove::record::{self, RemovalRecord};
use crate::{LocalNode, error::Result};

/// A running node pings much more often than this.
const SILENCE: Duration = Duration::from_secs(30);

/// The removed nodes whose archives still exist.
///
/// # Errors
/// A config store error.
pub async fn list(node: &LocalNode) -> Result<Vec<RemovedNode>> {
    let records = record::all(&node.store).await?;
    let senders = node.daemons.ring_status().await.map(|ring| ring.strangers).unwrap_or_default();
    let removed = records.into_iter().map(|(_, _, record)| record).filter(|record| !record.is_replacement());
    Ok(removed.map(|removed| describe(removed, &senders)).collect())
}

fn describe(removed: RemovalRecord, senders: &[Stranger]) -> RemovedNode {
    let addresses: Vec<IpAddr> =
        removed.addresses.iter().filter_map(|address| scoped::ip_of(address)).collect();
    let matches = |stranger: &&Stranger| stranger.address.parse().is_ok_and(|from| addresses.contains(&from));
    let matching: Vec<&Stranger> = senders.iter().filter(matches).collect();
    let silence = |stranger: &Stranger| Duration::try_from(stranger.silence?).ok();
    RemovedNode {
        archive: removed.archive(),
        packets: matching.iter().map(|stranger| stranger.packets).sum(),
        transmitting: matching
            .iter()
            .any(|stranger| silence(stranger).is_some_and(|silence| silence < SILENCE)),
        removed: Some((UNIX_EPOCH + Duration::from_secs(removed.removed)).into()),
        name: removed.name,
        node_id: removed.node_id,
        link_addresses: removed.addresses,
        removed_by: removed.removed_by,
        key_due: removed.key_due,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removed_node_transmits_while_its_address_was_heard_lately() {
        let removed = RemovalRecord {
            name: "n4".into(),
            node_id: 4,
            addresses: vec!["10.0.0.4".into(), "fd00::4".into()],
            config_version: 7,
            removed: 1_700_000_000,
            removed_by: "n1".into(),
            certificate: String::new(),
            key_due: false,
        };
        let senders = |address: &str, seconds| Stranger {
            address: address.into(),
            packets: 5,
            silence: Some(prost_types::Duration { seconds, nanos: 0 }),
        };
        let lately = describe(removed.clone(), &[senders("fd00:0::4", 1), senders("10.0.0.4", 60)]);
        assert_eq!((lately.transmitting, lately.packets), (true, 10));
        assert!(!describe(removed.clone(), &[senders("10.0.0.4", 60)]).transmitting);
        assert_eq!(describe(removed, &[senders("10.0.0.9", 1)]).packets, 0);
    }
}
