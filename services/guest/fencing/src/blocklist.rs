//! Ends the Ceph blocklist entries of takeovers once their clients are gone.
//!
//! An entry lasts for years, and only the host with the client's address can tell that the client no longer exists. So a takeover
//! records each entry in the config store, and that host's guestd releases it after a reboot. An entry without a record stays, which is harmless.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use guestd_registry::{Error, Registry, error::VolumeError};
use quorate_daemon::{NodeConfig, clock, telemetry::chain, tick};
use quorate_formats::guest::VolumeId;
use quorate_state::Format;
use quorate_types::Vmid;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use crate::Fencing;

const CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// A blocklisted client.
#[derive(Debug, Serialize, Deserialize)]
struct Record {
    vmid: u32,
    /// The disk that it had open.
    volume: String,
    /// As Ceph prints it: `[TYPE:]IP:PORT/NONCE`.
    address: String,
    /// When it was blocklisted, in Unix seconds.
    time: u64,
}

/// The records are below the state of the jobs, so that a change is not attributed to a user and no config backup contains them.
fn directory() -> String {
    format!("{}/blocklist", quorate_formats::jobs::record::DIRECTORY)
}

/// Records the clients that a guest's takeover has blocklisted, each with its disk.
pub(crate) async fn record(registry: &Registry, vmid: Vmid, fenced: Vec<(VolumeId, String)>) {
    for (volume, address) in fenced {
        let path = format!("{}/{vmid}-{}", directory(), address.rsplit('/').next().unwrap_or_default());
        let record = Record { vmid: vmid.get(), volume: volume.to_string(), address, time: clock::now() };
        let text = serde_json::json!(Format::V1.marked(&record)).to_string();
        let write = async {
            registry.store.ensure_dir(&directory()).await?;
            registry.store.put(&path, text, None).await
        };
        if let Err(error) = write.await {
            tracing::warn!(vmid = vmid.get(), address = record.address, %error, "cannot record a blocklist entry, so it stays");
        }
    }
}

/// Releases the entries of this host's former clients, until shutdown.
pub(crate) async fn release_entries(fencing: Arc<Fencing>, node: NodeConfig, shutdown: CancellationToken) {
    let work = async {
        loop {
            let booted = clock::since_epoch().saturating_sub(clock::since_boot()).as_secs();
            for name in fencing.registry.store.names(&directory()).await.unwrap_or_default() {
                if let Err(error) =
                    release(&fencing.registry, &node, booted, &format!("{}/{name}", directory())).await
                {
                    tracing::debug!(
                        name,
                        error = chain(&error),
                        "cannot release a blocklist entry; will retry"
                    );
                }
            }
            tick(CHECK_INTERVAL).await;
        }
    };
    shutdown.run_until_cancelled(work).await;
}

/// Releases an entry if this host has booted since it was made, because only a boot ends every program that can be the client.
/// `booted` is a Unix time. The clocks of two nodes can differ, so the
/// guest's process and its mappings must be gone too.
async fn release(registry: &Registry, node: &NodeConfig, booted: u64, path: &str) -> Result<(), Error> {
    let Some(file) = registry.store.get(path).await? else { return Ok(()) };
    let Ok(Record { vmid, volume, address, time }) = Format::V1.parse(path, &file.content) else {
        return Ok(());
    };
    let (Ok(vmid), Ok(volume)) = (Vmid::try_from(vmid), volume.parse::<VolumeId>()) else { return Ok(()) };
    let is_own = socket_of(&address).is_some_and(|socket| node.has_address(&socket.ip().to_string()));
    if !is_own || booted <= time || registry.vmids_with_process().contains(&vmid) {
        return Ok(());
    }
    let released =
        registry.storages.with_plugin(&volume, move |plugin, volume| plugin.release_writer(volume, &address));
    match released.await {
        Ok(true) | Err(VolumeError::StorageUnknown(_)) => {
            _ = registry.store.delete(path, Some(file.version)).await?
        }
        Ok(false) => {}
        Err(error) => return Err(error.into()),
    }
    Ok(())
}

fn socket_of(address: &str) -> Option<SocketAddr> {
    let (socket, _) = address.rsplit_once('/')?;
    socket.parse().ok().or_else(|| socket.split_once(':')?.1.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{FakeStore, fencing};

    #[tokio::test]
    async fn only_the_host_of_a_client_releases_its_entry_and_only_after_a_reboot() {
        let configd = FakeStore::default();
        let (_root, fencing) = fencing("hp1", &configd);
        let fenced = vec![("ceph:vm-100-disk-0".parse().unwrap(), "127.0.0.9:0/7".to_owned())];
        record(&fencing.registry, Vmid::try_from(100).unwrap(), fenced).await;
        let path = format!("{}/100-7", directory());
        let json = |text: &str| serde_json::from_str::<serde_json::Value>(text).unwrap();
        let stored = fencing.registry.store.get(&path).await.unwrap().unwrap().text();
        let (mut stored, fixture) = (json(&stored), include_str!("../tests/data/blocklisted-client-v1.json"));
        assert!(std::mem::replace(&mut stored["time"], 1000.into()).as_u64() > Some(1000));
        assert_eq!(stored, json(fixture));

        configd.put(&path, fixture);
        for (address, booted, stays) in
            [("127.0.0.8", 1001, true), ("127.0.0.9", 999, true), ("127.0.0.9", 1001, false)]
        {
            let node =
                NodeConfig { address: address.parse().ok(), ..NodeConfig::named("hp1".parse().unwrap()) };
            release(&fencing.registry, &node, booted, &path).await.unwrap();
            assert_eq!(fencing.registry.store.get(&path).await.unwrap().is_some(), stays, "{address}");
        }
    }

    #[test]
    fn an_address_may_name_its_protocol() {
        for (address, ip) in [
            ("192.0.2.1:0/7", "192.0.2.1"),
            ("v1:192.0.2.1:0/7", "192.0.2.1"),
            ("v2:[fd00::1]:0/7", "fd00::1"),
        ] {
            assert_eq!(socket_of(address).unwrap().ip().to_string(), ip);
        }
    }
}
