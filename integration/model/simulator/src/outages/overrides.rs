//! An override together with a QDevice: it must not give up a node that fails later.
//!
//! The store checker requires one history throughout.

use std::time::Duration;

use qdevice_core::Algorithm;

use super::Story;
use crate::{
    fault::Fault,
    qnetd::DEAD_AFTER,
    rng::Rng,
    setup::{Override, Setup},
    simulation::{Options, Report, heal},
};

/// The time within which a new ring has the server's decision.
const DECISION: Duration = Duration::from_secs(20);

/// Nodes die, and the operator overrides the votes on the survivors. Later, the upper half of the running nodes is cut off,
/// the others try to write and lose power, and all return.
#[derive(Debug, Clone, Copy)]
pub struct OverrideScenario {
    /// The server's algorithm.
    pub algorithm: Algorithm,
    /// The number of nodes.
    pub nodes: u32,
    /// How many of them survive the first failure.
    pub survivors: usize,
    /// Whether the server is up before the cut. It always is afterwards.
    pub has_server: bool,
    /// Whether the dead nodes return before the cut.
    pub all_return: bool,
    /// `false` is a deliberate bug: quorumd keeps an obsolete override.
    pub ends_overrides: bool,
}

impl OverrideScenario {
    /// Four nodes without their server lose two nodes in turn. Each loss needs its own override.
    #[must_use]
    pub fn run_repeated() -> Report {
        let mut setup = Setup { overridden: Some(Override::Survivors), ..Setup::created(4) };
        setup.quorum.device = Some(Algorithm::Ffsplit);
        setup.quorum.ends_overrides = true;
        let mut story = Story::formed(setup, Options::of(0), Rng::new(0));
        let nodes = story.nodes.clone();
        story.cluster.run_for(Duration::from_secs(3));
        story.cluster.fault(Fault::DeviceServer(false));
        for present in [3_u32, 2] {
            let (survivors, dead) = nodes.split_at(present as usize);
            story.each(&dead[..1], Fault::Crash);
            story.cluster.run_for(DECISION);
            if present == 2 {
                let is_quorate = story.cluster.quorum(nodes[0]).is_some_and(|status| status.quorate);
                let writes = story.cluster.states().any(|it| survivors.contains(&it.node) && it.writable);
                let what = format!("quorate: {is_quorate}, writable: {writes}");
                story.require(is_quorate && !writes, "an override gives up no node that fails later", what);
            }
            story.cluster.set_expected(nodes[0], present);
            story.cluster.run_for(Duration::from_secs(1));
            story.expect_writable(survivors, "a quorate side is writable");
            story.write_everywhere();
        }
        Report::of(0, &story.cluster, None)
    }

    /// Runs the scenario. `boot_order` is a permutation of the nodes' indices, from 0.
    #[must_use]
    pub fn run(self, boot_order: &[usize]) -> Report {
        let mut setup = Setup { overridden: Some(Override::Survivors), ..Setup::created(self.nodes) };
        setup.quorum.device = Some(self.algorithm);
        setup.quorum.ends_overrides = self.ends_overrides;
        let mut story = Story::formed(setup, Options::of(0), Rng::new(0));
        let nodes = story.nodes.clone();
        story.cluster.run_for(Duration::from_secs(3));
        story.write_everywhere();

        let (survivors, dead) = nodes.split_at(self.survivors);
        story.cluster.fault(Fault::DeviceServer(self.has_server));
        story.each(dead, Fault::Crash);
        story.cluster.run_for(DECISION);
        let present = story.cluster.quorum(nodes[0]).map_or(1, |status| status.total_votes);
        story.cluster.set_expected(nodes[0], present);
        story.cluster.run_for(Duration::from_secs(1));
        story.expect_writable(survivors, "a quorate side is writable");
        story.write_everywhere();
        if self.all_return {
            story.each(dead, Fault::Boot);
            story.expect_writable(&nodes, "a quorate side is writable");
            story.cluster.run_for(Duration::from_secs(1));
        }

        let running = if self.all_return { &nodes[..] } else { survivors };
        let (writers, stale) = running.split_at(running.len().div_ceil(2));
        story.set_connected(writers, stale, false);
        story.each(stale, |node| Fault::DeviceLink(node, false));
        story.cluster.run_for(Duration::from_secs(6));
        story.cluster.fault(Fault::DeviceServer(true));
        story.cluster.run_for(DECISION);
        if self.has_server {
            story.expect_writable(writers, "P20 a survivor in sync continues");
        }
        story.write_everywhere();

        story.each(writers, Fault::Crash);
        story.cluster.fault(Fault::DeviceServer(false));
        story.cluster.run_for(DEAD_AFTER);
        story.cluster.fault(Fault::DeviceServer(true));
        story.set_connected(writers, stale, true);
        for index in boot_order {
            story.repair(nodes[*index]);
            story.cluster.run_for(DECISION);
            story.write_everywhere();
        }
        let healed_after = if story.cluster.violation().is_none() { heal(&mut story.cluster) } else { None };
        Report::of(0, &story.cluster, healed_after)
    }
}
