//! The `node-rename` procedure. It runs on the node that is renamed.
//!
//! 1. Under the old name, with quorum: mark the new name, and move the guests and the references to it (`files.rs`). From here
//!    on no guest of the node can start.
//! 2. Write the new name to node.toml and the local corosync.conf, and restart all daemons. The ring knows a node only by its ID
//!    and addresses, so the node returns to it as before.
//! 3. Under the new name: write corosync.conf to the store, which revokes the old certificate; issue a new one; delete the old
//!    directory and the marker.
//!
//! The other members only see a new corosync.conf, so they may be offline.

mod checks;
mod files;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use prost_types::Any;
use quorate_client::{ConfigStore, ErrorKind};
use quorate_daemon::NodeConfig;
use quorate_pki::paths;
use quorate_proto::cluster::v1::{RenameNodeRequest, RenameNodeResponse, RenameResult};
use quorate_types::{NodeName, Reason};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::{POLL_INTERVAL, conf, identity, retry};
use crate::{
    LocalNode,
    corosync::{COROSYNC_CONF, CurrentConf},
    error::{Error, Result},
    lifecycle::{maintenance, remove::references},
    procedure::{CONF_LOCK, Context, Procedure, Runner, Store, pack},
    read_cache,
};

/// A longer wait for quorum is reported.
const QUIET_WAIT: Duration = Duration::from_secs(10);

/// The journaled state of a rename.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Rename {
    old: String,
    new: String,
    /// False on a standalone node.
    in_cluster: bool,
    /// The daemons that were running, and must be running again at the end.
    daemons: Vec<String>,
    stage: Stage,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Stage {
    Move,
    Switch,
    Publish,
}

/// `RenameNode`.
pub(super) async fn start(
    node: &Arc<LocalNode>,
    runner: &Runner,
    request: RenameNodeRequest,
    user: String,
) -> Result<RenameNodeResponse> {
    let new =
        request.name.parse::<NodeName>().map_err(|why| Error::invalid_field("name", why.to_string()))?;
    let new = new.to_string();
    let mut running = runner.running::<Rename>().into_iter();
    if let Some((procedure_id, rename)) = running.find(|(_, rename)| rename.new == new && !request.dry_run) {
        return Ok(RenameNodeResponse { procedure_id, steps: rename.steps(), warnings: Vec::new() });
    }
    runner.check_unlocked(CONF_LOCK)?;
    let (own, markers) = (node.name.to_string(), markers(&node.store).await?);
    let conf = node.cluster_conf().await;
    let is_member = |name: &str| conf.as_ref().is_some_and(|conf| conf.node_named(name).is_some());
    let begun = markers.iter().find(|(to, from)| **from == own && !is_member(to)).map(|(to, _)| to);
    let (old, stage, warnings) = match (markers.get(&new), begun) {
        (Some(old), _) if own == new && *old != new => (old.clone(), Stage::Switch, Vec::new()),
        // The last stage moves everything back.
        (_, Some(begun)) if own == new => (begun.clone(), Stage::Publish, Vec::new()),
        _ if own == new => return Ok(RenameNodeResponse::default()),
        (_, Some(begun)) if *begun != new => {
            let message = format!("cannot rename node '{own}' to '{new}': {}", unfinished(&own, begun));
            return Err(Error::precondition(Reason::NameDiffers, message));
        }
        (marked, _) => (own, Stage::Move, checks::run(node, &new, marked.map(String::as_str)).await?),
    };
    let in_cluster = node.local_conf().is_some();
    let rename = Rename { old, new, in_cluster, daemons: identity::running(node).await, stage };
    let mut response = RenameNodeResponse { procedure_id: String::new(), steps: rename.steps(), warnings };
    if !request.dry_run {
        response.procedure_id = runner.start(rename, node.clone(), user).await?;
    }
    Ok(response)
}

/// The unfinished renames in the cluster: the old name for each new one.
pub(crate) async fn markers(store: &ConfigStore) -> Result<BTreeMap<String, String>> {
    let mut markers = BTreeMap::new();
    for entry in read_cache::nodes(store).await? {
        let new = entry.path.rsplit('/').next().unwrap_or_default().to_owned();
        match read_cache::get(store, &paths::renaming(&new)).await {
            // `nodes/` may contain files.
            Err(error) if matches!(error.kind(), ErrorKind::NotADirectory | ErrorKind::IsADirectory) => {}
            file => markers.extend(file?.map(|file| (new, file.text().trim().to_owned()))),
        }
    }
    Ok(markers)
}

fn unfinished(old: &str, new: &str) -> String {
    format!(
        "its rename to '{new}' is incomplete; 'pvecm rename {new}' completes it, and 'pvecm rename {old}' undoes it"
    )
}

impl Procedure for Rename {
    const KIND: &'static str = "node-rename";
    type Env = Arc<LocalNode>;

    fn description(&self) -> String {
        format!("rename node {} to {}", self.old, self.new)
    }

    fn locks(&self) -> Vec<String> {
        vec![CONF_LOCK.to_owned()]
    }

    async fn run(mut self, node: Arc<LocalNode>, context: Context) -> Result<Any> {
        let config_version = self.advance(&node, &context).await.map_err(|error| {
            error.outcome(format!("the rename is incomplete; 'pvecm rename {}' completes it", self.new))
        })?;
        node.log(context.user(), &format!("node '{}' renamed to '{}'", self.old, self.new)).await;
        Ok(pack("RenameResult", &RenameResult { old_name: self.old, config_version }))
    }
}

impl Rename {
    fn steps(&self) -> Vec<String> {
        let remaining =
            [Stage::Move, Stage::Switch, Stage::Publish].into_iter().skip_while(|it| *it != self.stage);
        remaining.map(|stage| self.describe(stage)).collect()
    }

