//! nft and the kernel take all that can be written. In a network namespace of its own: needs root, nftables and util-linux.

use crate::support;

use std::{
    io::Write as _,
    process::{Command, Stdio},
    sync::Arc,
    time::Instant,
};

use firewall_core::{
    Keeper,
    keeper::{Memory, Texts},
    ruleset::{Kernel, Tracking},
};

const CLUSTER: &str = include_str!("data/everything/cluster.fw");
const HOST: &str = include_str!("data/everything/host.fw");
const GUEST: &str = include_str!("data/everything/100.fw");

/// Gives a text to nft where nobody else's rules are; what it complains about.
fn nft(text: &str) -> Result<(), String> {
    let mut command = Command::new("unshare");
    command.args(["--net", "nft", "-f", "-"]).stdin(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().map_err(|error| error.to_string())?;
    let mut stdin = child.stdin.take().expect("a pipe");
    // Who ends early says why.
    let _ = stdin.write_all(text.as_bytes());
    drop(stdin);
    let output = child.wait_with_output().map_err(|error| error.to_string())?;
    if output.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&output.stderr).into_owned()) }
}

/// Every action with every kind of service and address, and an `ipfilter` set that covers the source of ARP probes.
fn combinations() -> Texts {
    let services = [
        "",
        "-p icmp",
        "-p icmpv6",
        "-p icmp -icmp-type 3/4",
        "-p icmpv6 -icmp-type 128",
        "-p tcp -dport 0:65535",
        "-p udp -sport 1,3:5",
        "-p sctp -dport 9",
        "-p 0",
        "-p 255",
        "-p igmp",
    ];
    let mut rules = String::from("[RULES]\n");
    for direction in ["IN", "OUT"] {
        for addresses in ["", "-source 10.0.0.1", "-dest ::/0", "-source +management -dest 0.0.0.0/0,fd00::1"]
        {
            for action in ["ACCEPT", "REJECT"] {
                rules.extend(
                    services.map(|service| format!("{direction} {action} {service} {addresses} -log info\n")),
                );
                rules.push_str(&format!("{direction} Ping({action}) {addresses}\n"));
            }
        }
    }
    let cluster = format!("[OPTIONS]\nenable: 1\n{rules}");
    let guest = format!("{cluster}[IPSET ipfilter-net0]\n0.0.0.0/0\n");
    Texts { cluster: cluster.into(), host: "".into(), guests: [(100, Arc::from(guest))].into() }
}

#[test]
fn the_kernel_takes_a_ruleset_with_everything_in_it() {
    if let Err(why) = nft("table inet check\n") {
        test_support::skip::not_tested(format!("needs root, nftables and unshare: {}", why.trim()));
        return;
    }
    let texts =
        Texts { cluster: CLUSTER.into(), host: HOST.into(), guests: [(100, Arc::from(GUEST))].into() };
    let compiled = Keeper::new("hp1", &Memory::default()).compile(&texts, &support::facts(), Instant::now());
    let errors: Vec<_> = compiled.problems.iter().filter(|problem| !problem.is_warning).collect();
    assert!(errors.is_empty(), "{errors:?}");
    let on_bridge = |rule: &str| {
        nft(&format!(
            "table bridge check {{\nchain c {{\ntype filter hook prerouting priority 0\n{rule}\n}}\n}}\n"
        ))
        .is_ok()
    };
    let combined =
        Keeper::new("hp1", &Memory::default()).compile(&combinations(), &support::facts(), Instant::now());
    let bridge_reject = on_bridge("reject");
    let mut ways = vec![Tracking::Sets];
    ways.extend(on_bridge("ct state established accept").then_some(Tracking::Kernel));
    for tracking in ways {
        let rules = compiled.rules.to_nft(Kernel { tracking, bridge_reject });
        assert_eq!(nft(&rules.text), Ok(()), "{tracking:?}");
        assert_eq!(
            nft(&combined.rules.to_nft(Kernel { tracking, bridge_reject }).text),
            Ok(()),
            "{tracking:?}"
        );
        // And again over themselves.
        assert_eq!(nft(&(rules.text.clone() + &rules.text)), Ok(()), "{tracking:?}");
    }
}
