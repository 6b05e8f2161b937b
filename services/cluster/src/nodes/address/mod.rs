//! The `address-change` procedure: gives nodes new link addresses without needing a ring, and moves this node's gateway.
//!
//! 1. Collect corosync.conf from the members (`survey.rs`), derive the next one (`plan.rs`) and send it to them. A repetition
//!    finds the new addresses in the newest copy and only completes the distribution.
//! 2. If the nodes that have it are enough for quorum, wait until they form a ring and the store has the file.
//! 3. Write the gateway's address to node.toml, and restart the daemons that use it.

mod plan;
mod survey;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use prost_types::Any;
use quorate_daemon::{NodeConfig, client::deadline};
use quorate_proto::{
    cluster::v1::{AddressChangeResult, ChangeAddressRequest, ChangeAddressResponse, NodeAddress},
    migration::v1::{ListRequest, Migration, migration_service_client::MigrationServiceClient},
};
use quorate_types::Reason;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tonic::Code;

use self::{plan::Move, survey::Survey};
use super::{STEP_TIMEOUT, conf, identity, retry};
use crate::{
    LocalNode,
    checks::Checks,
    daemons::READ,
    error::{Error, Result},
    lifecycle::{address::is_local, maintenance, online},
    procedure::{CONF_LOCK, Context, Failure, Procedure, Runner, Store, pack},
};

const WHAT: &str = "cannot change the address";

/// The journaled state of an address change.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct AddressChange {
    /// Sorted; empty if only the gateway moves.
    moves: Vec<Move>,
    old_gateway: IpAddr,
    new_gateway: IpAddr,
    /// The nodes that responded to the validation, and later those that received the file.
    reached: BTreeSet<String>,
    unreachable: Vec<String>,
    config_version: u64,
    /// Why the ring did not form. The gateway moves nevertheless, so that the node can be reached.
    failure: Option<Failure>,
    stage: Stage,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Stage {
    Distribute,
    Confirm,
    Gateway,
    Publish,
}

/// `ChangeAddress`.
pub(super) async fn start(
    node: &Arc<LocalNode>,
    runner: &Runner,
    request: ChangeAddressRequest,
    user: String,
) -> Result<ChangeAddressResponse> {
    let (moves, gateway) = parse(node, &request).map_err(Error::invalid_parameters)?;
    let is_same =
        |change: &AddressChange| change.moves == moves && gateway.is_none_or(|ip| ip == change.new_gateway);
    let mut running = runner.running::<AddressChange>().into_iter();
    if let Some((procedure_id, change)) = running.find(|(_, change)| is_same(change) && !request.dry_run) {
        return Ok(ChangeAddressResponse { procedure_id, steps: change.steps(), warnings: Vec::new() });
    }
    runner.check_unlocked(CONF_LOCK)?;
    let (change, warnings) = validate(node, moves, gateway).await?;
    let mut response = ChangeAddressResponse { procedure_id: String::new(), steps: change.steps(), warnings };
    if !request.dry_run {
        // The procedure reports the nodes that are still unreachable.
        response.warnings.clear();
        response.procedure_id = runner.start(change, node.clone(), user).await?;
    }
    Ok(response)
}

fn parse(
    node: &LocalNode,
    request: &ChangeAddressRequest,
) -> Result<(Vec<Move>, Option<IpAddr>), Vec<String>> {
    let (mut moves, mut problems) = (Vec::<Move>::new(), Vec::new());
    let ip = |text: &str| {
        text.parse::<IpAddr>().map_err(|_| match quorate_daemon::scoped::ip_of(text) {
            Some(ip) => format!("'{text}': an address change takes no zone; specify {ip}"),
            None => format!("'{text}' is not an IP address"),
        })
    };
    for NodeAddress { node: name, link, address } in &request.addresses {
        let name = if name.is_empty() { node.name.to_string() } else { name.clone() };
        match (u8::try_from(*link), ip(address)) {
            (_, Err(problem)) => problems.push(format!("{name}: {problem}")),
            (Err(_), _) => problems.push(format!("{name}: link {link} does not exist")),
            (Ok(link), _) if moves.iter().any(|one| one.node == name && one.link == link) => {
                problems.push(format!("{name}: link {link} is given twice"));
            }
            (Ok(link), Ok(address)) => moves.push(Move { node: name, link, address }),
        }
    }
    // A node's only address, given without a position, is that of the first link, whatever its number.
    let conf = conf::local(node, WHAT).map(|(_, current)| current.conf.links());
    if let Some(&first) = conf.unwrap_or_default().first().filter(|_| moves.iter().all(|one| one.link == 0)) {
        moves.iter_mut().for_each(|one| one.link = first);
    }
    moves.sort();
    let gateway = Some(request.gateway_address.as_str()).filter(|text| !text.is_empty()).map(ip).transpose();
    let gateway = gateway.unwrap_or_else(|problem| {
        problems.push(format!("gateway: {problem}"));
        None
    });
    if problems.is_empty() && moves.is_empty() && gateway.is_none() {
        problems.push("addresses: at least one is required".to_owned());
    }
    if problems.is_empty() { Ok((moves, gateway)) } else { Err(problems) }
}

