//! When the manager leaves the guest of an absent node alone.

use quorate_formats::ha::disarm;

use super::*;
use crate::{
    agent::Quorum,
    shutdown::{Evacuation, evacuation},
};

const TIMING: Timing = Timing { recovery: S, lease: LEASE };

/// hp2 has just left the ring with its running guest.
fn without_hp2() -> Lab {
    let mut lab = Lab::new("vm: 100\n");
    lab.manager.set_quorum(Moment::ZERO, Quorum::Other, TIMING);
    lab.write("priv/lease/100", "node: hp2\nsince: 1\n");
    lab.cluster.members.remove("hp2");
    lab
}

/// The seconds until the guest is taken over, if that happens within a minute.
fn takeover_after(lab: &mut Lab) -> Option<u32> {
    (0..60).find(|_| {
        lab.agents_renew();
        (0..3).for_each(|_| lab.round());
        lab.now += S;
        lab.files.owner(sid()) != Some("hp2")
    })
}

#[test]
fn only_an_outage_gives_absent_nodes_another_lease() {
    for (outage, recovery, quorum, seconds) in [
        (1, 1, Quorum::Partial, 12),
        (12, 13, Quorum::Partial, 1), // a QDevice has voted
        (12, 1, Quorum::Partial, 10),
        (3600, 1, Quorum::Partial, 10),
        (3600, 1, Quorum::Overridden { may_be_stale: true }, 0),
    ] {
        let (mut lab, timing) = (without_hp2(), Timing { recovery: recovery * S, ..TIMING });
        lab.manager.set_quorum(lab.now, Quorum::None, timing);
        lab.now += outage * S;
        lab.manager.set_quorum(lab.now, quorum, timing);
        assert_eq!(takeover_after(&mut lab), Some(seconds), "{outage} s, {quorum:?}");
    }
}

#[test]
fn a_master_that_alone_assumes_a_slow_ring_judges_an_outage_by_the_shortest_lease() {
    // The published leases allow for a recovery time of 2 s.
    let timing = Timing { recovery: 12 * S, lease: 30 * S };
    for (outage, seconds) in [(4_u32, 9), (5, 30), (13, 30)] {
        let mut lab = without_hp2();
        lab.manager.set_quorum(lab.now, Quorum::None, timing);
        lab.now += outage * S;
        lab.manager.set_quorum(lab.now, Quorum::Partial, timing);
        assert_eq!(takeover_after(&mut lab), Some(seconds), "{outage} s");
    }
}

#[test]
fn a_takeover_waits_only_for_a_quarantined_node_and_only_while_the_ring_is_slower() {
    let report = |lab: &mut Lab, recovery: u32| {
        lab.manager.set_quorum(lab.now, Quorum::Partial, Timing { recovery: recovery * S, ..TIMING });
        lab.round();
    };
    // The ring's recovery time during the quarantine and afterwards.
    for (is_quarantined, during, afterwards, seconds) in [
        (true, 5, 5, 35),
        (true, 5, 1, 13),  // it has fallen silent
        (true, 1, 1, 13),  // it is lossy, or too distant to return
        (false, 5, 5, 13), // it is dead, and another node is slow
    ] {
        let mut lab = without_hp2();
        // The last renewal arrives after the delay has risen.
        for recovery in [1, 1, during] {
            lab.agent("hp2", |_| ());
            report(&mut lab, recovery);
        }
        lab.cluster.quarantined.extend(is_quarantined.then(|| "hp2".to_owned()));
        report(&mut lab, during);
        lab.cluster.quarantined.clear();
        report(&mut lab, afterwards);
        assert_eq!(takeover_after(&mut lab), Some(seconds), "{is_quarantined}, {during} s, {afterwards} s");
    }
}

#[test]
fn an_exempt_guest_is_recovered_only_after_its_lease_was_removed() {
    let mut lab = without_hp2();
    lab.agent("hp2", |status| status.exempt = std::mem::take(&mut status.guarded));
    assert_eq!(takeover_after(&mut lab), None);
    assert!(lab.service().reason.ends_with("'qm start 100 --node-is-off hp2'"), "{}", lab.service().reason);
    lab.files.set("priv/lease/100", None);
    assert_eq!(takeover_after(&mut lab), Some(0));
}

