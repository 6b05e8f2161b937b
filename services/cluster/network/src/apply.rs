//! The procedure of one trial. It only decides: without its verdict, the [trial's process](super::trial) rolls back.

use std::{
    collections::BTreeSet,
    time::{Duration, SystemTime},
};

use clusterd_base::{
    error::{Error, Result},
    procedure::{CONF_LOCK, Context, Level, Procedure, pack},
};
use network_core::{PATH, PENDING_PATH};
use prost_types::Any;
use quorate_daemon::{
    clock::since_boot,
    network_interlock::{Side, announce},
};
use quorate_proto::cluster::v1::{NetworkApplyResult, NetworkTrial};
use quorate_types::Reason;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::Code;

use super::{
    Network,
    kernel::Snapshot,
    lease, needs, not_ready, outage,
    pending::{self, Configs},
    probes::Baseline,
    risks::Acceptance,
    running::{self, Running},
    shares,
    trial::{Outcome, Plan, Trial, Verdict, WINDOW},
};

pub(super) const LOCK: &str = "network";
pub(super) const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The limit for the last check of the guests, which uses up the extended leases.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a node may take to rejoin after a rollback.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);
/// How many unreachable targets a message names.
const NAMES_MAX: usize = 8;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Apply {
    pub(super) old: String,
    pub(super) new: String,
    pub(super) require_confirmation: bool,
    /// The guests for which the caller has accepted a network interruption.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) accepted_guests: BTreeSet<u32>,
}

/// A trial's status, as the API reports it.
#[derive(Debug, Clone, Default)]
pub(super) struct Progress {
    pub(super) id: String,
    pub(super) awaits_confirmation: bool,
    pub(super) confirmed: CancellationToken,
    /// The time since the boot at which the trial is rolled back.
    deadline: Option<Duration>,
}

impl Progress {
    pub(super) fn new(id: &str) -> Self {
        Self { id: id.to_owned(), ..Self::default() }
    }

    pub(super) fn to_api(&self, node: &str) -> NetworkTrial {
        let remaining = self.deadline.map_or(WINDOW, |deadline| deadline.saturating_sub(since_boot()));
        NetworkTrial {
            node: node.to_owned(),
            procedure_id: self.id.clone(),
            awaits_confirmation: self.awaits_confirmation
                && !self.confirmed.is_cancelled()
                && !remaining.is_zero(),
            deadline: Some((SystemTime::now() + remaining).into()),
            remaining: remaining.try_into().ok(),
        }
    }
}

impl Procedure for Apply {
    const KIND: &'static str = "network-apply";
    const ROOT_ONLY: bool = false;
    type Env = Network;

    fn description(&self) -> String {
        "apply network changes".to_owned()
    }

    fn locks(&self) -> Vec<String> {
        vec![LOCK.to_owned(), CONF_LOCK.to_owned()]
    }

    async fn run(self, network: Network, context: Context) -> Result<Any> {
        let node = &network.node;
        let trial = Trial::new(&node.root, context.id());
        let outcome = if context.is_resumed() {
            self.recover(&network, &trial).await
        } else {
            let outcome = self.attempt(&network, &context, &trial).await;
            if outcome.is_err() {
                lease::release_all(node).await;
            }
            outcome?
        };
        trial.remove();
        outcome.warnings.iter().for_each(|warning| context.warn(warning));
        let name = node.name.as_str();
        let Some(cause) = outcome.failure else {
            let discarded = match pending::holds(&node.root, PENDING_PATH, &self.new) {
                Ok(true) => pending::discard(&node.root).map_err(|error| error.message().to_owned()),
                other => other.map(drop),
            };
            if let Err(cause) = discarded {
                context.warn(cause);
            }
            context.step(format!("saved {PATH}"));
            node.log(context.user(), &format!("changed the network of node '{name}'")).await;
            return Ok(pack("NetworkApplyResult", &NetworkApplyResult { nodes: vec![name.to_owned()] }));
        };
        let error = match outcome.rollback_failure {
            None => {
                let message = format!("the network change on node '{name}' was rolled back: {cause}");
                Error::new(Code::Aborted, Reason::NetworkRolledBack, message)
            }
            Some(failure) => {
                let message = format!(
                    "the network change on node '{name}' failed: {cause}; its rollback is incomplete: {failure}; {PATH} is unchanged, so a reboot restores the network"
                );
                Error::new(Code::Internal, Reason::NetworkRollbackFailed, message)
            }
        };
        node.log(context.user(), error.message()).await;
        Err(error.with("node", name))
    }
}

