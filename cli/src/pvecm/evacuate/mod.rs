//! `pvecm evacuate`: moves all guests off a node, some at a time.

mod moving;
mod place;

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering},
};

use quorate_proto::{
    config::v1::{GetGuestPropertiesRequest, ListGuestsRequest},
    migration::v1::CheckRequest,
    quorum::v1::{GetStatusRequest, quorum_node::State},
};
use serde::Serialize;
use tokio::{sync::mpsc, task::JoinSet};

use crate::{
    client::Client,
    error::Error,
    exit::Exit,
    ha,
    output::{Output, remark},
};
use moving::{How, Told};
use place::{Guest, Placed};

/// MiB of a guest whose configuration does not say. Source: qm.conf(5).
const MEMORY: u64 = 512;
/// Times that guests are looked for that came while others left.
const ROUNDS: usize = 3;
/// What may wait to be printed.
const TOLD_MAX: usize = 64;

/// Moves all guests off a node, so that it can be serviced or removed.
///
/// Machines that run go on running, containers are shut down and started again; disks that only this node has are copied. Each
/// goes to the node with the least memory in use by guests, or to the next one if that one cannot take it. Ctrl-C takes back what
/// is under way and begins nothing more; what has moved stays moved. Run again, it goes on.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  pvecm evacuate hp4
  pvecm evacuate hp4 --dry-run            tell where each guest would go, and what stands in the way
  pvecm evacuate hp4 --target hp1,hp2 --max-parallel 4

Then, to remove the node: switch it off, and 'pvecm delnode hp4' on another.")]
pub(crate) struct Args {
    /// The node
    #[arg(value_name = "NODE")]
    node: String,
    /// Nodes that may take guests [default: all that are online]
    #[arg(long = "target", value_name = "NODES", value_delimiter = ',')]
    targets: Vec<String>,
    /// Guests that move at the same time
    #[arg(long, value_name = "NUMBER", default_value_t = 2, value_parser = clap::value_parser!(u8).range(1..=16))]
    max_parallel: u8,
    /// Network that carries the data; each node must have one address in it [default: as datacenter.cfg says]
    #[arg(long = "migration_network", value_name = "CIDR", default_value = "", hide_default_value = true)]
    migration_network: String,
    /// Most KiB per second for each guest; 0: no limit [default: as datacenter.cfg and storage.cfg say]
    #[arg(long, value_name = "KIB")]
    bwlimit: Option<u64>,
    /// Tell where each guest would go, and what stands in the way; change nothing
    #[arg(long)]
    dry_run: bool,
}

impl Args {
    /// Whether it may change something.
    pub(super) const fn may_change(&self) -> bool {
        !self.dry_run
    }
}

/// What is told, as `-o json` prints it: one document per line.
#[derive(Debug, Serialize)]
#[serde(tag = "event", rename_all = "snake_case")]
enum Line<'a> {
    /// With `--dry-run` only.
    Would {
        vmid: u32,
        target: &'a str,
        obstacles: &'a [String],
    },
    Going {
        vmid: u32,
        target: &'a str,
    },
    Progress {
        vmid: u32,
        state: &'a str,
        percent: u64,
    },
    Moved {
        vmid: u32,
        target: &'a str,
        downtime_ms: Option<u64>,
        duration_ms: u64,
        problems: &'a [String],
    },
    Left {
        vmid: u32,
        reasons: &'a [String],
    },
    Ended {
        moved: usize,
        left: usize,
    },
}

