//! The `link-change` procedure: applies a plan one edit at a time, waits until all nodes use each, and rolls back on failure.

use std::{collections::VecDeque, pin::Pin, sync::Arc, time::Duration};

use clusterd_base::retry;
use prost_types::Any;
use quorate_client::Transaction;
use quorate_proto::{
    cluster::v1::{ChangeLinkResponse, LinkChangeResult},
    gateway::v1::ExamineClusterResponse,
};
use quorate_types::Reason;
use serde::{Deserialize, Serialize};
use tonic::Code;

use super::{
    connectivity::Connectivity,
    plan::{Edit, links},
};
use crate::{
    error::{Error, Result},
    procedure::{CONF_LOCK, ConfWrite, Context, Failure, Procedure, Store, pack},
};

/// Time for examining all nodes: each has five seconds to accept the connection and ten to respond.
pub(super) const EXAMINE_TIMEOUT: Duration = Duration::from_secs(20);
/// Time for an edit to take effect on all nodes. configd reverts a file with which no ring forms within two trials, each of
/// 10 s or four failure detection times.
const APPLY_TIMEOUT: Duration = Duration::from_secs(120);
/// Time for the trial of the last edit, which always lasts four failure detection times: minutes with a long token timeout.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(900);
/// Time for which a working link may still be reported as down: knet's detection time plus a margin.
const OTHER_LINK_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(300);

type Examination = Pin<Box<dyn Future<Output = Result<ExamineClusterResponse>> + Send>>;
/// Calls `ExamineCluster` with a proposed `corosync.conf` (empty: the current one) and a timeout. Every release serves that
/// method's counterpart on the other nodes, so they need no clusterd.
pub(super) type Examine = Arc<dyn Fn(String, Duration) -> Examination + Send + Sync>;

#[derive(Clone)]
pub(super) struct Env {
    pub(super) store: Store,
    pub(super) examine: Examine,
}

/// The journaled state of a link change.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct LinkChange {
    pub(super) description: String,
    /// The original plan as text, and the `config_version` that it started from.
    steps: Vec<String>,
    initial_version: u64,
    /// The nodes that validated the change. Every forward step needs all of them.
    participants: Vec<String>,
    /// Overrides the default timeouts.
    timeout: Option<Duration>,
    /// The edits still to apply: the plan, or the rollback once `failure` is set.
    remaining: VecDeque<Edit>,
    /// The first remaining edit, from just before its write until it has taken effect.
    pending: Option<Pending>,
    /// The inverses of the applied edits, oldest first.
    undo: Vec<Edit>,
    /// `config_version` after the last applied edit.
    config_version: u64,
    /// The cause of the rollback.
    failure: Option<Failure>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Pending {
    write: ConfWrite,
    inverse: Option<Edit>,
}

/// Why a step did not complete.
#[derive(Debug)]
enum StepError {
    /// A link does not connect these pairs of nodes, or these nodes do not use the new file.
    LinkNotUp {
        link: u8,
        disconnected: Vec<String>,
    },
    /// These nodes validated the change and no longer respond.
    NodesAbsent(Vec<String>),
    /// Another writer has replaced `corosync.conf`, or the nodes have reverted it.
    ConfReplaced {
        written: u64,
        found: u64,
    },
    Cancelled,
    Call(Error),
}

impl From<Error> for StepError {
    fn from(error: Error) -> Self {
        Self::Call(error)
    }
}

impl StepError {
    fn may_pass(&self) -> bool {
        match self {
            Self::LinkNotUp { .. } | Self::NodesAbsent(_) => true,
            Self::Call(error) => error.is_transient(),
            Self::ConfReplaced { .. } | Self::Cancelled => false,
        }
    }

    /// `outcome` describes the state in which the failure leaves `corosync.conf`.
    fn into_error(self, outcome: &str) -> Error {
        match self {
            Self::LinkNotUp { link, disconnected } => {
                let remedy = "check cables, switch, netmask and firewall (UDP port 5405 plus the link number); pvecm netcheck \
                              tests the network";
                let message = format!("link {link} does not connect all nodes; {outcome}");
                Error::precondition(Reason::LinkNotUp, message)
                    .with_lines([format!("not connected: {}", disconnected.join(", "))])
                    .with_remedy(remedy)
            }
            Self::NodesAbsent(nodes) => {
                let message =
                    format!("{} stopped responding during the link change; {outcome}", nodes.join(", "));
                Error::new(Code::Aborted, Reason::NodeUnreachable, message)
                    .with_remedy("repeat the command when all nodes are online")
            }
            Self::ConfReplaced { written, found } => {
                let message = format!(
                    "corosync.conf with config_version {written} was replaced by config_version {found}"
                );
                let remedy =
                    "'pvecm log' shows who replaced it and why; 'pvecm link list' shows the current links";
                Error::new(Code::Aborted, Reason::ConfReplaced, message).with_remedy(remedy)
            }
            Self::Cancelled => Error::cancelled(),
            Self::Call(error) => error,
        }
    }
}

