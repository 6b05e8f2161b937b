//! `gateway_listen` of node.toml, and its default.
//!
//! A new node listens on all addresses. One that was installed with 0.2.0 or earlier gains only loopback, so that an upgrade
//! exposes nothing. An empty marker file, written at a node's first start, distinguishes them. It works with every installation
//! method, and older releases ignore it, whereas they reject an unknown key in node.toml.

use std::{
    fs::File,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    path::PathBuf,
};

use crate::{node::NodeConfig, ownership, paths::Root};

const ALL: [IpAddr; 2] = [IpAddr::V4(Ipv4Addr::UNSPECIFIED), IpAddr::V6(Ipv6Addr::UNSPECIFIED)];
const LOOPBACK: [IpAddr; 2] = [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];

/// The marker file of a node whose default is all addresses.
#[must_use]
pub fn marker(root: &Root) -> PathBuf {
    root.owner_mark().with_file_name("gateway-listen-all")
}

/// Writes the marker if no daemon has run below `root` yet. Must precede [`ownership::claim`].
pub(crate) fn mark_new_node(root: &Root) -> io::Result<()> {
    let path = marker(root);
    let write = || {
        if root.owner_mark().try_exists()? || root.state_dir("configd").try_exists()? {
            return Ok(());
        }
        path.parent().map_or(Ok(()), ownership::make_private)?;
        File::create(&path)?.sync_all()
    };
    write().map_err(|error| io::Error::new(error.kind(), format!("cannot write {}: {error}", path.display())))
}

/// The setting or its default. An unspecified address stands for all of the host's addresses of that family.
///
/// # Errors
/// If the marker's directory cannot be read.
pub fn effective(root: &Root, node: &NodeConfig) -> io::Result<Vec<IpAddr>> {
    Ok(match &node.gateway_listen {
        Some(addresses) => addresses.clone(),
        // Such a node shares its host with others.
        None if node.address.is_some_and(|address| address.is_loopback()) => Vec::new(),
        None if marker(root).try_exists()? => ALL.to_vec(),
        None => LOOPBACK.to_vec(),
    })
}

/// Whether the gateway may listen on `address`. IPv6 link-local addresses are excluded: every guest's bridge has one.
#[must_use]
pub fn is_usable(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => !address.is_multicast() && !address.is_broadcast(),
        IpAddr::V6(address) => !address.is_multicast() && !address.is_unicast_link_local(),
    }
}

pub(crate) fn parse(value: &toml::Value) -> Result<Vec<IpAddr>, String> {
    const EXPECTED: &str = "expected a list of IP addresses without ports; [\"0.0.0.0\", \"::\"] means all";
    let element = |value: &toml::Value| {
        let address: IpAddr = value.as_str().and_then(|text| text.parse().ok()).ok_or(EXPECTED)?;
        Some(address.to_canonical()).filter(|address| is_usable(*address)).ok_or_else(|| {
            format!(
                "{address} is a multicast, broadcast or link-local address; use another address of this host"
            )
        })
    };
    value.as_array().ok_or(EXPECTED)?.iter().map(element).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node() -> NodeConfig {
        NodeConfig::named("hp1".parse().unwrap())
    }

    fn start(root: &Root, node: &NodeConfig) -> Vec<IpAddr> {
        mark_new_node(root).unwrap();
        ownership::claim(root, &node.name).unwrap();
        effective(root, node).unwrap()
    }

    #[test]
    fn a_new_node_defaults_to_all_addresses_unless_it_shares_the_loopback_interface() {
        let dir = tempfile::tempdir().unwrap();
        let root = Root::new(dir.path());
        assert_eq!([start(&root, &node()), start(&root, &node())], [ALL, ALL]);
        assert!(start(&root, &NodeConfig { address: "127.9.0.1".parse().ok(), ..node() }).is_empty());
        assert!(start(&root, &NodeConfig { gateway_listen: Some(Vec::new()), ..node() }).is_empty());
    }

    #[test]
    fn an_upgraded_node_defaults_to_loopback() {
        let dir = tempfile::tempdir().unwrap();
        let root = Root::new(dir.path());
        ownership::claim(&root, &node().name).unwrap();
        assert_eq!(start(&root, &node()), LOOPBACK);

        std::fs::remove_file(root.owner_mark()).unwrap();
        std::fs::create_dir(root.state_dir("configd")).unwrap();
        assert_eq!(start(&root, &node()), LOOPBACK);
        assert_eq!(start(&root, &NodeConfig { gateway_listen: Some(ALL.to_vec()), ..node() }), ALL);
    }

    #[test]
    fn only_lists_of_usable_addresses_are_accepted() {
        let read = |text: &str| parse(&format!("key = {text}").parse::<toml::Table>().unwrap()["key"]);
        assert_eq!(read("['0.0.0.0', '::']").unwrap(), ALL);
        assert_eq!(read("['::ffff:127.0.0.1', '::1']").unwrap(), LOOPBACK);
        for text in ["'all'", "'::'", "[1]", "['hp1']", "['10.0.0.1:8006']", "['10.0.0.0/8']"] {
            assert!(read(text).unwrap_err().starts_with("expected a list"), "{text}");
        }
        for address in ["fe80::1", "ff02::1", "224.0.0.1", "255.255.255.255"] {
            assert!(read(&format!("['{address}']")).unwrap_err().starts_with(address));
        }
    }
}