pub(super) async fn run(args: Args, client: &Client, out: &mut Output<'_>) -> Result<Exit, Error> {
    let targets = targets(&args, client).await?;
    let how = How {
        migration_network: args.migration_network.clone(),
        bytes_per_second: args.bwlimit.map(|kib| kib.saturating_mul(1024)),
        stop: Arc::default(),
    };
    let (mut tried, mut moved, mut left) = (BTreeSet::new(), 0, Vec::new());
    for _ in 0..ROUNDS {
        let all = guests(&client.with_new_deadline()).await?;
        let is_new = |guest: &&Guest| guest.node == args.node && !tried.contains(&guest.vmid);
        let going: Vec<Guest> = all.iter().filter(is_new).cloned().collect();
        if going.is_empty() || how.stop.load(Ordering::Relaxed) {
            break;
        }
        tried.extend(going.iter().map(|guest| guest.vmid));
        let placed = place::place(&going, &all, &targets);
        if args.dry_run {
            return would(placed, &how, client, out).await;
        }
        let (gone, stayed) = carry_out(placed, &how, usize::from(args.max_parallel), client, out).await?;
        moved += gone;
        left.extend(stayed);
    }
    out.line(&Line::Ended { moved, left: left.len() }, || match (moved, left.len()) {
        (0, 0) => format!("node '{}' has no guests", args.node),
        (moved, 0) => format!("{moved} guest(s) moved; node '{}' has none any more", args.node),
        (moved, left) => format!("{moved} guest(s) moved, {left} stay on node '{}'", args.node),
    })?;
    if left.is_empty() {
        return Ok(Exit::Success);
    }
    Err(Error::GuestsLeft { node: args.node, left })
}

/// The nodes that may take guests.
async fn targets(args: &Args, client: &Client) -> Result<Vec<String>, Error> {
    let answer = client.quorum().get_status(client.request(GetStatusRequest {})).await;
    let votes = answer.map_err(client.failure())?.into_inner().status;
    let nodes = votes.ok_or(Error::Incomplete("the answer"))?.nodes;
    let known: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
    let is_online = |name: &str| nodes.iter().any(|node| node.name == name && node.state() == State::Member);
    let mut problems = Vec::new();
    for name in args.targets.iter().chain([&args.node]) {
        if !known.contains(&name.as_str()) {
            problems.push(format!("{name}: there is no such node; known are {}", known.join(", ")));
        } else if !is_online(name) {
            problems.push(format!("{name}: is not online"));
        }
    }
    if known.contains(&args.node.as_str()) && !is_online(&args.node) {
        problems.push(
            "guests move only while their node runs; for one that is gone for good see 'Only where it may run' in \
             docs/operations/guests.md"
                .to_owned(),
        );
    }
    if args.targets.contains(&args.node) {
        problems.push(format!("target: guests of {} cannot go to {0} itself", args.node));
    }
    let wanted = |name: &str| args.targets.is_empty() || args.targets.iter().any(|target| target == name);
    let targets = known.iter().filter(|name| **name != args.node && is_online(name) && wanted(name));
    let targets: Vec<String> = targets.map(ToString::to_string).collect();
    if targets.is_empty() && problems.is_empty() {
        problems.push("no other node is online".to_owned());
    }
    if problems.is_empty() { Ok(targets) } else { Err(Error::Parameters(problems)) }
}

/// All guests of the cluster.
async fn guests(client: &Client) -> Result<Vec<Guest>, Error> {
    let request = client.request(ListGuestsRequest {});
    let guests = client.status().list_guests(request).await.map_err(client.failure())?.into_inner().guests;
    let request =
        client.request(GetGuestPropertiesRequest { vmid: 0, properties: vec!["memory".to_owned()] });
    let known =
        client.status().get_guest_properties(request).await.map_err(client.failure())?.into_inner().guests;
    let memory = |vmid: u32| {
        let of_guest = known.iter().find(|guest| guest.vmid == vmid);
        of_guest.and_then(|guest| guest.properties.get("memory")?.parse().ok()).unwrap_or(MEMORY)
    };
    Ok(guests
        .into_iter()
        .map(|guest| Guest { memory: memory(guest.vmid), vmid: guest.vmid, node: guest.node })
        .collect())
}

