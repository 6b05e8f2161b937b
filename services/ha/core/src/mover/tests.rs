//! The movers of a small cluster, with a config store that lags, daemons that crash and migrations that fail.

mod evacuation;

use std::sync::Arc;

use placement_core::{Memory, Node as Host, Usage};
use quorate_formats::ha::maintenance::{Node, Phase, State};

use super::*;
use crate::{
    File,
    manager::COMMANDS,
    model::{GuestFacts, NodeFacts},
    status::MANAGER,
};

const NODES: [&str; 4] = ["n1", "n2", "n3", "n4"];
/// The memory of each node, in GiB.
const CAPACITY: u64 = 8;

#[derive(Clone)]
struct Machine {
    node: String,
    gib: u64,
    is_running: bool,
    /// More lines of its config.
    config: String,
    kind: &'static str,
}

/// A call that the daemons are working on.
struct Job {
    call: Call,
    /// The node whose mover waits for it; `None` after that has crashed.
    caller: Option<String>,
    ends: u64,
}

struct World {
    files: Files,
    inputs: Inputs,
    version: u64,
    nodes: BTreeSet<String>,
    members: BTreeSet<String>,
    movers: BTreeMap<String, Mover>,
    /// What each mover has read last.
    mirrors: BTreeMap<String, (Files, Inputs)>,
    guests: BTreeMap<u32, Machine>,
    jobs: Vec<Job>,
    now: u64,
    seed: u64,
    /// In percent: how often a mirror lags or a transaction is lost, and how often a call fails.
    faults: (u64, u64),
    /// All calls, with their time.
    calls: Vec<(u64, Call)>,
    /// All versions of the mover's file, with their time.
    history: Vec<(u64, String)>,
}

