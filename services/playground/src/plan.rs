//! Names and addresses of a playground, kept in `DIR/playground.json`.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    net::{IpAddr, Ipv4Addr, TcpListener, UdpSocket},
    path::{Path, PathBuf},
};

use quorate_daemon::{Root, listen::PATH_MAX, node::GATEWAY_PORT};
use quorate_state::Format;
use quorate_types::NodeName;
use serde::{Deserialize, Serialize};

use crate::Error;

/// The most nodes of one playground: corosync's clusters have at most 32 as well.
const NODES_MAX: u8 = 32;
/// How many networks connect the nodes: as in the example in pvecm(1), those of guests, cluster and storage.
pub const NETWORKS: u8 = 3;
/// How many ranges of addresses are tried.
const RANGES: u32 = 8;
/// Port of the ring on each node.
const RING_PORT: u16 = 5405;
/// Port of the metrics on each node.
const METRICS_PORT: u16 = 9100;
/// The daemon with the longest name: its socket must fit.
const LONGEST_NAME: &str = "membershipd";

/// How nodes reach each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// Each has loopback addresses of its own, one for each network; no privileges are needed.
    #[default]
    Loopback,
    /// Each has its own network namespace, with an interface for each network; needs root.
    Netns,
}

/// What `up` is asked for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Setup {
    /// Number of nodes, 1 to 32.
    pub nodes: u8,
    /// Their names, in order; nodes without one are called `hp1`, `hp2` and so on, by their number.
    pub names: Vec<String>,
    /// How they reach each other.
    pub mode: Mode,
    /// The first three numbers of the addresses in each network, such as `127.0.0`; those of networks that are not named
    /// are chosen, in loopback mode by the directory.
    pub subnets: Vec<String>,
    /// Environment variables of all nodes, and of the commands that run where they are; `{root}` in a value is the node's root.
    pub environment: BTreeMap<String, String>,
    /// Whether the rings may run with real-time priority.
    pub real_time: bool,
}

impl Default for Setup {
    /// Three nodes in loopback mode.
    fn default() -> Self {
        let (names, subnets, environment) = Default::default();
        Self { nodes: 3, names, mode: Mode::default(), subnets, environment, real_time: false }
    }
}

/// A playground as it was set up.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Plan {
    /// From the directory: names what this playground adds to the system.
    pub(crate) id: u32,
    pub(crate) mode: Mode,
    pub(crate) nodes: Vec<NodePlan>,
    #[serde(default)]
    pub(crate) environment: BTreeMap<String, String>,
}

/// One node of it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodePlan {
    pub(crate) name: String,
    /// In the first network.
    pub(crate) address: IpAddr,
    /// In the others, in order.
    #[serde(default)]
    pub(crate) further: Vec<IpAddr>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    real_time: bool,
}

impl Plan {
    /// Chooses names and addresses.
    ///
    /// # Errors
    /// [`Error::NodeCount`], [`Error::Names`], [`Error::PathTooLong`], [`Error::Subnet`], [`Error::AddressesInUse`].
    pub(crate) fn new(dir: &Path, setup: &Setup) -> Result<Self, Error> {
        if !(1..=NODES_MAX).contains(&setup.nodes) {
            return Err(Error::NodeCount { nodes: setup.nodes, max: NODES_MAX });
        }
        let names = names(setup)?;
        check_length(dir, &names)?;
        let id = hash(dir.as_os_str().as_encoded_bytes());
        let subnets = subnets(id, setup)?;
        let nodes = (1..=setup.nodes).zip(names).map(|(number, name)| {
            let mut addresses = subnets.iter().map(|[a, b, c]| Ipv4Addr::new(*a, *b, *c, number).into());
            let address = addresses.next().expect("there is a network");
            NodePlan { name, address, further: addresses.collect(), real_time: setup.real_time }
        });
        let nodes = nodes.collect();
        Ok(Self { id, mode: setup.mode, nodes, environment: setup.environment.clone() })
    }

    fn path(dir: &Path) -> PathBuf {
        dir.join("playground.json")
    }