#[test]
fn nothing_is_fenced_or_recovered_until_ha_is_armed() {
    for mode in [Disarm::Freeze, Disarm::Ignore] {
        let mut lab = without_hp2();
        lab.write(disarm::PATH, &mode.print());
        assert_eq!(takeover_after(&mut lab), None);
        assert_eq!(lab.files.agent("hp2").unwrap().0.state, AgentState::Active);
        lab.files.set(disarm::PATH, None);
        assert_eq!(takeover_after(&mut lab), Some(0));
    }
}

#[test]
fn a_guest_is_recovered_from_a_removed_node_but_not_from_one_that_was_never_a_member() {
    for (status, was_member) in
        [(None, false), (Some(r#"{"state":"active"}"#), false), (Some(r#"{"lifetime_ms":0}"#), true)]
    {
        let mut lab = without_hp2();
        lab.cluster.nodes = lab.cluster.members.clone();
        lab.files.set("priv/lease/100", None);
        lab.files
            .set("nodes/hp2/lrm_status", status.map(|text| crate::File { text: text.into(), version: 99 }));
        assert_eq!(takeover_after(&mut lab).is_some(), was_member, "{status:?}");
        assert_eq!(lab.service().reason.contains("never a member"), !was_member);
    }
}

#[test]
fn a_guest_that_was_started_by_hand_while_its_agent_was_down_is_not_taken_over_on_arming() {
    let mut lab = Lab::new("vm: 100\n");
    lab.write(disarm::PATH, &Disarm::Ignore.print());
    lab.round();
    lab.write("priv/lease/100", "node: hp2\nsince: 1\n");
    lab.now += 60 * S;
    lab.files.set(disarm::PATH, None);
    lab.agent("hp1", |_| ());
    (0..5).for_each(|_| lab.round());
    assert_eq!(lab.is(), on(State::Ignored, "hp2"));

    lab.agents_renew();
    lab.round();
    assert_eq!(lab.is(), on(State::Started, "hp2"));
}

#[test]
fn a_shutdown_waits_for_no_migration_while_ha_is_disarmed() {
    let mut lab = Lab::new("vm: 100\n");
    lab.write("priv/lease/100", "node: hp2\nsince: 1\n");
    lab.write(disarm::PATH, &Disarm::Freeze.print());
    lab.agent("hp2", |status| status.leaving = true);
    lab.round();
    assert_eq!((lab.service().state, evacuation(&lab.files, "hp2")), (State::Started, Evacuation::Finished));
}

#[test]
fn only_a_deferred_guest_waits_for_the_deferral() {
    let (other, deferral): (Sid, _) = ("vm:101".parse().unwrap(), 70 * S);
    let mut lab = Lab::new("vm: 100\n\nvm: 101\n");
    lab.write("nodes/hp2/qemu-server/101.conf", "cores: 1\n");
    lab.round();
    for path in ["priv/lease/100", "priv/lease/101"] {
        lab.write(path, "node: hp2\nsince: 1\n");
    }
    lab.agent("hp2", |agent| {
        agent.guarded.insert(other);
        agent.protection.insert(status::MountProtection::Deferred, [100].into());
        (agent.lifetime_ms, agent.deferral_ms) = (80_000, Some(70_000));
    });
    lab.round();
    lab.cluster.members.remove("hp2");
    let mut owners_after = |time| {
        lab.now += time;
        lab.agents_renew();
        (0..3).for_each(|_| lab.round());
        let has_left = [sid(), other].map(|sid| lab.files.owner(sid) != Some("hp2"));
        (has_left, lab.files.agent("hp2").unwrap().0.guarded.contains(&sid()))
    };
    assert_eq!(owners_after(LEASE + MARGIN - S), ([false, false], true));
    // A manager that knows no deferral must not find the guest under `guarded` of a fenced node.
    assert_eq!(owners_after(S), ([false, true], false));
    assert_eq!(owners_after(deferral), ([false, true], false));
    assert_eq!(owners_after(2 * S), ([true, true], true));
}
