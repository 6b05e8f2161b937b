//! The settings of a container that a target with release 0.1.0 cannot run.

use quorate_formats::guest::{
    VmConfig,
    container::{Interface, Mount, ROOTFS},
    network,
};

/// The first key, current or pending, for which 0.1.0 would not start the container: a mount point, or a NIC with a VLAN, a rate
/// limit or the firewall.
#[must_use]
pub fn key_unknown_to_first_release(config: &VmConfig) -> Option<String> {
    let is_unknown = |(key, value): &(&str, &str)| match network::number_of(key) {
        Some(number) => Interface::parse(number, value).is_ok_and(|nic| {
            nic.flag("firewall") || ["tag", "trunks", "rate"].iter().any(|option| nic.get(option).is_some())
        }),
        None => *key != ROOTFS && Mount::is_key(key),
    };
    let pending = config.pending();
    config.values().chain(pending.values()).find(is_unknown).map(|(key, _)| key.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_points_vlans_and_the_firewall_need_a_later_release() {
        for (lines, key) in [
            ("net0: name=eth0,bridge=vmbr0,firewall=0\n", None),
            ("net0: name=eth0,bridge=vmbr0,firewall=1\n", Some("net0")),
            ("net1: name=eth0,bridge=vmbr0,tag=5\n", Some("net1")),
            ("[PENDING]\nmp0: /srv,mp=/srv\n", Some("mp0")),
        ] {
            let config = VmConfig::parse(format!("rootfs: local:101/a.raw\n{lines}").as_bytes()).unwrap();
            assert_eq!(key_unknown_to_first_release(&config).as_deref(), key, "{lines}");
        }
    }
}
