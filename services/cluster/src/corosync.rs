//! Generates the initial corosync.conf and updates it in the config store.
//!
//! An update is a compare-and-swap loop: read, modify, increment `config_version`, and write if the file is unchanged.

use std::collections::BTreeMap;

pub use clusterd_base::{COROSYNC_CONF, conf::CurrentConf};
use corosync_conf::{ClusterConf, ConfErrors, LinkMode, NewNode, Transport, Tree as ConfTree};
use quorate_client::Transaction;
use quorate_daemon::Root;
use quorate_daemon::scoped::ScopedIp;
use quorate_types::{ClusterName, NodeId, NodeName, Reason};
use tonic::Code;

use crate::{
    LocalNode,
    checks::NOTHING_CHANGED,
    error::{Context as _, Error, Result},
};

/// `totem.token` of a new cluster, in milliseconds. Corosync 3 uses 3000 to tolerate lossy networks and stalled nodes.
/// membershipd passes the token on a dedicated thread, with real-time priority where permitted, so one second of silence
/// (about 1000 rotations on a LAN) indicates a failed node or network. A measured delay extends it up to corosync's default.
pub const TOKEN_MS: u32 = 1000;
/// `totem.token_coefficient` of a new cluster, in milliseconds per node above two. This is the default of
/// Proxmox VE's `pvecm create`; corosync's own is 650.
pub const TOKEN_COEFFICIENT_MS: u32 = 125;

/// Compare-and-swap attempts; more than the number of nodes that join concurrently.
pub const TRIES: u32 = 32;

/// Parameters of the initial corosync.conf.
#[derive(Debug, Clone)]
pub struct NewCluster {
    /// Name of the cluster.
    pub name: ClusterName,
    /// The first node.
    pub node: NodeName,
    /// Node ID of the first node.
    pub node_id: NodeId,
    /// Votes of the first node.
    pub votes: u32,
    /// At least one link.
    pub links: Vec<NewLink>,
    /// Ring transport. Only knet supports authentication and encryption.
    pub transport: Transport,
    /// `totem.link_mode`.
    pub link_mode: LinkMode,
    /// `totem.token_coefficient` in milliseconds.
    pub token_coefficient: u32,
}

/// A link of a new cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NewLink {
    /// The link's number.
    pub number: u8,
    /// The first node's address.
    pub address: ScopedIp,
    /// `knet_link_priority`; `None` leaves it to the order of the links.
    pub priority: Option<u8>,
}

impl NewCluster {
    /// Renders the file with `config_version` 1.
    ///
    /// # Panics
    /// Never: every value is a number, an address or a validated name.
    #[must_use]
    pub fn print(&self) -> String {
        let mut conf = ConfTree::default();
        let protected = self.is_protected();
        let mut settings = vec![
            ("totem.version", "2".to_owned()),
            ("totem.cluster_name", self.name.to_string()),
            ("totem.config_version", "1".to_owned()),
            ("totem.transport", self.transport.to_string()),
            ("totem.ip_version", "ipv4-6".to_owned()),
            ("totem.secauth", if protected { "on" } else { "off" }.to_owned()),
            ("totem.token", TOKEN_MS.to_string()),
            ("totem.token_coefficient", self.token_coefficient.to_string()),
            ("quorum.provider", "corosync_votequorum".to_owned()),
            ("logging.to_syslog", "yes".to_owned()),
            ("logging.debug", "off".to_owned()),
        ];
        if self.transport == Transport::Knet {
            settings.insert(6, ("totem.link_mode", self.link_mode.as_str().to_owned()));
        }
        for (key, value) in settings {
            conf.set(key, &value).expect("numbers, words and checked names can be written");
        }
        for link in &self.links {
            conf.add_interface(link.number, link.priority).expect("numbers can be written");
        }
        let node = NewNode {
            name: self.node.clone(),
            id: self.node_id,
            votes: self.votes,
            addresses: self.addresses(),
        };
        conf.add_node(&node).expect("an IP address can be written");
        conf.print()
    }

