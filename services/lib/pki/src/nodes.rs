//! Looks up the cluster's nodes and their gateways in the local replica, without involving clusterd.

use corosync_conf::ClusterConf;
use quorate_client::ConfigStore;
use quorate_daemon::Root;

use crate::paths;

/// The cluster's corosync.conf, or the local copy while configd is down. `None` if it is missing or invalid.
pub async fn cluster_conf(store: &ConfigStore, root: &Root) -> Option<ClusterConf> {
    ClusterConf::parse(&cluster_conf_text(store, root).await?).ok()
}

/// The text of [`cluster_conf`].
pub async fn cluster_conf_text(store: &ConfigStore, root: &Root) -> Option<String> {
    Some(match store.get("corosync.conf").await {
        Ok(file) => file?.text(),
        Err(_) => String::from_utf8_lossy(&std::fs::read(root.corosync_conf()).ok()?).into_owned(),
    })
}

/// The gateway address that a node has published; `None` also while configd is down.
pub async fn gateway_address(store: &ConfigStore, node: &str) -> Option<String> {
    let file = store.get(&paths::gateway(node)).await.ok()??;
    Some(file.text().trim().to_owned()).filter(|address| !address.is_empty())
}

/// The certificate that a node has published, in PEM; `None` also while configd is down.
pub async fn certificate(store: &ConfigStore, node: &str) -> Option<String> {
    Some(store.get(&paths::certificate(node)).await.ok()??.text())
}
