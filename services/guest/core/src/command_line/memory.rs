//! The CPU topology, the memory and its NUMA nodes.

use std::ops::RangeInclusive;

use quorate_formats::guest::{keys::KeyError, values};

use super::{Line, Options, Vm, memory_mib};

/// The most NUMA nodes that QEMU supports.
const NODES_MAX: u64 = 128;

struct Node {
    key: String,
    mib: u64,
    cpus: Vec<RangeInclusive<u32>>,
    /// The host's nodes, and the policy.
    binding: Option<(Vec<RangeInclusive<u32>>, String)>,
}

pub(super) fn add(vm: &Vm<'_>, line: &mut Line) -> Result<(), KeyError> {
    let config = vm.config;
    let (cores, sockets) = (config.number("cores", 1), config.number("sockets", config.number("smp", 1)));
    let (all, mib) = (cores * sockets, memory_mib(config));
    if !(1..=4096).contains(&all) {
        let key = if sockets == 0 { "sockets" } else { "cores" };
        return Err(KeyError::new(key, format!("sockets times cores is {all}; expected 1 to 4096")));
    }
    let online = config.number("vcpus", all);
    if online > all {
        return Err(KeyError::new("vcpus", format!("{online} is more than sockets times cores ({all})")));
    }
    if config.number("balloon", 0) > mib {
        return Err(KeyError::new("balloon", format!("it is more than the VM's memory ({mib} MiB)")));
    }
    line.add("cores", "-smp", format!("{online},sockets={sockets},cores={cores},maxcpus={all}"));
    line.add("memory", "-m", mib);
    if !vm.flag("numa", false) {
        return Ok(());
    }
    let mut nodes = configured_nodes(vm, mib)?;
    if nodes.is_empty() {
        if sockets > NODES_MAX.min(mib) {
            return Err(KeyError::new("numa", format!("{sockets} sockets are too many for a node each")));
        }
        nodes = (0..sockets).map(|socket| node_of_socket(socket, sockets, cores, mib)).collect();
    }
    nodes.iter().enumerate().for_each(|(index, node)| add_node(index, node, line));
    Ok(())
}

fn node_of_socket(socket: u64, sockets: u64, cores: u64, mib: u64) -> Node {
    let cpu = |number: u64| u32::try_from(number).expect("a VM has at most 4096 CPUs");
    Node {
        key: "numa".to_owned(),
        mib: mib / sockets + u64::from(socket < mib % sockets),
        cpus: vec![cpu(socket * cores)..=cpu((socket + 1) * cores - 1)],
        binding: None,
    }
}

fn configured_nodes(vm: &Vm<'_>, total: u64) -> Result<Vec<Node>, KeyError> {
    let mut nodes = Vec::new();
    for (_, key, options) in vm.numbered("numa", 8) {
        let missing = |option: &str| KeyError::new(&key, format!("the option '{option}' is missing"));
        let members = |option: &str| options.get(option).and_then(values::numa_members);
        let binding = match members("hostnodes") {
            Some(hosts) => Some((hosts, options.get("policy").ok_or_else(|| missing("policy"))?.to_owned())),
            None => None,
        };
        let mib = options.get("memory").and_then(|mib| mib.parse().ok()).ok_or_else(|| missing("memory"))?;
        let cpus = members("cpus").ok_or_else(|| missing("cpus"))?;
        nodes.push(Node { key, mib, cpus, binding });
    }
    let sum: u64 = nodes.iter().map(|node| node.mib).sum();
    match nodes.last().filter(|_| sum != total) {
        Some(last) => {
            Err(KeyError::new(&last.key, format!("the nodes have {sum} MiB, but the VM has {total} MiB")))
        }
        None => Ok(nodes),
    }
}

fn add_node(index: usize, node: &Node, line: &mut Line) {
    let with_ranges = |options: Options, name: &str, ranges: &[RangeInclusive<u32>]| {
        ranges
            .iter()
            .fold(options, |options, range| options.set(name, format!("{}-{}", range.start(), range.end())))
    };
    let id = format!("ram-node{index}");
    let mut backend = Options::new("memory-backend-ram").set("id", &id).set("size", format!("{}M", node.mib));
    if let Some((hosts, policy)) = &node.binding {
        backend = with_ranges(backend, "host-nodes", hosts).set("policy", policy);
    }
    line.add(&node.key, "-object", backend);
    line.add(
        &node.key,
        "-numa",
        with_ranges(Options::new("node").set("nodeid", index), "cpus", &node.cpus).set("memdev", id),
    );
}
