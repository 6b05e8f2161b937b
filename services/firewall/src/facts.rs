//! Collects the cluster facts that the rules depend on: members, ring ports and networks.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    net::IpAddr,
    time::Duration,
};

use corosync_conf::{ClusterConf, Transport};
use firewall_core::{Addresses, Facts, facts::Member, service::Ports};
use quorate_daemon::{NodeConfig, Root, interfaces::Configured};
use quorate_formats::datacenter::DatacenterConfig;

use crate::files::Files;

/// UDP port of the ring's first link. Source: corosync.conf(5), `mcastport`.
const RING_PORT: u16 = 5405;
/// How long a name may take to resolve.
const RESOLVE: Duration = Duration::from_secs(2);

/// Collects the facts, and falls back to the last known values when a lookup fails.
pub(crate) struct FactCollector {
    root: Root,
    node: NodeConfig,
    /// The last addresses of each host name.
    names: BTreeMap<String, Vec<IpAddr>>,
    /// The last valid corosync.conf of the config store and of this node.
    confs: [Option<ClusterConf>; 2],
    /// This node's address, once it is known.
    pub(crate) address: Option<IpAddr>,
    /// The network of that address, as the interface has it.
    pub(crate) network: Addresses,
}

impl FactCollector {
    pub(crate) fn new(root: &Root, node: &NodeConfig) -> Self {
        let (root, node) = (root.clone(), node.clone());
        let (names, confs, address, network) = Default::default();
        Self { root, node, names, confs, address, network }
    }

    /// Whether this node is in a cluster, as its own file says.
    pub(crate) fn is_member(&self) -> bool {
        self.root.corosync_conf().exists()
    }

    /// The current facts, without the guests. They include nodes that only the config store's corosync.conf lists, so these are
    /// allowed before they send.
    pub(crate) async fn collect(&mut self, files: &Files) -> Facts {
        let own = fs::read(self.root.corosync_conf()).map(|own| String::from_utf8_lossy(&own).into_owned());
        let mut texts = vec![files.corosync_conf.as_deref()];
        match &own {
            Ok(text) => texts.push(Some(text.as_str())),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => texts.push(None),
            Err(error) => tracing::warn!(%error, "cannot read corosync.conf; its last members stay allowed"),
        }
        for (last, text) in self.confs.iter_mut().zip(texts) {
            match text.map(ClusterConf::parse) {
                Some(Ok(conf)) => *last = Some(conf),
                // The ring also keeps its last valid configuration.
                Some(Err(_)) => {}
                None => *last = None,
            }
        }
        let confs: Vec<ClusterConf> = self.confs.iter().flatten().cloned().collect();
        let mut members: BTreeMap<String, BTreeSet<IpAddr>> = BTreeMap::new();
        let mut ports = Vec::new();
        let mut arbiters = Vec::new();
        for conf in &confs {
            for node in &conf.nodes {
                for (link, address) in &node.addresses {
                    let found = self.resolve(address).await;
                    members.entry(node.name.to_string()).or_default().extend(found);
                    ports.push(port(conf, *link));
                }
            }
            if let Some(net) = conf.quorum.device.as_ref().and_then(|device| device.net.as_ref()) {
                arbiters.extend(self.resolve(&net.host).await.into_iter().map(|address| (address, net.port)));
            }
        }
        arbiters.sort_unstable();
        arbiters.dedup();
        self.find_own(&members).await;
        if members.is_empty() {
            members.insert(self.node.name.to_string(), self.address.into_iter().collect());
            ports.push((RING_PORT, RING_PORT));
        }
        let member = |(name, addresses): (String, BTreeSet<IpAddr>)| Member {
            name,
            addresses: addresses.into_iter().collect(),
        };
        Facts {
            members: members.into_iter().map(member).collect(),
            ring_ports: Ports::new(&ports),
            arbiters,
            gateway_port: self.node.gateway_port,
            local_network: self.network.clone(),
            migration_network: migration_network(files.datacenter_cfg.as_deref().unwrap_or_default()),
            guests: Vec::new(),
        }
    }

    /// Parses an address or resolves a host name; after a failed lookup, returns the last result.
    async fn resolve(&mut self, name: &str) -> Vec<IpAddr> {
        let literal = name.split('%').next().unwrap_or_default();
        if let Ok(address) = literal.parse() {
            return vec![address];
        }
        match tokio::time::timeout(RESOLVE, tokio::net::lookup_host((name, 0))).await {
            Ok(Ok(found)) => {
                let mut found: Vec<IpAddr> = found.map(|address| address.ip()).collect();
                found.sort_unstable();
                found.dedup();
                self.names.insert(name.to_owned(), found.clone());
                found
            }
            _ => self.names.get(name).cloned().unwrap_or_else(|| {
                tracing::warn!(name, "cannot resolve the host name; the rules do not include its address");
                Vec::new()
            }),
        }
    }

