//! Keeps a NIC with a rejected option off the network.
//!
//! A restart by HA or by a stop-mode backup goes ahead despite rejected settings. With a misspelled or
//! invalid VLAN tag, a NIC would then join the wrong network, so it is isolated: it starts with its link down. A live migration changes nothing: a
//! connected NIC stays connected, and an isolated one stays isolated.

use quorate_formats::{
    guest::{
        VmConfig,
        network::{self, Nic},
        settings::{self, Finding},
    },
    syntax::property::Properties,
};
use quorate_types::{GuestKind, Vmid};

/// The numbers of the NICs to isolate. For an incoming migration, only those that [`mark_link_down`] marked on the source.
pub fn nics_to_isolate(config: &VmConfig, is_incoming: bool) -> Vec<u32> {
    let isolate = |(key, value): (&str, &str)| {
        let number = network::number_of(key)?;
        let was_connected = is_incoming && !Nic::parse(number, value).ok()?.is_down();
        (!was_connected && may_join_wrong_network(key, value)).then_some(number)
    };
    config.values().filter_map(isolate).collect()
}

/// Whether a NIC has a rejected option other than `rate`. An unknown option counts: it may be a misspelled `tag`.
fn may_join_wrong_network(key: &str, value: &str) -> bool {
    let Ok(mut options) = Properties::parse(value, Some("model")) else { return true };
    options.take("rate");
    settings::of_entry(GuestKind::Vm, key, &options.to_string()).iter().any(Finding::is_rejected)
}

/// Sets `link_down=1` on isolated NICs, in the copy of the configuration that a migration target starts QEMU with. Not every NIC
/// model migrates its link state.
pub fn mark_link_down(config: &mut VmConfig, isolated: &[u32]) {
    for key in isolated.iter().map(|number| format!("net{number}")) {
        if let Some(Ok(mut options)) = config.get(&key).map(|value| Properties::parse(value, Some("model"))) {
            options.set("link_down", "1");
            config.set(&key, &options.to_string());
        }
    }
}

/// The log message for an isolated NIC.
pub fn describe(vmid: Vmid, number: u32) -> String {
    format!(
        "guest {vmid}: net{number} was started with its link down, because it has a rejected option and could join the \
         wrong network; correct net{number}, then stop and start the VM"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    const NIC: &str = "virtio=BC:24:11:00:00:01,bridge=vmbr0";

    fn config(text: &str) -> VmConfig {
        VmConfig::parse(text.as_bytes()).unwrap()
    }

    #[test]
    fn only_a_nic_that_could_join_the_wrong_network_is_isolated() {
        for (options, is_isolated) in [
            (",tag=5000", true),
            (",trunks=20-10", true),
            (",tga=20", true),
            (",rate=10,tag=x", true),
            ("", false),
            (",rate=x", false),
            (",tag=20,trunks=30", false),
            (",firewall=1,mtu=9000,queues=4", false),
        ] {
            let config = config(&format!("hostpci0: 00:02.0\nnet0: {NIC}\nnet3: {NIC}{options}\n"));
            let expected = if is_isolated { vec![3] } else { vec![] };
            assert_eq!(nics_to_isolate(&config, false), expected, "{options}");
        }
        let pending = config(&format!("net0: {NIC}\n[PENDING]\nnet0: {NIC},tga=20\n"));
        assert!(nics_to_isolate(&pending, false).is_empty(), "a pending tag is not in effect");
    }

    #[test]
    fn a_live_migration_neither_connects_nor_disconnects_a_nic() {
        let mut sent = config(&format!("net0: {NIC},tga=20\nnet1: {NIC},link_down=0,tga=30\n"));
        assert!(nics_to_isolate(&sent, true).is_empty());

        mark_link_down(&mut sent, &[1]);

        assert_eq!(nics_to_isolate(&sent, true), [1]);
        let expected = Nic::parse(1, &format!("{NIC},link_down=1,tga=30")).unwrap();
        assert_eq!(Nic::parse(1, sent.get("net1").unwrap()).unwrap(), expected);
    }
}
