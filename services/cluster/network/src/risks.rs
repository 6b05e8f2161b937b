//! The dangers of a change to the running guests, and the problems that they amount to. No I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    path::PathBuf,
};

use network_core::{Change, Interface, PENDING_PATH, Problem};
use quorate_formats::syntax::{property, text};

use super::{effects::Effects, kernel::Snapshot, running::Running, trial::SETTLE_TIME};

/// The words that follow a [`remedy`] in an error message.
pub(super) const HOW_TO_ACCEPT: &str = "with --accept-interruption";
/// In a list of VMIDs, this value stands for the clients of the host's own storage servers.
pub(super) const STORAGE_CLIENTS: u32 = 0;

/// The guests for which the caller accepts an interruption.
pub(super) enum Acceptance {
    All,
    Guests(BTreeSet<u32>),
}

impl Acceptance {
    pub(super) const NONE: Self = Self::Guests(BTreeSet::new());

    pub(super) fn new(all: bool, guests: &[u32]) -> Self {
        if all { Self::All } else { Self::Guests(guests.iter().copied().collect()) }
    }

    pub(super) fn uncovered(&self, vmids: &BTreeSet<u32>) -> BTreeSet<u32> {
        match self {
            Self::All => BTreeSet::new(),
            Self::Guests(accepted) => vmids - accepted,
        }
    }
}

/// Why an outage endangers a running guest. Any hazard shortens the outage to [`super::trial::SHORT_OUTAGE`].
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Hazard {
    /// Even the shortened outage is too long. `subject` follows the word "guests", and `remedy` is an alternative to stopping
    /// them.
    Fragile {
        subject: String,
        remedy: Option<String>,
    },
    /// The guest is migrating to this node, so its disks are unknown.
    Incoming,
    Share,
    /// This client of network storage can fail I/O in a longer outage.
    Device(String),
    /// The guest runs on another node, and this one is the server of this storage.
    Served(String),
    /// The host serves these protocols to [`STORAGE_CLIENTS`].
    Exported(String),
    /// This node has the VM's disks or their synchronous replica.
    Replicated,
    /// This interface changes, and carries the guest's traffic.
    Uplink(String),
    /// The host routes the guest's traffic.
    Routed,
}

/// The dangers of a change to the writes of guests.
#[derive(Default)]
pub(super) struct Risks {
    effects: Effects,
    /// guestd has not reported which guests run.
    is_blind: bool,
    /// The host's storage servers; `None` if one is unknown.
    pub(super) servers: Option<Vec<IpAddr>>,
    /// The message for each soft mount of the host.
    pub(super) soft: BTreeMap<PathBuf, String>,
    hazards: BTreeMap<Hazard, BTreeSet<u32>>,
}

impl Risks {
    pub(super) fn new(effects: Effects, running: &Running) -> Self {
        let mut risks = Self { effects, is_blind: !running.is_known(), ..Self::default() };
        risks.add(Hazard::Incoming, running.incoming());
        risks.add(Hazard::Replicated, running.replicated.iter().copied());
        for (storage, vmids) in &running.served {
            risks.add(Hazard::Served(storage.clone()), vmids.iter().copied());
        }
        risks
    }

    /// A soft mount is always an error, since a restore or a clone writes to it too. With running guests on fragile storage,
    /// only a new interface beside it is allowed. Any other interruption of a guest's network or storage is an error
    /// unless it is accepted, since a switch can prolong it beyond the rollback.
    pub(super) fn problems(&self, acceptance: &Acceptance) -> Vec<Problem> {
        let hazards =
            self.hazards.iter().filter_map(|(hazard, vmids)| self.problem(hazard, vmids, acceptance));
        self.soft.values().cloned().map(general).chain(hazards).collect()
    }

