//! Finds the NICs with `firewall=1` in a guest's config.
//!
//! A running guest must stay filtered whatever else is wrong with its config, so this reads the `netN` lines alone and accepts
//! anything in them. It decides nothing about a start: guestd names the interfaces that it is about to create, see `gate.rs`.

use std::{collections::BTreeMap, net::IpAddr};

use firewall_core::facts::Nic;
use quorate_formats::{
    guest::{config::current_entries, network},
    syntax::property,
};
use quorate_types::{GuestKind, Vmid};

/// The NICs to filter, by number. Snapshots and pending changes do not count.
pub(crate) fn filtered(kind: GuestKind, vmid: Vmid, config: &str) -> Vec<Nic> {
    // As in guestd, the last line of a key counts.
    let nics: BTreeMap<u32, &str> =
        current_entries(config).filter_map(|(key, value)| Some((network::number_of(key)?, value))).collect();
    nics.into_iter().filter_map(|(number, value)| nic(kind, vmid, number, value)).collect()
}

fn nic(kind: GuestKind, vmid: Vmid, number: u32, value: &str) -> Option<Nic> {
    let options =
        property::parts(value).map(|part| part.key.map_or((part.value, ""), |key| (key, part.value)));
    // An invalid or missing value counts as on.
    options.clone().find(|(key, value)| *key == "firewall" && property::boolean(value) != Some(false))?;
    let address = |(key, value): (&str, &str)| -> Option<IpAddr> {
        let is_address = kind == GuestKind::Container && ["ip", "ip6"].contains(&key);
        value.split('/').next().filter(|_| is_address)?.parse().ok()
    };
    Some(Nic {
        number,
        interface: match kind {
            GuestKind::Vm => network::tap_name(vmid, number),
            GuestKind::Container => network::veth_name(vmid, number),
        },
        // The key is the model, `macaddr` or `hwaddr`; no other option has a value of this form.
        mac: options
            .clone()
            .map(|(_, value)| value)
            .find(|value| network::parse_mac(value).is_some())
            .map(str::to_owned),
        addresses: options.filter_map(address).take(2).collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(kind: GuestKind, config: &str) -> Vec<String> {
        let nics = filtered(kind, "100".parse().unwrap(), config).into_iter();
        nics.map(|nic| format!("{} {} {:?}", nic.interface, nic.mac.unwrap_or_default(), nic.addresses))
            .collect()
    }

    #[test]
    fn marked_nics_of_vms_and_containers_are_filtered() {
        let vm = "net0: virtio=BC:24:11:00:00:01,bridge=vmbr0,firewall=1\nnet1: virtio,bridge=vmbr0\n\
                  net2: e1000,bridge=vmbr0,firewall=0\n[PENDING]\nnet3: virtio,bridge=vmbr0,firewall=1\n";
        assert_eq!(found(GuestKind::Vm, vm), ["tap100i0 BC:24:11:00:00:01 []"]);
        let container = "net1: name=eth0,bridge=vmbr0,hwaddr=BC:24:11:00:00:02,ip=10.0.0.5/24,gw=10.0.0.1,ip6=auto,firewall=1\n";
        assert_eq!(found(GuestKind::Container, container), ["veth100i1 BC:24:11:00:00:02 [10.0.0.5]"]);
    }

    #[test]
    fn errors_elsewhere_in_a_config_do_not_remove_the_filter() {
        let nic = "net0: virtio=BC:24:11:00:00:01,bridge=vmbr0,firewall=1";
        for config in [
            format!("\u{feff}{nic}\r\n"),
            format!("#caf\u{fffd}\n{nic}\nnet1: pcnet,bridge=../x\n"),
            format!("{nic}\n[old]\n[old]\n"),
            format!("{nic},bridge=vmbr1,tag=x\n"),
            nic.replace("firewall=1", "firewall=maybe"),
            nic.replace("firewall=1", "firewall"),
            nic.replace("virtio", "i82551"),
        ] {
            assert_eq!(found(GuestKind::Vm, &config), ["tap100i0 BC:24:11:00:00:01 []"], "{config}");
        }
    }
}
