//! One loop that looks at the tree, decides, and gives the kernel its rules.

use std::{
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use firewall_core::{
    Facts, Keeper, Problem, Ruleset,
    guard::Advice,
    keeper::{Compiled, Memory},
    ruleset::{Kernel, Nft},
};
use quorate_daemon::{Daemon, Health, telemetry::chain};
use tokio::{
    sync::{Notify, mpsc, oneshot, watch},
    time::{MissedTickBehavior, interval, sleep_until},
};
use tokio_util::sync::CancellationToken;

use crate::{
    SERVICE,
    error::Error,
    facts::Surroundings,
    metrics::FirewallMetrics,
    namespace,
    nft::{self, NftError},
    rejected::Rejected,
    state::State,
    tree::{Files, Tree},
};

/// How often interfaces are looked at, and whether the kernel still has our rules: who restarts nftables flushes them.
const LOOK: Duration = Duration::from_secs(10);
/// Calls that wait for the loop.
const CALLS: usize = 16;
/// Changes of guests that wait for the loop; with more of them it looks at everything.
const GUEST_CHANGES: usize = 16;

/// What the tasks that watch tell the loop.
#[derive(Clone)]
pub(crate) struct Signals {
    /// This node's name.
    pub(crate) node: Arc<str>,
    /// Something changed in the tree.
    pub(crate) changed: Arc<Notify>,
    /// Only the configuration of a guest did, at this path.
    pub(crate) guest_changed: mpsc::Sender<String>,
    /// Whether this node has quorum; `None`: not known.
    pub(crate) quorate: watch::Sender<Option<bool>>,
}

/// What the firewall of this node does.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Doing {
    /// Nothing is to be filtered.
    Disabled,
    /// The rules are in force.
    Enabled,
    /// An operator has stopped it.
    Stopped,
    /// Rules are wanted and cannot be had, for this reason.
    Failed(String),
}

/// What is so after a look.
#[derive(Debug, Clone)]
pub(crate) struct View {
    pub(crate) doing: Doing,
    pub(crate) compiled: Arc<Compiled>,
    pub(crate) nft: Nft,
    pub(crate) facts: Option<Facts>,
    pub(crate) surroundings: Seen,
    pub(crate) changed: Option<SystemTime>,
    /// The files were read just now; otherwise they are from an earlier look.
    pub(crate) is_current: bool,
}

/// This node's place in the network.
#[derive(Debug, Clone, Default)]
pub(crate) struct Seen {
    pub(crate) node: String,
    pub(crate) address: String,
    pub(crate) detected: String,
}

/// What somebody asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wish {
    /// To know how things are.
    Look,
    /// The same, after checking that the kernel still has the rules.
    Verify,
    /// The rules, all anew.
    Start,
    /// No rules.
    Stop,
}

type Call = (Wish, oneshot::Sender<Result<View, Error>>);

/// The way to the loop.
#[derive(Clone)]
pub(crate) struct Handle(mpsc::Sender<Call>);

impl Handle {
    /// Does what is wished for, and says how things are then.
    pub(crate) async fn ask(&self, wish: Wish) -> Result<View, Error> {
        let (answer, answered) = oneshot::channel();
        self.0.send((wish, answer)).await.map_err(|_| Error::Stopping)?;
        answered.await.map_err(|_| Error::Stopping)?
    }
}

/// What of ours the kernel has.
#[derive(Debug, Clone, PartialEq, Eq)]
enum InForce {
    /// Whatever an earlier process left.
    Unknown,
    Nothing,
    Rules(Nft),
}

/// The loop's own.
pub struct Driver {
    signals: Signals,
    calls: mpsc::Receiver<Call>,
    changed_guests: mpsc::Receiver<String>,
    tree: Tree,
    surroundings: Surroundings,
    keeper: Keeper,
    memory: Memory,
    state: State,
    metrics: FirewallMetrics,
    health: Health,
    /// Why this node may filter nothing.
    forbidden: Option<String>,
    kernel: Option<Kernel>,
    in_force: InForce,
    /// The rules that this process installed last.
    installed: Ruleset,
    /// The mark of a ruleset that nft rejected, and the parts that caused it.
    rejected: Option<(String, Rejected)>,
    /// The problems that were logged last.
    logged: Vec<Problem>,
    /// The last files that could be read.
    files: Option<Files>,
    node: String,
}