async fn validate(
    node: &LocalNode,
    moves: Vec<Move>,
    gateway: Option<IpAddr>,
) -> Result<(AddressChange, Vec<String>)> {
    let mut change = AddressChange {
        moves,
        old_gateway: node.address,
        new_gateway: gateway.unwrap_or(node.address),
        reached: BTreeSet::new(),
        unreachable: Vec::new(),
        config_version: 0,
        failure: None,
        stage: Stage::Distribute,
    };
    let mut warnings = Vec::new();
    if let ([only], None, None) = (&change.moves[..], gateway, node.local_conf())
        && only.node == node.name.as_str()
        && only.link == 0
    {
        // A standalone node has only its gateway.
        change.new_gateway = only.address;
        change.moves.clear();
    }
    if !change.moves.is_empty() {
        let before = conf::local(node, WHAT)?.1.conf;
        let survey = Survey::take(node, &change.moves, WHAT).await?;
        let (_, after) = plan::target(&survey.copies, &change.moves).map_err(Error::invalid_parameters)?;
        conf::check(node, &before, &after, WHAT)?;
        if let (None, Some(own)) = (gateway, before.node_named(node.name.as_str())) {
            let is_gone = node.address.is_unspecified() || is_local(node.address).is_err();
            change.new_gateway = plan::gateway(node.address, is_gone, own, &change.moves);
        }
        change.reached = survey.reached();
        warnings.extend(survey.unreachable.iter().map(|(name, why)| change.warning(name, why)));
    }
    let mut checks = Checks::default();
    conf::require_local(change.new_gateway, &mut checks);
    // Without the old address or without quorum a migration cannot finish, and must not block the repair.
    if change.new_gateway != change.old_gateway
        && is_local(node.address).is_ok()
        && conf::is_writable(node).await
    {
        let mut migrationd = MigrationServiceClient::new(node.daemons.channel("migrationd"));
        // A migrationd that does not respond has nothing to abort.
        if let Ok(running) = migrationd.list(deadline(ListRequest {}, READ)).await {
            check_migrations(node.name.as_str(), &running.into_inner().migrations, &mut checks);
        }
    }
    checks.finish(WHAT).map(|()| (change, warnings))
}

/// Moving the gateway restarts migrationd, which would abort the migrations from and to the node `name`.
fn check_migrations(name: &str, running: &[Migration], checks: &mut Checks) {
    for Migration { vmid, source, target, .. } in
        running.iter().filter(|it| it.source == name || it.target == name)
    {
        let why = format!(
            "guest {vmid} is migrating from {source} to {target}, which the change would abort; wait for it, or cancel it"
        );
        checks.fail(Reason::MigrationRunning, vmid, why);
    }
}

impl Procedure for AddressChange {
    const KIND: &'static str = "address-change";
    type Env = Arc<LocalNode>;

    fn description(&self) -> String {
        let gateway =
            (self.new_gateway != self.old_gateway).then(|| format!("the gateway to {}", self.new_gateway));
        let parts: Vec<String> = self.moves.iter().map(Move::to_string).chain(gateway).collect();
        format!("move {}", if parts.is_empty() { "nothing".to_owned() } else { parts.join(", ") })
    }

