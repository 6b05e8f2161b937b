#![allow(dead_code, reason = "each program of tests uses its part")]
#![allow(clippy::unwrap_used, reason = "a helper of a test may fail the test")]

//! Reads a table: files, and what becomes of packets. `tests/data/README.md` says how they are written.

use std::{net::IpAddr, sync::Arc, time::Instant};

use firewall_core::{
    Addresses, Facts, Keeper,
    facts::{Guest, Member, Nic},
    keeper::{Memory, Texts},
    ruleset::{Packet, Place},
    service::{self, IcmpType, Ports},
};

/// The cluster of all tables.
pub(crate) fn facts() -> Facts {
    let member = |number: u8| Member {
        name: format!("hp{number}"),
        addresses: vec![IpAddr::from([10, 0, 0, number]), format!("fd00::{number}").parse().unwrap()],
    };
    let guest = |vmid: u32| {
        let nic = |number| Nic {
            number,
            interface: format!("tap{vmid}i{number}"),
            mac: Some(format!("BC:24:11:00:{number:02}:01")),
            addresses: Vec::new(),
        };
        Guest { vmid, nics: [nic(0), nic(1)].into() }
    };
    Facts {
        members: [1, 2, 3].map(member).into(),
        ring_ports: Ports::new(&[(5405, 5406)]),
        arbiters: vec![("198.51.100.5".parse().unwrap(), 5403)],
        gateway_port: 8006,
        local_network: Addresses::parse("10.0.0.0/24").unwrap(),
        migration_network: Addresses::parse("10.1.0.0/24").unwrap(),
        guests: [100, 101].map(guest).into(),
    }
}

/// Runs all cases of a table; panics with all that are wrong.
pub(crate) fn run(name: &str, text: &str) {
    let mut wrong = Vec::new();
    for case in text.split("\ncase ").skip(1) {
        let (title, body) = case.split_once('\n').expect("a case has a body");
        for mistake in run_case(body) {
            wrong.push(format!("{name}: {title}: {mistake}"));
        }
    }
    assert!(wrong.is_empty(), "\n{}", wrong.join("\n"));
}

fn run_case(body: &str) -> Vec<String> {
    let mut texts = Texts::default();
    let (mut packets, mut expected) = ("", "");
    for part in body.split("== ").skip(1) {
        let (head, content) = part.split_once('\n').expect("a part has a line of its own");
        match head.trim() {
            "packets" => packets = content,
            "problems" => expected = content,
            "firewall/cluster.fw" => texts.cluster = Arc::from(content),
            "nodes/hp1/host.fw" => texts.host = Arc::from(content),
            guest => {
                let vmid = guest.strip_prefix("firewall/").and_then(|rest| rest.strip_suffix(".fw"));
                texts.guests.insert(vmid.expect("a file of a guest").parse().unwrap(), Arc::from(content));
            }
        }
    }
    let compiled = Keeper::new("hp1", &Memory::default()).compile(&texts, &facts(), Instant::now());
    let found: Vec<String> = compiled.problems.iter().map(ToString::to_string).collect();
    let expected: Vec<&str> = expected.lines().filter(|line| !line.trim().is_empty()).collect();
    let mut wrong = Vec::new();
    if found != expected {
        wrong.push(format!("problems:\n  {}\nexpected:\n  {}", found.join("\n  "), expected.join("\n  ")));
    }
    for line in packets.lines().filter(|line| !line.trim().is_empty()) {
        let (packet, wanted) = line.split_once(" : ").unwrap_or_else(|| panic!("'{line}' expects nothing"));
        let (from, to, packet) = read(packet);
        let steps = compiled.rules.simulate(from, to, &packet);
        let seen = steps.last().map_or_else(
            || "ACCEPT (no rules)".to_owned(),
            |last| format!("{} {}", format!("{:?}", last.action).to_uppercase(), last.origin),
        );
        if !seen.starts_with(wanted.trim()) {
            wrong.push(format!("{line}\n  but: {seen}"));
        }
    }
    wrong
}

/// Reads `10.0.0.9 > node tcp/22 by eth0`.
fn read(text: &str) -> (Place, Place, Packet) {
    let words: Vec<&str> = text.split_whitespace().collect();
    let [from, ">", to, service, rest @ ..] = &words[..] else { panic!("'{text}' is no packet") };
    let (source, from) = end(from);
    let (destination, to) = end(to);
    // An end that has addresses of both families has the other's.
    let ends = [source, destination];
    let v6 = service.starts_with("icmpv6") || ends.into_iter().flatten().any(|address| address.is_ipv6());
    let own = |place: Place| -> IpAddr {
        let guest = matches!(place, Place::Guest { .. });
        match (guest, v6) {
            (false, false) => [10, 0, 0, 1].into(),
            (false, true) => "fd00::1".parse().unwrap(),
            (true, false) => [10, 0, 0, 100].into(),
            (true, true) => "fd00::100".parse().unwrap(),
        }
    };
    let (protocol, port) = service.split_once('/').unwrap_or((service, "0"));
    let protocol = service::protocol(protocol).unwrap();
    let family = if v6 { firewall_core::address::Family::V6 } else { firewall_core::address::Family::V4 };
    let icmp = || IcmpType::parse(family, port).unwrap().map_or(0, |icmp| icmp.number.into());
    let port = port.parse().unwrap_or_else(|_| icmp());
    let interface = if let ["by", interface] = rest { (*interface).to_owned() } else { String::new() };
    let source_port = if let ["from", port] = rest { port.parse().unwrap() } else { 50_000 };
    let packet = Packet {
        source: source.unwrap_or_else(|| own(from)),
        destination: destination.unwrap_or_else(|| own(to)),
        protocol,
        source_port,
        port,
        interface,
    };
    (from, to, packet)
}

fn end(word: &str) -> (Option<IpAddr>, Place) {
    if word == "node" {
        return (None, Place::Host);
    }
    if let Some(guest) = word.strip_prefix("vm") {
        let (vmid, nic) = guest.split_once("/net").unwrap_or((guest, "0"));
        return (None, Place::Guest { vmid: vmid.parse().unwrap(), nic: nic.parse().unwrap() });
    }
    (Some(word.parse().unwrap_or_else(|_| panic!("'{word}' is no end"))), Place::Outside)
}