impl World {
    fn new(nodes: usize, guests: &[(u32, &str, u64)]) -> Self {
        let nodes: BTreeSet<String> = NODES[..nodes].iter().map(ToString::to_string).collect();
        let mut world = Self {
            files: Files::default(),
            inputs: Inputs::default(),
            version: 0,
            members: nodes.clone(),
            movers: nodes.iter().map(|node| (node.clone(), Mover::new(node))).collect(),
            nodes,
            mirrors: BTreeMap::new(),
            guests: BTreeMap::new(),
            jobs: Vec::new(),
            now: 1,
            seed: 1,
            faults: (0, 0),
            calls: Vec::new(),
            history: Vec::new(),
        };
        let memory = Some(Memory { capacity: CAPACITY << 30, measured_free: None });
        let facts = NodeFacts { node: Host { memory, cpus: 8, ..Host::default() }, ..NodeFacts::default() };
        Arc::make_mut(&mut world.inputs.facts)
            .nodes
            .extend(world.nodes.iter().map(|node| (node.clone(), facts.clone())));
        for (vmid, node, gib) in guests {
            let node = (*node).to_owned();
            world.guests.insert(
                *vmid,
                Machine { node, gib: *gib, is_running: true, config: String::new(), kind: "qemu-server" },
            );
            world.change(*vmid, |_| {});
        }
        world
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.seed = self.seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.seed >> 33) % bound
    }

    fn write(&mut self, path: &str, text: Option<&str>) {
        self.version += 1;
        self.history.extend(text.filter(|_| path == PATH).map(|text| (self.now, text.to_owned())));
        let file = text.map(|text| File { text: text.into(), version: self.version });
        self.inputs.inventory.set(path, file.as_ref());
        if path.starts_with("ha/") {
            self.files.set(path, file);
        }
    }

    /// Changes a guest and its files. A guest without a node is destroyed.
    fn change(&mut self, vmid: u32, change: impl FnOnce(&mut Machine)) {
        let path = |guest: &Machine| format!("nodes/{}/{}/{vmid}.conf", guest.node, guest.kind);
        let mut guest = self.guests.remove(&vmid).unwrap();
        self.write(&path(&guest), None);
        change(&mut guest);
        let lease = format!("node: {}\nsince: 1\n", guest.node);
        self.write(
            &format!("priv/lease/{vmid}"),
            (guest.is_running && !guest.node.is_empty()).then_some(&lease),
        );
        if !guest.node.is_empty() {
            self.write(
                &path(&guest),
                Some(&format!("memory: {}\ncores: 1\n{}", guest.gib << 10, guest.config)),
            );
            self.guests.insert(vmid, guest);
        }
    }

    fn transact(&mut self, edits: Vec<Edit>) {
        let holds = |edit: &Edit| match edit {
            Edit::Put { path, expected, .. }
            | Edit::Delete { path, expected }
            | Edit::Check { path, expected } => self.files.version(path) == *expected,
            Edit::Rename { .. } => false,
        };
        if edits.iter().all(holds) {
            for edit in edits {
                match edit {
                    Edit::Put { path, text, .. } => self.write(&path, Some(&text)),
                    Edit::Delete { path, .. } => self.write(&path, None),
                    _ => {}
                }
            }
        }
    }

    fn view(&self) -> View<'_> {
        View {
            files: &self.files,
            inputs: &self.inputs,
            nodes: &self.nodes,
            members: &self.members,
            clock: self.now,
        }
    }

    fn enable(&mut self, node: &str, unplaced: Unplaced) -> Result<(), Rejection> {
        let enabled =
            enable(&self.view(), &Enable { node, user: "alice@pve", via: node, unplaced, immovable: &[] })?;
        self.transact(enabled.edits);
        Ok(())
    }

    fn disable(&mut self, node: &str) {
        self.transact(disable(&self.view(), node, "bob@pve", "", false).unwrap());
    }

    fn file(&self) -> Maintenance {
        read(&self.files).unwrap()
    }

    fn node(&self, name: &str) -> Node {
        self.file().nodes[name].clone()
    }

    fn on(&self, node: &str) -> Vec<u32> {
        self.guests
            .iter()
            .filter(|(_, guest)| guest.node == node && guest.is_running)
            .map(|(vmid, _)| *vmid)
            .collect()
    }

    /// What the file has said about a guest over time.
    fn story(&self, vmid: u32) -> String {
        let mut lines: Vec<(u64, String)> = Vec::new();
        for (time, text) in &self.history {
            let file = parse(text).unwrap();
            let nodes = file.nodes.iter().filter_map(|(name, node)| {
                let guest = node.guests.get(&vmid)?;
                Some((name, node.enabled, node.away.get(&vmid), guest.state, &guest.target))
            });
            lines.push((*time, format!("{:?} {:?}", file.operations.get(&vmid), nodes.collect::<Vec<_>>())));
        }
        lines.dedup_by(|line, previous| line.1 == previous.1);
        lines.iter().map(|(time, line)| format!("{time}: {line}")).collect::<Vec<_>>().join("\n")
    }

    fn restart(&mut self, node: &str) {
        self.movers.insert(node.to_owned(), Mover::new(node));
        self.mirrors.remove(node);
        self.jobs.iter_mut().for_each(|job| _ = job.caller.take_if(|caller| caller == node));
    }

    fn answer(&mut self, caller: Option<&String>, vmid: u32, result: Result<(), &str>) {
        if let Some(mover) = caller.and_then(|caller| self.movers.get_mut(caller)) {
            mover.finished(vmid, result.map_err(str::to_owned));
        }
    }

    fn begin(&mut self, caller: &String, call: Call) {
        self.calls.push((self.now, call.clone()));
        if !self.guests.contains_key(&call.vmid) || self.jobs.iter().any(|job| job.call.vmid == call.vmid) {
            return self.answer(Some(caller), call.vmid, Err("it is busy"));
        }
        if matches!(call.action, Action::Migrate(_)) {
            self.change(call.vmid, |guest| guest.config += "lock: migrate\n");
        }
        let ends = self.now + 1 + self.below(15);
        self.jobs.push(Job { call, caller: Some(caller.clone()), ends });
    }

    fn end(&mut self, Job { call, caller, .. }: Job) {
        let is_reachable = self.members.contains(&self.guests[&call.vmid].node)
            && !matches!(&call.action, Action::Migrate(to) if !self.members.contains(to));
        let works = is_reachable && self.below(100) >= self.faults.1;
        self.change(call.vmid, |guest| {
            guest.config = guest.config.replace("lock: migrate\n", "");
            match call.action {
                Action::Migrate(to) if works => guest.node = to,
                Action::Shutdown | Action::Start if works => guest.is_running = call.action == Action::Start,
                _ => {}
            }
        });
        self.answer(caller.as_ref(), call.vmid, if works { Ok(()) } else { Err("no route\n  to host") });
    }

    /// Runs for so many seconds, and checks that no node is ever overcommitted.
    fn run(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.now += 1;
            let (ended, running): (Vec<_>, _) =
                std::mem::take(&mut self.jobs).into_iter().partition(|job| job.ends <= self.now);
            self.jobs = running;
            ended.into_iter().for_each(|job| self.end(job));
            for name in self.members.clone() {
                if self.below(100) >= self.faults.0 || !self.mirrors.contains_key(&name) {
                    self.mirrors.insert(name.clone(), (self.files.clone(), self.inputs.clone()));
                }
                let ((files, inputs), now) = (&self.mirrors[&name], Duration::from_secs(self.now));
                let view =
                    View { files, inputs, nodes: &self.nodes, members: &self.members, clock: self.now };
                let mover = self.movers.get_mut(&name).unwrap();
                if read(files).is_ok_and(|file| mover.is_due(now, &view, &file)) {
                    let round = mover.round(now, &view);
                    if self.below(100) >= self.faults.0 {
                        self.transact(round.edits);
                    }
                    round.calls.into_iter().for_each(|call| self.begin(&name, call));
                }
            }
            for node in &self.nodes {
                let arriving =
                    self.jobs.iter().filter(|job| job.call.action == Action::Migrate(node.clone()));
                let vmids: BTreeSet<u32> = arriving.map(|job| job.call.vmid).chain(self.on(node)).collect();
                let used: u64 = vmids
                    .iter()
                    .map(|vmid| &self.guests[vmid])
                    .filter(|it| it.is_running)
                    .map(|it| it.gib)
                    .sum();
                assert!(used <= CAPACITY, "{node} has {vmids:?} at {}: {:?}", self.now, self.file());
            }
        }
    }
}