    fn describe(&self, stage: Stage) -> String {
        let Self { old, new, .. } = self;
        match stage {
            Stage::Move => format!("moving the guests and references of '{old}' to '{new}'"),
            Stage::Switch => format!("restarting this node's daemons as '{new}'"),
            Stage::Publish => format!("publishing the new name and certificate, and deleting nodes/{old}"),
        }
    }

    /// Runs the remaining stages and returns the resulting `config_version`.
    async fn advance(&mut self, node: &LocalNode, context: &Context) -> Result<u64> {
        let store = Store::from(node.store.clone()).as_user(context.user());
        if self.stage == Stage::Move {
            // Until the switch the node works under its old name, so a stale request is dropped.
            tokio::select! {
                ready = self.wait_for_store(node, context) => ready.and_then(|()| context.check_resumable())?,
                error = context.expired() => return Err(error),
            }
            context.step(self.describe(Stage::Move));
            // The address may come from resolving the name. This also proves that node.toml is writable.
            identity::set(node, &[("address", node.address.to_string())])?;
            retry(|| files::hand_over(node, &store, &self.old, &self.new)).await?;
            self.enter(Stage::Switch, context).await?;
        }
        if self.stage == Stage::Switch {
            self.switch(node)?;
            self.stage = Stage::Publish;
            context.save(&*self).await?;
        }
        if node.name.as_str() != self.new {
            // Otherwise clusterd would restart forever.
            if !NodeConfig::load(&node.root).is_ok_and(|config| config.name.as_str() == self.new) {
                let message = format!("node.toml is invalid or no longer has the name '{}'", self.new);
                return Err(Error::precondition(Reason::NameDiffers, message));
            }
            identity::restart_self(node).await?;
        }
        for daemon in &self.daemons {
            identity::restarted(node, daemon).await?;
        }
        self.wait_for_store(node, context).await?;
        context.step(self.describe(Stage::Publish));
        self.publish(node, &store, context).await
    }

    async fn enter(&mut self, stage: Stage, context: &Context) -> Result<()> {
        self.stage = stage;
        context.step(self.describe(stage));
        context.save(&*self).await
    }

    /// Has no time limit, since a cluster may lack quorum for long, but can be cancelled.
    async fn wait_for_store(&self, node: &LocalNode, context: &Context) -> Result<()> {
        let mut report_at = Some(Instant::now() + QUIET_WAIT);
        loop {
            if report_at.take_if(|time| *time <= Instant::now()).is_some() {
                context.note("waiting for quorum; 'pvecm status' shows what is missing");
            }
            let is_ready = match self.in_cluster {
                true => conf::is_writable(node).await,
                false => node.store.is_writable().await,
            };
            if is_ready {
                return Ok(());
            }
            if context.is_cancelled() || self.in_cluster != node.local_conf().is_some() {
                return Err(Error::cancelled());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Changes the local files and has the other daemons restarted. Needs no other daemon: after a crash in here, none may work.
    fn switch(&self, node: &LocalNode) -> Result<()> {
        let renamed = match self.in_cluster {
            true => self.renamed(conf::local(node, "cannot rename this node")?.1, 0)?,
            false => None,
        };
        identity::set_name(node, &self.old, &self.new)?;
        if let Some((text, _)) = renamed {
            node.write_conf(&text)?;
        }
        identity::restart(node, &identity::OTHER_DAEMONS)
    }

    async fn publish(&self, node: &LocalNode, store: &Store, context: &Context) -> Result<u64> {
        let mut config_version = 0;
        if self.in_cluster {
            config_version = retry(|| self.publish_conf(node, store)).await?;
            retry(|| maintenance::refresh(node)).await?;
        } else {
            node.reset_identity()?;
        }
        retry(|| files::clean_up(node, store, &self.old, &self.new)).await?;
        for path in retry(|| references::named_in(&node.store, &self.old)).await? {
            // The HA manager forgets the old name by itself.
            if path != quorate_formats::paths::HA_MANAGER_STATUS {
                context.warn(format!("{path} still mentions '{}'; review it", self.old));
            }
        }
        context
            .note(format!("the host name is unchanged; to change it: hostnamectl set-hostname {}", self.new));
        Ok(config_version)
    }

    /// configd may have published the local file already, or another member may have changed the store's in the meantime.
    async fn publish_conf(&self, node: &LocalNode, store: &Store) -> Result<u64> {
        let current = store.conf().await?;
        let (file_version, found) = (current.file_version, current.conf.totem.config_version);
        let local = conf::local(node, "cannot publish the new name")?.1.conf.totem.config_version;
        let Some((text, version)) = self.renamed(current, local)? else { return Ok(found) };
        store.put(COROSYNC_CONF, text, file_version).await.map(|()| version)
    }

    /// The file with the new name and a higher version, at least `minimum`; `None` if it has the new name already.
    fn renamed(&self, mut current: CurrentConf, minimum: u64) -> Result<Option<(String, u64)>> {
        let Self { old, new, .. } = self;
        match (current.conf.node_named(old), current.conf.node_named(new)) {
            (None, Some(_)) => return Ok(None),
            (Some(_), None) => {}
            _ => {
                let message = format!("corosync.conf must list exactly one of the nodes '{old}' and '{new}'");
                return Err(Error::precondition(Reason::NodeNotListed, message));
            }
        }
        let version = current.next_version().max(minimum);
        let name = new.parse::<NodeName>().map_err(|why| Error::invalid_field("name", why.to_string()))?;
        let edited = current.tree.rename_node(old, &name);
        let edited = edited.and_then(|()| current.tree.set("totem.config_version", &version.to_string()));
        edited.map_err(Error::invalid_parameter)?;
        Ok(Some((current.tree.print(), version)))
    }
}
