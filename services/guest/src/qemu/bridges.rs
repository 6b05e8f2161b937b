//! Connects the tap and veth devices of guests to their bridges. [`guest_core::tap`] decides how.

use std::collections::BTreeMap;

use guest_core::{
    command_line::options_of,
    tap::{Command, LIST_LINKS, Links},
};
use quorate_formats::{
    guest::{
        VmConfig,
        network::{Nic, tap_name},
    },
    syntax::property::Properties,
};
use quorate_types::Vmid;
use tokio::sync::Mutex;

use crate::{error::Error, host};

const PACKAGE: &str = "iproute2";

/// Held from reading the links to changing them: two VMs may need the same new VLAN bridge.
static CHANGING: Mutex<()> = Mutex::const_new(());

async fn links() -> Result<Links, String> {
    let json = host::run("ip", &LIST_LINKS, PACKAGE).await?;
    Links::parse(&json).ok_or_else(|| "'ip -json address' printed invalid JSON".to_owned())
}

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
pub(super) async fn check(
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
pub(super) async fn connect(vmid: Vmid, nics: &[Nic], settings: &VmConfig) -> Result<(), Error> {
    for (nic, key, _) in bridged(nics) {
        attach(vmid, nic, settings).await.map_err(Error::host_lacks(vmid, &key))?;
        set_up(vmid, nic).await.map_err(Error::host_lacks(vmid, &key))?;
    }
    Ok(())
}

/// Lets an attached tap device pass frames.
pub(super) async fn set_up(vmid: Vmid, nic: &Nic) -> Result<(), String> {
    if nic.bridge.is_none() {
        return Ok(());
    }
    host::run("ip", &["link", "set", "dev", &tap_name(vmid, nic.number), "up"], PACKAGE).await.map(drop)
}

/// Takes a tap device down and off its bridge, which drops its VLANs, and removes its rate limit.
pub(super) async fn detach(vmid: Vmid, nic: &Nic) -> Result<(), String> {
    if nic.bridge.is_none() {
        return Ok(());
    }
    let tap = tap_name(vmid, nic.number);
    host::run("ip", &["link", "set", "dev", &tap, "down", "nomaster"], PACKAGE).await?;
    for parent in ["root", "ingress"] {
        // Fails if there is none.
        let _ = host::run("tc", &["qdisc", "delete", "dev", &tap, parent], PACKAGE).await;
    }
    Ok(())
}

/// Makes a NIC's tap device a port of its bridge, and leaves it down.
pub(super) async fn attach(vmid: Vmid, nic: &Nic, settings: &VmConfig) -> Result<(), String> {
    if nic.bridge.is_none() {
        return Ok(());
    }
    // The host must not have a link-local address on the tap. The file is missing if IPv6 is off altogether.
    let _ =
        std::fs::write(format!("/proc/sys/net/ipv6/conf/{}/disable_ipv6", tap_name(vmid, nic.number)), "1");
    let _changing = CHANGING.lock().await;
    let mut commands = commands(&links().await?, vmid, nic, settings)?;
    // The last one sets the device up.
    commands.pop();
    run_all(commands).await
}

/// Checks that a container's port could join a bridge, and returns the bridge's MTU.
pub(crate) async fn check_port(port: &str, bridge: &str, options: &Properties) -> Result<u32, String> {
    let links = links().await?;
    links.connect(port, bridge, options).and_then(|_| links.mtu(bridge))
}

/// Prepares a bridge for a port that does not exist yet, and returns the commands that connect the port.
pub(crate) async fn prepare_port(
    port: &str,
    bridge: &str,
    options: &Properties,
) -> Result<Vec<Command>, String> {
    let _changing = CHANGING.lock().await;
    let commands = links().await?.connect(port, bridge, options)?;
    let (of_port, of_bridge): (Vec<Command>, Vec<Command>) =
        commands.into_iter().partition(|command| command.iter().any(|word| word == port));
    run_all(of_bridge).await.map(|()| of_port)
}

/// Runs commands in order. If one fails, the links that the others have created are deleted.
async fn run_all(commands: Vec<Command>) -> Result<(), String> {
    let mut created: Vec<String> = Vec::new();
    for command in commands {
        if let Err(reason) = host::run(&command[0], &command[1..], PACKAGE).await {
            for name in created.iter().rev() {
                let _ = host::run("ip", &["link", "delete", "dev", name.as_str()], PACKAGE).await;
            }
            let hint = match command[0].as_str() {
                "tc" => "; 'rate' needs the kernel modules sch_htb, cls_u32 and act_police",
                _ => "",
            };
            return Err(format!("{} ({}){hint}", reason.replace('\n', " "), command.join(" ")));
        }
        if command.starts_with(&["ip", "link", "add"].map(str::to_owned)) {
            created.extend(command.into_iter().skip_while(|word| word != "name").nth(1));
        }
    }
    Ok(())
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