#[test]
fn guests_leave_and_return_unless_somebody_moves_or_destroys_them() {
    let mut world =
        World::new(3, &[(100, "n1", 2), (101, "n1", 2), (102, "n1", 1), (103, "n1", 1), (104, "n1", 1)]);
    world.change(104, |guest| guest.is_running = false);
    world.enable("n1", Unplaced::Reject).unwrap();
    assert_eq!((world.node("n1").phase, world.files.manager().maintenance.len()), (Phase::Draining, 1));
    world.run(2);
    assert_eq!(world.jobs.len(), 2);
    world.run(60);
    assert_eq!(
        (world.node("n1").phase, world.on("n1"), &*world.guests[&104].node),
        (Phase::Drained, vec![], "n1")
    );
    assert!(world.calls.len() == 4 && world.calls.iter().all(|(_, call)| call.user == "alice@pve"));

    // A repeated request changes nothing, and a drained node causes no writes.
    let before = world.file();
    world.enable("n1", Unplaced::Reject).unwrap();
    let version = world.version;
    world.run(100);
    assert_eq!((world.file(), world.version), (before, version));

    world.change(104, |guest| guest.is_running = true);
    world.run(30);
    assert!(world.on("n1").is_empty(), "a guest that is started there is moved too");
    let elsewhere = if world.guests[&102].node == "n2" { "n3" } else { "n2" };
    world.change(102, |guest| guest.node = elsewhere.to_owned());
    world.change(103, |guest| guest.node.clear());
    world.disable("n1");
    world.run(60);
    assert_eq!((world.on("n1"), &*world.guests[&102].node), (vec![100, 101, 104], elsewhere));
    assert!(world.file().nodes.is_empty() && world.files.manager().maintenance.is_empty());
    assert_eq!(disable(&world.view(), "n1", "", "", false), Ok(Vec::new()));
}