impl Driver {
    /// Nothing runs yet, but after a boot the last rules are in force.
    pub(crate) async fn new(daemon: &Daemon, health: Health) -> (Self, Handle) {
        let node = daemon.node.name.to_string();
        let (sender, calls) = mpsc::channel(CALLS);
        let state = State::new(daemon);
        let memory = state.memory();
        let (guest_changed, changed_guests) = mpsc::channel(GUEST_CHANGES);
        let signals = Signals {
            guest_changed,
            node: node.as_str().into(),
            changed: Arc::new(Notify::new()),
            quorate: watch::Sender::new(None),
        };
        let forbidden = namespace::forbidden(&daemon.root);
        if let Some(rules) = state.rules().filter(|_| forbidden.is_none() && !state.is_stopped()) {
            restore(&rules).await;
        }
        let driver = Self {
            signals,
            calls,
            changed_guests,
            tree: Tree::new(&daemon.root, &node),
            surroundings: Surroundings::new(&daemon.root, &daemon.node),
            keeper: Keeper::new(&node, &memory),
            memory,
            state,
            metrics: daemon.metrics.register(FirewallMetrics::register),
            health,
            forbidden,
            kernel: None,
            in_force: InForce::Unknown,
            installed: Ruleset::default(),
            rejected: None,
            logged: Vec::new(),
            files: None,
            node,
        };
        (driver, Handle(sender))
    }

    pub(crate) fn signals(&self) -> Signals {
        self.signals.clone()
    }