    fn problem(&self, hazard: &Hazard, vmids: &BTreeSet<u32>, acceptance: &Acceptance) -> Option<Problem> {
        let is_blind = self.is_blind && !matches!(hazard, Hazard::Exported(_));
        let doubt = if is_blind { "; guestd does not respond, so all count" } else { "" };
        let (at, cause) = match hazard {
            Hazard::Fragile { subject, remedy } => {
                let (at, warning) = self.effects.on_storage(self.servers.as_deref())?;
                let message = format!(
                    "a failed trial could cause I/O errors in the running guests {subject} ({}{doubt}); migrate or shut them down first{}",
                    list(vmids),
                    remedy.as_ref().map(|it| format!(", or {it}")).unwrap_or_default()
                );
                return Some(Problem { warning, ..about(at, &message) });
            }
            Hazard::Incoming => {
                let vmids = list(vmids);
                return Some(general(format!(
                    "guests are migrating to this node ({vmids}); retry afterwards"
                )));
            }
            Hazard::Share => (
                self.effects.on_route_to(self.servers.as_deref())?,
                "it can interrupt the shares of running guests".to_owned(),
            ),
            // Only some servers of such a client are known, so a change of any link or route counts.
            Hazard::Device(client) => {
                (self.effects.on_any_traffic()?, format!("it can interrupt {client} for running guests"))
            }
            Hazard::Exported(protocols) => (
                self.effects.on_any_traffic()?,
                format!("it can interrupt the users of {protocols} on this node"),
            ),
            Hazard::Served(storage) => (
                self.effects.on_host()?,
                format!("it can interrupt storage '{storage}' for other nodes' guests"),
            ),
            Hazard::Replicated => {
                (self.effects.on_any_traffic()?, "it can interrupt the replication of running VMs".to_owned())
            }
            Hazard::Uplink(name) => {
                (self.effects.get(name)?, "it can interrupt the uplink of running guests".to_owned())
            }
            Hazard::Routed => {
                (self.effects.on_host()?, "it can interrupt the host's routing for running guests".to_owned())
            }
        };
        let uncovered = acceptance.uncovered(vmids);
        let (named, ending) = if uncovered.is_empty() {
            let seconds = SETTLE_TIME.as_secs();
            let gap = match hazard {
                Hazard::Share | Hazard::Device(_) | Hazard::Replicated => {
                    "a switch can block its port for longer"
                }
                _ => "none tests their network",
            };
            (vmids, format!("the trial rolls back if its probes fail for {seconds} s, but {gap}"))
        } else {
            (&uncovered, remedy(&uncovered))
        };
        let harm = if *hazard == Hazard::Replicated { "pause" } else { "lose writes" };
        let message = format!("{cause} ({}{doubt}), which can {harm} in an outage; {ending}", list(named));
        let interrupted_guests = vmids.iter().copied().collect();
        Some(Problem { warning: uncovered.is_empty(), interrupted_guests, ..about(at, &message) })
    }

    /// The first problem that rules a trial out.
    pub(super) fn objection(&self, acceptance: &Acceptance) -> Option<Problem> {
        self.problems(acceptance).into_iter().find(|problem| !problem.warning)
    }

    /// A clause that names the running guests with the gravest hazard, if there are any.
    pub(super) fn exposed(&self) -> Option<String> {
        let (hazard, vmids) = self.hazards.first_key_value()?;
        let clause = match hazard {
            Hazard::Fragile { subject, .. } => format!("there are running guests {subject}"),
            Hazard::Incoming => "guests are migrating to this node".to_owned(),
            Hazard::Share => "running guests write to NFS or CIFS".to_owned(),
            Hazard::Device(client) => format!("running guests may use {client}"),
            Hazard::Served(storage) => format!("it serves storage '{storage}' to running guests"),
            Hazard::Exported(protocols) => format!("it serves {protocols}"),
            Hazard::Replicated => "running VMs are replicated to or from it".to_owned(),
            Hazard::Uplink(name) => format!("'{name}' is the uplink of running guests"),
            Hazard::Routed => "the host routes the traffic of running guests".to_owned(),
        };
        Some(format!("{clause} ({})", list(vmids)))
    }