#[test]
fn a_guest_without_a_place_is_named_or_left_or_shut_down_last() {
    let mut world = World::new(2, &[(100, "n1", 5), (101, "n1", 1), (102, "n2", 5)]);
    let error = world.enable("n1", Unplaced::Reject).unwrap_err().to_string();
    assert!(error.contains("guest 100 fits nowhere: n2: it has 2048 MiB of free memory"), "{error}");
    assert_eq!(world.files.version(PATH), 0);

    world.enable("n1", Unplaced::ShutDown).unwrap();
    world.run(60);
    let actions: Vec<_> = world.calls.iter().map(|(_, call)| (call.vmid, call.action.clone())).collect();
    assert_eq!(actions, [(101, Action::Migrate("n2".into())), (100, Action::Shutdown)]);
    assert_eq!(
        (world.node("n1").phase, world.node("n1").guests[&100].state),
        (Phase::Drained, State::ShutDown)
    );
    world.disable("n1");
    world.run(60);
    assert_eq!(world.on("n1"), [100, 101]);

    world.enable("n1", Unplaced::Leave).unwrap();
    world.run(60);
    assert_eq!((world.node("n1").phase, world.on("n1")), (Phase::Drained, vec![100]));
    assert!(world.node("n1").guests[&100].cause.contains("fits nowhere"));
    world.transact(disable(&world.view(), "n1", "", "", true).unwrap());
    assert_eq!((world.file().nodes.len(), world.on("n1")), (0, vec![100]), "nothing returns");

    world.enable("n1", Unplaced::Unchecked).unwrap();
    world.run(40);
    assert_eq!(world.node("n1").phase, Phase::Blocked);
    world.change(102, |guest| guest.is_running = false);
    world.run(30);
    assert_eq!(world.node("n1").phase, Phase::Drained, "it continues when there is room");
}

#[test]
fn retries_try_other_targets_and_end() {
    let mut world = World::new(3, &[(100, "n1", 1)]);
    world.faults.1 = 100;
    world.enable("n1", Unplaced::Reject).unwrap();
    world.run(1000);
    let node = world.node("n1");
    assert_eq!((node.phase, &*node.guests[&100].cause), (Phase::Blocked, "no route to host"));
    assert_eq!(node.guests[&100].failed, ["n2", "n3", "n2", "n2"]);
    assert!(world.calls.len() == nodes::ATTEMPTS && world.calls[3].0 - world.calls[2].0 > 20);
    world.enable("n1", Unplaced::Reject).unwrap();
    world.run(1000);
    assert_eq!(world.calls.len(), 2 * nodes::ATTEMPTS);
    world.enable("n1", Unplaced::Leave).unwrap();
    assert_eq!(world.node("n1").phase, Phase::Drained);
}

#[test]
fn a_guest_that_a_migration_leaves_stopped_blocks_the_drain_and_is_started_at_home() {
    let mut world = World::new(2, &[(100, "n1", 1)]);
    let die = |world: &mut World, to: &str| {
        world.run(2);
        let Job { caller, .. } = world.jobs.pop().unwrap();
        world.change(100, |guest| {
            (guest.node, guest.is_running, guest.config) = (to.into(), false, String::new())
        });
        world.answer(caller.as_ref(), 100, Err("it did not start"));
        world.run(60);
    };
    world.enable("n1", Unplaced::Reject).unwrap();
    die(&mut world, "n2");
    assert_eq!(world.node("n1").phase, Phase::Blocked);
    world.disable("n1");
    world.run(60);
    assert_eq!((world.on("n1"), world.file().nodes.len()), (vec![100], 0));

    world.enable("n1", Unplaced::Reject).unwrap();
    world.run(60);
    world.disable("n1");
    die(&mut world, "n1");
    assert_eq!((world.on("n1"), world.file().nodes.len()), (vec![100], 0));
}

#[test]
fn a_second_drain_respects_the_first_and_a_visitor_keeps_its_home() {
    let mut world = World::new(3, &[(100, "n1", 5), (101, "n2", 5)]);
    world.enable("n1", Unplaced::Reject).unwrap();
    for (node, seconds) in [("n2", 0), ("n3", 0), ("n2", 1), ("n3", 0)] {
        world.run(seconds);
        assert!(matches!(world.enable(node, Unplaced::Reject), Err(Rejection::Infeasible(_))), "{node}");
    }
    world.change(101, |guest| guest.is_running = false);
    world.enable("n3", Unplaced::Reject).unwrap();
    world.run(60);
    assert_eq!(world.on("n2"), [100]);
    world.disable("n3");
    world.run(60);
    assert_eq!(world.on("n2"), [100]);
    world.disable("n1");
    world.run(60);
    assert_eq!(world.on("n1"), [100]);
}

