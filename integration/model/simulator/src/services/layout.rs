//! The nodes, guests and rules of a run.

use std::fmt::Write as _;

use config_store_core::Operation;
use ha_core::{Edit, Sid, resources};
use quorate_formats::{
    ha::rules,
    paths,
    replication::{Mode, directory},
};
use quorate_types::{GuestKind, Vmid};

use super::{replication, store, task::name};
use crate::rng::{MILLION, Rng};

/// A guest. All are expected to run; those without HA have `onboot`.
#[derive(Debug, Clone, Copy)]
pub(super) struct Guest {
    pub(super) sid: Sid,
    pub(super) is_ha: bool,
    /// Its disk is on local storage.
    pub(super) is_pinned: bool,
    /// The node with the current, synchronous replica of its disk, which is then local too.
    pub(super) replica: Option<usize>,
    /// Fencing suspends it instead of killing it: a VM, or a container on locked images.
    pub(super) is_suspendable: bool,
    /// In GiB.
    pub(super) memory: u64,
    /// The node on which it is created.
    pub(super) node: usize,
}

impl Guest {
    pub(super) fn config_path(&self, node: usize) -> String {
        paths::guest_config(&name(node), self.sid.kind(), self.sid.guest())
    }

    pub(super) fn volume(&self) -> String {
        let storage = if self.is_pinned || self.replica.is_some() { "local" } else { "nas" };
        format!("{storage}:{0}/vm-{0}-disk-0.raw", self.sid.vmid())
    }

    /// Its config without a lock.
    pub(super) fn config(&self) -> String {
        let disk = if self.sid.is_container() { "rootfs" } else { "scsi0" };
        let onboot = u8::from(!self.is_ha);
        format!("cores: 1\nonboot: {onboot}\nmemory: {}\n{disk}: {}\n", self.memory * 1024, self.volume())
    }
}

/// A strict rule.
#[derive(Debug, Clone)]
pub(super) enum Rule {
    Only(Sid, Vec<usize>),
    Apart([Sid; 2]),
    Together([Sid; 2]),
}

/// The initial configuration of the cluster.
#[derive(Debug, Clone)]
pub(super) struct Layout {
    /// Each node's memory for guests, in GiB.
    pub(super) capacities: Vec<u64>,
    pub(super) guests: Vec<Guest>,
    pub(super) rules: Vec<Rule>,
    pub(super) shutdown_policy: &'static str,
    pub(super) scheduler: &'static str,
}

impl Layout {
    /// Nodes of these sizes without guests.
    pub(super) fn new(capacities: Vec<u64>) -> Self {
        Self {
            capacities,
            guests: Vec::new(),
            rules: Vec::new(),
            shutdown_policy: "conditional",
            scheduler: "basic",
        }
    }

    /// Adds a guest; VMIDs start at 100.
    pub(super) fn add(&mut self, node: usize, kind: GuestKind, is_ha: bool, memory: u64) -> Sid {
        let sid = Sid::new(kind, Vmid::try_from(100 + self.guests.len() as u32).expect("a valid VMID"));
        let is_suspendable = kind == GuestKind::Vm;
        self.guests.push(Guest { sid, is_ha, is_pinned: false, replica: None, is_suspendable, memory, node });
        sid
    }

    /// One node is nearly full, although it has few guests. Any node's guests fit on the others, with little spare memory.
    pub(super) fn generate(rng: &mut Rng, count: usize) -> Self {
        let mut layout = Self::new(Vec::new());
        let mut order: Vec<usize> = (0..count).collect();
        rng.shuffle(&mut order);
        let mut add = |rng: &mut Rng, node: usize, is_ha: bool| {
            let kind = *rng.pick(&[GuestKind::Vm, GuestKind::Vm, GuestKind::Container]);
            layout.add(node, kind, is_ha, rng.between(1, 2))
        };
        let (small, first, second) = (order[0], order[1], order[2]);
        let rules = [
            Rule::Only(add(rng, first, true), vec![first, second]),
            Rule::Apart([add(rng, first, true), add(rng, second, true)]),
            Rule::Together([add(rng, second, true), add(rng, second, true)]),
        ];
        for node in order {
            add(rng, node, false);
            if node != small && rng.chance(MILLION / 3) {
                add(rng, node, true);
            }
        }
        layout.rules = rules.into_iter().filter(|_| rng.chance(MILLION / 3 * 2)).collect();
        let load = |node| {
            layout.guests.iter().filter(|guest| guest.node == node).map(|guest| guest.memory).sum::<u64>()
        };
        let share = (0..count).map(load).sum::<u64>().div_ceil(count as u64 - 2);
        let capacity = |node| if node == small { load(node) + 2 } else { share.max(load(node)) + 2 };
        layout.capacities = (0..count).map(capacity).collect();
        layout.shutdown_policy = *rng.pick(&["conditional", "failover", "freeze", "migrate"]);
        layout.scheduler = *rng.pick(&["basic", "basic", "static"]);
        layout
    }

    pub(super) fn guest(&self, vmid: u32) -> Guest {
        self.guests[vmid as usize - 100]
    }

    /// The operations that populate an empty config store.
    pub(super) fn operations(&self) -> Vec<Operation> {
        let mut directories =
            ["ha", "migrations", "nodes", "priv", "priv/quorate", paths::LEASES].map(str::to_owned).to_vec();
        for node in (0..self.capacities.len()).map(name) {
            directories.extend(["", "/qemu-server", "/lxc"].map(|below| format!("nodes/{node}{below}")));
        }
        let records: Vec<_> = self.guests.iter().filter_map(replication::record).collect();
        if !records.is_empty() {
            directories.extend([paths::REPLICATION.to_owned(), directory(Mode::Sync)]);
        }
        let (mut resources, mut rules) = (String::new(), String::new());
        for guest in self.guests.iter().filter(|guest| guest.is_ha) {
            _ = write!(resources, "{}: {}\n\n", guest.sid.prefix(), guest.sid.vmid());
        }
        for (number, rule) in self.rules.iter().enumerate() {
            _ = match rule {
                Rule::Only(sid, nodes) => {
                    let nodes = nodes.iter().copied().map(name).collect::<Vec<_>>().join(",");
                    write!(
                        rules,
                        "node-affinity: rule{number}\n\tresources {sid}\n\tnodes {nodes}\n\tstrict 1\n\n"
                    )
                }
                Rule::Apart([one, other]) | Rule::Together([one, other]) => {
                    let sign = if matches!(rule, Rule::Apart(_)) { "negative" } else { "positive" };
                    write!(
                        rules,
                        "resource-affinity: rule{number}\n\tresources {one},{other}\n\taffinity {sign}\n\n"
                    )
                }
            };
        }
        let datacenter =
            format!("crs: ha={}\nha: shutdown_policy={}\n", self.scheduler, self.shutdown_policy);
        let storage = "nfs: nas\n\tserver nas\n\texport /guests\n\tpath /mnt/nas\n\tcontent images,rootdir\n"
            .to_owned();
        let files = [
            (resources::PATH, resources),
            (rules::PATH, rules),
            (paths::DATACENTER_CFG, datacenter),
            (paths::STORAGE_CFG, storage),
        ];
        let configs = self.guests.iter().map(|guest| (guest.config_path(guest.node), guest.config()));
        let files =
            files.into_iter().map(|(path, text)| (path.to_owned(), text)).chain(configs).chain(records);
        let puts = files.map(|(path, text)| store::operation(Edit::Put { path, text, expected: 0 }));
        directories
            .iter()
            .map(|directory| Operation::Mkdir { path: store::path(directory) })
            .chain(puts)
            .collect()
    }
}
