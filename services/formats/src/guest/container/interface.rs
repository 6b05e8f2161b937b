//! A container's NIC: `net0: name=eth0,bridge=vmbr0,hwaddr=BC:24:11:00:00:01,ip=10.0.0.5/24,gw=10.0.0.1`.

use std::{fmt, net::IpAddr};

use quorate_types::Vmid;

use crate::{
    guest::network::{NicError, is_address, is_interface, veth_name},
    syntax::property::Properties,
};

/// Options that are not implemented. A NIC with one of them is rejected, not attached without it.
const UNSUPPORTED: [&str; 3] = ["tag", "trunks", "rate"];

/// A NIC of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Interface {
    /// The number in its key.
    pub number: u32,
    options: Properties,
}

impl Interface {
    /// Reads a line's value.
    ///
    /// # Errors
    /// The cause, as a clause for a message.
    pub fn parse(number: u32, value: &str) -> Result<Self, String> {
        let options = Properties::parse(value, None).map_err(|why| why.to_string())?;
        let nic = Self { number, options };
        let name = nic.get("name").ok_or("the option 'name' is missing; add name=eth0, for example")?;
        for (key, value) in [("name", Some(name)), ("bridge", nic.get("bridge"))] {
            if let Some(value) = value.filter(|value| !is_interface(value)) {
                return Err(format!(
                    "invalid interface name '{key}={value}': expected 1 to 15 letters, digits, '-', '_' or '.'"
                ));
            }
        }
        if nic.get("type").is_some_and(|kind| kind != "veth") {
            return Err("invalid 'type': only veth is supported".to_owned());
        }
        if let Some(address) = nic.get("hwaddr").filter(|address| !is_address(address)) {
            return Err(NicError::Address(address.to_owned()).to_string());
        }
        if nic.get("mtu").is_some_and(|mtu| !mtu.parse().is_ok_and(|mtu: u32| (64..=65535).contains(&mtu))) {
            return Err("invalid 'mtu': expected a number from 64 to 65535".to_owned());
        }
        if let Some(key) = UNSUPPORTED.into_iter().find(|key| nic.get(key).is_some()) {
            return Err(format!("'{key}' is not supported"));
        }
        nic.check_addresses()?;
        nic.options.boolean("firewall", false).map_err(|why| why.to_string())?;
        nic.options.boolean("link_down", false).map_err(|why| why.to_string())?;
        Ok(nic)
    }

    fn get(&self, key: &str) -> Option<&str> {
        self.options.get(key)
    }

    fn check_addresses(&self) -> Result<(), String> {
        self.check_family("ip", "gw", 32, IpAddr::is_ipv4)?;
        self.check_family("ip6", "gw6", 128, IpAddr::is_ipv6)
    }

    /// `longest`: bits of an address of this family.
    fn check_family(
        &self,
        ip: &str,
        gateway: &str,
        longest: u8,
        is_family: fn(&IpAddr) -> bool,
    ) -> Result<(), String> {
        let fits = |address: &str| address.parse().is_ok_and(|address: IpAddr| is_family(&address));
        let is_network = |text: &str| {
            let parts = text.split_once('/');
            parts.is_some_and(|(ip, length)| {
                fits(ip) && length.parse::<u8>().is_ok_and(|length| length <= longest)
            })
        };
        if let Some(text) = self.get(ip).filter(|text| !is_automatic(text) && !is_network(text)) {
            return Err(format!(
                "invalid value '{ip}={text}'; expected ADDRESS/LENGTH, dhcp, auto or manual"
            ));
        }
        match self.get(gateway).filter(|text| !fits(text)) {
            Some(text) => Err(format!(
                "invalid value '{gateway}={text}'; expected an IPv{} address",
                if longest == 32 { 4 } else { 6 }
            )),
            None => Ok(()),
        }
    }

    /// The MAC address.
    #[must_use]
    pub fn address(&self) -> Option<&str> {
        self.get("hwaddr")
    }

    /// Sets the MAC address.
    #[must_use]
    pub fn with_address(mut self, address: &str) -> Self {
        self.options.set("hwaddr", address);
        self
    }