    /// Whether the ring's packets are authenticated and encrypted.
    #[must_use]
    pub fn is_protected(&self) -> bool {
        self.transport == Transport::Knet
    }

    fn addresses(&self) -> BTreeMap<u8, String> {
        self.links.iter().map(|link| (link.number, link.address.to_string())).collect()
    }
}

/// Result of [`update`].
pub struct Changed<T> {
    /// The value that the closure returned.
    pub value: T,
    /// The resulting file.
    pub text: String,
    /// The resulting `totem.config_version`.
    pub config_version: u64,
}

/// Reads corosync.conf.
///
/// # Errors
/// FAILED_PRECONDITION with `NOT_IN_CLUSTER` or `CONFIGURATION_INVALID`; a config store error.
pub async fn read(node: &LocalNode, what: &str) -> Result<CurrentConf> {
    let file = node.store.get(COROSYNC_CONF).await.context(format!("{what}: cannot read corosync.conf"))?;
    let Some(file) = file else {
        return Err(match ring_obstacle(node).await {
            Some(why) => {
                let message = format!("{what}: this node has a corosync.conf but no ring: {why}");
                Error::precondition(Reason::NoRing, message)
            }
            None => not_in_cluster(&node.root, what),
        });
    };
    CurrentConf::parse(what, &file.text(), file.version)
}

/// Why membershipd has no ring although this node has a local corosync.conf; `None` otherwise.
pub async fn ring_obstacle(node: &LocalNode) -> Option<String> {
    if !node.root.corosync_conf().exists() {
        return None;
    }
    match node.daemons.ring_status().await {
        Ok(ring) => Some(ring.down_reason).filter(|why| ring.node_id == 0 && !why.is_empty()),
        Err(error) => Some(quorate_client::unavailable::message(&node.root, "membershipd", error.message())),
    }
}

/// The error for an operation that requires cluster membership.
#[must_use]
pub fn not_in_cluster(root: &Root, what: &str) -> Error {
    let why = match root.corosync_conf().exists() {
        true => {
            "this node is in a ring but is not a full member; unless a join is in progress, run 'pvecm adopt' on each node once none runs corosync"
        }
        false => "this node is not in a cluster; create one with 'pvecm create' or join one with 'pvecm add'",
    };
    Error::precondition(Reason::NotInCluster, format!("{what}: {why}"))
}

/// Updates corosync.conf by compare-and-swap. `change` is called with the current file on every attempt.
///
/// # Errors
/// The error of `change`, a config store error, or `CONFIGURATION_CONTENDED`.
pub async fn update<T>(
    node: &LocalNode,
    what: &str,
    mut change: impl FnMut(&mut CurrentConf) -> Result<Change<T>>,
) -> Result<Changed<T>> {
    for _ in 0..TRIES {
        let mut current = read(node, what).await?;
        let value = match change(&mut current)? {
            Change::Unchanged(value) => {
                let config_version = current.conf.totem.config_version;
                return Ok(Changed { value, text: current.tree.print(), config_version });
            }
            Change::Write(value) => value,
        };
        let written = commit(node, what, &mut current, Transaction::default()).await?;
        if let Some(Committed { text, config_version }) = written {
            return Ok(Changed { value, text, config_version });
        }
    }
    Err(contended(what))
}

/// Result of [`commit`].
pub struct Committed {
    /// The file as written.
    pub text: String,
    /// Its `totem.config_version`.
    pub config_version: u64,
}