    /// Whether there is a plan.
    pub(crate) fn exists(dir: &Path) -> bool {
        Self::path(dir).exists()
    }

    /// Reads the plan of a directory.
    ///
    /// # Errors
    /// [`Error::Missing`], [`Error::ReadPlan`], [`Error::NewerPlan`], [`Error::File`].
    pub(crate) fn load(dir: &Path) -> Result<Self, Error> {
        let path = Self::path(dir);
        let text = match fs::read(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(Error::Missing { dir: dir.to_owned() });
            }
            Err(error) => return Err(Error::file("read", path)(error)),
        };
        Format::V1.check(path.display(), &text)?;
        serde_json::from_slice(&text).map_err(|source| Error::ReadPlan { path, source })
    }

    /// Writes the plan down.
    ///
    /// # Errors
    /// [`Error::File`].
    pub(crate) fn store(&self, dir: &Path) -> Result<(), Error> {
        let path = Self::path(dir);
        let text = serde_json::to_vec_pretty(&Format::V1.marked(self))
            .expect("a plan has no map with keys that are no strings");
        fs::write(&path, text).map_err(Error::file("write", path))
    }

    /// Takes the plan away: the directory is no playground any more. One that is not there is no error.
    ///
    /// # Errors
    /// [`Error::File`].
    pub(crate) fn remove(dir: &Path) -> Result<(), Error> {
        let path = Self::path(dir);
        match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(Error::file("remove", path)(error)),
            _ => Ok(()),
        }
    }
}

impl NodePlan {
    /// `etc/quorate/node.toml` of this node.
    pub(crate) fn node_toml(&self) -> String {
        let Self { name, address, further, real_time } = self;
        let further: Vec<String> = further.iter().map(|address| format!("\"{address}\"")).collect();
        format!(
            "name = \"{name}\"\naddress = \"{address}\"\nfurther_addresses = [{}]\n\
             gateway_port = {GATEWAY_PORT}\nmetrics_listen = \"{address}:{METRICS_PORT}\"\nreal_time = {real_time}\n",
            further.join(", ")
        )
    }

    /// Its addresses, by network.
    pub(crate) fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        [self.address].into_iter().chain(self.further.iter().copied())
    }
}

/// A name for each node: those that were asked for, then `hp` and the number.
fn names(setup: &Setup) -> Result<Vec<String>, Error> {
    let name = |index: usize| setup.names.get(index).cloned().unwrap_or_else(|| format!("hp{}", index + 1));
    let names: Vec<String> = (0..usize::from(setup.nodes)).map(name).collect();
    let is_name = |name: &String| name.parse::<NodeName>().is_ok();
    let different: BTreeSet<&String> = names.iter().collect();
    if setup.names.len() > names.len() || different.len() < names.len() || !names.iter().all(is_name) {
        return Err(Error::Names(setup.names.join(", ")));
    }
    Ok(names)
}

/// Refuses a directory in which the longest socket path would not fit.
fn check_length(dir: &Path, names: &[String]) -> Result<(), Error> {
    let longest = names.iter().max_by_key(|name| name.len()).expect("there is a node");
    let socket = Root::new(dir.join(longest)).socket(LONGEST_NAME);
    let length = socket.as_os_str().len();
    if length > PATH_MAX {
        return Err(Error::PathTooLong { dir: dir.to_owned(), socket, length, max: PATH_MAX });
    }
    Ok(())
}

/// FNV-1a: the same for the same bytes, on every machine and with every version.
fn hash(bytes: &[u8]) -> u32 {
    bytes.iter().fold(0x811c_9dc5, |hash, byte| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193))
}