/// Tells where each guest would go, and has migrationd check that.
async fn would(placed: Vec<Placed>, how: &How, client: &Client, out: &mut Output<'_>) -> Result<Exit, Error> {
    let mut exit = Exit::Success;
    for Placed { vmid, targets } in placed {
        let target = &targets[0];
        let client = client.with_new_deadline();
        let request = client.request(CheckRequest { migrate: Some(how.request(vmid, target)) });
        let obstacles = match client.migrations().check(request).await {
            Ok(answer) => answer.into_inner().obstacles,
            // It is asked to move the guest, and makes its own checks.
            Err(status) if ha::is_managed(&status) => Vec::new(),
            Err(status) => vec![status.message().to_owned()],
        };
        if !obstacles.is_empty() {
            exit = Exit::Failed;
        }
        out.line(&Line::Would { vmid, target, obstacles: &obstacles }, || {
            let way = if obstacles.is_empty() {
                String::new()
            } else {
                format!("; in the way: {}", obstacles.join("; "))
            };
            format!("{vmid}: would go to {target}{way}")
        })?;
    }
    Ok(exit)
}

/// Moves guests, so many at a time; gives how many have gone, and what keeps each of the others.
async fn carry_out(
    placed: Vec<Placed>,
    how: &How,
    at_a_time: usize,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<(usize, Vec<String>), Error> {
    let (sender, mut told) = mpsc::channel(TOLD_MAX);
    let mut waiting = placed.into_iter();
    let mut going = JoinSet::new();
    let mut under_way = BTreeSet::new();
    let (mut moved, mut left) = (0, Vec::new());
    let mut begin = |going: &mut JoinSet<()>, under_way: &mut BTreeSet<u32>| {
        if let Some(next) = waiting.next() {
            under_way.insert(next.vmid);
            going.spawn(moving::go(client.clone(), how.clone(), next, sender.clone()));
        }
    };
    (0..at_a_time).for_each(|_| begin(&mut going, &mut under_way));
    while !under_way.is_empty() {
        let (vmid, what) = tokio::select! {
            Some(told) = told.recv() => told,
            _ = tokio::signal::ctrl_c() => {
                if how.stop.swap(true, Ordering::Relaxed) {
                    left.extend(under_way.iter().map(|vmid| format!("{vmid}: not waited for; see 'qm migrations'")));
                    break;
                }
                remark("note", "what is under way is taken back; what is committed goes on");
                for vmid in &under_way {
                    moving::cancel(*vmid, client).await;
                }
                continue;
            }
        };
        tell(vmid, &what, out)?;
        match what {
            Told::Moved { .. } => moved += 1,
            Told::Left { reasons } => left.push(format!("{vmid}: {}", reasons.join("; "))),
            Told::Going { .. } | Told::Progress { .. } => continue,
        }
        under_way.remove(&vmid);
        begin(&mut going, &mut under_way);
    }
    Ok((moved, left))
}

fn tell(vmid: u32, what: &Told, out: &mut Output<'_>) -> Result<(), Error> {
    let (line, text) = match what {
        Told::Going { target } => (Line::Going { vmid, target }, format!("{vmid}: to {target}")),
        Told::Progress { state, percent } => {
            let far = if *percent > 0 { format!(" {percent} %") } else { String::new() };
            (Line::Progress { vmid, state, percent: *percent }, format!("{vmid}: {state}{far}"))
        }
        Told::Moved { target, downtime_ms, duration_ms, problems } => {
            problems.iter().for_each(|problem| remark("warning", &format!("{vmid}: {problem}")));
            let line =
                Line::Moved { vmid, target, downtime_ms: *downtime_ms, duration_ms: *duration_ms, problems };
            let still = downtime_ms.map(|ms| format!(", stood still {ms} ms")).unwrap_or_default();
            (line, format!("{vmid}: is on {target} after {duration_ms} ms{still}"))
        }
        Told::Left { reasons } => (Line::Left { vmid, reasons }, format!("{vmid}: stays")),
    };
    Ok(out.line(&line, || text)?)
}
