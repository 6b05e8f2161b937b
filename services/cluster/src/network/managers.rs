//! Finds out whether ifupdown2 configures this host, from the files that other network managers keep in `/run`.

use std::{
    fs,
    path::{Path, PathBuf},
};

use network_core::{Config, PATH};
use quorate_daemon::Root;

use super::{
    below,
    kernel::{Link, Snapshot},
};

/// A program in the node's `sbin`. A node below `--root` never uses that of its host.
pub(super) fn program(root: &Root, name: &str) -> Option<PathBuf> {
    ["usr/sbin", "sbin"]
        .into_iter()
        .map(|directory| below(root, directory).join(name))
        .find(|path| path.exists())
}

/// Why the network cannot be changed, with the remedy.
pub(super) fn read_only_reason(root: &Root, active: &Config, kernel: &Snapshot) -> Option<String> {
    let has_ifupdown2 = program(root, "ifreload").is_some();
    if root.as_path() != Path::new("/") && !has_ifupdown2 {
        return Some("the node runs below --root, so it does not own its host's network".to_owned());
    }
    let is_uplink = |link: &&Link| {
        link.is_nic()
            || link.vlan_id().is_some()
            || kernel.default_routes().any(|route| route.dev == link.ifname)
    };
    let managed = kernel.links.values().filter(is_uplink).find_map(|link| other_manager(root, link));
    if managed.is_some() {
        managed
    } else if !has_ifupdown2 {
        Some("ifupdown2 is not installed; run 'apt install ifupdown2', which replaces ifupdown".to_owned())
    } else if !below(root, PATH).exists() {
        Some(format!("{PATH} does not exist; describe the host's present network in it"))
    } else {
        active.read_only_reason()
    }
}

fn other_manager(root: &Root, link: &Link) -> Option<String> {
    let name = &link.ifname;
    let exists = |path: &str| below(root, path).symlink_metadata().is_ok();
    // The state files outlive their daemon.
    let state = |unit: &str, directory: &str, prefix: &str| -> Option<String> {
        exists(&format!("run/systemd/units/invocation:{unit}.service")).then_some(())?;
        let text = fs::read_to_string(below(root, directory).join(link.ifindex.to_string())).ok()?;
        text.lines().find_map(|line| line.strip_prefix(prefix)).map(str::to_owned)
    };
    let manager = if state("systemd-networkd", "run/systemd/netif/links", "NETWORK_FILE=").is_some() {
        "systemd-networkd"
    } else if state("NetworkManager", "run/NetworkManager/devices", "connection-uuid=")
        .is_some_and(|uuid| !is_external(root, &uuid))
    {
        "NetworkManager"
    } else {
        let has_dhcpcd =
            ["", "-4", "-6"].iter().any(|family| exists(&format!("run/dhcpcd/{name}{family}.pid")))
                || (exists("run/dhcpcd/pid") && link.addresses().any(|address| address.dynamic));
        return has_dhcpcd.then(|| {
            format!("dhcpcd configures '{name}', and ifupdown2 cannot control it; install ifupdown2 and isc-dhcp-client, disable dhcpcd and reboot")
        });
    };
    Some(format!(
        "{manager} configures '{name}'; change the network there, or move it to {PATH} and ifupdown2"
    ))
}

/// Whether `NetworkManager` generated this connection only to describe a link that another program configures.
fn is_external(root: &Root, uuid: &str) -> bool {
    let files =
        fs::read_dir(below(root, "run/NetworkManager/system-connections")).into_iter().flatten().flatten();
    files.filter_map(|file| fs::read_to_string(file.path()).ok()).any(|text| {
        text.lines().any(|line| line.strip_prefix("uuid=") == Some(uuid))
            && text.lines().any(|line| line == "external=true")
    })
}
