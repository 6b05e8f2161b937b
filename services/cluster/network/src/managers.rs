//! Finds out whether ifupdown2 configures this host, from the files that other network managers keep in `/run`.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use network_core::{Config, PATH};
use quorate_daemon::Root;

use super::{
    below,
    kernel::{Link, Snapshot},
};

/// Finds a program in the node's `sbin`. A node below `--root` never uses the programs of its host.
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
    let managed = kernel.links.values().filter(is_uplink).find_map(|link| {
        other_manager(root, link).unwrap_or_else(|cause| {
            Some(format!("the program that configures '{}' is unknown: {cause}", link.ifname))
        })
    });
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

fn other_manager(root: &Root, link: &Link) -> Result<Option<String>, String> {
    let name = &link.ifname;
    let exists = |path: &str| found(path, below(root, path).symlink_metadata()).map(|file| file.is_some());
    // A network manager's state files remain after it has stopped, so they alone prove nothing.
    let state = |unit: &str, directory: &str, prefix: &str| -> Result<Option<String>, String> {
        if !exists(&format!("run/systemd/units/invocation:{unit}.service"))? {
            return Ok(None);
        }
        let path = format!("{directory}/{}", link.ifindex);
        let text = found(&path, fs::read_to_string(below(root, &path)))?.unwrap_or_default();
        Ok(text.lines().find_map(|line| line.strip_prefix(prefix)).map(str::to_owned))
    };
    let manager = if state("systemd-networkd", "run/systemd/netif/links", "NETWORK_FILE=")?.is_some() {
        "systemd-networkd"
    } else if state("NetworkManager", "run/NetworkManager/devices", "connection-uuid=")?
        .is_some_and(|uuid| !is_external(root, &uuid))
    {
        "NetworkManager"
    } else {
        let mut has_dhcpcd = link.addresses().any(|address| address.dynamic) && exists("run/dhcpcd/pid")?;
        for family in ["", "-4", "-6"] {
            has_dhcpcd |= exists(&format!("run/dhcpcd/{name}{family}.pid"))?;
        }
        return Ok(has_dhcpcd.then(|| {
            format!("dhcpcd configures '{name}', and ifupdown2 cannot control it; install ifupdown2 and isc-dhcp-client, disable dhcpcd and reboot")
        }));
    };
    Ok(Some(format!(
        "{manager} configures '{name}'; change the network there, or move it to {PATH} and ifupdown2"
    )))
}

/// Turns the error of a missing file into `None`.
fn found<T>(path: &str, result: io::Result<T>) -> Result<Option<T>, String> {
    quorate_daemon::if_found(result).map_err(|error| format!("cannot read /{path}: {error}"))
}

/// Whether `NetworkManager` generated this connection only to describe a link that another program configures. In doubt, the
/// result is false.
fn is_external(root: &Root, uuid: &str) -> bool {
    let files =
        fs::read_dir(below(root, "run/NetworkManager/system-connections")).into_iter().flatten().flatten();
    files.filter_map(|file| fs::read_to_string(file.path()).ok()).any(|text| {
        text.lines().any(|line| line.strip_prefix("uuid=") == Some(uuid))
            && text.lines().any(|line| line == "external=true")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unreadable_state_file_does_not_clear_its_manager() {
        let directory = tempfile::tempdir().unwrap();
        let root = Root::new(directory.path());
        fs::create_dir_all(below(&root, "run/systemd/units/invocation:systemd-networkd.service")).unwrap();
        assert_eq!(other_manager(&root, &Link::default()), Ok(None));
        fs::create_dir_all(below(&root, "run/systemd/netif/links/0")).unwrap();
        assert!(other_manager(&root, &Link::default()).is_err_and(|cause| cause.contains("netif/links/0")));
    }
}
