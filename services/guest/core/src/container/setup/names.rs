//! Host name, hosts, DNS and time zone.

use std::net::IpAddr;

use quorate_formats::guest::{
    VmConfig,
    container::{Addressing, Interface, keys},
};

use super::{Distribution, Files, NodeDefaults, around_block, joined, with_block};

/// A container's resolver settings.
pub(super) struct Dns {
    pub(super) servers: Vec<String>,
    pub(super) domains: Vec<String>,
}

impl Dns {
    /// Each list falls back to the node's, whose loopback servers a container cannot reach.
    pub(super) fn of(config: &VmConfig, node: &NodeDefaults) -> Self {
        let entries = |key: &str, inherited: &[String], is_valid: fn(&str) -> bool| -> Vec<String> {
            let all: Vec<&str> = match config.get(key) {
                Some(own) => keys::list(own).collect(),
                None => inherited.iter().map(String::as_str).collect(),
            };
            all.into_iter().filter(|entry| is_valid(entry)).map(str::to_owned).collect()
        };
        Self {
            servers: entries("nameserver", &node.resolver.for_guests().nameservers, keys::is_address_list),
            domains: entries("searchdomain", &node.resolver.search, keys::is_domain_list),
        }
    }
}

fn first_label(name: &str) -> &str {
    name.split('.').next().unwrap_or(name)
}

pub(super) fn write_hostname(
    files: &mut Files<'_>,
    distribution: &Distribution,
    name: &str,
) -> Result<(), String> {
    let name = if matches!(distribution.ostype, "fedora" | "centos") { name } else { first_label(name) };
    files.write("/etc/hostname", &format!("{name}\n"), 0o644)
}

pub(super) fn write_hosts(
    files: &mut Files<'_>,
    name: &str,
    dns: &Dns,
    nics: &[Interface],
) -> Result<(), String> {
    // Templates have a line with this placeholder.
    let old = joined(files.read("/etc/hosts")?.lines().filter(|line| !line.contains("LXC_NAME")));
    let others =
        around_block(&old).map_or_else(|| old.lines().collect(), |(before, after)| [before, after].concat());
    let mut block = Vec::new();
    for (address, names) in [("127.0.0.1", "localhost"), ("::1", "localhost ip6-localhost ip6-loopback")] {
        if !others.iter().any(|line| line.split_whitespace().next() == Some(address)) {
            block.push(format!("{address} {names}"));
        }
    }
    let mut addresses = nics.iter().filter(|nic| nic.number == 0).flat_map(Interface::addressing);
    let address = addresses.find_map(|addressing| match addressing? {
        Addressing::Static { address, .. } => Some(address),
        _ => None,
    });
    let mut names: Vec<String> = if name.contains('.') {
        vec![name.to_owned()]
    } else {
        dns.domains.iter().map(|domain| format!("{name}.{}", domain.trim_end_matches('.'))).collect()
    };
    names.push(first_label(name).to_owned());
    block.push(format!("{} {}", address.unwrap_or(IpAddr::from([127, 0, 1, 1])), names.join(" ")));
    files.write("/etc/hosts", &with_block(&old, &block), 0o644)
}

pub(super) fn write_resolv_conf(files: &mut Files<'_>, dns: &Dns) -> Result<(), String> {
    const PATH: &str = "/etc/resolv.conf";
    let search = (!dns.domains.is_empty()).then(|| format!("search {}", dns.domains.join(" ")));
    let block: Vec<String> =
        search.into_iter().chain(dns.servers.iter().map(|server| format!("nameserver {server}"))).collect();
    let old = files.read(PATH)?;
    match around_block(&old) {
        Some(_) => files.write(PATH, &with_block(&old, &block), 0o644),
        // Without servers to replace them, those of the container stay.
        None if dns.servers.is_empty() && (block.is_empty() || old.is_empty()) => Ok(()),
        None if dns.servers.is_empty() => files.write(PATH, &with_block(&old, &block), 0o644),
        // Its servers are those of the machine that built the template.
        None => files.write(PATH, &with_block("", &block), 0o644),
    }
}

pub(super) fn write_time_zone(
    files: &mut Files<'_>,
    config: &VmConfig,
    node: &NodeDefaults,
) -> Result<(), String> {
    let zone = match config.get("timezone") {
        None => return Ok(()),
        Some("host") => node.time_zone.as_deref().unwrap_or("UTC"),
        Some(zone) => zone,
    };
    let path = format!("/usr/share/zoneinfo/{zone}");
    if !keys::is_time_zone(zone) || !files.exists(&path) {
        return Err(format!("the container has no {}; install its package tzdata", path.escape_debug()));
    }
    files.symlink("/etc/localtime", &path)?;
    if files.exists("/etc/timezone") {
        files.write("/etc/timezone", &format!("{zone}\n"), 0o644)
    } else {
        Ok(())
    }
}