/// Writes the modified file with the next `config_version`, in one transaction with `with`. Returns `None` on a conflict:
/// nothing was written, and the caller must read again.
///
/// # Errors
/// `CONFIGURATION_INVALID`, `QUORUM_WOULD_BE_LOST`; a config store error.
pub async fn commit(
    node: &LocalNode,
    what: &str,
    current: &mut CurrentConf,
    mut with: Transaction,
) -> Result<Option<Committed>> {
    let config_version = current.tree.bump_version().map_err(|error| invalid(what, &error.into()))?;
    let next = ClusterConf::from_tree(&current.tree).map_err(|errors| invalid(what, &errors))?;
    // Without quorumd, the write fails too.
    if let Ok(status) = node.daemons.quorum_status().await {
        crate::quorum_guard::check(what, &status, &current.conf, &next)?;
    }
    let text = current.tree.print();
    with.put(COROSYNC_CONF, text.clone(), Some(current.file_version));
    match node.store.transact(with).await {
        Ok(_) => Ok(Some(Committed { text, config_version })),
        Err(error) if error.is_conflict() => Ok(None),
        Err(error) => Err(error).context(format!("{what}: cannot write corosync.conf")),
    }
}

/// The error after [`TRIES`] conflicts.
#[must_use]
pub fn contended(what: &str) -> Error {
    let message = format!("{what}: corosync.conf was modified concurrently {TRIES} times; {NOTHING_CHANGED}");
    Error::new(Code::Aborted, Reason::ConfigurationContended, message).with("tries", TRIES)
}

/// Whether an [`update`] has anything to write.
pub enum Change<T> {
    /// [`CurrentConf::tree`] was modified.
    Write(T),
    /// The file is already as wanted.
    Unchanged(T),
}

fn invalid(what: &str, errors: &ConfErrors) -> Error {
    let message = format!("{what}: the new corosync.conf would be invalid, {NOTHING_CHANGED}: {errors}");
    Error::precondition(Reason::ConfigurationInvalid, message)
}

#[cfg(test)]
mod tests {
    use corosync_conf::Transport;

    use super::*;

    fn cluster(transport: Transport, links: &[(&str, Option<u8>)]) -> NewCluster {
        let link = |(number, (address, priority)): (u8, &(&str, _))| NewLink {
            number,
            address: address.parse().unwrap(),
            priority: *priority,
        };
        NewCluster {
            name: "demo".parse().unwrap(),
            node: "n1".parse().unwrap(),
            node_id: NodeId::new(3).unwrap(),
            votes: 2,
            links: (0..).zip(links).map(link).collect(),
            transport,
            link_mode: LinkMode::Passive,
            token_coefficient: TOKEN_COEFFICIENT_MS,
        }
    }

    #[test]
    fn the_first_configuration_is_valid_protected_and_has_quick_timers() {
        let text = cluster(Transport::Knet, &[("10.0.0.1", None)]).print();
        let conf = ClusterConf::parse(&text).unwrap();

        assert_eq!(conf.totem.transport, Transport::Knet);
        assert_eq!((conf.totem.timing.token, conf.totem.timing.token_coefficient), (Some(1000), Some(125)));
        assert!(conf.totem.is_protected());
        assert_eq!((conf.totem.config_version, conf.expected_votes()), (1, 2));
        assert_eq!(conf.nodes[0].addresses[&0], "10.0.0.1");
        assert!(conf.check_for_join().errors.is_empty());
    }

    #[test]
    fn every_link_has_its_section_and_its_priority() {
        let text = cluster(Transport::Knet, &[("10.0.0.1", Some(5)), ("10.0.1.1", Some(9))]).print();
        let conf = ClusterConf::parse(&text).unwrap();

        let links: Vec<_> = conf.totem.interfaces.iter().map(|i| (i.link, i.knet_link_priority)).collect();
        assert_eq!(links, [(0, Some(5)), (1, Some(9))]);
        assert_eq!(conf.nodes[0].addresses[&1], "10.0.1.1");
        assert!(conf.check_for_join().errors.is_empty(), "{text}");
    }

    #[test]
    fn a_transport_that_protects_nothing_is_written_without_secauth() {
        for transport in [Transport::Udpu, Transport::Udp] {
            let conf = ClusterConf::parse(&cluster(transport, &[("10.0.0.1", None)]).print()).unwrap();
            assert_eq!((conf.totem.transport, conf.totem.is_protected()), (transport, false));
        }
    }
}
