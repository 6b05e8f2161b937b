//! `pvesm status`: the storages of this node, or those of all nodes, which are queried concurrently through the gateway.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::future::join_all;
use quorate_daemon::client::{DaemonChannel, daemon_channel, deadline};
use quorate_proto::guest::v1::{
    ListStoragesRequest, NodeStorages, Storage, storage_service_client::StorageServiceClient,
};
use quorate_types::NodeName;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::{error::Error, guests::Guests};

/// The time for the other nodes. It is above that for which a node waits for its storages.
const TIMEOUT: Duration = Duration::from_millis(900);

/// The state of the storages, by node.
pub(crate) async fn storage_status_by_node(
    guests: &Guests,
    all_nodes: bool,
) -> Result<Vec<NodeStorages>, Error> {
    let limit = Instant::now() + TIMEOUT;
    let config = guests.storages.storage_config().await?;
    let mut nodes = if all_nodes { guests.cluster_nodes().await? } else { Default::default() };
    nodes.insert(guests.node.clone(), true);
    let (gateway, config) = (&daemon_channel(&guests.root, "gatewayd"), &config);
    let report = |(node, is_online): (String, bool)| async move {
        let listed = match is_online {
            _ if node == guests.node => Ok(guests.storages.storages().await?),
            true => remote_storages(gateway, &node, limit).await,
            false => Err("it is offline".to_owned()),
        };
        let disabled =
            config.all().iter().filter(|entry| !entry.is_for(&node)).map(|entry| entry.name.clone());
        let (disabled, problem) = (disabled.collect(), listed.as_ref().err().cloned().unwrap_or_default());
        Ok::<_, Error>(NodeStorages { node, storages: listed.unwrap_or_default(), disabled, problem })
    };
    join_all(nodes.into_iter().map(report)).await.into_iter().collect()
}

async fn remote_storages(
    gateway: &DaemonChannel,
    node: &str,
    limit: Instant,
) -> Result<Vec<Storage>, String> {
    let node = node.parse::<NodeName>().map_err(|error| error.to_string())?;
    let mut client = StorageServiceClient::new(gateway.clone().at(&node));
    // Each gateway shortens the deadline, so it is longer than the wait here.
    match timeout_at(limit, client.list_storages(deadline(ListStoragesRequest::default(), 2 * TIMEOUT))).await
    {
        Ok(Ok(response)) => Ok(response.into_inner().storages),
        Ok(Err(status)) => Err(status.message().to_owned()),
        Err(_) => Err(format!("it did not respond within {} ms", TIMEOUT.as_millis())),
    }
}

/// Probes this node's storages until `ended`, and passes the results on to the metrics and the usage reports.
pub(crate) async fn monitor(guests: Arc<Guests>, ended: CancellationToken) {
    let observe = |storages: &[Storage], has_volumes: &BTreeMap<String, bool>| {
        guests.metrics.set_storages(storages);
        guests.usage.set_storages(storages, has_volumes);
    };
    guests.storages.clone().monitor(observe, ended).await;
}
