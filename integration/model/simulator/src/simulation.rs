//! One run of a seed: first safety, with everything that may go wrong; then liveness, with everything
//! repaired.

use std::{panic, time::Duration};

use quorate_types::NodeId;

use crate::{
    checker::{Expectation, LivenessChecker, Violation},
    cluster::{Cluster, Tally},
    event::SimTime,
    gray,
    history::Probe,
    mutation::Mutation,
    outages, services,
    setup::Setup,
    trace::Lines,
    workload::{Action, Change},
};

/// What to run.
#[derive(Debug, Clone, Copy)]
pub struct Options {
    /// The seed.
    pub seed: u64,
    /// Number of nodes; by default 2 to 7, drawn from the seed.
    pub nodes: Option<u32>,
    /// Whether faults strike only a minority, and the others must not stall.
    pub gray: bool,
    /// Whether the nodes also run HA, the rolling update and the floating address: see [`services`].
    pub services: bool,
    /// Whether the seed stands for a whole-cluster outage: see [`outages`].
    pub outages: bool,
    /// Whether that outage is instead a member of the ring without a replica: see [`outages::ReplicaCase`].
    pub absent_replica: bool,
    /// What becomes of the trace.
    pub lines: Lines,
    /// A deliberate bug.
    pub mutation: Option<Mutation>,
}

impl Options {
    /// A silent run of a seed.
    #[must_use]
    pub fn of(seed: u64) -> Self {
        Self {
            seed,
            nodes: None,
            gray: false,
            services: false,
            outages: false,
            absent_replica: false,
            lines: Lines::Off,
            mutation: None,
        }
    }

    /// The cluster that these options stand for.
    #[must_use]
    pub fn setup(self) -> Setup {
        let generate = if self.gray { gray::setup } else { Setup::generate };
        Setup { mutation: self.mutation, ..generate(self.seed, self.nodes) }
    }
}

/// How a run ended.
#[derive(Debug, Clone, Default)]
pub struct Report {
    /// The seed.
    pub seed: u64,
    /// How many nodes there were.
    pub nodes: usize,
    /// Hash over every event.
    pub hash: u64,
    /// How many events there were.
    pub events: u64,
    /// Virtual time that passed.
    pub simulated: SimTime,
    /// From healing until all was well.
    pub healed_after: Option<Duration>,
    /// What went wrong, and when.
    pub violation: Option<(SimTime, Violation)>,
    /// How much happened, to see that a run was worth it.
    pub tally: Tally,
    /// The same for [`services`].
    pub services: services::Tally,
    /// The last lines of the trace, if they were asked for.
    pub tail: Vec<String>,
    /// What the daemons say of themselves at the end.
    pub at_end: Vec<String>,
}

/// After healing all must be well within this many times token plus consensus timeout, and some seconds for
/// restarts, connections and disks.
const BOUND_TIMEOUTS: u32 = 10;
const BOUND_BASE: Duration = Duration::from_secs(30);
/// Messages, writes and reads of the last check are numbered from here.
const FINAL: u64 = 1 << 32;
/// In this time whatever the first phase left to be sent must be sent: megabytes, through the smallest
/// of windows.
const BACKLOG_BOUND: Duration = Duration::from_secs(300);
/// How long the cluster is watched after the last check.
const QUIET: Duration = Duration::from_secs(5);

impl Report {
    /// The report on a run that has ended.
    pub(crate) fn of(seed: u64, cluster: &Cluster, healed_after: Option<Duration>) -> Self {
        Self {
            seed,
            nodes: cluster.setup().votes.len(),
            hash: cluster.trace().hash(),
            events: cluster.trace().events(),
            simulated: cluster.now(),
            healed_after,
            violation: cluster.violation().cloned(),
            tally: cluster.tally(),
            services: services::Tally::default(),
            tail: cluster.trace().tail().map(str::to_owned).collect(),
            at_end: cluster.describe(),
        }
    }
}

/// Runs a seed.
#[must_use]
pub fn run(options: Options) -> Report {
    if options.services {
        return services::run(options);
    }
    if options.outages {
        return outages::run(options);
    }
    let mut cluster = Cluster::new(options.setup(), options.lines);
    let length = cluster.setup().safety_length;
    cluster.run_for(length);
    let healed_after = if cluster.violation().is_none() { heal(&mut cluster) } else { None };
    Report::of(options.seed, &cluster, healed_after)
}

/// Runs a seed; a core that panics is a violation like any other.
#[must_use]
pub fn run_caught(options: Options) -> Report {
    caught(options.seed, || run(options))
}

pub(crate) fn caught(seed: u64, run: impl FnOnce() -> Report + panic::UnwindSafe) -> Report {
    panic::catch_unwind(run).unwrap_or_else(|cause| {
        let text = cause.downcast_ref::<String>().cloned();
        let what = text.or_else(|| cause.downcast_ref::<&str>().map(|text| (*text).to_owned()));
        let what = what.unwrap_or_else(|| "without a message".to_owned());
        let violation = Violation { checker: "progress", property: "no core panics", what };
        Report { seed, violation: Some((SimTime::ZERO, violation)), ..Report::default() }
    })
}

/// Repairs everything, waits until all is well, lets every node work once more, and asks the checkers
/// for their last word. Returns how long the recovery took.
pub fn heal(cluster: &mut Cluster) -> Option<Duration> {
    cluster.heal();
    let live = cluster.setup().nodes().into_iter().collect();
    let params = &cluster.setup().params;
    let bound = BOUND_BASE + (params.token + params.consensus) * BOUND_TIMEOUTS;
    let checker = LivenessChecker::new(Expectation { live, quorate: true, bound });
    let begin = cluster.now();
    let well =
        |cluster: &Cluster| cluster.live() == *checker.live() && checker.lacks(cluster.states()).is_none();
    let healed = cluster.run_until(bound, well);
    let healed_after = healed.then(|| cluster.now() - begin);
    if cluster.violation().is_none() {
        work_once_more(cluster);
    }
    if cluster.violation().is_none() && cluster.setup().quorum.device.is_some() && !well(cluster) {
        // A late vote of the QDevice starts another round, which must also end within the bound.
        cluster.run_until(bound.saturating_sub(cluster.now() - begin).min(Duration::from_secs(1)), well);
    }
    if cluster.violation().is_none() {
        if let Err(violation) = checker.judge(cluster.states()) {
            cluster.report(violation);
        }
        cluster.show_trees();
        cluster.finish();
    }
    healed_after
}

fn work_once_more(cluster: &mut Cluster) {
    let nodes: Vec<NodeId> = cluster.setup().nodes();
    let (mut message, mut number) = (FINAL, FINAL);
    for node in nodes {
        for probe in Probe::ALL {
            message += 1;
            cluster.act(node, Action::Multicast { probe, message, size: 100 });
        }
        number += 1;
        cluster.act(node, Action::Write { write: number, attempt: 0, change: Change::Own { size: 10 } });
        cluster.act(node, Action::Read { read: number });
    }
    cluster.run_for(QUIET);
    let sent = |cluster: &Cluster| cluster.states().all(|state| state.backlog_bytes == 0);
    cluster.run_until(BACKLOG_BOUND, sent);
    cluster.run_for(QUIET);
}
