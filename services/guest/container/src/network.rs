//! Connects a container's veth devices to their bridges, with the commands that connect a VM's tap devices.
//!
//! LXC runs the commands for each device from a script, before the container can send a frame, and again if it reboots itself.

use std::{collections::BTreeMap, fs, path::Path};

use guest_core::container::shell_word;
use guestd_host::bridges;
use quorate_formats::guest::{VmConfig, container::Interface, network::veth_name};
use quorate_types::Vmid;

use crate::error::Error;

/// Checks that each NIC could be connected, and returns the MTUs of their bridges by NIC.
pub(crate) async fn check(vmid: Vmid, config: &VmConfig) -> Result<BTreeMap<u32, u32>, Error> {
    let mut mtus = BTreeMap::new();
    for nic in Interface::all(config).map_err(Error::setting(vmid))? {
        let Some(bridge) = nic.bridge() else { continue };
        let mtu = bridges::check_port(&veth_name(vmid, nic.number), bridge, nic.options()).await;
        mtus.insert(nic.number, mtu.map_err(Error::container(vmid, &format!("net{}", nic.number)))?);
    }
    Ok(mtus)
}

/// Creates the VLAN bridges that the NICs need, and writes `netN.sh` for each NIC into the run directory.
pub(crate) async fn prepare(vmid: Vmid, config: &VmConfig, directory: &Path) -> Result<(), Error> {
    for nic in Interface::all(config).map_err(Error::setting(vmid))? {
        let Some(bridge) = nic.bridge() else { continue };
        let (key, veth) = (format!("net{}", nic.number), veth_name(vmid, nic.number));
        let commands = bridges::prepare_port(&veth, bridge, nic.options()).await;
        let log = shell_word(&directory.join(format!("{key}.log")).to_string_lossy());
        // The host must not have a link-local address on the device. The file is missing if IPv6 is off altogether.
        let mut script = format!("{{ echo 1 >/proc/sys/net/ipv6/conf/{veth}/disable_ipv6; }} 2>/dev/null\n");
        for command in commands.map_err(Error::container(vmid, &key))? {
            let words: Vec<String> = command.iter().map(|word| shell_word(word)).collect();
            script += &format!("{} 2>{log} || exit\n", words.join(" "));
        }
        let path = directory.join(format!("{key}.sh"));
        fs::write(&path, format!("{script}rm -f {log}\n")).map_err(Error::file(path))?;
    }
    Ok(())
}

/// The error of a script that has failed: only such a one leaves its log.
pub(crate) fn failure(vmid: Vmid, config: &VmConfig, directory: &Path) -> Option<Error> {
    Interface::all(config).ok()?.iter().find_map(|nic| {
        let key = format!("net{}", nic.number);
        let log = fs::read_to_string(directory.join(format!("{key}.log"))).ok()?;
        Some(Error::container(vmid, &key)(format!("cannot connect it to its bridge: {}", log.trim())))
    })
}
