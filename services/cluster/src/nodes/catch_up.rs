//! Fetches corosync.conf through a member's gateway when this node has missed a join, or a change of addresses, ports or encryption.
//!
//! No ring forms with such a node, so the config store cannot deliver the file. If it still reaches some members, its attempts
//! also disturb their ring.

use std::{convert::Infallible, sync::Arc, time::Duration};

use corosync_conf::{ClusterConf, Node, Totem};
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use quorate_client::{ConfigStore, Event};
use quorate_daemon::tick;
use quorate_proto::config::v1::get_status_response::State;
use tokio::{sync::watch, time::sleep};
use tonic_health::pb::health_check_response::ServingStatus;

use super::conf;
use crate::{LocalNode, corosync::COROSYNC_CONF, error::Result};

/// Interval of the local check while configd is not serving. The members are queried after two consecutive failures, so not
/// while a ring merely re-forms.
const INTERVAL: Duration = Duration::from_secs(1);
/// Upper bound of the interval, which grows while the node has no quorum.
const INTERVAL_MAX: Duration = Duration::from_secs(15);

/// Runs until the shutdown.
pub async fn run(node: Arc<LocalNode>) {
    let (health, mut serving) = watch::channel(false);
    let checks = async {
        let mut failures = 0_u32;
        loop {
            if failures == 0 {
                let _ = serving.wait_for(|is_serving| !*is_serving).await;
                tick(INTERVAL).await;
            } else {
                sleep(INTERVAL.saturating_mul(failures / 4 + 1).min(INTERVAL_MAX)).await;
            }
            failures = if is_cut_off(&node).await { failures.saturating_add(1) } else { 0 };
            if failures > 1
                && let Err(error) = fetch(&node).await
            {
                tracing::warn!(reason = error.message(), "cannot fetch a newer corosync.conf");
            }
        }
    };
    tokio::select! {
        () = checks => {}
        never = follow_health(&node, &health) => match never {},
        () = node.shutdown.cancelled() => {}
    }
}

/// Reports whether configd is serving, which it is only while its replica is in sync or standalone.
async fn follow_health(node: &LocalNode, serving: &watch::Sender<bool>) -> Infallible {
    let mut health = node.daemons.watch_health("configd", "");
    loop {
        let event = health.next().await;
        serving.send_replace(matches!(event, Event::Message(it) if it.status() == ServingStatus::Serving));
    }
}

async fn is_cut_off(node: &LocalNode) -> bool {
    node.root.corosync_conf().exists()
        && node
            .daemons
            .store_status()
            .await
            .is_ok_and(|store| matches!(store.state(), State::ReadOnly | State::Synchronising))
}

async fn fetch(node: &LocalNode) -> Result<()> {
    let what = "cannot catch up with a change of the ring";
    // An invalid file is reported elsewhere.
    let Ok((_, local)) = conf::local(node, what) else { return Ok(()) };
    let local = local.conf;
    let others = local.nodes.iter().filter(|other| other.name != node.name);
    let mut files: FuturesUnordered<_> = others.map(|other| stored_at(node, other)).collect();
    while let Some(file) = files.next().await {
        let Some((text, theirs)) = file else { continue };
        if has_missed_change(&local, &theirs, node.name.as_str()) {
            let _busy = node.begin(what).await?;
            tracing::warn!(
                config_version = theirs.totem.config_version,
                "the ring has changed: using a member's corosync.conf"
            );
            return conf::install_locally(node, &text, crate::NAME).await;
        }
    }
    Ok(())
}

/// The file in a member's config store, unless it is being rolled back there. Its local file might be an unfinished edit.
async fn stored_at(node: &LocalNode, member: &Node) -> Option<(String, ClusterConf)> {
    let store = ConfigStore::new(node.connect(member).await.ok()?);
    let text = store.get(COROSYNC_CONF).await.ok()??.text();
    let conf = ClusterConf::parse(&text).ok()?;
    let rollback = store.status().await.ok()?.conf_state.and_then(|state| state.rollback);
    rollback.is_none_or(|it| it.config_version != conf.totem.config_version).then_some((text, conf))
}

/// Whether `theirs` is newer, has the node `name` under the same ID, and changes how the nodes reach each other.
fn has_missed_change(local: &ClusterConf, theirs: &ClusterConf, name: &str) -> bool {
    let has_moved = |node: &Node| theirs.node(node.id).is_some_and(|new| new.addresses != node.addresses);
    let is_new = |node: &Node| local.node(node.id).is_none();
    let stays = |own: &Node| theirs.node_named(name).is_some_and(|new| new.id == own.id);
    let totem = |conf: &ClusterConf| Totem { config_version: 0, ..conf.totem.clone() };
    theirs.totem.config_version > local.totem.config_version
        && local.node_named(name).is_some_and(stays)
        && (local.nodes.iter().any(has_moved)
            || theirs.nodes.iter().any(is_new)
            || totem(local) != totem(theirs))
}
