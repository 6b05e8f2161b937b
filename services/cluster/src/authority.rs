//! Replaces a lost cluster CA, and waits for the members to switch to the new one.

use std::time::{Duration, SystemTime};

use clusterd_certificates::authority::{Problem, published};
pub(crate) use clusterd_certificates::authority::{load, own_published};
use quorate_client::Transaction;
use quorate_pki::{
    ca::{self, ClusterCa},
    paths::{CA_CERTIFICATE, CA_KEY},
    token::TOKEN_DIRECTORY,
};
use tokio::time::{Instant, sleep};

use crate::{LocalNode, corosync, error::Result, lifecycle::online};

/// Time for the other nodes to switch to a new CA.
const PEER_TIMEOUT: Duration = Duration::from_secs(3);

/// Restores a deleted CA certificate from this node's copy. If the key is gone too, `force` creates a new CA.
/// Returns whether it did.
pub(crate) async fn recover(node: &LocalNode, force: bool) -> Result<bool> {
    let Some(trusted) = node.identity.current().ca().cloned() else { return Ok(false) };
    if node.store.get(CA_CERTIFICATE).await?.is_some() {
        return Ok(false);
    }
    let mut transaction = Transaction::default();
    if let Some(key) = node.store.get(CA_KEY).await? {
        let pem = ca::to_pem("CERTIFICATE", &trusted);
        ClusterCa::from_pem(&pem, &key.text()).map_err(|_| Problem::Damaged)?;
        transaction.check(CA_KEY, key.version);
        transaction.put(CA_CERTIFICATE, pem, Some(0));
        node.store.transact(transaction).await?;
        return Ok(false);
    }
    if !force {
        return Ok(false);
    }
    let conf = corosync::read(node, "cannot create a CA").await?.conf;
    let ca = ClusterCa::successor(&conf.totem.cluster_name, &trusted, SystemTime::now())?;
    node.store.ensure_dir("priv").await?;
    // Join tokens pin the old CA.
    for token in node.store.list(TOKEN_DIRECTORY).await? {
        node.store.delete(&token.path, None).await?;
    }
    transaction.put(CA_KEY, ca.key_pem(), Some(0));
    transaction.put(CA_CERTIFICATE, ca.certificate_pem().to_owned(), Some(0));
    match node.store.transact(transaction).await {
        Ok(_) => node.log("root@pam", "the cluster has a new CA; all join tokens were revoked").await,
        Err(error) => {
            // The command may run on all nodes at once.
            return node
                .store
                .get_linearizable(CA_CERTIFICATE)
                .await?
                .map(|_| false)
                .ok_or_else(|| error.into());
        }
    }
    Ok(true)
}

/// Waits briefly for the online nodes, and returns all nodes that have no certificate of the current CA.
pub(crate) async fn pending_nodes(node: &LocalNode) -> Result<Vec<String>> {
    let (authority, deadline) = (load(node).await??, Instant::now() + PEER_TIMEOUT);
    let members = node.cluster_conf().await.map(|conf| conf.nodes).unwrap_or_default();
    let online = online(&node.daemons.quorum_status().await?);
    loop {
        let (mut pending, mut is_awaited) = (Vec::new(), false);
        for member in &members {
            if published(node, member.name.as_str(), &authority.certificate).await?.is_none() {
                pending.push(member.name.to_string());
                is_awaited |= online.contains(&member.id.get());
            }
        }
        if !is_awaited || deadline < Instant::now() {
            return Ok(pending);
        }
        sleep(node.timeouts.pause).await;
    }
}
