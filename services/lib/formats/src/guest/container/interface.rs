//! A container's NIC: `net0: name=eth0,bridge=vmbr0,hwaddr=BC:24:11:00:00:01,ip=10.0.0.5/24,gw=10.0.0.1`.

use std::net::IpAddr;

use crate::{
    guest::{
        VmConfig,
        keys::KeyError,
        network::{NicError, is_address, is_interface, number_of},
        values,
    },
    syntax::property::Properties,
};

/// How an interface gets its address of one IP version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Addressing {
    /// From the config.
    Static {
        /// The address.
        address: IpAddr,
        /// The length of its prefix.
        prefix: u8,
        /// The default gateway.
        gateway: Option<IpAddr>,
    },
    /// By DHCP.
    Dhcp,
    /// By stateless autoconfiguration; IPv6 only.
    Auto,
    /// Not at all.
    Manual,
}

/// A NIC of a container.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::Display)]
#[display("{options}")]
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
        if nic.get("tag").is_some_and(|tag| !tag.parse().is_ok_and(|tag: u16| (1..=4094).contains(&tag))) {
            return Err("invalid 'tag': expected a VLAN from 1 to 4094".to_owned());
        }
        if nic.get("trunks").is_some_and(|trunks| values::vlans(trunks).is_none()) {
            return Err("invalid 'trunks': expected VLANs such as 10;20-30".to_owned());
        }
        let needs_bridge = ["tag", "trunks", "rate"].into_iter().find(|key| nic.get(key).is_some());
        if let Some(key) = needs_bridge.filter(|_| nic.get("bridge").is_none()) {
            return Err(format!("'{key}' needs a bridge; add bridge=vmbr0, for example"));
        }
        nic.check_addresses()?;
        nic.options.boolean("firewall", false).map_err(|why| why.to_string())?;
        nic.options.boolean("link_down", false).map_err(|why| why.to_string())?;
        Ok(nic)
    }

    /// The NICs of a config.
    ///
    /// # Errors
    /// [`KeyError`] for the first invalid one.
    pub fn all(config: &VmConfig) -> Result<Vec<Self>, KeyError> {
        let lines = config.values().filter_map(|(key, value)| Some((key, number_of(key)?, value)));
        let mut nics: Vec<Self> = Vec::new();
        for (key, number, value) in lines {
            let nic = Self::parse(number, value).map_err(|reason| KeyError::new(key, reason))?;
            if let Some(other) = nics.iter().find(|other| other.name() == nic.name()) {
                let reason = format!("net{} already has the name '{}'", other.number, nic.name());
                return Err(KeyError::new(key, reason));
            }
            nics.push(nic);
        }
        nics.sort_by_key(|nic| nic.number);
        Ok(nics)
    }

    /// The value of an option.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&str> {
        self.options.get(key)
    }

    /// All options.
    #[must_use]
    pub const fn options(&self) -> &Properties {
        &self.options
    }

    /// Whether a boolean option is on.
    #[must_use]
    pub fn flag(&self, key: &str) -> bool {
        self.options.boolean(key, false).unwrap_or(false)
    }

    /// Its name in the container.
    #[must_use]
    pub fn name(&self) -> &str {
        self.get("name").unwrap_or_default()
    }

    /// The bridge that it joins. Root in the container can bring an interface up, so one with `link_down` joins none.
    #[must_use]
    pub fn bridge(&self) -> Option<&str> {
        self.get("bridge").filter(|_| !self.flag("link_down"))
    }

    /// Its IPv4 and its IPv6 addressing; `None` where the line has none.
    #[must_use]
    pub fn addressing(&self) -> [Option<Addressing>; 2] {
        [("ip", "gw"), ("ip6", "gw6")].map(|(ip, gateway)| {
            Some(match self.get(ip)? {
                "dhcp" => Addressing::Dhcp,
                "auto" if ip == "ip6" => Addressing::Auto,
                "auto" | "manual" => Addressing::Manual,
                network => {
                    let (address, prefix) = network.split_once('/')?;
                    let gateway = self.get(gateway).and_then(|gateway| gateway.parse().ok());
                    Addressing::Static {
                        address: address.parse().ok()?,
                        prefix: prefix.parse().ok()?,
                        gateway,
                    }
                }
            })
        })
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
}

/// Whether the container configures the address itself.
fn is_automatic(text: &str) -> bool {
    matches!(text, "dhcp" | "auto" | "manual")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_nic_has_an_addressing_for_each_ip_version() {
        let nic = Interface::parse(0, "name=eth0,bridge=vmbr0,ip=10.0.0.5/24,gw=10.0.0.1,ip6=auto").unwrap();
        let fixed = Addressing::Static {
            address: [10, 0, 0, 5].into(),
            prefix: 24,
            gateway: Some([10, 0, 0, 1].into()),
        };
        assert_eq!(nic.addressing(), [Some(fixed), Some(Addressing::Auto)]);
        assert_eq!(
            nic.with_address("BC:24:11:00:00:01").to_string(),
            "bridge=vmbr0,gw=10.0.0.1,hwaddr=BC:24:11:00:00:01,ip=10.0.0.5/24,ip6=auto,name=eth0"
        );
    }

    #[test]
    fn two_nics_cannot_have_the_same_name() {
        let config = VmConfig::parse(b"net0: name=eth0\nnet1: name=eth0\n").unwrap();
        assert_eq!(
            Interface::all(&config).unwrap_err().to_string(),
            "net1: net0 already has the name 'eth0'"
        );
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
            ("name=eth0,tag=5", "'tag' needs a bridge"),
            ("name=eth0,bridge=vmbr0,tag=4095", "'tag'"),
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