impl Apply {
    /// Runs the trial to its outcome. An error means that the network was not touched.
    async fn attempt(&self, network: &Network, context: &Context, trial: &Trial) -> Result<Outcome> {
        let node = &network.node;
        let _no_starts = tokio::select! {
            held = running::hold_starts(&node.root, context.id(), running::STARTS_TIMEOUT) => held?,
            () = context.cancelled() => return Err(Error::cancelled()),
        };
        let probe = async {
            context.step("probing the peers, storages and gateway");
            let kernel = Snapshot::take().await.map_err(not_ready)?;
            Ok((Baseline::take(node, &kernel).await?, kernel))
        };
        let (peers, (mut baseline, kernel)) = lease::peers_around(|| needs::known_peers(node), probe).await?;
        baseline.gaps.iter().for_each(|gap| context.warn(format!("the trial cannot check {gap}")));
        lease::extend_all(node, peers).await?;
        let [active, pending] = [&self.old, &self.new].map(|text| pending::parse(&node.root, text));
        let configs = Configs { active, pending, is_outdated: false };
        // A guest may have started since the request was checked.
        let check = async {
            let running = Running::list(node, &kernel).await?;
            Ok::<_, Error>((shares::risks(node, &configs, &kernel, &running).await?, running))
        };
        let (risks, running) = timeout(CHECK_TIMEOUT, check)
            .await
            .map_err(|_| not_ready("its guests could not be listed in time"))?
            .map_err(|error| not_ready(error.message()))?;
        let acceptance = Acceptance::Guests(self.accepted_guests.clone());
        if let Some(problem) = risks.objection(&acceptance) {
            return Err(not_ready(problem));
        }
        if !risks.involves_storage() {
            baseline.allow_reconnects();
        }
        context.check_not_cancelled()?;
        let deadline = since_boot() + WINDOW;
        *network.progress.lock() = Progress { deadline: Some(deadline), ..Progress::new(context.id()) };
        trial.create(&Plan { old: self.old.clone(), new: self.new.clone(), deadline }).map_err(not_ready)?;
        context.step(format!("activating the changes for a trial of up to {} s", WINDOW.as_secs()));
        let decide = async {
            let mut cause = "ifreload did not finish in time".to_owned();
            // This limit ends before that of the trial's process, so that the process reports this cause.
            let time = deadline.saturating_sub(since_boot() + PROBE_INTERVAL / 2);
            let has_passed = tokio::select! {
                () = context.cancelled() => false,
                verified = timeout(time, self.verify(network, context, trial, &baseline, &mut cause)) => verified.is_ok(),
                outage = outage::watch(node, trial, &baseline, (&configs, &kernel, &running), &acceptance, risks.exposed()) => {
                    cause = outage;
                    false
                }
            };
            network.progress.lock().awaits_confirmation = false;
            let failure = context
                .is_cancelled()
                .then(|| "it was cancelled".to_owned())
                .or((!has_passed).then_some(cause));
            if let Some(cause) = &failure {
                context.step(format!("rolling back: {cause}"));
            }
            trial.decide(&Verdict { failure });
            std::future::pending().await
        };
        let mut outcome = tokio::select! {
            outcome = trial.supervise(network.has_systemd) => outcome,
            never = decide => never,
        };
        network.progress.lock().awaits_confirmation = false;
        let end = since_boot() + RECOVERY_TIMEOUT;
        while outcome.failure.is_some() {
            let lost = baseline.lost(node).await;
            if lost.is_empty() {
                break;
            } else if since_boot() >= end {
                outcome.warnings.push(format!("after the rollback, {}", describe(&lost)));
                return Ok(outcome);
            }
            sleep(PROBE_INTERVAL / 4).await;
        }
        lease::release_all(node).await;
        Ok(outcome)
    }

    /// Returns once two rounds of probes in a row have passed, the second after any confirmation. `cause` names the unmet condition.
    async fn verify(
        &self,
        network: &Network,
        context: &Context,
        trial: &Trial,
        baseline: &Baseline,
        cause: &mut String,
    ) {
        trial.activated().await;
        "the probes did not finish in time".clone_into(cause);
        let confirmed = network.progress.lock().confirmed.clone();
        let (mut has_passed, mut has_asked) = (false, false);
        loop {
            let is_wanted = !self.require_confirmation || confirmed.is_cancelled();
            let lost = baseline.lost(&network.node).await;
            if !lost.is_empty() {
                let before = std::mem::replace(cause, describe(&lost));
                if before != *cause {
                    context.note(cause.as_str());
                }
            } else if has_passed && is_wanted {
                return;
            } else if has_passed {
                "it was not confirmed in time".clone_into(cause);
                if !std::mem::replace(&mut has_asked, true) {
                    let mut progress = network.progress.lock();
                    progress.awaits_confirmation = true;
                    let detail = pack("NetworkTrial", &progress.to_api(network.node.name.as_str()));
                    context.event(
                        Level::Step,
                        "the probes have passed; waiting for confirmation",
                        Some(detail),
                    );
                }
            }
            has_passed = lost.is_empty();
            tokio::select! {
                () = sleep(PROBE_INTERVAL) => {}
                () = confirmed.cancelled(), if !is_wanted => {}
            }
        }
    }

    /// Ends the trial of an earlier clusterd. The leases stay long, because the node may not have rejoined yet.
    async fn recover(&self, network: &Network, trial: &Trial) -> Outcome {
        if trial.exists() {
            trial.decide(&Verdict { failure: Some("clusterd restarted during the trial".to_owned()) });
            // This announcement holds the starts until a killed process is replaced. The rollback does not depend on it.
            let _no_starts = announce(&network.node.root, Side::Trial, "recovery")
                .inspect_err(|error| tracing::warn!(%error, "cannot hold the starts of guests"));
            trial.supervise(network.has_systemd).await
        } else {
            match pending::holds(&network.node.root, PATH, &self.new) {
                Ok(true) => Outcome::default(),
                Ok(false) => Outcome::failed("the node restarted during the trial"),
                Err(cause) => Outcome::failed(format!("the node restarted during the trial, and {cause}")),
            }
        }
    }
}

pub(super) fn describe(lost: &BTreeSet<String>) -> String {
    format!("the node does not reach {}", clusterd_base::abridged(lost.iter(), NAMES_MAX))
}