    /// Its LXC settings, as keys below `lxc.net.N.` and values. LXC sets static addresses; automatic ones are left to the
    /// container.
    #[must_use]
    pub fn settings(&self, vmid: Vmid) -> Vec<(&'static str, String)> {
        let is_down = self.options.boolean("link_down", false).unwrap_or(false);
        let mut settings = vec![
            ("type", "veth".to_owned()),
            ("veth.pair", veth_name(vmid, self.number)),
            ("flags", if is_down { "" } else { "up" }.to_owned()),
        ];
        let known = [
            ("name", "name"),
            ("bridge", "link"),
            ("hwaddr", "hwaddr"),
            ("mtu", "mtu"),
            ("ip", "ipv4.address"),
            ("gw", "ipv4.gateway"),
            ("ip6", "ipv6.address"),
            ("gw6", "ipv6.gateway"),
        ];
        for (ours, theirs) in known {
            if let Some(value) = self.get(ours).filter(|value| !is_automatic(value)) {
                settings.push((theirs, value.to_owned()));
            }
        }
        // Root in the container can bring its interface up, so a NIC that is down must not be on the bridge.
        let needs_link = |key: &str| key == "link" || key.ends_with(".gateway");
        settings.retain(|(key, value)| !(value.is_empty() || is_down && needs_link(key)));
        settings
    }
}

/// Whether the container configures the address itself.
fn is_automatic(text: &str) -> bool {
    matches!(text, "dhcp" | "auto" | "manual")
}

impl fmt::Display for Interface {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.options.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_nic_becomes_the_settings_of_lxc() {
        let nic = Interface::parse(0, "name=eth0,bridge=vmbr0,ip=10.0.0.5/24,gw=10.0.0.1,ip6=auto").unwrap();
        let nic = nic.with_address("BC:24:11:00:00:01");
        let settings = nic.settings(101.try_into().unwrap());
        let lines: Vec<String> = settings.iter().map(|(key, value)| format!("{key} = {value}")).collect();
        let expected = "type = veth\nveth.pair = veth101i0\nflags = up\nname = eth0\nlink = vmbr0\nhwaddr = BC:24:11:00:00:01\n\
            ipv4.address = 10.0.0.5/24\nipv4.gateway = 10.0.0.1";
        assert_eq!(lines.join("\n"), expected);
        assert_eq!(
            nic.to_string(),
            "bridge=vmbr0,gw=10.0.0.1,hwaddr=BC:24:11:00:00:01,ip=10.0.0.5/24,ip6=auto,name=eth0"
        );
    }

    #[test]
    fn a_nic_that_is_down_is_not_attached_to_its_bridge() {
        let nic =
            Interface::parse(0, "name=eth0,bridge=vmbr0,link_down=1,ip=10.0.0.5/24,gw=10.0.0.1").unwrap();
        let keys: Vec<&str> = nic.settings(101.try_into().unwrap()).into_iter().map(|(key, _)| key).collect();
        assert_eq!(keys, ["type", "veth.pair", "name", "ipv4.address"]);
    }

    #[test]
    fn an_invalid_or_unsupported_option_is_named() {
        for (bad, word) in [
            ("bridge=vmbr0", "name"),
            ("name=../x", "'name=../x'"),
            ("name=eth0,hwaddr=01:00:00:00:00:00", "invalid MAC address"),
            ("name=eth0,ip=10.0.0.5", "'ip=10.0.0.5'"),
            ("name=eth0,ip=fd00::1/64", "'ip=fd00::1/64'"),
            ("name=eth0,gw=x", "'gw=x'"),
            ("name=eth0,tag=5", "'tag'"),
            ("name=eth0,firewall=x", "firewall"),
            ("name=eth0,mtu=1", "mtu"),
            ("name=eth0,type=phys", "veth"),
        ] {
            let why = Interface::parse(0, bad).unwrap_err();
            assert!(why.contains(word), "{bad}: {why}");
        }
    }

    proptest! {
        #[test]
        fn no_text_makes_the_parser_panic(text in ".{0,60}") {
            let _ = Interface::parse(0, &text);
        }
    }
}
