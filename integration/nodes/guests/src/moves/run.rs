//! From the first node to the verdict.

use std::{
    collections::BTreeMap,
    fmt,
    fs::File,
    io::{self, BufRead as _, BufReader, Write as _},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::Context as _;
use playground::{Interrupts, Node};
use test_support::wait::poll;

use super::{
    guest::Console,
    judge::Moved,
    lab::Lab,
    migrate::{Answer, migrate},
    plan::{Fault, Guest, Move},
    seen::{Seen, look, look_at_disks},
    strike::{Way, start},
};
use crate::done;

/// How long all may take to be well again after the last repair: longer than any limit of a migration or of the ring, also where the
/// processor is so busy that the ring loses its token.
const SETTLED: Duration = Duration::from_secs(150);
/// Lines that a guest prints before it counts as started.
const STARTED: u32 = 3;

/// What is to be run.
#[derive(Debug, Clone)]
pub struct Run {
    /// Who moves, and what goes wrong; what the machine makes of it is not decided by that.
    pub moves: Vec<Move>,
    /// No more are begun after so long.
    pub lasts: Duration,
    /// Where everything is recorded.
    pub record: PathBuf,
}

/// What became of them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Verdict {
    /// Migrations.
    pub count: usize,
    /// Those whose guest was moved, and for how long it was stopped, in milliseconds.
    pub moved: Vec<u64>,
    /// The longest time until all was well again, in milliseconds.
    pub settled_ms: u64,
    /// What went wrong, by how often.
    pub faults: BTreeMap<String, usize>,
    /// Those of them that came while their migration was in flight, and not after its end.
    pub in_flight: BTreeMap<String, usize>,
    /// What must not be, with the number of its migration.
    pub problems: Vec<String>,
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut stopped = self.moved.clone();
        stopped.sort_unstable();
        let median = stopped.get(stopped.len() / 2).copied().unwrap_or_default();
        writeln!(
            f,
            "{} migrations, {} moved their guest, which was stopped for {median} ms (median); well again after {} ms at most",
            self.count,
            self.moved.len(),
            self.settled_ms
        )?;
        let faults: Vec<String> =
            self.faults.iter().map(|(fault, count)| format!("{count} x {fault}")).collect();
        writeln!(f, "{}", faults.join(", "))?;
        let landed: Vec<String> =
            self.in_flight.iter().map(|(fault, count)| format!("{count} x {fault}")).collect();
        let count: usize = self.in_flight.values().sum();
        write!(f, "{count} faults landed while the migration was in flight: {}", landed.join(", "))
    }
}

/// Judges migrations.
#[must_use]
pub fn judge(all: &[Moved]) -> Verdict {
    let mut verdict = Verdict { count: all.len(), ..Verdict::default() };
    for moved in all {
        if let Answer::Moved { downtime_ms } = moved.told.answer {
            verdict.moved.push(downtime_ms);
        }
        verdict.settled_ms = verdict.settled_ms.max(moved.settled_ms);
        let fault = moved.plan.blow.as_ref().map_or("nothing".to_owned(), |blow| blow.fault.to_string());
        if moved.plan.blow.is_some() {
            *verdict.in_flight.entry(fault.clone()).or_default() += usize::from(moved.told.struck_in_flight);
        }
        *verdict.faults.entry(fault).or_default() += 1;
        let problems = moved.problems().into_iter();
        verdict.problems.extend(problems.map(|what| format!("migration {}: {what}", moved.number)));
    }
    verdict
}

/// Reads a record.
///
/// # Errors
/// What reading ends with; a line that is no migration is an error, too.
pub fn load(path: &Path) -> io::Result<Vec<Moved>> {
    BufReader::new(File::open(path)?).lines().map(|line| Ok(serde_json::from_str(&line?)?)).collect()
}

impl Run {
    /// Runs it, and judges it: the first problem is the end. The nodes are gone afterwards; if something is wrong, their
    /// logs stay.
    ///
    /// # Errors
    /// If it could not be run to its end.
    pub async fn run(&self, say: impl Fn(&str)) -> anyhow::Result<Verdict> {
        let mut record =
            File::create(&self.record).with_context(|| format!("cannot create {}", self.record.display()))?;
        let mut lab = Lab::up().await?;
        let ended = self.run_in(&lab, &mut record, say).await;
        if ended.as_ref().map_or(true, |verdict| !verdict.problems.is_empty()) {
            lab.keep();
        }
        ended
    }

    async fn run_in(&self, lab: &Lab, record: &mut File, say: impl Fn(&str)) -> anyhow::Result<Verdict> {
        let mut eyes = Eyes::open(lab);
        eyes.start_what_is_off().await?;
        let mut interrupts = Interrupts::receive()?;
        let until = Instant::now() + self.lasts;
        let mut all = Vec::new();
        for (number, plan) in (1..).zip(self.moves.iter().cloned()) {
            if Instant::now() >= until {
                break;
            }
            let moved = tokio::select! {
                moved = eyes.one(number, plan) => moved?,
                _ = interrupts.next() => break,
            };
            serde_json::to_writer(&mut *record, &moved)?;
            writeln!(record)?;
            say(&line(&moved));
            let is_well = moved.problems().is_empty();
            all.push(moved);
            if !is_well {
                break;
            }
            eyes.start_what_is_off().await?;
        }
        Ok(judge(&all))
    }
}