/// The first three numbers of the addresses in each network.
fn subnets(id: u32, setup: &Setup) -> Result<Vec<[u8; 3]>, Error> {
    let mut named = setup.subnets.iter().map(|text| parse_subnet(text, setup.mode));
    let first = match (named.next(), setup.mode) {
        (Some(first), _) => first?,
        (None, Mode::Netns) => [10, 77, 0],
        (None, Mode::Loopback) => free_subnet(id, setup.nodes)?,
    };
    let mut subnets = vec![first];
    for network in 1..NETWORKS {
        subnets.push(named.next().unwrap_or(Ok(beside(first, network)))?);
    }
    let different: BTreeSet<&[u8; 3]> = subnets.iter().collect();
    if named.next().is_some() || different.len() < subnets.len() {
        return Err(Error::Subnet(setup.subnets.join(", ")));
    }
    Ok(subnets)
}

fn parse_subnet(text: &str, mode: Mode) -> Result<[u8; 3], Error> {
    let wrong = || Error::Subnet(text.to_owned());
    let numbers: Vec<u8> = text.split('.').map(str::parse).collect::<Result<_, _>>().map_err(|_| wrong())?;
    match numbers[..] {
        [a, b, c] if (a == 127) == (mode == Mode::Loopback) && (1..224).contains(&a) => Ok([a, b, c]),
        _ => Err(wrong()),
    }
}

/// The subnet of another network of the same nodes: far away on the loopback interface, where other playgrounds have theirs
/// as well, and the next one between namespaces.
fn beside([a, b, c]: [u8; 3], network: u8) -> [u8; 3] {
    if a != 127 {
        return [a, b, c.wrapping_add(network)];
    }
    let b = (u32::from(b) + 253 + u32::from(network) * 85) % 254 + 1;
    [a, u8::try_from(b).expect("at most 254"), c]
}

/// The first range, beginning with the one that belongs to the directory, in which all ports are free.
fn free_subnet(id: u32, nodes: u8) -> Result<[u8; 3], Error> {
    let mut in_use = None;
    for range in 0..RANGES {
        let [b, c] = subnet_of(id, range);
        let subnet = [127, b, c];
        let all = (0..NETWORKS).flat_map(|network| {
            let [a, b, c] = if network == 0 { subnet } else { beside(subnet, network) };
            (1..=nodes).map(move |number| IpAddr::from([a, b, c, number]))
        });
        match { all }.find(|address| !is_free(*address)) {
            None => return Ok(subnet),
            Some(address) => in_use = Some(address),
        }
    }
    Err(Error::AddressesInUse(in_use.expect("at least one range was tried")))
}

/// The two numbers in the middle: never 127.0, where other programs live.
fn subnet_of(id: u32, range: u32) -> [u8; 2] {
    let [high, low, ..] = hash(&[id.to_be_bytes(), range.to_be_bytes()].concat()).to_be_bytes();
    [high % 254 + 1, low]
}

fn is_free(address: IpAddr) -> bool {
    let tcp = |port| TcpListener::bind((address, port)).is_ok();
    tcp(GATEWAY_PORT) && tcp(METRICS_PORT) && UdpSocket::bind((address, RING_PORT)).is_ok()
}

/// How the nodes are split: `hp1,hp2/hp3`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Groups(Vec<Vec<String>>);

/// Why a split was refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum GroupsError {
    /// Fewer than two groups, or one without a node.
    #[error("invalid partition '{0}': separate groups with '/' and nodes with ',', such as hp1,hp2/hp3")]
    Form(String),
    /// A node twice.
    #[error("{0} is in two groups")]
    Twice(String),
    /// A node that is not mentioned.
    #[error("{0} is not in any group")]
    Missing(String),
    /// A node that there is not.
    #[error("unknown node '{0}'")]
    Unknown(String),
}

impl std::str::FromStr for Groups {
    type Err = GroupsError;

    fn from_str(text: &str) -> Result<Self, GroupsError> {
        let group = |group: &str| group.split(',').map(str::to_owned).collect::<Vec<_>>();
        let groups: Vec<Vec<String>> = text.split('/').map(group).collect();
        if groups.len() < 2 || groups.iter().flatten().any(String::is_empty) {
            return Err(GroupsError::Form(text.to_owned()));
        }
        Ok(Self(groups))
    }
}

impl Groups {
    /// Every node alone.
    pub(crate) fn each(nodes: &[NodePlan]) -> Self {
        Self(nodes.iter().map(|node| vec![node.name.clone()]).collect())
    }

