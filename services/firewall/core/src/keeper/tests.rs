//! Mistakes never take rules away, and rules that cost the quorum go away by themselves.

use super::*;
use crate::{
    Addresses,
    facts::{self, Member},
    file::Policy,
    guard::{GRACE, RETURN},
    service::Ports,
};

const ON: &str = "[OPTIONS]\nenable: 1\n";

fn facts() -> Facts {
    let nic = |vmid| facts::Nic {
        number: 0,
        interface: format!("tap{vmid}i0"),
        mac: Some("BC:24:11:00:00:01".into()),
        addresses: Vec::new(),
    };
    Facts {
        members: vec![Member { name: "hp1".into(), addresses: vec!["10.0.0.1".parse().unwrap()] }],
        ring_ports: Ports::new(&[(5405, 5405)]),
        arbiters: Vec::new(),
        gateway_port: 8006,
        local_network: Addresses::parse("10.0.0.0/24").unwrap(),
        migration_network: Addresses::default(),
        guests: [100, 101].map(|vmid| Guest { vmid, nics: [nic(vmid)].into() }).into(),
    }
}

fn texts(cluster: &str, guests: [&str; 2]) -> Texts {
    let guests = (100..).zip(guests.map(Arc::from)).collect();
    Texts { cluster: cluster.into(), host: "".into(), guests }
}

fn rules(keeper: &mut Keeper, texts: &Texts) -> Compiled {
    keeper.compile(texts, &facts(), Instant::now())
}

/// Where the rules of a NIC that somebody wrote come from.
fn origins(compiled: &Compiled, vmid: u32) -> Vec<&str> {
    let nics = compiled.rules.nics.iter().filter(|nic| nic.vmid == vmid);
    let origins = nics.flat_map(|nic| &nic.received).map(|rule| rule.origin.as_str());
    origins.filter(|origin| origin.contains(".fw:")).collect()
}

#[test]
fn without_a_file_nothing_is_filtered() {
    let compiled = rules(&mut Keeper::new("hp1", &Memory::default()), &Texts::default());
    assert!(compiled.rules.is_empty() && compiled.problems.is_empty());
}

#[test]
fn a_mistake_keeps_the_last_good_rules_of_whom_it_concerns_also_over_a_restart() {
    let mut keeper = Keeper::new("hp1", &Memory::default());
    let guest = format!("{ON}[RULES]\nIN SSH(ACCEPT)\n");
    let good = rules(&mut keeper, &texts(ON, [&guest, &guest]));
    assert_eq!((good.problems.len(), origins(&good, 100)), (0, vec!["firewall/100.fw:4"]));

    let changed = format!("{ON}[RULES]\n\nIN SSH(ACCEPT)\n");
    let wrong = texts(ON, [&format!("{ON}[RULES]\nIN SHH(ACCEPT)\n"), &changed]);
    let mut restarted = Keeper::new("hp1", &keeper.memory());
    for keeper in [&mut keeper, &mut restarted] {
        let kept = rules(keeper, &wrong);
        assert_eq!(kept.problems[0].to_string(), "firewall/100.fw:4: unknown macro 'SHH'; did you mean SSH?");
        assert!(kept.problems[1].text.ends_with("the last valid rules stay active for guest 100"));
        assert_eq!(origins(&kept, 100), ["firewall/100.fw:4"], "the last good rule");
        assert_eq!(origins(&kept, 101), ["firewall/101.fw:5"], "the newest rule");
    }
    let broken = rules(&mut keeper, &texts("[OPTIONS]\nenable: 0\nenable\n", [&guest, &guest]));
    assert!(broken.rules.host.is_some() && broken.rules.nics.len() == 2, "{:?}", broken.problems);
    let off = rules(&mut keeper, &texts("", [&guest, &guest]));
    assert!(off.rules.is_empty() && off.problems.is_empty());
}

#[test]
fn an_earlier_version_that_filtered_nothing_is_not_kept() {
    let bad = format!("{ON}[RULES]\nIN ACCEPT -dport 8080\nIN ACCEPT -p tcp -dport 25\n");
    for earlier in [Texts::default(), texts("", [ON, ON]), texts("[OPTIONS]\nenable: 0\n", ["", ""])] {
        let mut keeper = Keeper::new("hp1", &Memory::default());
        rules(&mut keeper, &earlier);
        let compiled = rules(&mut keeper, &texts(&bad, [&bad, ON]));
        assert!(compiled.rules.host.is_some() && compiled.rules.nics.len() == 2, "{:?}", compiled.problems);
        assert_eq!(origins(&compiled, 100), ["firewall/100.fw:5"]);
        assert!(compiled.problems.iter().all(|problem| problem.effect == "line skipped"));

        // Edits take effect while the invalid line is still there, also after a restart.
        let mut restarted = Keeper::new("hp1", &keeper.memory());
        let edited = rules(&mut restarted, &texts(&bad, [&format!("{bad}IN SSH(ACCEPT)\n"), ON]));
        assert_eq!(origins(&edited, 100), ["firewall/100.fw:5", "firewall/100.fw:6"]);
    }
}

#[test]
fn ipfilter_allows_the_addresses_in_the_config_of_a_container() {
    let mut facts = facts();
    std::sync::Arc::make_mut(&mut facts.guests[0].nics)[0].addresses = vec!["192.0.2.5".parse().unwrap()];
    let texts = texts(ON, [&format!("{ON}ipfilter: 1\n"), ""]);
    let compiled = Keeper::new("hp1", &Memory::default()).compile(&texts, &facts, Instant::now());
    let text = compiled.rules.to_nft(crate::ruleset::Kernel::USUAL).text;
    assert!(text.contains("ip saddr != 192.0.2.5 drop"), "{text}");
}

#[test]
fn rules_that_cost_the_quorum_are_taken_back_until_the_file_is_corrected() {
    let mut keeper = Keeper::new("hp1", &Memory::default());
    let now = Instant::now();
    keeper.quorate(true, now);
    let (first, second) = (texts(ON, ["", ""]), texts(&format!("{ON}policy_out: DROP\n"), ["", ""]));
    let last_out = |compiled: &Compiled| compiled.rules.host.as_ref().unwrap().output.last().unwrap().action;
    keeper.compile(&first, &facts(), now - 2 * RETURN);
    assert_eq!(last_out(&keeper.compile(&second, &facts(), now)), Policy::Drop);

    keeper.quorate(false, now);
    assert_eq!(keeper.tick(now + GRACE), Some(Advice::RollBack));
    let back = keeper.compile(&second, &facts(), now + GRACE);
    assert_eq!(last_out(&back), Policy::Accept);
    assert!(back.problems[0].text.contains("rolled back"), "{:?}", back.problems);

    keeper.quorate(true, now + 2 * GRACE);
    let mut restarted = Keeper::new("hp1", &keeper.memory());
    assert_eq!(last_out(&restarted.compile(&second, &facts(), now + RETURN)), Policy::Accept);
    restarted.clear_rollback();
    assert_eq!(last_out(&restarted.compile(&second, &facts(), now + RETURN)), Policy::Drop);
}

#[test]
fn texts_are_remembered_once() {
    let mut keeper = Keeper::new("hp1", &Memory::default());
    rules(&mut keeper, &texts(ON, ["", ""]));
    assert_eq!(keeper.memory().texts, [ON, ""]);
    assert_eq!(Keeper::new("hp1", &keeper.memory()).memory(), keeper.memory());
}