    /// Whether running guests depend on this node's connections to storage servers.
    pub(super) fn involves_storage(&self) -> bool {
        let is_client = |hazard: &Hazard| {
            matches!(hazard, Hazard::Fragile { .. } | Hazard::Incoming | Hazard::Share | Hazard::Device(_))
        };
        self.hazards.keys().any(is_client)
    }

    pub(super) fn add(&mut self, hazard: Hazard, vmids: impl IntoIterator<Item = u32>) {
        for vmid in vmids {
            self.hazards.entry(hazard.clone()).or_default().insert(vmid);
        }
    }

    /// Adds the hazards of a running guest's NICs, and returns whether there are any. Both its configuration and its ports in
    /// the kernel count, since an edit of the file does not move a port.
    pub(super) fn add_nics(&mut self, vmid: u32, config: &str, kernel: &Snapshot) -> bool {
        let (mut hazards, mut nics) = (Vec::new(), Vec::new());
        let uplink = |it: &Interface| Hazard::Uplink(it.name.clone());
        let lines = text::lines(config).map(str::trim).take_while(|line| !line.starts_with('['));
        for (key, value) in lines.filter_map(|line| line.split_once(':')) {
            let option = |key: &str| property::find(value.trim(), key);
            if key.starts_with("hostpci") {
                hazards.extend(self.effects.on_functions().map(uplink));
            } else if key.starts_with("net") {
                match option("bridge") {
                    Some(bridge) => nics.push((bridge, option("tag"))),
                    None => hazards.push(Hazard::Routed),
                }
            }
        }
        let prefixes = [format!("tap{vmid}i"), format!("veth{vmid}i"), format!("fwpr{vmid}p")];
        let ports =
            kernel.links.values().filter(|it| prefixes.iter().any(|prefix| it.ifname.starts_with(prefix)));
        for bridge in ports.filter_map(|port| port.master.as_deref()) {
            if nics.iter().all(|(known, _)| *known != bridge) {
                nics.push((bridge, None));
            }
        }
        for (bridge, tag) in nics {
            hazards.extend(self.effects.on_bridge(bridge, tag, kernel).into_iter().map(uplink));
            if kernel.lower(bridge).len() == 1
                && kernel.links.get(bridge).is_some_and(|it| it.addresses().next().is_some())
            {
                hazards.push(Hazard::Routed);
            }
        }
        hazards.iter().for_each(|hazard| self.add(hazard.clone(), [vmid]));
        !hazards.is_empty()
    }
}

fn general(message: String) -> Problem {
    Problem { file: PENDING_PATH.to_owned(), line: 1, message, ..Problem::default() }
}

fn about(at: &Interface, message: &str) -> Problem {
    let is_in_pending = at.file == network_core::PATH && at.pending != Some(Change::Removed);
    let cause = match at {
        Interface { has_hooks: true, .. } => "each reload runs its hooks, whose effects are unknown; ",
        Interface { pending: None, .. } => "its state differs from its definition, which a reload applies; ",
        _ => "",
    };
    Problem {
        file: if is_in_pending { PENDING_PATH } else { &at.file }.to_owned(),
        line: at.line,
        interface: at.name.clone(),
        ..general(format!("{}: {cause}{message}", at.name))
    }
}

/// The remedy for the guests that an acceptance does not cover.
pub(super) fn remedy(vmids: &BTreeSet<u32>) -> String {
    let step = match (vmids.contains(&STORAGE_CLIENTS), vmids.len()) {
        (false, _) => "migrate or shut them down",
        (true, 1) => "stop the storage server",
        (true, _) => "stop the storage server, and migrate or shut down the guests",
    };
    format!("{step} first, or accept the interruption")
}

pub(super) fn list(vmids: &BTreeSet<u32>) -> String {
    let name = |vmid: &u32| match *vmid {
        STORAGE_CLIENTS => "unknown storage clients".to_owned(),
        vmid => vmid.to_string(),
    };
    vmids.iter().map(name).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
pub(super) mod tests;
