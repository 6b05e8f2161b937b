//! Checks a proposed file without applying it.

use crate::{
    Facts, Problem,
    compile::{self, Cluster, budget::Pool},
    facts::Guest,
    file::{File, Kind},
    keeper::CLUSTER_FILE,
    problem,
};

/// The result of [`validate`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Validation {
    /// The errors and warnings of the proposed file.
    pub problems: Vec<Problem>,
    /// Whether `cluster.fw` enables the firewall.
    pub is_enabled: bool,
}

/// The owner of a firewall file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Owner<'a> {
    /// `firewall/cluster.fw`.
    Cluster,
    /// `nodes/NODE/host.fw`.
    Node(&'a str),
    /// `firewall/VMID.fw`.
    Guest(u32),
}

impl<'a> Owner<'a> {
    /// `None` if the path is no firewall file.
    #[must_use]
    pub fn of(path: &'a str) -> Option<Self> {
        match path.split('/').collect::<Vec<_>>()[..] {
            _ if path == CLUSTER_FILE => Some(Self::Cluster),
            ["nodes", node, "host.fw"] => Some(Self::Node(node)),
            ["firewall", name] => {
                let vmid = name.strip_suffix(".fw")?.parse().ok()?;
                (name == format!("{vmid}.fw")).then_some(Self::Guest(vmid))
            }
            _ => None,
        }
    }
}

/// Checks `text` as the new content of `path`; `cluster` is the current `cluster.fw`. `None` if the path is no firewall file.
#[must_use]
pub fn validate(path: &str, text: &str, cluster: &str, facts: &Facts) -> Option<Validation> {
    let cluster = resolve(if path == CLUSTER_FILE { text } else { cluster }, facts);
    Some(Validation { problems: problems(path, text, &cluster, facts)?, is_enabled: cluster.options.enable })
}

/// Parses and resolves `cluster.fw`.
pub(crate) fn resolve(cluster: &str, facts: &Facts) -> Cluster {
    Cluster::new(&File::parse(Kind::Cluster, CLUSTER_FILE, cluster), facts)
}

/// The problems of one file under a resolved `cluster.fw`.
pub(crate) fn problems(path: &str, text: &str, cluster: &Cluster, facts: &Facts) -> Option<Vec<Problem>> {
    let problems = match Owner::of(path)? {
        Owner::Cluster => cluster.problems.list(),
        Owner::Node(_) => compile::host(cluster, &File::parse(Kind::Host, path, text), facts).problems,
        Owner::Guest(vmid) => {
            let without_nics = Guest { vmid, nics: [].into() };
            let guest = facts.guests.iter().find(|guest| guest.vmid == vmid).unwrap_or(&without_nics);
            compile::guest(cluster, &File::parse(Kind::Guest, path, text), guest, &mut Pool::default())
                .problems
        }
    };
    let own = problems.into_iter().filter(|problem| problem.file == path);
    let mut problems = own.map(|problem| problem.with_effect("")).collect();
    problem::tidy(&mut problems);
    Some(problems)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Addresses, service::Ports};

    #[test]
    fn a_proposed_file_is_resolved_against_the_cluster_file() {
        let facts = Facts {
            members: Vec::new(),
            ring_ports: Ports::new(&[(5405, 5405)]),
            arbiters: Vec::new(),
            gateway_port: 8006,
            local_network: Addresses::default(),
            migration_network: Addresses::default(),
            guests: Vec::new(),
        };
        let rules = "[RULES]\nIN ACCEPT -source office\nIN ACCEPT -source nowhere\n";
        let errors = |path: &str, cluster: &str| {
            let found = validate(path, rules, cluster, &facts)?;
            let errors = found.problems.iter().filter(|problem| !problem.is_warning);
            Some((errors.map(|problem| problem.line).collect::<Vec<_>>(), found.is_enabled))
        };
        for enable in [false, true] {
            let cluster = format!("[OPTIONS]\nenable: {}\n[ALIASES]\noffice 10.0.0.0/8\n", u8::from(enable));
            assert_eq!(errors("firewall/100.fw", &cluster), Some((vec![3], enable)));
            assert_eq!(errors("nodes/a/host.fw", &cluster), Some((vec![3], enable)));
            assert_eq!(errors(CLUSTER_FILE, &cluster), Some((vec![2, 3], false)));
        }
        for path in ["", "user.cfg", "firewall/100.conf", "firewall/a.fw", "firewall/100.fw/a"] {
            assert_eq!(errors(path, ""), None, "{path}");
        }
    }
}