impl Procedure for LinkChange {
    const KIND: &'static str = "link-change";
    const ROOT_ONLY: bool = false;
    type Env = Env;

    fn description(&self) -> String {
        self.description.clone()
    }

    fn locks(&self) -> Vec<String> {
        vec![CONF_LOCK.to_owned()]
    }

    async fn run(mut self, env: Env, context: Context) -> Result<Any> {
        if let Err(error) = self.apply(env.clone(), &context).await {
            let (left, part) =
                (self.remaining.len(), if self.failure.is_some() { "rollback" } else { "change" });
            context.warn(format!(
                "{left} step(s) of the {part} did not complete; 'pvecm link list' shows the current links"
            ));
            return Err(error);
        }
        if let Some(failure) = self.failure {
            return Err(failure.into());
        }
        let config_version = self.config_version;
        let limit = TRIAL_TIMEOUT.max(self.timeout.unwrap_or_default());
        let tried = env.store.wait_for_conf_trial(&self.description, config_version, limit).await;
        tried.inspect_err(|_| {
            context.warn("earlier steps may remain; 'pvecm link list' shows the current links")
        })?;
        Ok(pack("LinkChangeResult", &LinkChangeResult { config_version }))
    }
}

impl LinkChange {
    pub(super) fn new(
        description: String,
        edits: Vec<Edit>,
        participants: Vec<String>,
        config_version: u64,
        timeout: Option<Duration>,
    ) -> Self {
        Self {
            description,
            steps: edits.iter().map(Edit::to_string).collect(),
            initial_version: config_version,
            participants,
            timeout,
            remaining: edits.into(),
            pending: None,
            undo: Vec::new(),
            config_version,
            failure: None,
        }
    }

    pub(super) fn plan(&self) -> ChangeLinkResponse {
        let (steps, config_version) = (self.steps.clone(), self.initial_version);
        ChangeLinkResponse { steps, config_version, ..ChangeLinkResponse::default() }
    }

    /// Applies the remaining edits, or their rollback. An error leaves the change incomplete.
    async fn apply(&mut self, env: Env, context: &Context) -> Result<()> {
        let env = Env { store: env.store.for_procedure(context).await?, ..env };
        if context.is_resumed() {
            self.reconcile(&env).await.map_err(incomplete)?;
        }
        while let Some(edit) = self.remaining.front().cloned() {
            self.step(&edit, &env, context).await?;
            context.save(&*self).await?;
        }
        Ok(())
    }

    /// Compares the journal with `corosync.conf`. If another writer has changed the file in the meantime, neither the plan nor
    /// its rollback is safe.
    async fn reconcile(&mut self, env: &Env) -> Result<(), StepError> {
        let current = self.poll(APPLY_TIMEOUT, || async { Ok(env.store.conf().await?) }).await?;
        let found = current.conf.totem.config_version;
        let written =
            self.pending.as_ref().map_or(self.config_version, |pending| pending.write.config_version);
        if found == self.config_version {
            // The pending edit was not written, so its preconditions are checked again.
            self.pending = None;
            Ok(())
        } else if found == written {
            Ok(())
        } else {
            Err(StepError::ConfReplaced { written, found })
        }
    }

    /// Applies the first remaining edit, or begins the rollback. An error ends the procedure.
    async fn step(&mut self, edit: &Edit, env: &Env, context: &Context) -> Result<()> {
        let pending = match self.pending.clone() {
            Some(pending) => pending,
            None => match self.prepare(edit, env, context).await {
                Ok(pending) => pending,
                Err(error) => return self.roll_back(error),
            },
        };
        self.pending = Some(pending.clone());
        context.save(&*self).await?;

        // No rollback if the write fails: it may yet commit, or another writer is changing the links.
        let write = || async { Ok(env.store.write_conf(&pending.write, Transaction::default()).await?) };
        self.poll(APPLY_TIMEOUT, write).await.map_err(incomplete)?;
        self.config_version = pending.write.config_version;

        // A removal is the last step and has no inverse, so it is too late to cancel.
        let is_cancellable = self.failure.is_none() && pending.inverse.is_some();
        let applied = tokio::select! {
            applied = self.poll(APPLY_TIMEOUT, || self.check_applied(edit, env)) => applied,
            () = context.cancelled(), if is_cancellable => Err(StepError::Cancelled),
        };
        self.pending = None;
        self.remaining.pop_front();
        self.undo.extend(pending.inverse);
        applied.or_else(|error| self.roll_back(error))
    }