    /// All nodes together.
    pub(crate) fn one(nodes: &[NodePlan]) -> Self {
        Self(vec![nodes.iter().map(|node| node.name.clone()).collect()])
    }

    /// The groups, if they hold each of these nodes once.
    pub(crate) fn of(&self, nodes: &[NodePlan]) -> Result<&[Vec<String>], GroupsError> {
        let known: BTreeSet<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
        let mut seen = BTreeSet::new();
        for name in self.0.iter().flatten() {
            if !known.contains(name.as_str()) {
                return Err(GroupsError::Unknown(name.clone()));
            }
            if !seen.insert(name.as_str()) {
                return Err(GroupsError::Twice(name.clone()));
            }
        }
        match known.difference(&seen).next() {
            Some(missing) => Err(GroupsError::Missing((*missing).to_owned())),
            None => Ok(&self.0),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn setup(nodes: u8) -> Setup {
        let environment = BTreeMap::from([("QUORATE_LOG".to_owned(), "debug".to_owned())]);
        Setup { nodes, subnets: vec!["127.9.9".into()], environment, ..Setup::default() }
    }

    #[test]
    fn nodes_are_numbered_and_so_are_their_addresses() {
        let plan = Plan::new(Path::new("/tmp/x"), &setup(2)).unwrap();
        let nodes: Vec<String> =
            plan.nodes.iter().map(|node| format!("{} {}", node.name, node.address)).collect();
        assert_eq!(nodes, ["hp1 127.9.9.1", "hp2 127.9.9.2"]);
    }

    #[test]
    fn nodes_have_an_address_in_each_network_that_no_other_network_has() {
        let addresses = |setup: &Setup| {
            let plan = Plan::new(Path::new("/tmp/x"), setup).unwrap();
            plan.nodes[1].addresses().map(|address| address.to_string()).collect::<Vec<_>>()
        };
        assert_eq!(addresses(&setup(2)), ["127.9.9.2", "127.94.9.2", "127.179.9.2"]);
        let subnets = ["192.168.30".to_owned(), "10.10.10".to_owned()];
        let netns = Setup { mode: Mode::Netns, subnets: subnets.to_vec(), ..setup(2) };
        assert_eq!(addresses(&netns), ["192.168.30.2", "10.10.10.2", "192.168.32.2"]);
        assert_eq!(addresses(&Setup { subnets: vec![], ..netns })[2], "10.77.2.2");
        let in_each = |b| [[127, b, 7], beside([127, b, 7], 1), beside([127, b, 7], 2)].map(|it| it[1]);
        assert!((0..=255).map(in_each).all(|[a, b, c]| a != b && b != c && a != c && b != 0 && c != 0));
    }

    #[test]
    fn nodes_are_called_as_asked_for_and_the_others_by_their_number() {
        let names = |names: &[&str]| {
            let names = names.iter().map(ToString::to_string).collect();
            let plan = Plan::new(Path::new("/tmp/x"), &Setup { names, ..setup(2) })?;
            Ok::<_, Error>(plan.nodes.into_iter().map(|node| node.name).collect::<Vec<_>>())
        };
        assert_eq!(names(&["uno"]).unwrap(), ["uno", "hp2"]);
        for wrong in [&["a", "a"][..], &["a b"], &["a", "b", "c"], &["hp2"]] {
            assert!(matches!(names(wrong), Err(Error::Names(_))), "{wrong:?}");
        }
    }

    #[test]
    fn two_directories_have_different_addresses_and_one_directory_always_the_same() {
        let subnet = |dir: &str| subnet_of(hash(dir.as_bytes()), 0);
        assert_ne!(subnet("/tmp/a"), subnet("/tmp/b"));
        assert_eq!(subnet("/tmp/a"), subnet("/tmp/a"));
        assert!((0..1000).all(|id| subnet_of(id, 0)[0] != 0));
    }

    #[test]
    fn a_directory_that_is_too_long_for_sockets_is_refused_with_numbers() {
        let dir = format!("/tmp/{}", "d".repeat(80));
        let error = Plan::new(Path::new(&dir), &setup(1)).unwrap_err().to_string();
        assert!(error.contains("membershipd.sock would be 118 bytes, the limit is 107"), "{error}");
    }

    #[test]
    fn a_plan_is_read_as_it_was_stored() {
        let dir = tempfile::tempdir().unwrap();
        let plan = Plan::new(dir.path(), &setup(3)).unwrap();
        plan.store(dir.path()).unwrap();
        assert_eq!(Plan::load(dir.path()).unwrap(), plan);
        Plan::remove(dir.path()).unwrap();
        assert!(matches!(Plan::load(dir.path()), Err(Error::Missing { .. })));
    }

    #[test]
    fn the_settings_of_a_node_are_read_by_its_daemons() {
        let dir = tempfile::tempdir().unwrap();
        let plan = Plan::new(dir.path(), &setup(1)).unwrap();
        let root = Root::new(dir.path());
        fs::create_dir_all(root.config_dir()).unwrap();
        fs::write(root.node_toml(), plan.nodes[0].node_toml()).unwrap();
        let config = quorate_daemon::NodeConfig::load(&root).unwrap();
        assert_eq!(config.name.as_str(), "hp1");
        assert_eq!(config.address, Some(plan.nodes[0].address));
        assert_eq!(config.further_addresses, plan.nodes[0].further);
        assert!(!config.real_time);

        let plan = Plan::new(dir.path(), &Setup { real_time: true, ..setup(1) }).unwrap();
        fs::write(root.node_toml(), plan.nodes[0].node_toml()).unwrap();
        assert!(quorate_daemon::NodeConfig::load(&root).unwrap().real_time);
    }

    #[test]
    fn subnets_are_on_the_loopback_interface_where_nodes_share_it_and_nowhere_else() {
        assert_eq!(parse_subnet("127.0.0", Mode::Loopback).unwrap(), [127, 0, 0]);
        assert_eq!(parse_subnet("10.10.10", Mode::Netns).unwrap(), [10, 10, 10]);
        for wrong in ["", "127", "127.0", "127.0.0.1", "10.0.0", "127.0.256", "127.0.x"] {
            assert!(parse_subnet(wrong, Mode::Loopback).is_err(), "{wrong}");
        }
        assert!(parse_subnet("127.0.0", Mode::Netns).is_err());
        assert!(parse_subnet("239.1.1", Mode::Netns).is_err());
    }

    #[test]
    fn a_partition_names_each_node_once() {
        let nodes = Plan::new(Path::new("/tmp/x"), &setup(3)).unwrap().nodes;
        let check =
            |text: &str| text.parse::<Groups>().and_then(|groups| groups.of(&nodes).map(<[_]>::to_vec));
        assert_eq!(check("hp1,hp2/hp3").unwrap(), [vec!["hp1", "hp2"], vec!["hp3"]]);
        assert_eq!(check("hp1,hp2"), Err(GroupsError::Form("hp1,hp2".into())));
        assert_eq!(check("hp1,/hp3"), Err(GroupsError::Form("hp1,/hp3".into())));
        assert_eq!(check("hp1,hp2/hp2,hp3"), Err(GroupsError::Twice("hp2".into())));
        assert_eq!(check("hp1/hp2"), Err(GroupsError::Missing("hp3".into())));
        assert_eq!(check("hp1,hp2,hp3/hp4"), Err(GroupsError::Unknown("hp4".into())));
    }

    proptest! {
        #[test]
        fn no_text_makes_the_parsers_panic(text in "\\PC{0,40}") {
            let _ = text.parse::<Groups>();
            let _ = parse_subnet(&text, Mode::Loopback);
        }
    }

    #[test]
    fn a_plan_of_a_newer_release_is_rejected() {
        let dir = tempfile::tempdir().expect("temporary directory");
        fs::write(Plan::path(dir.path()), r#"{"format_version":2}"#).expect("writable");
        assert!(matches!(Plan::load(dir.path()), Err(Error::NewerPlan(_))));
    }
}
