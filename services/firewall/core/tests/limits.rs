//! The cost of large and hostile files: linear below the limits, and a quick error that fails closed above them.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use firewall_core::{
    Facts, Keeper,
    facts::{Guest, Nic},
    file::Policy,
    keeper::{Compiled, Memory, Texts},
    ruleset::Kernel,
};

use crate::support;

const ON: &str = "[OPTIONS]\nenable: 1\npolicy_in: ACCEPT\n";
/// CPU time of one case. Unoptimized, each takes a few seconds; with a quadratic step it takes minutes.
const TIME_MAX: Duration = Duration::from_secs(20);

/// The CPU time of this thread, which does not depend on the machine's load. Source: `proc_pid_stat(5)`.
fn cpu_time() -> Duration {
    let stat = std::fs::read_to_string("/proc/thread-self/stat").expect("/proc is mounted");
    let fields = stat.rsplit_once(')').expect("the name ends").1.split_whitespace();
    let ticks: u64 = fields.skip(11).take(2).map(|ticks| ticks.parse::<u64>().expect("a number")).sum();
    Duration::from_millis(ticks * 10)
}

fn compile(cluster: &str, guest: &str, facts: &Facts) -> Compiled {
    measure(cluster, guest, facts, false)
}

/// `is_edit`: an earlier version is in force, so the keeper compares the old rules with the new ones.
fn measure(cluster: &str, guest: &str, facts: &Facts, is_edit: bool) -> Compiled {
    let guest = Arc::<str>::from(guest);
    let guests = facts.guests.iter().map(|one| (one.vmid, guest.clone())).collect();
    let texts = Texts { cluster: cluster.into(), host: "".into(), guests };
    let (mut keeper, began) = (Keeper::new("hp1", &Memory::default()), cpu_time());
    if is_edit {
        keeper.compile(&Texts { host: "# before\n".into(), ..texts.clone() }, facts, Instant::now());
    }
    let compiled = keeper.compile(&texts, facts, Instant::now());
    let (memory, nft) = (keeper.memory(), compiled.rules.to_nft(Kernel::USUAL));
    let took = cpu_time().saturating_sub(began);
    println!("{took:?} of CPU time");
    assert!(took < TIME_MAX, "{took:?}");
    assert!(nft.text.len() < 64 << 20 && memory != Memory::default());
    compiled
}

fn many_guests(count: u32) -> Facts {
    let mac = Some("BC:24:11:00:00:01".to_owned());
    let nic =
        |vmid| Nic { number: 0, interface: format!("tap{vmid}i0"), mac: mac.clone(), addresses: Vec::new() };
    Facts {
        guests: (100..100 + count).map(|vmid| Guest { vmid, nics: [nic(vmid)].into() }).collect(),
        ..support::facts()
    }
}

/// A set of addresses that do not merge into ranges.
fn set(name: &str, members: u32) -> String {
    let lines = (0..members).map(|index| format!("11.{}.{}.1\n", index / 256, index % 256));
    format!("[IPSET {name}]\n{}", lines.collect::<String>())
}

fn errors(compiled: &Compiled) -> Vec<String> {
    compiled.problems.iter().filter(|problem| !problem.is_warning).map(ToString::to_string).collect()
}

#[test]
fn a_large_set_is_resolved_once_for_all_rules_and_guests() {
    let rules = "IN DROP -source +management\n".repeat(15_000);
    let cluster = format!("{ON}{}[RULES]\n{rules}", set("management", 40_000));
    let compiled =
        measure(&cluster, &format!("{ON}[RULES]\nIN DROP -source +management\n"), &many_guests(1000), true);
    assert_eq!((errors(&compiled), compiled.rules.nics.len()), (Vec::new(), 1000));
}

#[test]
fn rules_past_the_limit_block_traffic_and_name_the_limit() {
    let group = format!("[GROUP g]\n{}", "IN DROP\n".repeat(50_000));
    let ports: Vec<String> = (1..30_000).map(|port| (port * 2).to_string()).collect();
    for (names, rules) in [
        (group, "GROUP g\n".repeat(50_000)),
        (format!("[GROUP g]\nIN DROP -p tcp -dport {}\n", ports.join(",")), "GROUP g\n".repeat(50_000)),
        (set("big", 40_000), "IN DROP -source +big,10.0.0.1\n".repeat(15_000)),
    ] {
        let rules = format!("[RULES]\n{rules}");
        let compiled = compile(&format!("{ON}{names}{rules}"), &format!("{ON}{rules}"), &many_guests(1));
        let errors = errors(&compiled);
        assert!(
            errors.len() == 2 && errors.iter().all(|error| error.contains("limit of 100000")),
            "{errors:?}"
        );
        assert_eq!(compiled.blocked, [100].into());
        let (host, nic) = (compiled.rules.host.unwrap(), &compiled.rules.nics[0]);
        assert_eq!(host.input.last().unwrap().action, Policy::Drop);
        assert!(nic.received.iter().chain(&nic.sent).all(|rule| rule.action == Policy::Drop));
    }
}

#[test]
fn many_guests_cannot_multiply_a_large_group() {
    let cluster = format!("{ON}[GROUP g]\n{}", "IN DROP\n".repeat(50_000));
    let compiled = compile(&cluster, &format!("{ON}[RULES]\nGROUP g\n"), &many_guests(2000));
    assert_eq!(compiled.blocked, (104..2100).collect());
    assert!(compiled.problems.len() <= 1001);
}

#[test]
fn large_rulesets_of_other_guests_do_not_displace_a_smaller_one() {
    let cluster = format!("{ON}[GROUP g]\n{}", "IN DROP\n".repeat(999));
    let rules = |thousands| Arc::from(format!("{ON}[RULES]\n{}", "GROUP g\n".repeat(thousands)));
    let guests = [(100, rules(100)), (101, rules(100)), (102, rules(7))].into();
    let texts = Texts { cluster: cluster.into(), host: "".into(), guests };
    let compiled = Keeper::new("hp1", &Memory::default()).compile(&texts, &many_guests(3), Instant::now());
    assert_eq!(compiled.blocked, [101].into());
    assert!(compiled.rules.nics.is_sorted_by_key(|nic| nic.vmid));
}

#[test]
fn garbage_gives_a_short_printable_report() {
    for garbage in ["x\n".repeat(100_000), format!("\u{1b}[2J{}: 1\n", "x".repeat(1_000_000))] {
        let compiled = compile(&format!("{ON}{garbage}"), ON, &many_guests(1));
        let report: String = compiled.problems.iter().map(ToString::to_string).collect();
        assert!(!errors(&compiled).is_empty() && report.len() < 50_000 && !report.contains('\u{1b}'));
        assert!(compiled.rules.host.is_some() && compiled.rules.nics.len() == 1);
    }
}
