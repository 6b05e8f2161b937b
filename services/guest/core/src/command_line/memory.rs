//! The CPU topology, the memory and its NUMA nodes.

use std::{collections::BTreeMap, ops::RangeInclusive};

use quorate_formats::guest::{
    consistency::{check_balloon, check_huge_pages, topology},
    keys::KeyError,
    values,
};

use super::{Line, Options, Pluggable, Vm, memory_mib, pluggable::add_cpus};

/// The most NUMA nodes that QEMU supports.
const NODES_MAX: u64 = 128;
/// The back end of memory that another process can map.
const SHARED: &str = "memory-backend-memfd,share=on";

struct Node {
    key: String,
    mib: u64,
    cpus: Vec<RangeInclusive<u32>>,
    /// The host's nodes, and the policy.
    binding: Option<(Vec<RangeInclusive<u32>>, String)>,
}

/// The free pages that one pool of the host must have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HugePages {
    /// The size of a page.
    pub page_mib: u64,
    /// The host's NUMA node; `None` for all of them together.
    pub host_node: Option<u32>,
    /// The number of pages.
    pub count: u64,
}

pub(super) fn add(
    vm: &Vm<'_>,
    cpu: &str,
    pluggable: Pluggable,
    line: &mut Line,
) -> Result<Vec<HugePages>, KeyError> {
    let config = vm.config;
    let (sockets, cores, online) = topology(config)?;
    let (all, fixed) = (sockets * cores, if pluggable.cpus.is_some() { 1 } else { online });
    let mib = pluggable.memory.map_or(memory_mib(config), |slots| slots.base_mib);
    check_balloon(config)?;
    check_huge_pages(config)?;
    line.add("cores", "-smp", format!("{fixed},sockets={sockets},cores={cores},maxcpus={all}"));
    add_cpus(cpu, pluggable.cpus.unwrap_or(0).min(all), cores, line);
    match pluggable.memory {
        Some(slots) => {
            line.add("memory", "-m", slots.option());
            slots.add_dimms(config, line);
        }
        None => line.add("memory", "-m", mib),
    }
    if !vm.flag("numa", false) {
        if vm.shares_directories() {
            line.add("memory", "-object", format!("{SHARED},id=pc.ram,size={mib}M"));
            line.add("memory", "-machine", "memory-backend=pc.ram");
        }
        return Ok(Vec::new());
    }
    let mut nodes = configured_nodes(vm, mib)?;
    if nodes.is_empty() {
        if sockets > NODES_MAX.min(mib) {
            return Err(KeyError::new("numa", format!("{sockets} sockets are too many for a node each")));
        }
        nodes = (0..sockets).map(|socket| node_of_socket(socket, sockets, cores, mib)).collect();
    }
    let page_mib = page_mib(vm, &nodes)?;
    nodes.iter().enumerate().for_each(|(index, node)| add_node(vm, index, node, page_mib, line));
    Ok(page_mib.map(|page_mib| huge_pages(&nodes, page_mib)).unwrap_or_default())
}

/// The size of the VM's huge pages, if it has any.
fn page_mib(vm: &Vm<'_>, nodes: &[Node]) -> Result<Option<u64>, KeyError> {
    let fits = |page: u64| nodes.iter().all(|node| node.mib.is_multiple_of(page));
    let page = match vm.config.get("hugepages") {
        None => return Ok(None),
        Some("1024") => 1024,
        Some("any") if vm.context.host.has_gigantic_pages && fits(1024) => 1024,
        Some(_) => 2,
    };
    if fits(page) {
        return Ok(Some(page));
    }
    Err(KeyError::new("hugepages", format!("the memory of each NUMA node must be a multiple of {page} MiB")))
}

/// The pages on each host node, shared evenly among those that a node is bound to, and then the total.
fn huge_pages(nodes: &[Node], page_mib: u64) -> Vec<HugePages> {
    let mut bound: BTreeMap<u32, u64> = BTreeMap::new();
    for node in nodes {
        let hosts: Vec<u32> =
            node.binding.iter().flat_map(|(hosts, _)| hosts.iter().cloned().flatten()).collect();
        for host in &hosts {
            *bound.entry(*host).or_default() += (node.mib / page_mib).div_ceil(hosts.len() as u64);
        }
    }
    let total = nodes.iter().map(|node| node.mib / page_mib).sum();
    let pools = bound.into_iter().map(|(host, count)| (Some(host), count)).chain([(None, total)]);
    pools.map(|(host_node, count)| HugePages { page_mib, host_node, count }).collect()
}

fn node_of_socket(socket: u64, sockets: u64, cores: u64, mib: u64) -> Node {
    let cpu = |number: u64| u32::try_from(number).expect("a VM has at most 4096 CPUs");
    Node {
        key: "numa".to_owned(),
        mib: mib / sockets + u64::from(socket < mib % sockets),
        cpus: std::iter::once(cpu(socket * cores)..=cpu((socket + 1) * cores - 1)).collect(),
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

fn add_node(vm: &Vm<'_>, index: usize, node: &Node, page_mib: Option<u64>, line: &mut Line) {
    let with_ranges = |options: Options, name: &str, ranges: &[RangeInclusive<u32>]| {
        ranges
            .iter()
            .fold(options, |options, range| options.set(name, format!("{}-{}", range.start(), range.end())))
    };
    let id = format!("ram-node{index}");
    let backend = match page_mib {
        Some(mib) => {
            Options::new(&format!("memory-backend-memfd,hugetlb=on,hugetlbsize={mib}M,share=on,prealloc=on"))
        }
        None if vm.shares_directories() => Options::new(SHARED),
        None => Options::new("memory-backend-ram"),
    };
    let mut backend = backend.set("id", &id).set("size", format!("{}M", node.mib));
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
