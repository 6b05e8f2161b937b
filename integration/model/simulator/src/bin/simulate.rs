//! Runs seeds of the cluster simulator.
//!
//! `simulate --seed 42 --verbose` replays one seed with a line per event; `simulate --seeds 1..1000`
//! runs many, with a line of progress now and then and a summary, and ends with exit code 1 at the first that
//! fails. `simulate --calm-hours 24 --nodes 8` lets a cluster as `pvecm create` makes it run for so long, with one
//! packet in a hundred lost and nothing else wrong, and counts the false alarms. With `--gray`, a seed stands for a
//! sick minority, and the summary has the longest stall of the others for each ailment. With `--services`, the nodes also run
//! HA, the rolling update and the floating address; `simulate --sweep quick` crashes them at every step of those.

use std::{
    collections::BTreeMap,
    ops::Range,
    process::ExitCode,
    str::FromStr,
    sync::{
        Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use clap::Parser;
use simulator::{
    calm,
    cluster::Tally,
    gray::Ailment,
    mutation::Mutation,
    services::{self, sweep::Story},
    setup::Setup,
    simulation::{Options, Report, run_caught},
    trace::Lines,
};

/// Between two lines of progress.
const PROGRESS: Duration = Duration::from_secs(10);

/// Simulates clusters of membershipd, quorumd and configd under faults, each determined by a seed.
#[derive(Debug, Parser)]
struct Arguments {
    /// Run one seed.
    #[arg(long, conflicts_with = "seeds")]
    seed: Option<u64>,
    /// Run the seeds of a range, such as 1..1000 (without its end).
    #[arg(long)]
    seeds: Option<Seeds>,
    /// Of these, only those with (true) or without (false) auto_tie_breaker or last_man_standing.
    #[arg(long, requires = "seeds")]
    changing_quorum: Option<bool>,
    /// Number of nodes; by default each seed has its own, 2 to 7.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=32))]
    nodes: Option<u32>,
    /// Faults strike only a minority (slow disks, nodes and links, and more), and the others must not stall.
    #[arg(long, conflicts_with_all = ["changing_quorum", "calm_hours"])]
    gray: bool,
    /// The nodes also run HA, maintenance, the rolling update and the floating address.
    #[arg(long, conflicts_with_all = ["changing_quorum", "calm_hours", "gray"])]
    services: bool,
    /// Whole-cluster outages in any boot order, with a QDevice, an override or two_node.
    #[arg(long, conflicts_with_all = ["changing_quorum", "calm_hours", "gray", "sweep", "nodes"])]
    outages: bool,
    /// With --outages: one of two nodes stays in the ring while its configd is late, down or has a hung disk.
    #[arg(long, requires = "outages")]
    absent_replica: bool,
    /// Inject a fault at every step of a rolling update, an HA recovery and a migration.
    #[arg(long, conflicts_with_all = ["seed", "seeds", "nodes", "calm_hours", "gray", "services", "jobs"])]
    sweep: Option<Sweep>,
    /// With --sweep: run only the case with this number.
    #[arg(long, requires = "sweep")]
    case: Option<usize>,
    /// How many seeds run at a time.
    #[arg(long, default_value_t = 1)]
    jobs: usize,
    /// Print a line per event.
    #[arg(long, short)]
    verbose: bool,
    /// Go on after a failure, and list all failing seeds.
    #[arg(long)]
    keep_going: bool,
    /// Let so many hours pass in a cluster with lossy links and no faults, and count the rings.
    #[arg(long, conflicts_with_all = ["seeds", "mutation", "verbose", "keep_going"])]
    calm_hours: Option<u32>,
    /// With --calm-hours: packets lost of a million.
    #[arg(long, default_value_t = 10_000, requires = "calm_hours")]
    loss: u32,
    /// Put a deliberate bug in.
    #[arg(long)]
    mutation: Option<Mutation>,
}

impl Arguments {
    fn options(&self, seed: u64, lines: Lines) -> Options {
        Options {
            seed,
            nodes: self.nodes,
            gray: self.gray,
            services: self.services,
            outages: self.outages,
            absent_replica: self.absent_replica,
            lines,
            mutation: self.mutation,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Sweep {
    /// Crashes; of the update, one node's steps.
    Quick,
    /// Crashes, kills, pauses and partitions at all steps.
    Full,
}

#[derive(Debug, Clone)]
struct Seeds(Range<u64>);

impl FromStr for Seeds {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (from, to) = text.split_once("..").ok_or("a range looks like 1..1000")?;
        let number = |text: &str| text.parse().map_err(|_| format!("'{text}' is no number"));
        Ok(Self(number(from)?..number(to)?))
    }
}

/// Sums over all runs.
#[derive(Debug, Default)]
struct Totals {
    seeds: AtomicU64,
    simulated_ms: AtomicU64,
    events: AtomicU64,
    acknowledged: AtomicU64,
    delivered: AtomicU64,
    rings: AtomicU64,
    snapshots: AtomicU64,
    /// The longest stall of each ailment, and its seed.
    stalls: Mutex<BTreeMap<Ailment, (Duration, u64)>>,
    /// Seeds in which the numbers of messages, of tokens and of rings went past their end.
    wrapped: [AtomicU64; 3],
    /// Visits with an accelerated token and with a wider window: in how many seeds, and how many.
    visits: [[AtomicU64; 2]; 2],
    healed_ms_max: AtomicU64,
    /// The fields of [`services::Tally`].
    services: [AtomicU64; 5],
}

impl Totals {
    fn add(&self, report: &Report) {
        let millis = |span: Duration| u64::try_from(span.as_millis()).unwrap_or(u64::MAX);
        self.seeds.fetch_add(1, Ordering::Relaxed);
        self.simulated_ms.fetch_add(millis(report.simulated), Ordering::Relaxed);
        self.events.fetch_add(report.events, Ordering::Relaxed);
        self.acknowledged.fetch_add(report.tally.acknowledged, Ordering::Relaxed);
        self.delivered.fetch_add(report.tally.delivered, Ordering::Relaxed);
        self.rings.fetch_add(report.tally.rings, Ordering::Relaxed);
        self.snapshots.fetch_add(report.tally.snapshots, Ordering::Relaxed);
        if !report.tally.longest_stall.is_zero() {
            let mut stalls = self.stalls.lock().expect("no thread panics while it holds the stalls");
            let longest = stalls.entry(Ailment::of(report.seed)).or_default();
            *longest = (report.tally.longest_stall, report.seed).max(*longest);
        }
        let Tally { message_wraps, token_wraps, ring_wraps, visits, .. } = report.tally;
        for (counter, wraps) in self.wrapped.iter().zip([message_wraps, token_wraps, ring_wraps]) {
            counter.fetch_add(u64::from(wraps > 0), Ordering::Relaxed);
        }
        for ([seeds, all], count) in self.visits.iter().zip([visits.accelerated, visits.widened]) {
            seeds.fetch_add(u64::from(count > 0), Ordering::Relaxed);
            all.fetch_add(count, Ordering::Relaxed);
        }
        let services::Tally { faults, fences, moves, updated, takeovers } = report.services;
        for (counter, count) in self.services.iter().zip([faults, fences, moves, updated, takeovers]) {
            counter.fetch_add(count, Ordering::Relaxed);
        }
        let healed = report.healed_after.map_or(0, millis);
        self.healed_ms_max.fetch_max(healed, Ordering::Relaxed);
    }

    /// One line: how far, how fast.
    fn print_progress(&self, seeds: u64, of: u64, elapsed: Duration) {
        let seconds = elapsed.as_secs_f64().max(0.001);
        let rate = seeds as f64 / seconds;
        let left = of.saturating_sub(seeds) as f64 / rate.max(0.001);
        println!(
            "{seeds} of {of} seeds in {seconds:.0} s: {rate:.1} seeds/s, {:.3} simulated hours per second, {left:.0} s to go",
            self.hours() / seconds,
        );
    }

    fn print_summary(&self, elapsed: Duration) {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let (seeds, hours) = (read(&self.seeds), self.hours());
        let seconds = elapsed.as_secs_f64().max(0.001);
        println!(
            "{seeds} seeds, {hours:.1} simulated hours in {seconds:.1} s: {:.1} seeds/s, {:.3} simulated hours per second",
            seeds as f64 / seconds,
            hours / seconds,
        );
        println!(
            "{} events, {} rings installed, {} messages delivered, {} writes acknowledged; slowest recovery {:.1} s",
            read(&self.events),
            read(&self.rings),
            read(&self.delivered),
            read(&self.acknowledged),
            read(&self.healed_ms_max) as f64 / 1000.0,
        );
        if let [faults, fences, moves, updated, takeovers @ (1..)] = self.services.each_ref().map(read) {
            return println!(
                "{faults} faults, {fences} nodes fenced, {moves} guests moved, {updated} nodes updated, {takeovers} takeovers of the address"
            );
        }
        println!("{} snapshots adopted by learners", read(&self.snapshots));
        for (ailment, (stall, seed)) in &*self.stalls.lock().expect("all threads have ended") {
            println!("{ailment:?}: longest stall {:.2} s, in seed {seed}", stall.as_secs_f64());
        }
        for (what, [seeds, all]) in ["an accelerated token", "a wider window"].iter().zip(&self.visits) {
            println!("{} visits with {what} in {} seeds", read(all), read(seeds));
        }
        let [messages, tokens, rings] = self.wrapped.each_ref().map(read);
        println!(
            "past their end went the numbers of messages in {messages} seeds, tokens {tokens}, rings {rings}"
        );
    }

    fn hours(&self) -> f64 {
        self.simulated_ms.load(Ordering::Relaxed) as f64 / 3_600_000.0
    }
}

/// A value as it is written on the command line.
fn value_name(value: &impl clap::ValueEnum) -> String {
    value.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}

fn print_failure(report: &Report, arguments: &Arguments) {
    let Arguments { nodes, mutation, gray, services, .. } = *arguments;
    for line in report.tail.iter().chain(&report.at_end) {
        println!("{line}");
    }
    if let Some((at, violation)) = &report.violation {
        println!("FAILED seed {}: after {:.6} s: {violation}", report.seed, at.as_secs_f64());
    }
    println!("{} nodes, trace hash {:016x} after {} events", report.nodes, report.hash, report.events);
    let nodes = nodes.map(|nodes| format!(" --nodes {nodes}")).unwrap_or_default();
    let mutation =
        mutation.map(|mutation| format!(" --mutation {}", value_name(&mutation))).unwrap_or_default();
    let gray = if gray { " --gray" } else { "" };
    let outages = if arguments.outages { " --outages" } else { "" };
    let replica = if arguments.absent_replica { " --absent-replica" } else { "" };
    let services = if services { " --services" } else { "" };
    println!(
        "replay: simulate --seed {}{gray}{services}{outages}{replica}{nodes}{mutation} --verbose",
        report.seed
    );
}

fn run_one(arguments: &Arguments, seed: u64) -> ExitCode {
    let lines = if arguments.verbose { Lines::Print } else { Lines::Off };
    let options = arguments.options(seed, lines);
    if arguments.verbose && !arguments.services && !arguments.outages {
        let setup = options.setup();
        if let Some(limit) = &setup.stall_limit {
            println!("{:?} {limit:?}", Ailment::of(seed));
        }
        println!("{:?}\n{:?} {:?}\n{:?}", setup.params, setup.votes, setup.quorum, setup.profile);
    }
    let begin = Instant::now();
    let report = run_caught(options);
    if report.violation.is_some() {
        print_failure(&report, arguments);
        return ExitCode::FAILURE;
    }
    println!(
        "seed {seed} passed: {} nodes, {:.1} s simulated in {:.3} s, recovered after {:.3} s, trace hash {:016x}, {} events, {:?}",
        report.nodes,
        report.simulated.as_secs_f64(),
        begin.elapsed().as_secs_f64(),
        report.healed_after.unwrap_or_default().as_secs_f64(),
        report.hash,
        report.events,
        report.tally,
    );
    ExitCode::SUCCESS
}

fn has_changing_quorum(seed: u64, nodes: Option<u32>) -> bool {
    let options = Setup::generate(seed, nodes).quorum;
    options.auto_tie_breaker || options.last_man_standing
}

fn run_many(arguments: &Arguments, seeds: &Range<u64>) -> ExitCode {
    let (next, stop) = (AtomicU64::new(seeds.start), AtomicBool::new(false));
    let (totals, failures) = (Totals::default(), Mutex::new(Vec::<Report>::new()));
    let Arguments { nodes, keep_going, .. } = *arguments;
    let begin = Instant::now();
    let work = || {
        while !stop.load(Ordering::Relaxed) {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= seeds.end {
                return;
            }
            if arguments.changing_quorum.is_some_and(|wanted| wanted != has_changing_quorum(seed, nodes)) {
                continue;
            }
            let report = run_caught(arguments.options(seed, Lines::Off));
            totals.add(&report);
            if let Some((at, violation)) = &report.violation {
                println!("seed {seed} failed after {:.6} s: {violation}", at.as_secs_f64());
                stop.fetch_or(!keep_going, Ordering::Relaxed);
                failures.lock().expect("no thread panics while it holds the list").push(report);
            }
        }
    };
    thread::scope(|scope| {
        let workers: Vec<_> = (0..arguments.jobs.max(1)).map(|_| scope.spawn(work)).collect();
        let mut last = begin;
        while !workers.iter().all(thread::ScopedJoinHandle::is_finished) {
            thread::park_timeout(Duration::from_millis(20));
            if last.elapsed() >= PROGRESS {
                last = Instant::now();
                let begun = next.load(Ordering::Relaxed).min(seeds.end).saturating_sub(seeds.start);
                totals.print_progress(begun, seeds.end.saturating_sub(seeds.start), begin.elapsed());
            }
        }
    });
    totals.print_summary(begin.elapsed());
    let mut failures = failures.into_inner().expect("all threads have ended");
    failures.sort_by_key(|report| report.seed);
    let Some(first) = failures.first() else { return ExitCode::SUCCESS };
    println!("{} seeds failed, the first one:", failures.len());
    let again = run_caught(arguments.options(first.seed, Lines::Tail));
    print_failure(&again, arguments);
    ExitCode::FAILURE
}

fn run_sweep(arguments: &Arguments, sweep: Sweep) -> ExitCode {
    let Arguments { mutation, keep_going, case: only, .. } = *arguments;
    let (begin, totals, mut cases) = (Instant::now(), Totals::default(), Vec::new());
    let lines = if arguments.verbose { Lines::Print } else { Lines::Off };
    for story in Story::ALL {
        let (report, steps) = story.rehearse(if only.is_none() { lines } else { Lines::Off }, mutation);
        if let Some((at, violation)) = report.violation {
            println!("FAILED {story:?} without a fault: after {:.6} s: {violation}", at.as_secs_f64());
            return ExitCode::FAILURE;
        }
        let own = story.cases(&steps, sweep == Sweep::Full);
        println!(
            "{story:?}: {} cases at {} steps",
            own.len(),
            own.chunk_by(|one, other| one.step == other.step).count()
        );
        cases.extend(own);
    }
    if only.is_some_and(|only| only >= cases.len()) {
        eprintln!("--case must be below {}", cases.len());
        return ExitCode::FAILURE;
    }
    let mut code = ExitCode::SUCCESS;
    let mut chosen: Vec<_> =
        cases.iter().enumerate().filter(|(number, _)| only.is_none_or(|only| only == *number)).collect();
    // So that the first minutes of a long sweep sample all stories, steps and faults.
    chosen.sort_by_key(|(number, _)| number % 23);
    for (done, (number, case)) in chosen.into_iter().enumerate() {
        if done > 0 && done.is_multiple_of(100) {
            println!("{done} of {} cases in {:.0} s", cases.len(), begin.elapsed().as_secs_f64());
        }
        let report = case.run(lines, mutation);
        totals.add(&report);
        let Some((at, violation)) = report.violation else { continue };
        println!("FAILED case {number}, {case}: after {:.6} s: {violation}", at.as_secs_f64());
        let mutation =
            mutation.map(|mutation| format!(" --mutation {}", value_name(&mutation))).unwrap_or_default();
        println!("replay: simulate --sweep {} --case {number}{mutation} --verbose", value_name(&sweep));
        code = ExitCode::FAILURE;
        if !keep_going {
            break;
        }
    }
    totals.print_summary(begin.elapsed());
    code
}

fn run_calm(arguments: &Arguments, hours: u32) -> ExitCode {
    let (nodes, seed) = (arguments.nodes.unwrap_or(3), arguments.seed.unwrap_or(1));
    let begin = Instant::now();
    let calm = calm::run(seed, nodes, arguments.loss, hours, |calm| {
        println!("{calm} in {:.0} s", begin.elapsed().as_secs_f64());
    });
    if let Some(violation) = &calm.violation {
        println!("FAILED: {violation}");
    }
    if calm.violation.is_none() && calm.false_alarms == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    if (arguments.gray || arguments.services) && arguments.nodes.is_some_and(|nodes| nodes < 3) {
        eprintln!("--gray and --services need a minority: use --nodes 3 or more");
        return ExitCode::FAILURE;
    }
    if let Some(sweep) = arguments.sweep {
        return run_sweep(&arguments, sweep);
    }
    if let Some(hours) = arguments.calm_hours {
        return run_calm(&arguments, hours);
    }
    match (arguments.seed, &arguments.seeds) {
        (_, Some(Seeds(seeds))) => run_many(&arguments, seeds),
        (seed, None) => run_one(&arguments, seed.unwrap_or(1)),
    }
}