    fn locks(&self) -> Vec<String> {
        vec![CONF_LOCK.to_owned()]
    }

    async fn run(mut self, node: Arc<LocalNode>, context: Context) -> Result<Any> {
        if self.stage == Stage::Distribute {
            context.check_resumable()?;
            self.distribute(&node, &context).await?;
            self.enter(Stage::Confirm, &context).await?;
        }
        if self.stage == Stage::Confirm {
            match self.confirm(&node, &context).await {
                Err(error) if error.is(Reason::ConfReplaced) => return Err(error),
                result => self.failure = result.err().map(Into::into),
            }
            self.enter(Stage::Gateway, &context).await?;
        }
        if self.new_gateway != self.old_gateway {
            self.move_gateway(&node, &context).await?;
        }
        if let Some(failure) = self.failure {
            return Err(failure.into());
        }
        node.log(context.user(), &format!("address change: {}", self.description())).await;
        let result = AddressChangeResult {
            config_version: node
                .cluster_conf()
                .await
                .map_or(0, |conf| conf.totem.config_version)
                .max(self.config_version),
            gateway_address: node.gateway(),
            unreachable_nodes: self.unreachable,
        };
        Ok(pack("AddressChangeResult", &result))
    }
}

impl AddressChange {
    fn steps(&self) -> Vec<String> {
        let conf = (!self.moves.is_empty()).then(|| self.conf_step());
        conf.into_iter().chain((self.new_gateway != self.old_gateway).then(|| self.gateway_step())).collect()
    }

    fn conf_step(&self) -> String {
        let moves: Vec<String> = self.moves.iter().map(Move::to_string).collect();
        let nodes: Vec<&str> = self.reached.iter().map(String::as_str).collect();
        format!("writing corosync.conf on {}: {}", nodes.join(", "), moves.join(", "))
    }

    fn gateway_step(&self) -> String {
        format!("restarting this node's gateway at {}", self.new_gateway)
    }

    /// The command that makes the same change on any node.
    fn command(&self) -> String {
        let mut by_node: BTreeMap<&str, Vec<String>> = BTreeMap::new();
        for Move { node, link, address } in &self.moves {
            let addresses = by_node.entry(node).or_default();
            addresses.resize((*link).into(), String::new());
            addresses.push(address.to_string());
        }
        let words: Vec<String> =
            by_node.iter().map(|(node, all)| format!("{node}={}", all.join(","))).collect();
        format!("pvecm readdress {}", words.join(" "))
    }

    fn warning(&self, name: &str, why: &str) -> String {
        format!(
            "node '{name}' did not receive the change ({why}); if it stays out of the ring, run '{}' on it",
            self.command()
        )
    }

    async fn enter(&mut self, stage: Stage, context: &Context) -> Result<()> {
        self.stage = stage;
        context.save(&*self).await
    }

    async fn distribute(&mut self, node: &LocalNode, context: &Context) -> Result<()> {
        if self.moves.is_empty() {
            return Ok(());
        }
        context.step(self.conf_step());
        // A member that responded to the validation may be restarting.
        let patience = Instant::now() + STEP_TIMEOUT / 2;
        let (survey, config_version) = retry(|| async {
            if context.is_cancelled() {
                return Ok(Err(Error::cancelled()));
            }
            let survey = Survey::take(node, &self.moves, WHAT).await?;
            if Instant::now() < patience && !self.reached.is_subset(&survey.reached()) {
                return Err(Error::without_reason(Code::Unavailable, "a member stopped responding"));
            }
            let (text, conf) =
                plan::target(&survey.copies, &self.moves).map_err(Error::invalid_parameters)?;
            survey.distribute(node, &text, &conf, context.user()).await?;
            Ok(Ok((survey, conf.totem.config_version)))
        })
        .await
        .flatten()
        .map_err(|error| {
            error.outcome("some nodes may have the new file; repeating the command completes the change")
        })?;
        survey.unreachable.iter().for_each(|(name, why)| context.warn(self.warning(name, why)));
        (self.reached, self.config_version) = (survey.reached(), config_version);
        self.unreachable = survey.unreachable.into_keys().collect();
        Ok(())
    }