    /// Runs until shutdown. The rules stay.
    pub(crate) async fn run(mut self, shutdown: CancellationToken) {
        let mut every = interval(LOOK);
        every.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut quorate = self.signals.quorate.subscribe();
        let changed = self.signals.changed.clone();
        loop {
            let deadline = self.keeper.deadline();
            let due = async {
                match deadline {
                    Some(deadline) => sleep_until(deadline.into()).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = shutdown.cancelled() => return,
                () = changed.notified() => drop(self.look(false).await),
                Some(path) = self.changed_guests.recv() => {
                    if self.tree.has_other_cards(path).await {
                        self.look(false).await;
                    }
                }
                Ok(()) = quorate.changed() => {
                    if let Some(is_quorate) = *quorate.borrow_and_update() {
                        self.keeper.quorate(is_quorate, Instant::now());
                    }
                }
                () = due => self.tick().await,
                _ = every.tick() => drop(self.look(true).await),
                Some((wish, answer)) = self.calls.recv() => {
                    let view = self.fulfil(wish).await;
                    // Who asked may have gone.
                    let _ = answer.send(view);
                }
            }
        }
    }

    async fn tick(&mut self) {
        match self.keeper.tick(Instant::now()) {
            Some(Advice::TakeBack) => {
                self.metrics.taken_back.inc();
                let message = "changed rules of the firewall were taken back on this node: it lost its quorum with them";
                tracing::error!("{message}");
                self.look(false).await;
                self.tree.log(message.to_owned()).await;
            }
            Some(Advice::TryAgain) => {
                tracing::warn!(
                    "the quorum did not come back without the changed rules: they are in force again"
                );
                self.look(false).await;
            }
            None => {}
        }
    }

    async fn fulfil(&mut self, wish: Wish) -> Result<View, Error> {
        match wish {
            Wish::Look => Ok(self.look(false).await),
            Wish::Verify => Ok(self.look(true).await),
            Wish::Start => {
                self.state.set_stopped(false).map_err(Error::Mark)?;
                self.keeper.forgive();
                // A module of the kernel may have been loaded since.
                (self.kernel, self.in_force, self.rejected) = (None, InForce::Unknown, None);
                Ok(self.look(true).await)
            }
            Wish::Stop => {
                self.state.set_stopped(true).map_err(Error::Mark)?;
                let view = self.look(false).await;
                match &view.doing {
                    Doing::Failed(reason) => Err(Error::Failed(reason.clone())),
                    _ => Ok(view),
                }
            }
        }
    }

    /// Looks at everything and sets the kernel's rules; `check`: also whether somebody else took them away.
    async fn look(&mut self, check: bool) -> View {
        let mut is_current = false;
        match self.tree.read().await {
            // A member's tree has corosync.conf. Without it the tree is just being filled, and says nothing yet.
            Ok(files) if files.corosync_conf.is_none() && self.surroundings.is_member() => {}
            Ok(files) => (self.files, is_current) = (Some(files), true),
            Err(status) => {
                tracing::warn!(reason = status.message(), "the tree cannot be read, the rules stay")
            }
        }
        self.health.set(SERVICE, self.files.is_some()).await;
        let seen = |surroundings: &Surroundings, node: &str| Seen {
            node: node.to_owned(),
            address: surroundings.address.map(|address| address.to_string()).unwrap_or_default(),
            detected: surroundings.network.to_string(),
        };
        let Some(files) = self.files.clone() else {
            let doing = Doing::Failed(
                "configd does not tell what the tree has; the rules stay as they are".to_owned(),
            );
            let (compiled, surroundings) = (Arc::default(), seen(&self.surroundings, &self.node));
            let nft = Nft::default();
            return View { doing, compiled, nft, facts: None, surroundings, changed: None, is_current };
        };
        let facts = self.surroundings.look(&files).await;
        let mut compiled = self.keeper.compile(&files.texts, &facts, Instant::now());
        let unread = |(path, why): &(String, &str)| Problem::warning(path, 0, why);
        compiled.problems.extend(files.unread.iter().map(unread));
        let memory = self.keeper.memory();
        if memory != self.memory {
            self.state.remember(&memory);
            self.memory = memory;
        }
        let (nft, doing) = self.install(&mut compiled, check).await;
        self.log(&compiled.problems);
        let errors = compiled.problems.iter().filter(|problem| !problem.is_warning).count();
        self.metrics.see(&doing, errors);
        let surroundings = seen(&self.surroundings, &self.node);
        let changed = self.state.changed().filter(|_| doing == Doing::Enabled);
        View {
            doing,
            compiled: Arc::new(compiled),
            nft,
            facts: Some(facts),
            surroundings,
            changed,
            is_current,
        }
    }

    /// Installs the rules. If nft rejects them, replaces the parts that cause it and installs the rest.
    async fn install(&mut self, compiled: &mut Compiled, check: bool) -> (Nft, Doing) {
        let kernel = self.kernel(compiled).await;
        let wanted = compiled.rules.to_nft(kernel);
        self.rejected.take_if(|(mark, _)| *mark != wanted.mark);
        if self.rejected.is_none() {
            match self.enforce(compiled, &wanted, check).await {
                Ok(doing) => return (wanted, doing),
                Err(error @ NftError::Refused(_)) => {
                    let found =
                        Rejected::find(&compiled.rules, |part| nft::rejection(part.to_nft(kernel).text))
                            .await;
                    let Some(found) = found else { return (wanted, Doing::Failed(chain(&error))) };
                    self.rejected = Some((wanted.mark, found));
                }
                Err(error) => return (wanted, Doing::Failed(chain(&error))),
            }
        }
        if let Some((_, rejected)) = &self.rejected {
            rejected.replace(compiled, &self.installed);
        }
        let rest = compiled.rules.to_nft(kernel);
        let doing = self.enforce(compiled, &rest, check).await.unwrap_or_else(|error| {
            // The cause was not in those parts, and may be gone next time.
            self.rejected = None;
            Doing::Failed(chain(&error))
        });
        (rest, doing)
    }

    /// Logs each problem when it appears.
    fn log(&mut self, problems: &[Problem]) {
        if self.logged != problems {
            for problem in problems.iter().filter(|problem| !self.logged.contains(problem)) {
                tracing::warn!("{problem}");
            }
            self.logged = problems.to_vec();
        }
    }

    /// What this node's kernel can do; what is usual, if it is not to be touched.
    async fn kernel(&mut self, compiled: &Compiled) -> Kernel {
        match self.kernel {
            Some(kernel) => kernel,
            None if self.forbidden.is_some() || compiled.rules.is_empty() => Kernel::USUAL,
            None => *self.kernel.insert(nft::kernel().await),
        }
    }

    /// Lets the kernel have these rules, or none.
    async fn enforce(&mut self, compiled: &Compiled, nft: &Nft, check: bool) -> Result<Doing, NftError> {
        let is_stopped = self.state.is_stopped();
        if is_stopped || compiled.rules.is_empty() {
            if self.in_force != InForce::Nothing && self.forbidden.is_none() {
                match nft::remove().await {
                    Ok(()) => {}
                    // Without nft there never were rules.
                    Err(NftError::Run(_)) if !is_stopped => {}
                    Err(error) => return Ok(Doing::Failed(chain(&error))),
                }
                if matches!(self.in_force, InForce::Rules(_)) {
                    tracing::info!(is_stopped, "this node and its guests are no longer filtered");
                }
                self.state.keep_rules(None);
            }
            (self.in_force, self.installed) = (InForce::Nothing, Ruleset::default());
            return Ok(if is_stopped { Doing::Stopped } else { Doing::Disabled });
        }
        if let Some(reason) = &self.forbidden {
            return Ok(Doing::Failed(reason.clone()));
        }
        let is_there = match &self.in_force {
            InForce::Rules(rules) if rules == nft => !check || nft::has(nft).await,
            InForce::Unknown => nft::has(nft).await,
            _ => false,
        };
        if !is_there {
            let began = Instant::now();
            if let Err(error) = nft::apply(&nft.text).await {
                self.metrics.failures.inc();
                tracing::error!(error = chain(&error), "the rules stay as they are");
                return Err(error);
            }
            self.metrics.applied(began.elapsed());
            self.state.keep_rules(Some(&nft.text));
            let (guests, problems) = (compiled.rules.cards.len(), compiled.problems.len());
            tracing::info!(took = ?began.elapsed(), guests, problems, "new rules are in force");
        }
        if !matches!(&self.in_force, InForce::Rules(rules) if rules.mark == nft.mark) {
            (self.in_force, self.installed) = (InForce::Rules(nft.clone()), compiled.rules.clone());
        }
        Ok(Doing::Enabled)
    }
}

/// After a boot: what was in force before it.
async fn restore(rules: &str) {
    if nft::is_there().await {
        return;
    }
    match nft::apply(rules).await {
        Ok(()) => tracing::info!("the rules from before the boot are in force"),
        Err(error) => tracing::warn!(error = chain(&error), "the rules from before the boot cannot be used"),
    }
}