    async fn prepare(&self, edit: &Edit, env: &Env, context: &Context) -> Result<Pending, StepError> {
        if self.failure.is_some() {
            context.step(format!("rolling back: {edit}"));
        } else {
            if context.is_resumed() {
                // After a power failure, some nodes boot later than others.
                let all_respond = || async {
                    let conf = env.store.conf().await?.conf;
                    self.check_participants(&Connectivity::new(&conf, self.examine(env).await?.nodes))
                };
                self.poll(APPLY_TIMEOUT, all_respond).await?;
            }
            if let Edit::Remove { link } = edit {
                self.poll(OTHER_LINK_TIMEOUT, || self.check_other_link(*link, env)).await?;
            }
            if context.is_cancelled() {
                return Err(StepError::Cancelled);
            }
            context.step(edit.to_string());
        }
        let current = self.poll(APPLY_TIMEOUT, || async { Ok(env.store.conf().await?) }).await?;
        let (tree, config_version) = edit.apply(current.tree).map_err(Error::invalid_parameters)?;
        let write = ConfWrite { replaces: current.file_version, text: tree.print(), config_version };
        Ok(Pending { write, inverse: edit.inverse(&current.conf) })
    }

    /// Replaces the remaining edits with the inverses in reverse order, so that the ring keeps a link during the rollback too.
    fn roll_back(&mut self, error: StepError) -> Result<()> {
        if self.failure.is_some() {
            return Err(incomplete(error));
        }
        // An absent node may have only the new addresses by now, and a rollback would strand it. With the spare link kept, it
        // reaches the others whichever file it has.
        let has_moved = self.undo.iter().any(|edit| matches!(edit, Edit::Move { .. }));
        if has_moved && matches!(error, StepError::NodesAbsent(_)) {
            return Err(error.into_error("the link has its new addresses, and nothing was rolled back"));
        }
        self.failure = Some(error.into_error("the links are unchanged").into());
        self.remaining = self.undo.drain(..).rev().collect();
        Ok(())
    }

    /// The ring must not lose its last working link.
    async fn check_other_link(&self, removed: u8, env: &Env) -> Result<(), StepError> {
        let conf = env.store.conf().await?.conf;
        let connectivity = Connectivity::new(&conf, self.examine(env).await?.nodes);
        let others: Vec<u8> = links(&conf).into_iter().filter(|link| *link != removed).collect();
        if others.iter().any(|link| connectivity.disconnected(*link).is_empty()) {
            return self.check_participants(&connectivity);
        }
        let disconnected = others.iter().flat_map(|link| connectivity.disconnected(*link)).collect();
        Err(StepError::LinkNotUp { link: others.first().copied().unwrap_or_default(), disconnected })
    }

    /// All responding nodes must use the new file, and the edited link must connect all of them.
    async fn check_applied(&self, edit: &Edit, env: &Env) -> Result<(), StepError> {
        let conf = env.store.conf().await?.conf;
        if conf.totem.config_version != self.config_version {
            return Err(StepError::ConfReplaced {
                written: self.config_version,
                found: conf.totem.config_version,
            });
        }
        let connectivity = Connectivity::new(&conf, self.examine(env).await?.nodes);
        let disconnected = edit.link().map(|link| connectivity.disconnected(link)).unwrap_or_default();
        let disconnected = if disconnected.is_empty() { connectivity.outdated() } else { disconnected };
        if disconnected.is_empty() {
            // Nothing depends on a rollback step or on the final removal, so those need not wait for absent nodes.
            let needs_all = self.failure.is_none() && edit.link().is_some();
            return if needs_all { self.check_participants(&connectivity) } else { Ok(()) };
        }
        Err(StepError::LinkNotUp { link: edit.link().unwrap_or_default(), disconnected })
    }

    /// The checks of links cover only responding nodes, so they prove nothing about a node that has gone away.
    fn check_participants(&self, connectivity: &Connectivity) -> Result<(), StepError> {
        let absent: Vec<String> =
            self.participants.iter().filter(|name| !connectivity.has_responded(name)).cloned().collect();
        if absent.is_empty() { Ok(()) } else { Err(StepError::NodesAbsent(absent)) }
    }

    fn examine(&self, env: &Env) -> Examination {
        (env.examine)(String::new(), self.timeout.unwrap_or(EXAMINE_TIMEOUT))
    }

    /// Retries until the attempt succeeds, fails permanently, or the time is up.
    async fn poll<T, F>(&self, default_timeout: Duration, attempt: impl Fn() -> F) -> Result<T, StepError>
    where
        F: Future<Output = Result<T, StepError>>,
    {
        retry::within(self.timeout.unwrap_or(default_timeout), POLL_INTERVAL, StepError::may_pass, attempt)
            .await
    }
}

fn incomplete(error: StepError) -> Error {
    error.into_error("the rollback is incomplete, see 'pvecm link list'")
}
