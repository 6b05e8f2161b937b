//! What holds whatever the files say.

use crate::support;

use std::{sync::Arc, time::Instant};

use firewall_core::{
    Keeper,
    file::Policy,
    keeper::{Compiled, Memory, Texts},
    ruleset::{Kernel, Packet, Place, Tracking},
    service::{TCP, UDP},
};
use proptest::{prelude::*, test_runner::RngSeed};

/// Lines as people write them, and as they mistype them.
fn rule() -> impl Strategy<Value = String> {
    let action = prop::sample::select(vec![
        "ACCEPT",
        "DROP",
        "REJECT",
        "SSH(DROP)",
        "Web(ACCEPT)",
        "Ping(REJECT)",
        "ALLOW",
    ]);
    let direction = prop::sample::select(vec!["IN", "OUT", "FORWARD", "|IN"]);
    let option = prop::sample::select(vec![
        "",
        " -i eth0",
        " -i net0",
        " -source 10.0.0.0/8",
        " -source +blacklist",
        " -dest 0.0.0.0/0,::/0",
        " -p udp",
        " -p tcp -dport 1:65535",
        " -p icmp -icmp-type any",
        " -log info",
    ]);
    (direction, action, option.clone(), option).prop_map(|(direction, action, one, two)| {
        let two = if one == two { "" } else { two };
        format!("{direction} {action}{one}{two}\n")
    })
}

fn file() -> impl Strategy<Value = String> {
    let policy = || prop::sample::select(vec!["ACCEPT", "DROP", "REJECT"]);
    let rules = prop::collection::vec(rule(), 0..6);
    (policy(), policy(), any::<bool>(), rules).prop_map(|(into, out, is_blocked, rules)| {
        let blacklist = if is_blocked { "[IPSET blacklist]\n10.0.0.0/8\nfd00::/8\n" } else { "" };
        format!(
            "[OPTIONS]\nenable: 1\npolicy_in: {into}\npolicy_out: {out}\n{blacklist}[RULES]\n{}",
            rules.concat()
        )
    })
}

fn compile(cluster: &str, guest: &str) -> Compiled {
    let texts = Texts { cluster: cluster.into(), host: "".into(), guests: [(100, Arc::from(guest))].into() };
    Keeper::new("hp1", &Memory::default()).compile(&texts, &support::facts(), Instant::now())
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(21), ..ProptestConfig::default() })]

    #[test]
    fn an_invalid_rule_that_blocks_nothing_has_the_effect_of_an_empty_line(
        head in file(),
        tail in prop::collection::vec(rule(), 0..4),
        bad in "IN ACEPT|(IN|OUT) ACCEPT (-dport 1|-source \\+?no[a-z]{1,3}|-p x+|-i)|[0-9:,+!-]{1,9}",
    ) {
        let text = |line: &str| format!("{head}{line}\n{}", tail.concat());
        let (with, without) = (compile(&text(&bad), &text(&bad)), compile(&text(""), &text("")));
        prop_assert_eq!(&with.rules, &without.rules);
        let line = head.lines().count() + 1;
        prop_assert_eq!(with.problems.iter().filter(|problem| problem.line == line).count(), 2);
    }

    #[test]
    fn a_typo_that_invalidates_a_restriction_never_admits_its_traffic(
        at in any::<prop::sample::Index>(),
        typed in "[a-zA-Z0-9 ,.:+-]?",
    ) {
        let mut line = "IN DROP -source 203.0.113.9 -p tcp -dport 8080".to_owned();
        let at = at.index(line.len());
        line.replace_range(at..=at, &typed);
        let text = format!("[OPTIONS]\nenable: 1\n[RULES]\n{line}\nIN ACCEPT\n");
        let compiled = compile(&text, &text);
        let packet = Packet {
            source: [203, 0, 113, 9].into(),
            destination: [10, 0, 0, 1].into(),
            protocol: TCP,
            source_port: 50_000,
            port: 8080,
            interface: String::new(),
        };
        let is_invalid = compiled.problems.iter().any(|problem| !problem.is_warning);
        for to in [Place::Host, Place::Guest { vmid: 100, nic: 0 }].into_iter().filter(|_| is_invalid) {
            let action = compiled.rules.simulate(Place::Outside, to, &packet).pop().map(|step| step.action);
            prop_assert_eq!(action, Some(Policy::Drop), "{:?}", line);
        }
    }

    #[test]
    fn one_wrong_character_never_opens_a_port(at in any::<prop::sample::Index>(), typed in "[^#0\n\r]?") {
        let good = "[OPTIONS]\nenable: 1\npolicy_in: DROP\n\n[RULES]\nIN ACCEPT -p tcp -dport 8443\n";
        let mut text = good.to_owned();
        let at = at.index(good.len());
        text.replace_range(at..=at, &typed);
        let rules = compile(&text, &text).rules;
        let packet = Packet {
            source: [203, 0, 113, 9].into(),
            destination: [10, 0, 0, 1].into(),
            // Not TCP: `8:43` is a valid range, and no error.
            protocol: UDP,
            source_port: 50_000,
            port: 8443,
            interface: String::new(),
        };
        for to in [Place::Host, Place::Guest { vmid: 100, nic: 0 }] {
            let action = rules.simulate(Place::Outside, to, &packet).pop().map(|step| step.action);
            prop_assert_eq!(action, Some(Policy::Drop), "{:?}", text);
        }
    }

    #[test]
    fn no_file_cuts_the_cluster(cluster in file(), guest in file(), other in 2u8..=3) {
        let texts = Texts {
            cluster: Arc::from(cluster),
            host: Arc::from(""),
            guests: [(100, Arc::from(guest))].into(),
        };
        let compiled = Keeper::new("hp1", &Memory::default()).compile(&texts, &support::facts(), Instant::now());
        for (protocol, port) in [(UDP, 5405), (UDP, 5406), (TCP, 8006), (TCP, 60_000)] {
            for (from, to, source, destination) in
                [(Place::Outside, Place::Host, other, 1), (Place::Host, Place::Outside, 1, other)]
            {
                let packet = Packet {
                    source: [10, 0, 0, source].into(),
                    destination: [10, 0, 0, destination].into(),
                    protocol,
                    source_port: port,
                    port,
                    interface: "eth0".into(),
                };
                let last = compiled.rules.simulate(from, to, &packet).pop();
                prop_assert!(last.is_none_or(|last| last.action == Policy::Accept), "{packet:?}");
            }
        }
        for tracking in [Tracking::Kernel, Tracking::Sets] {
            let nft = compiled.rules.to_nft(Kernel { tracking, bridge_reject: false });
            prop_assert!(nft.text.starts_with("table inet quorate-firewall\ndelete table"));
        }
    }
}