    async fn confirm(&self, node: &LocalNode, context: &Context) -> Result<()> {
        if self.moves.is_empty() {
            return Ok(());
        }
        let conf = conf::local(node, WHAT)?.1.conf;
        let reached = conf.nodes.iter().filter(|member| self.reached.contains(member.name.as_str()));
        let votes: u32 = reached.map(|member| member.votes).sum();
        if !self.unreachable.is_empty()
            && votes <= conf.expected_votes() / 2
            && !conf::is_writable(node).await
        {
            let message = format!(
                "this node has the new corosync.conf, but there is no quorum without {}; run '{}' there to complete the change",
                self.unreachable.join(", "),
                self.command()
            );
            return Err(Error::precondition(Reason::NodeUnreachable, message));
        }
        context.step("waiting for the ring");
        retry(|| self.check_ring(node)).await.map_err(|error| match error.is(Reason::ConfReplaced) {
            true => error,
            false => {
                let message = format!(
                    "the nodes have the new corosync.conf, but no quorate ring has formed with it: {}; check the addresses, \
                     routes and firewalls (pvecm netcheck), and repeat the command",
                    error.message()
                );
                Error::new(Code::DeadlineExceeded, Reason::RingTimeout, message)
            }
        })
    }

    /// The ring must use the new file before the read, which then proves that the token passes with it.
    async fn check_ring(&self, node: &LocalNode) -> Result<()> {
        let waiting = |why: String| Err(Error::without_reason(Code::Unavailable, why));
        let in_use = node.daemons.ring_status().await?.config_version;
        let stored = Store::from(node.store.clone()).conf().await?.conf;
        let version = stored.totem.config_version;
        if version >= self.config_version && !self.moves.iter().all(|one| one.is_in(&stored)) {
            let message = format!(
                "corosync.conf with the new address was replaced by config_version {version}; 'pvecm log' shows why"
            );
            return Err(Error::precondition(Reason::ConfReplaced, message));
        }
        if version < self.config_version || in_use != version {
            return waiting(format!("the ring uses config_version {in_use}, the config store has {version}"));
        }
        let online = online(&node.daemons.quorum_status().await?);
        let expected = stored.nodes.iter().filter(|member| self.reached.contains(member.name.as_str()));
        let missing: Vec<&str> = expected
            .filter(|member| !online.contains(&member.id.get()))
            .map(|member| member.name.as_str())
            .collect();
        if missing.is_empty() { Ok(()) } else { waiting(format!("missing: {}", missing.join(", "))) }
    }

    async fn move_gateway(&mut self, node: &LocalNode, context: &Context) -> Result<()> {
        if self.stage == Stage::Gateway {
            context.step(self.gateway_step());
            let mut settings = vec![("address", self.new_gateway.to_string())];
            let metrics = NodeConfig::load(&node.root).ok().and_then(|config| config.metrics_listen);
            if let Some(listen) = metrics.filter(|listen| listen.ip() == self.old_gateway) {
                settings
                    .push(("metrics_listen", SocketAddr::new(self.new_gateway, listen.port()).to_string()));
            }
            identity::set(node, &settings)?;
            identity::restart(node, &["filterd", "migrationd", "gatewayd"])?;
            self.enter(Stage::Publish, context).await?;
        }
        let configured = NodeConfig::load(&node.root).ok().and_then(|config| config.address);
        if node.address != self.new_gateway && configured == Some(self.new_gateway) {
            identity::restart_self(node).await?;
        }
        identity::restarted(node, "gatewayd").await?;
        if node.local_conf().is_none() {
            node.reset_identity()
        } else if conf::is_writable(node).await {
            retry(|| maintenance::refresh(node)).await
        } else {
            context.note("the new gateway address and certificate are published once this node has quorum");
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_migration_from_or_to_this_node_blocks_the_move_of_its_gateway() {
        let running =
            [Migration { vmid: 100, source: "n1".into(), target: "n2".into(), ..Migration::default() }];
        let is_blocked = |name| {
            let mut checks = Checks::default();
            check_migrations(name, &running, &mut checks);
            checks.has(Reason::MigrationRunning)
        };
        assert_eq!(["n1", "n2", "n3"].map(is_blocked), [true, true, false]);
    }
}
