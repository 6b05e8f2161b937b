//! Connects a VM's tap devices to their bridges.

use std::collections::BTreeMap;

use guest_core::{
    command_line::options_of,
    tap::{Command, Links},
};
use guestd_host::bridges::{self, PACKAGE, links};
use quorate_formats::guest::{
    VmConfig,
    network::{Nic, tap_name},
};
use quorate_program::Program;
use quorate_types::Vmid;

use crate::error::Error;

/// The NICs on a bridge, each with its key and that bridge.
fn bridged(nics: &[Nic]) -> Vec<(&Nic, String, &str)> {
    nics.iter().filter_map(|nic| Some((nic, format!("net{}", nic.number), nic.bridge.as_deref()?))).collect()
}

fn commands(links: &Links, vmid: Vmid, nic: &Nic, settings: &VmConfig) -> Result<Vec<Command>, String> {
    let (key, bridge) = (format!("net{}", nic.number), nic.bridge.as_deref().unwrap_or_default());
    let options = options_of(settings, &key, "model");
    let mut commands = links.connect(&tap_name(vmid, nic.number), bridge, &options)?;
    // A VM of release 0.1.0 has no settings. Its port stays in the bridge's default VLAN, rather than become a trunk.
    if settings.get(&key).is_none() {
        commands.retain(|command| command[0] != "bridge");
    }
    Ok(commands)
}

/// Checks that each NIC could be connected, and returns the MTUs of the bridges.
pub(crate) async fn check(
    vmid: Vmid,
    nics: &[Nic],
    settings: &VmConfig,
) -> Result<BTreeMap<String, u32>, Error> {
    let (bridged, mut mtus) = (bridged(nics), BTreeMap::new());
    let Some((_, first, _)) = bridged.first() else { return Ok(mtus) };
    let links = links().await.map_err(Error::host_lacks(vmid, first))?;
    for (nic, key, bridge) in &bridged {
        let mtu = commands(&links, vmid, nic, settings).and_then(|_| links.mtu(bridge));
        mtus.insert((*bridge).to_owned(), mtu.map_err(Error::host_lacks(vmid, key))?);
    }
    Ok(mtus)
}

/// Connects the tap devices that QEMU has created. They vanish with it.
pub(crate) async fn connect(vmid: Vmid, nics: &[Nic], settings: &VmConfig) -> Result<(), Error> {
    for (nic, key, _) in bridged(nics) {
        attach(vmid, nic, settings).await.map_err(Error::host_lacks(vmid, &key))?;
        set_up(vmid, nic).await.map_err(Error::host_lacks(vmid, &key))?;
    }
    Ok(())
}

/// Lets an attached tap device pass frames.
pub async fn set_up(vmid: Vmid, nic: &Nic) -> Result<(), String> {
    if nic.bridge.is_none() {
        return Ok(());
    }
    Program::new("ip", PACKAGE).args(["link", "set", "dev", &tap_name(vmid, nic.number), "up"]).run().await?;
    Ok(())
}

/// Takes a tap device down and off its bridge, which drops its VLANs, and removes its rate limit.
pub(crate) async fn detach(vmid: Vmid, nic: &Nic) -> Result<(), String> {
    if nic.bridge.is_none() {
        return Ok(());
    }
    let tap = tap_name(vmid, nic.number);
    Program::new("ip", PACKAGE).args(["link", "set", "dev", &tap, "down", "nomaster"]).run().await?;
    for parent in ["root", "ingress"] {
        // Fails if there is none.
        let _ = Program::new("tc", PACKAGE).args(["qdisc", "delete", "dev", &tap, parent]).run().await;
    }
    Ok(())
}

/// Makes a NIC's tap device a port of its bridge, and leaves it down.
pub(crate) async fn attach(vmid: Vmid, nic: &Nic, settings: &VmConfig) -> Result<(), String> {
    if nic.bridge.is_none() {
        return Ok(());
    }
    // The host must not have a link-local address on the tap. The file is missing if IPv6 is off altogether.
    let _ =
        std::fs::write(format!("/proc/sys/net/ipv6/conf/{}/disable_ipv6", tap_name(vmid, nic.number)), "1");
    bridges::change(|links| {
        let mut commands = commands(links, vmid, nic, settings)?;
        // The last one sets the device up.
        commands.pop();
        Ok(commands)
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_vm_of_the_first_release_does_not_become_a_trunk() {
        let json =
            br#"[{"ifname": "a", "linkinfo": {"info_kind": "bridge", "info_data": {"vlan_filtering": 1}}}]"#;
        let (links, vmid) = (Links::parse(json).unwrap(), Vmid::try_from(100).unwrap());
        let config = VmConfig::parse(b"net0: virtio,bridge=a\n").unwrap();
        let nic = Nic::parse(0, "virtio,bridge=a").unwrap();
        let is_trunk = |settings: &VmConfig| {
            commands(&links, vmid, &nic, settings).unwrap().iter().flatten().any(|word| word == "2-4094")
        };
        assert!(is_trunk(&config) && !is_trunk(&VmConfig::default()));
    }
}