    /// This node's address: the first of the ring that an interface has; outside of a cluster what its settings say.
    async fn find_own(&mut self, members: &BTreeMap<String, BTreeSet<IpAddr>>) {
        let networks = networks();
        let listed = members.get(self.node.name.as_str()).into_iter().flatten();
        let mut found = listed.copied().find(|address| networks.contains_key(address));
        if found.is_none() && members.is_empty() {
            let resolved = tokio::time::timeout(RESOLVE, self.node.resolve_address()).await;
            found = resolved.ok().and_then(Result::ok);
        }
        self.address = found.or(self.address);
        // An interface that is down for a moment takes nothing away.
        if let Some(network) = self.address.and_then(|address| networks.get(&address)) {
            self.network = network.clone();
        }
    }
}

/// The networks for migration and replication in `datacenter.cfg`, without one that is not set or is invalid.
fn migration_network(text: &str) -> Addresses {
    let config = DatacenterConfig::parse(text);
    let migration = config.migration().ok().and_then(|settings| settings.network);
    let networks = migration.into_iter().chain(config.replication_network().ok().flatten());
    networks.map(|network| Addresses::from(network.0)).collect()
}

/// UDP ports of a link.
fn port(conf: &ClusterConf, link: u8) -> (u16, u16) {
    let interface = conf.totem.interfaces.iter().find(|interface| interface.link == link);
    let port = interface.and_then(|interface| interface.mcastport).unwrap_or(RING_PORT + u16::from(link));
    // The older transports send from the port below.
    let first = if conf.totem.transport == Transport::Knet { port } else { port.saturating_sub(1) };
    (first, port)
}

/// The network of each address that an interface of this node has.
fn networks() -> BTreeMap<IpAddr, Addresses> {
    let all = quorate_daemon::interfaces::configured().unwrap_or_else(|error| {
        tracing::warn!(%error, "the local network stays as it was last seen");
        Vec::new()
    });
    let network = |it: Configured| Some((it.address, Addresses::network(it.address, it.prefix)?));
    all.into_iter().filter_map(network).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONF: &str = "totem {\n version: 2\n cluster_name: lab\n config_version: 3\n}\nnodelist {\n node {\n  name: hp1\n  \
                        nodeid: 1\n  ring0_addr: 127.0.0.1\n  ring1_addr: 10.1.0.1\n }\n}\nquorum {\n provider: corosync_votequorum\n}\n";

    fn collector(dir: &tempfile::TempDir) -> FactCollector {
        FactCollector::new(&Root::new(dir.path()), &NodeConfig::named("hp1".parse().unwrap()))
    }

    #[test]
    fn the_migration_network_is_the_one_of_datacenter_cfg() {
        let of = |text| migration_network(text).to_string();
        assert_eq!(of("\u{feff}migration: secure,network=10.1.0.1/24\r\n"), "10.1.0.0/24");
        assert_eq!(of("keyboard: de\nmigration: secure,network=10.1.0.1/24\n"), "10.1.0.0/24");
        assert_eq!(of("migration: secure\n  migration : secure, network=10.1.0.0/24,\n"), "10.1.0.0/24");
        assert_eq!(of("replication: network=10.2.0.0/24\n"), "10.2.0.0/24");
        assert_eq!((of("migration: secure\n"), of("migration: network=x\n")), (String::new(), String::new()));
    }

    #[tokio::test]
    async fn a_node_that_only_one_of_the_two_files_has_is_a_member() {
        let dir = tempfile::tempdir().unwrap();
        let mut collector = collector(&dir);
        let own = collector.root.corosync_conf();
        fs::create_dir_all(own.parent().unwrap()).unwrap();
        fs::write(&own, CONF).unwrap();
        let new = CONF.replace("hp1", "hp2").replace("nodeid: 1", "nodeid: 2").replace(".0.1", ".0.2");
        let files = Files { corosync_conf: Some(new.as_str().into()), ..Files::default() };

        let facts = collector.collect(&files).await;

        let names: Vec<&str> = facts.members.iter().map(|member| member.name.as_str()).collect();
        assert_eq!(names, ["hp1", "hp2"]);
        assert_eq!(facts.ring_ports.to_string(), "5405-5406");
        assert_eq!(facts.local_network.to_string(), "127.0.0.0/8");

        let broken = Files { corosync_conf: Some("totem {".into()), ..Files::default() };
        assert_eq!(collector.collect(&broken).await.members.len(), 2, "the last that made sense");
    }

    #[tokio::test]
    async fn an_unreadable_corosync_conf_does_not_close_the_ring() {
        let dir = tempfile::tempdir().unwrap();
        let mut collector = collector(&dir);
        let path = collector.root.corosync_conf();
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, CONF).unwrap();
        collector.collect(&Files::default()).await;
        fs::remove_file(&path).unwrap();
        fs::create_dir(&path).unwrap();

        assert_eq!(collector.collect(&Files::default()).await.members[0].addresses.len(), 2);
    }
}
