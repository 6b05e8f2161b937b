//! NICs and their back ends. [`crate::tap`] connects the tap devices to their bridges.

use std::collections::BTreeMap;

use quorate_formats::guest::{
    keys::KeyError,
    network::{Nic, tap_name},
};

use super::{Line, Options, Vm, pci::Device};

/// Adds the NICs, and returns the MTU that is announced to each virtio NIC on a bridge; 0 for none.
pub(super) fn add(vm: &Vm<'_>, line: &mut Line) -> Result<BTreeMap<u32, u32>, KeyError> {
    let mut host_mtus = BTreeMap::new();
    for nic in &vm.context.nics {
        let key = format!("net{}", nic.number);
        let options = vm.options(&key);
        let number =
            |name: &str| options.get(name).and_then(|value| value.parse::<u32>().ok()).filter(|one| *one > 1);
        let is_virtio_tap = nic.is_virtio() && nic.bridge.is_some();
        let queues = number("queues").filter(|_| is_virtio_tap);
        line.add(&key, "-netdev", backend(vm, nic, &key).maybe("queues", queues));

        let device = match nic.device {
            "ne2k_isa" => Options::new(nic.device).set("id", &key),
            driver => Device::Nic(nic.number).options(driver, &key),
        };
        let is_modern = nic.is_virtio() && vm.machine.is_at_least(7, 1, 0);
        let mut device = device.set("netdev", &key).maybe("mac", nic.mac.as_ref());
        device = device.when(is_modern, "rx_queue_size=1024,tx_queue_size=256");
        if let Some(queues) = queues {
            device = device.raw("mq=on").set("vectors", 2 * queues + 2).when(is_modern, "packed=on");
        }
        if is_virtio_tap {
            let mtu = host_mtu(vm, nic, number("mtu")).map_err(|reason| KeyError::new(&key, reason))?;
            host_mtus.insert(nic.number, mtu);
            device = device.maybe("host_mtu", (mtu > 0).then_some(mtu));
        }
        line.device(&key, device.maybe("bootindex", vm.boot.index(&key)));
    }
    Ok(host_mtus)
}

fn backend(vm: &Vm<'_>, nic: &Nic, key: &str) -> Options {
    if nic.bridge.is_none() {
        return Options::new("user").set("id", key);
    }
    let tap = Options::new("tap").set("id", key).set("ifname", tap_name(vm.context.vmid, nic.number));
    tap.raw("script=no,downscript=no")
        .when(nic.is_virtio() && vm.uses_kvm() && vm.context.host.has_vhost, "vhost=on")
}

fn host_mtu(vm: &Vm<'_>, nic: &Nic, configured: Option<u32>) -> Result<u32, String> {
    let bridge = nic.bridge.as_deref().unwrap_or_default();
    let limit = vm.context.host.bridge_mtus.get(bridge).copied().unwrap_or(1500);
    let running = vm.context.resumed.as_ref().and_then(|resumed| resumed.host_mtus.get(&nic.number));
    let mtu = match (running, configured.unwrap_or(limit)) {
        (Some(running), _) => *running,
        (None, 1500) if limit >= 1500 && !vm.machine.is_at_least(10, 0, 1) => 0,
        (None, mtu) => mtu,
    };
    if mtu > limit {
        Err(format!("its MTU of {mtu} is above that of bridge '{bridge}' ({limit})"))
    } else {
        Ok(mtu)
    }
}
