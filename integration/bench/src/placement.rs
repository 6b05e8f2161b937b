//! The time that the placement engine takes for each kind of plan. It needs no cluster.

use std::{collections::BTreeSet, fmt::Write as _, sync::Arc, time::Instant};

use placement_core::{
    Affinity, Cluster, Guest, Memory, Mode, Needs, Node, Planner, RebalancingOptions, Request,
};
use quorate_formats::ha::rules::Rules;
use quorate_types::GuestKind;

use crate::report::median;

/// Prints the median time of each plan, in a cluster with room, in a full one, and in one whose guests are on half the nodes.
pub(crate) fn run(nodes: u32, guests: u32, rounds: u32) -> anyhow::Result<()> {
    println!("{nodes} nodes, {guests} HA guests of 1 to 32 GiB, 30 % of them in rules; medians of {rounds}");
    let time = |what: &str, work: &dyn Fn() -> String| {
        let timed = |_| {
            let start = Instant::now();
            (work(), start.elapsed().as_secs_f64() * 1e3)
        };
        let (results, times): (Vec<String>, Vec<f64>) = (0..rounds).map(timed).unzip();
        println!("{what:<44} {:>8.1} ms  {}", median(times), results[0]);
    };
    let roomy = cluster(nodes, nodes, guests, 70)?;
    time("reading all configs and rules", &|| {
        cluster(nodes, nodes, guests, 70).map_or_else(|error| error.to_string(), |_| String::new())
    });
    time("a decision for every guest", &|| {
        let planner = Planner::new(&roomy);
        let select = |vmid: &&u32| planner.select(&Request::new(**vmid, Mode::Run)).is_some();
        format!("{} have a place", roomy.guests.keys().filter(select).count())
    });
    time("draining one node", &|| {
        format!("{} moves", Planner::new(&roomy).drain("n0", &[], true).moves.len())
    });
    for (name, cluster) in [("70 % full", &roomy), ("98 % full", &cluster(nodes, nodes, guests, 98)?)] {
        time(&format!("failover capacity, {name}"), &|| {
            let plans = Planner::new(cluster).capacity();
            let unplaced: usize = plans.iter().map(|(_, plan)| plan.unplaced.len()).sum();
            format!("{} plans, {unplaced} guests without a place", plans.len())
        });
    }
    let lopsided = cluster(nodes, nodes / 2, guests, 45)?;
    time("rebalancing onto empty nodes", &|| {
        let options =
            RebalancingOptions { threshold: 0.05, moves_max: usize::MAX, ..RebalancingOptions::default() };
        let proposal = Planner::new(&lopsided).rebalance(&options);
        format!("{} moves, imbalance {:.2} to {:.2}", proposal.moves.len(), proposal.before, proposal.after)
    });
    Ok(())
}

/// A cluster whose guests are on its first `used` nodes, and take `percent` of all its memory.
fn cluster(nodes: u32, used: u32, guests: u32, percent: u64) -> anyhow::Result<Cluster> {
    let names = |list: &[&str]| list.iter().map(|name| (*name).to_owned()).collect::<BTreeSet<_>>();
    let mut cluster = Cluster { shared_storages: names(&["ceph", "nfs"]), ..Cluster::default() };
    let (mut rules, mut total) = (String::new(), 0);
    for index in 0..guests {
        let (vmid, memory) = (100 + index, 1024 << ((index.wrapping_mul(2_654_435_761) >> 16) % 6));
        let config = format!(
            "name: vm{vmid}\nmemory: {memory}\ncores: {}\ncpu: x86-64-v2-AES\nscsi0: ceph:vm-{vmid}-disk-0,size=32G\n\
             scsi1: nfs:{vmid}/vm-{vmid}-disk-0.qcow2,size=100G\nnet0: virtio=BC:24:11:00:00:01,bridge=vmbr{}\n",
            1 + index % 4,
            index % 2
        );
        let needs = Arc::new(Needs::of(GuestKind::Vm, &config));
        total += needs.memory;
        // Of 20 guests, the first two run together, the next three apart, and one has a strict node list.
        let node = (index - u32::from(index % 20 == 1)) % used;
        match index % 20 {
            1 => write!(
                rules,
                "resource-affinity: t{vmid}\n\taffinity positive\n\tresources {},{vmid}\n",
                vmid - 1
            )?,
            4 => write!(
                rules,
                "resource-affinity: a{vmid}\n\taffinity negative\n\tresources {},{},{vmid}\n",
                vmid - 2,
                vmid - 1
            )?,
            5 => write!(
                rules,
                "node-affinity: n{vmid}\n\tresources {vmid}\n\tstrict 1\n\tnodes n{node}:1,n{},n{}\n",
                (node + 1) % nodes,
                (node + 2) % nodes
            )?,
            _ => {}
        }
        let guest =
            Guest { node: format!("n{node}"), is_active: true, is_ha: true, needs, ..Guest::default() };
        cluster.guests.insert(vmid, guest);
    }
    let node = Node {
        memory: Some(Memory { capacity: total * 100 / percent / u64::from(nodes), measured_free: None }),
        cpus: 256,
        storages: Some(names(&["ceph", "local", "nfs"])),
        bridges: Some(names(&["vmbr0", "vmbr1"])),
        ..Node::default()
    };
    cluster.nodes = (0..nodes).map(|index| (format!("n{index}"), node.clone())).collect();
    cluster.affinity =
        Arc::new(Affinity::new(&Rules::parse(&rules)?, &[], &cluster.nodes.keys().cloned().collect()));
    anyhow::ensure!(cluster.affinity.errors().is_empty(), "{}", cluster.affinity.errors()[0]);
    Ok(cluster)
}