fn line(moved: &Moved) -> String {
    let Moved { number, plan, source, target, told, settled_ms, .. } = moved;
    let answer = match &told.answer {
        Answer::Moved { downtime_ms } => format!("moved, stopped for {downtime_ms} ms"),
        Answer::Stayed(why) => format!("stayed, {why}"),
        Answer::Refused(why) => format!("refused, {why}"),
        Answer::Unknown(why) => format!("cut off, {why}"),
    };
    format!("{number:4} {source} to {target}, {plan}: {answer}; well after {settled_ms} ms")
}

/// Who looks at the guests.
struct Eyes<'a> {
    lab: &'a Lab,
    consoles: BTreeMap<Guest, Console>,
}

impl<'a> Eyes<'a> {
    fn open(lab: &'a Lab) -> Self {
        let consoles = Guest::ALL.into_iter().map(|guest| (guest, lab.console(guest)));
        Self { lab, consoles: consoles.collect() }
    }

    fn nodes(&self) -> Vec<&'a Node> {
        self.lab.nodes().iter().collect()
    }

    /// All guests that should run do, and what they printed is done with.
    async fn start_what_is_off(&mut self) -> anyhow::Result<()> {
        let nodes = self.nodes();
        for guest in Guest::ALL.into_iter().filter(|guest| guest.runs()) {
            let seen = self.see(&nodes, guest).await?;
            let lab = self.lab;
            let console = self.console(guest);
            if seen.processes.is_empty() {
                let node = lab.playground().node(&seen.node)?;
                done(node, &["start", &guest.vmid().to_string()]).await;
                let mut lines = 0;
                poll(&format!("{guest:?} to count after its start"), SETTLED, async || {
                    lines += console.read()?;
                    anyhow::ensure!(lines >= STARTED, "{lines} lines");
                    Ok(())
                })
                .await?;
            }
        }
        for console in self.consoles.values_mut() {
            console.read()?;
            console.forget();
        }
        Ok(())
    }

    fn console(&mut self, guest: Guest) -> &mut Console {
        self.consoles.get_mut(&guest).expect("each guest has one")
    }

    /// A guest between two migrations. On a busy machine a daemon may be given up for a moment.
    async fn see(&mut self, nodes: &[&Node], guest: Guest) -> anyhow::Result<Seen> {
        let (lab, console) = (self.lab, self.console(guest));
        Ok(poll("the guest's state", SETTLED, async || look(lab, nodes, guest, console).await).await?)
    }

    /// One migration, with all that goes wrong, until all is well again or time is over.
    async fn one(&mut self, number: usize, plan: Move) -> anyhow::Result<Moved> {
        let (lab, nodes) = (self.lab, self.nodes());
        let before = self.see(&nodes, plan.guest).await?;
        let source = lab.playground().node(&before.node)?;
        let others: Vec<&Node> = nodes.iter().copied().filter(|node| node.name() != source.name()).collect();
        let target = others[usize::from(plan.second)];
        let way = Way { playground: lab.playground(), source, target, vmid: plan.guest.vmid() };
        let told = migrate(way, &plan).await?;
        let (source, target) = (source.name().to_owned(), target.name().to_owned());
        let is_lost = plan.blow.as_ref().is_some_and(|blow| blow.fault == Fault::Lose);
        let (without, seen, settled_ms) = (Vec::new(), Vec::new(), 0);
        let mut moved = Moved { number, plan, source, target, told, without, seen, settled_ms };
        if is_lost {
            self.settle(&others, &mut moved, |moved| &mut moved.without).await;
            if !moved.problems().is_empty() {
                return Ok(moved);
            }
            start(way.source).await?;
        }
        self.settle(&nodes, &mut moved, |moved| &mut moved.seen).await;
        Ok(moved)
    }

    /// Looks until nothing is wrong.
    async fn settle(&mut self, nodes: &[&Node], moved: &mut Moved, of: fn(&mut Moved) -> &mut Vec<Seen>) {
        let begun = Instant::now();
        let mut lines = BTreeMap::new();
        let settled = poll("the guests to settle", SETTLED, async || {
            if let Some(seen) = self.look(nodes, &mut lines).await {
                *of(moved) = seen;
                if moved.problems().is_empty() {
                    self.look_at_disks(of(moved)).await;
                }
            }
            moved.settled_ms = u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX);
            let is_well = !of(moved).is_empty() && moved.problems().is_empty();
            is_well.then_some(()).ok_or("problems remain")
        })
        .await;
        // The verdict reports the remaining problems. A timeout without any means that a check did not finish.
        if let Err(error) = settled {
            assert!(!moved.problems().is_empty(), "{error}");
        }
    }

    /// All guests; `None` while the cluster cannot be asked.
    async fn look(&mut self, nodes: &[&Node], lines: &mut BTreeMap<Guest, u32>) -> Option<Vec<Seen>> {
        let mut all = Vec::new();
        for guest in Guest::ALL {
            let lab = self.lab;
            let console = self.console(guest);
            *lines.entry(guest).or_default() += console.read().ok()?;
            let lines_since = lines[&guest];
            all.push(Seen { lines_since, ..look(lab, nodes, guest, console).await.ok()? });
        }
        Some(all)
    }

    async fn look_at_disks(&mut self, all: &mut [Seen]) {
        for seen in all {
            let lab = self.lab;
            let wrong = look_at_disks(lab, seen, self.console(seen.guest)).await;
            seen.disk = wrong.unwrap_or_else(|status| Some(status.message().to_owned()));
        }
    }
}
