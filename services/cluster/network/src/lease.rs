//! Lengthens the HA leases for a trial, so that no guest is suspended or taken over before the rollback.
//!
//! All members do so: the trial may cost them quorum, or leave one of them outside the next ring. A longer lease, unlike an
//! exemption, still expires if its node dies.

use std::{collections::BTreeSet, fs, io::ErrorKind, time::Duration};

use clusterd_base::{
    NodeAccess,
    error::{Error, Result},
};
use futures_util::future::join_all;
use quorate_daemon::{clock::since_boot, lease_extension};
use quorate_formats::ha::{local_lease::LocalLease, resources};
use quorate_proto::cluster::v1::{ExtendLeaseRequest, network_service_client::NetworkServiceClient};
use tonic::Code;

use super::{needs, not_ready};

/// How long had may take to renew.
const TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Extends this node's lease for a trial on the node `name`, and waits until the guards have it.
pub(super) async fn extend(node: &NodeAccess, name: &str) -> Result<()> {
    let start = since_boot();
    lease_extension::request(&node.root, name).map_err(Error::from_io)?;
    while since_boot() < start + TIMEOUT {
        let lease = match fs::read_to_string(node.root.run_dir().join(LocalLease::FILE)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            text => LocalLease::parse(&text.map_err(Error::from_io)?),
        };
        // A node that has already lost its lease must be able to repair its network.
        let is_needless = lease.guarded.is_subset(&lease.exempt) || lease.left(since_boot()).is_zero();
        if is_needless || lease.until + TIMEOUT / 2 >= start + lease_extension::LENGTH {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let message = "had has not extended the lease of the HA guests, which it never does for a minority under an override; see 'ha-manager status', or disarm HA";
    Err(Error::without_reason(Code::FailedPrecondition, message))
}

/// Runs `step`, and lists the `peers` before and after it, since a ring that is forming at either time lacks some.
pub(super) async fn peers_around<T, F: Future<Output = Result<Vec<String>>>>(
    peers: impl Fn() -> F,
    step: impl Future<Output = Result<T>>,
) -> Result<(Vec<String>, T)> {
    let mut all = BTreeSet::from_iter(peers().await?);
    let result = step.await?;
    all.extend(peers().await?);
    Ok((all.into_iter().collect(), result))
}

/// Extends the leases of this node and its `peers`. With HA resources, none may fail.
pub(super) async fn extend_all(node: &NodeAccess, peers: Vec<String>) -> Result<()> {
    let (own, failures) = tokio::join!(extend(node, node.name.as_str()), call_peers(node, peers, false));
    own.map_err(not_ready)?;
    if failures.is_empty()
        || node.store.get(resources::PATH).await?.is_none_or(|file| file.text().trim().is_empty())
    {
        return Ok(());
    }
    let failures = failures.join("; ");
    Err(not_ready(format!(
        "{failures}; the trial could restart its HA guests, so repair, upgrade or shut down that node"
    )))
}

/// Withdraws the extension on all nodes. This is safe without quorum, because a lease stays long until its next renewal. A
/// request that cannot be withdrawn expires by itself.
pub(super) async fn release_all(node: &NodeAccess) {
    let own = lease_extension::withdraw(&node.root, node.name.as_str()).err().map(|error| error.to_string());
    let peers = needs::known_peers(node).await.unwrap_or_default();
    for failure in call_peers(node, peers, true).await.into_iter().chain(own) {
        tracing::debug!(failure, "a lease stays extended");
    }
}

/// Has the `peers` extend or release their leases, and returns their failures.
async fn call_peers(node: &NodeAccess, peers: Vec<String>, release: bool) -> Vec<String> {
    let call = |name: String| async move {
        let request = ExtendLeaseRequest { node: node.name.to_string(), release };
        let call = async {
            Ok::<_, Error>(NetworkServiceClient::new(node.peer(&name).await?).extend_lease(request).await?)
        };
        let cause =
            match tokio::time::timeout(if release { TIMEOUT / 4 } else { TIMEOUT * 3 / 2 }, call).await {
                Ok(Ok(_)) => return None,
                Ok(Err(error)) => error.message().to_owned(),
                Err(_) => "it does not respond".to_owned(),
            };
        Some(format!("node '{name}' has not changed its HA lease: {cause}"))
    };
    join_all(peers.into_iter().map(call)).await.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use std::{cell::Cell, future::ready};

    use super::*;

    /// The peers to call if quorumd reports these before and after the first probes. `None` is its failure.
    async fn called(before: Option<&str>, after: Option<&str>) -> Option<String> {
        let ring = Cell::new(before);
        let peers = || {
            let names = ring.get().map(|names| names.split_whitespace().map(str::to_owned).collect());
            ready(names.ok_or_else(|| not_ready("its peers are unknown")))
        };
        let probes = async {
            ring.set(after);
            Ok(())
        };
        Some(peers_around(peers, probes).await.ok()?.0.join(" "))
    }

    #[tokio::test]
    async fn no_peer_is_missed_if_the_ring_changes_or_quorumd_fails_during_the_first_probes() {
        for (before, after) in [("hp2 hp3", ""), ("hp3", "hp2 hp3"), ("hp3", "hp2")] {
            assert_eq!(called(Some(before), Some(after)).await.as_deref(), Some("hp2 hp3"));
        }
        assert_eq!(called(Some("hp2"), None).await, None);
        assert_eq!(called(None, Some("hp2")).await, None);
    }
}