#[test]
fn a_node_is_not_drained_while_ha_is_about_to_start_a_guest_there() {
    let mut world = World::new(2, &[(100, "n1", 1)]);
    world.change(100, |guest| guest.is_running = false);
    world.write("ha/resources.cfg", Some("vm: 100\n\tstate started\n"));
    world.enable("n1", Unplaced::Reject).unwrap();
    world.run(10);
    assert_eq!((world.node("n1").phase, world.calls.len()), (Phase::Draining, 0));
    world.write("ha/resources.cfg", Some("vm: 100\n\tstate stopped\n"));
    world.run(5);
    assert_eq!(world.node("n1").phase, Phase::Drained);
}

#[test]
fn the_policy_covers_an_ha_guest_once_failed_migrations_have_blocked_it() {
    let mut world = World::new(2, &[(100, "n1", 1)]);
    world.write("ha/resources.cfg", Some("vm: 100\n"));
    let service = r#"{"node":"n1","state":"started","uid":"1","reason":"migration to 'n2' failed: full"}"#;
    world.write(MANAGER, Some(&format!(r#"{{"service_status":{{"vm:100":{service}}}}}"#)));
    world.enable("n1", Unplaced::Leave).unwrap();
    world.run(200);
    assert_eq!(world.node("n1").phase, Phase::Blocked);
    world.enable("n1", Unplaced::Leave).unwrap();
    assert_eq!((world.node("n1").phase, world.node("n1").guests[&100].state), (Phase::Drained, State::Left));
}

#[test]
fn the_mode_in_the_managers_files_is_adopted() {
    let mut world = World::new(3, &[(100, "n1", 1)]);
    world.write(
        MANAGER,
        Some(r#"{"master_node":"n2","maintenance":["n1","gone"],"node_status":{"n1":"maintenance"}}"#),
    );
    world.run(60);
    assert_eq!(
        (world.node("n1").phase, world.on("n1")),
        (Phase::Drained, vec![100]),
        "an upgrade moves nothing"
    );
    assert_eq!(world.files.manager().maintenance, BTreeSet::from(["n1".to_owned()]));
    world.enable("n1", Unplaced::Reject).unwrap();
    world.write(MANAGER, None);
    world.run(30);
    assert!(
        world.on("n1").is_empty() && world.files.manager().maintenance.contains("n1"),
        "a reset ends nothing"
    );

    // The master has applied a command; then one waits in the queue, as without HA resources.
    let text = world.files.text(MANAGER).replace(r#"["n1"]"#, "[]");
    world.write(MANAGER, Some(&text));
    world.run(30);
    assert_eq!(world.on("n1"), [100]);
    world.write(COMMANDS, Some("enable-node-maintenance n3\nmigrate vm:100 n2\n"));
    world.run(5);
    assert_eq!((world.node("n3").enabled, world.files.text(COMMANDS)), (true, "migrate vm:100 n2\n"));

    world.nodes.remove("n3");
    world.members.remove("n3");
    world.run(5);
    assert!(world.file().nodes.is_empty() && world.files.manager().maintenance.is_empty());
}

#[test]
fn an_unreadable_file_is_never_overwritten() {
    for text in ["{", r#"{"format_version":2}"#] {
        let mut world = World::new(2, &[(100, "n1", 1)]);
        world.write(PATH, Some(text));
        world.write(COMMANDS, Some("enable-node-maintenance n1\n"));
        assert!(matches!(
            world.enable("n1", Unplaced::Reject),
            Err(Rejection::Damaged(_) | Rejection::Newer(_))
        ));
        assert_eq!(Mover::new("n1").round(Moment::ZERO, &world.view()), Round::default());
    }
}

#[test]
fn another_node_takes_over_from_a_driver_that_hangs() {
    let mut world = World::new(3, &[(100, "n1", 1)]);
    world.enable("n1", Unplaced::Reject).unwrap();
    // Its mirror never shows the request.
    let hung = Mover {
        next_round: Moment::MAX,
        seen: Some((world.files.version(PATH), Moment::ZERO)),
        ..Mover::new("n1")
    };
    world.movers.insert("n1".into(), hung);
    world.run(25);
    assert!(world.calls.is_empty());
    world.run(35);
    assert_eq!((world.node("n1").phase, &*world.file().driver), (Phase::Drained, "n2"));
}

#[test]
fn every_guest_returns_despite_crashes_and_concurrent_requests() {
    for seed in 0..60 {
        let guests: Vec<_> =
            (0..8).map(|index| (100 + index as u32, NODES[index % 4], 1 + index as u64 % 3)).collect();
        let mut world = World::new(4, &guests);
        (world.seed, world.faults) = (seed, (20, 20));
        world.change(104, |guest| guest.config += "hostpci0: 01:00\n");
        for _ in 0..40 {
            let node = NODES[world.below(4) as usize];
            match world.below(6) {
                0 | 1 => _ = world.enable(node, Unplaced::ShutDown),
                2 => world.disable(node),
                3 if world.members.len() == 4 => _ = world.members.remove(node),
                3 => world.members = world.nodes.clone(),
                _ => world.restart(&world.file().driver),
            }
            world.nodes.clone().difference(&world.members.clone()).for_each(|node| world.restart(node));
            let seconds = world.below(20);
            world.run(seconds);
        }
        (world.members, world.faults) = (world.nodes.clone(), (0, 0));
        for _ in 0..2 {
            NODES.iter().for_each(|node| world.disable(node));
            world.run(200);
        }
        let file = world.file();
        assert!(file.operations.is_empty(), "seed {seed}: {file:?}");
        for (vmid, home, _) in guests {
            // Two guests can each hold the room that the other needs.
            let cause =
                file.nodes.get(home).and_then(|node| node.guests.get(&vmid)).map_or("", |guest| &guest.cause);
            let guest = &world.guests[&vmid];
            assert!(
                guest.is_running && (guest.node == home || cause.contains("free memory")),
                "seed {seed}: guest {vmid} is on {}:\n{}",
                guest.node,
                world.story(vmid)
            );
        }
    }
}

#[test]
fn a_rebalancing_runs_one_move_at_a_time_and_stops_at_a_failure() {
    let mut world = World::new(3, &(100..106).map(|vmid| (vmid, "n1", 1)).collect::<Vec<_>>());
    let apply = |world: &mut World| {
        let proposal = propose_rebalancing(&world.view(), false, 10).unwrap();
        let (edits, _) = apply_rebalancing(&world.view(), &proposal.moves, "alice@pve", "n2")?;
        world.transact(edits);
        Ok::<_, Rejection>(proposal)
    };
    world.faults.1 = 100;
    let proposal = apply(&mut world).unwrap();
    assert!(proposal.moves.len() == 4 && proposal.after < 0.01, "{proposal:?}");
    assert!(matches!(apply(&mut world), Err(Rejection::Unavailable(_))));
    world.run(100);
    assert!(world.calls.len() == 1 && !world.file().rebalancing.unwrap().is_running());

    let given: Vec<_> = proposal.moves.iter().map(|planned| (planned.vmid, planned.to.clone())).collect();
    let next = propose_rebalancing(&world.view(), false, 10).unwrap();
    assert!(next.moves.iter().all(|planned| planned.vmid != given[0].0));
    assert!(check_rebalancing(&world.view(), false, &given).unwrap().after < 0.01);
    assert!(check_rebalancing(&world.view(), false, &[(100, "n9".into())]).is_err());
    world.faults.1 = 0;
    apply(&mut world).unwrap();
    world.run(1);
    let (edits, dropped) = cancel_rebalancing(&world.view(), "n3").unwrap();
    world.transact(edits);
    world.run(100);
    assert_eq!((dropped, world.on("n1").len()), (3, 5));

    apply(&mut world).unwrap();
    for _ in 0..100 {
        world.run(1);
        assert!(world.jobs.len() <= 1);
    }
    assert_eq!(["n1", "n2", "n3"].map(|node| world.on(node).len()), [2, 2, 2]);
}

#[test]
fn repeated_rebalancings_try_each_failing_guest_once_per_cooldown() {
    let mut world = World::new(3, &(100..106).map(|vmid| (vmid, "n1", 1)).collect::<Vec<_>>());
    world.faults.1 = 100;
    let propose = |world: &World| propose_rebalancing(&world.view(), false, 10).unwrap().moves;
    for _ in 0..6 {
        let moves = propose(&world);
        let (edits, _) = apply_rebalancing(&world.view(), &moves, "alice@pve", "n2").unwrap();
        world.transact(edits);
        world.run(100);
        let reported = migrations_of(&world.file().rebalancing.unwrap());
        assert_eq!((reported.len(), &*reported[0].1.cause), (moves.len(), "no route to host"));
    }
    let tried: BTreeSet<u32> = world.calls.iter().map(|(_, call)| call.vmid).collect();
    assert_eq!((world.calls.len(), tried.len(), propose(&world).len()), (6, 6, 0));
    world.run(rebalance::COOLDOWN);
    assert_eq!(propose(&world).len(), 4);
}

#[test]
fn continuous_rebalancing_waits_pauses_and_spares_containers() {
    let mut world = World::new(3, &(100..104).map(|vmid| (vmid, "n1", 1)).collect::<Vec<_>>());
    (101..104).for_each(|vmid| world.change(vmid, |guest| guest.kind = "lxc"));
    world.write("datacenter.cfg", Some("crs: ha=static,ha-auto-rebalance=1\n"));
    world.run(200);
    world.write("datacenter.cfg", Some("crs: ha=static,ha-auto-rebalance=1\nplacement: rebalance=all\n"));
    world.members.remove("n3");
    world.run(200);
    world.members = world.nodes.clone();
    world.enable("n3", Unplaced::Reject).unwrap();
    world.run(200);
    world.disable("n3");
    world.run(29);
    assert!(world.calls.is_empty());
    world.run(100);
    assert_eq!(world.on("n1"), [101, 102, 103]);

    // The cooldown is in the file.
    world.change(100, |guest| guest.node = "n1".into());
    NODES[..3].iter().for_each(|node| world.restart(node));
    world.run(1600);
    assert_eq!(world.calls.len(), 1);
    world.run(300);
    assert_eq!(world.calls.len(), 2);
}

#[test]
fn continuous_rebalancing_does_not_oscillate_under_noisy_load() {
    for seed in 0..3 {
        let mut world = World::new(
            3,
            &(100..112).map(|vmid| (vmid, NODES[usize::from(vmid > 107)], 1)).collect::<Vec<_>>(),
        );
        world.seed = seed;
        world
            .write("datacenter.cfg", Some("crs: ha=dynamic,ha-auto-rebalance=1\nplacement: rebalance=all\n"));
        // Three hours. Every 10 s, each guest uses another 0 to 1 CPUs and half to all of its memory, and one has a burst.
        for _ in 0..1080 {
            let burst = 100 + world.below(12) as u32;
            for (vmid, guest) in world.guests.clone() {
                let cpus = if vmid == burst { 6.0 } else { world.below(100) as f64 / 100.0 };
                let usage = Usage { cpus, memory: (512 + world.below(512)) << 20 };
                let facts = Arc::make_mut(&mut world.inputs.facts).nodes.get_mut(&guest.node).unwrap();
                facts.guests.insert(vmid, GuestFacts { usage, is_settled: true, is_measured: true });
            }
            world.run(10);
        }
        let moved: BTreeSet<u32> = world.calls.iter().map(|(_, call)| call.vmid).collect();
        assert!(world.calls.len() <= 5 && moved.len() == world.calls.len(), "seed {seed}: {:?}", world.calls);
        assert!(
            NODES[..3].iter().all(|node| (3..=5).contains(&world.on(node).len())),
            "seed {seed}: {:?}",
            world.calls
        );
    }
}
