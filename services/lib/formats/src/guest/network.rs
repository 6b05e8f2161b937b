//! A VM's NIC: `net0: virtio=BC:24:11:00:00:01,bridge=vmbr0`.

use data_encoding::HEXUPPER_PERMISSIVE;
use quorate_types::Vmid;

use crate::{
    guest::{ReadError, VmConfig},
    settings::excerpt,
    syntax::property::{Properties, PropertyError},
};

/// The NIC models, each with its QEMU device. Source: qm.conf(5).
const MODELS: [(&str, &str); 14] = [
    ("virtio", "virtio-net-pci"),
    ("e1000", "e1000"),
    ("e1000e", "e1000e"),
    ("rtl8139", "rtl8139"),
    ("vmxnet3", "vmxnet3"),
    ("ne2k_pci", "ne2k_pci"),
    ("e1000-82540em", "e1000"),
    ("e1000-82544gc", "e1000-82544gc"),
    ("e1000-82545em", "e1000-82545em"),
    ("i82551", "i82551"),
    ("i82557b", "i82557b"),
    ("i82559er", "i82559er"),
    ("ne2k_isa", "ne2k_isa"),
    ("pcnet", "pcnet"),
];
/// The maximum number of NICs.
const MAX: u32 = 32;

/// A NIC of a VM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Nic {
    /// The number in its key.
    pub number: u32,
    /// QEMU's device.
    pub device: &'static str,
    /// The MAC address; `None` if one is yet to be generated.
    pub mac: Option<String>,
    /// The host's bridge; `None` for user-mode networking (NAT).
    pub bridge: Option<String>,
    /// `firewall=1`: its traffic is filtered.
    pub is_filtered: bool,
    /// The line without its model and address.
    pub options: Properties,
    model: &'static str,
}

/// An invalid NIC.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NicError {
    /// The property string is malformed.
    #[error(transparent)]
    Property(#[from] PropertyError),
    /// The model is missing or unknown.
    #[error(
        "missing or unknown NIC model: expected a model such as virtio, e1000, e1000e, rtl8139 or vmxnet3"
    )]
    Model,
    /// The MAC address is invalid.
    #[error("invalid MAC address '{}': expected six hex pairs, the first one even (unicast)", excerpt(.0))]
    Address(String),
    /// The bridge's name is invalid.
    #[error("invalid bridge name '{}': expected 1 to 15 letters, digits, '-', '_' or '.'", excerpt(.0))]
    Bridge(String),
}

/// The number in a key such as `net0`.
#[must_use]
pub fn number_of(key: &str) -> Option<u32> {
    let number = key.strip_prefix("net")?.parse().ok().filter(|number| *number < MAX)?;
    (key == format!("net{number}")).then_some(number)
}

impl Nic {
    /// Reads a line's value.
    ///
    /// # Errors
    /// [`NicError`].
    pub fn parse(number: u32, value: &str) -> Result<Self, NicError> {
        let mut options = Properties::parse(value, Some("model"))?;
        let mut found = None;
        if let Some(name) = options.take("model") {
            let mac = options.take("macaddr");
            found = MODELS.into_iter().find(|(model, _)| *model == name).map(|known| (known, mac));
        }
        for known in MODELS {
            if let Some(mac) = options.take(known.0) {
                found = Some((known, Some(mac)));
            }
        }
        let ((model, device), mac) = found.ok_or(NicError::Model)?;
        if let Some(mac) = mac.as_deref().filter(|mac| !is_address(mac)) {
            return Err(NicError::Address(mac.to_owned()));
        }
        let bridge = options.get("bridge").map(str::to_owned);
        if let Some(bridge) = bridge.as_deref().filter(|bridge| !is_interface(bridge)) {
            return Err(NicError::Bridge(bridge.to_owned()));
        }
        let is_filtered = options.boolean("firewall", false)?;
        Ok(Self { number, device, mac, bridge, is_filtered, options, model })
    }

    /// `link_down=1`: the NIC has no carrier.
    #[must_use]
    pub fn is_down(&self) -> bool {
        self.options.boolean("link_down", false).unwrap_or(false)
    }

    /// Whether the model is virtio, the only one with `mtu` and `queues`.
    #[must_use]
    pub fn is_virtio(&self) -> bool {
        self.model == "virtio"
    }

    /// The line's value with this MAC address.
    #[must_use]
    pub fn with_address(&self, mac: &str) -> String {
        self.options.print_after(format_args!("{}={mac}", self.model))
    }
}

/// The NICs of a VM, by number.
///
/// # Errors
/// [`ReadError::Nic`].
pub fn nics(config: &VmConfig) -> Result<Vec<Nic>, ReadError> {
    let lines = config.values().filter_map(|(key, value)| Some((number_of(key)?, value)));
    let read =
        |(number, value)| Nic::parse(number, value).map_err(|source| ReadError::Nic { number, source });
    let mut nics = lines.map(read).collect::<Result<Vec<_>, _>>()?;
    nics.sort_by_key(|nic| nic.number);
    Ok(nics)
}

/// The host's interface for a NIC of a VM.
#[must_use]
pub fn tap_name(vmid: Vmid, number: u32) -> String {
    format!("tap{vmid}i{number}")
}

/// The host's interface for a NIC of a container.
#[must_use]
pub fn veth_name(vmid: Vmid, number: u32) -> String {
    format!("veth{vmid}i{number}")
}

/// A MAC address from Proxmox's OUI and three random bytes.
#[must_use]
pub fn address_of(random: [u8; 3]) -> String {
    format!("BC:24:11:{:02X}:{:02X}:{:02X}", random[0], random[1], random[2])
}

/// A MAC address from the `mac_prefix` of `datacenter.cfg` and random bytes. A missing or invalid prefix means Proxmox's OUI.
#[must_use]
pub fn address_with_prefix(prefix: Option<&str>, random: [u8; 5]) -> String {
    let prefix = prefix.filter(|prefix| is_mac_prefix(prefix)).unwrap_or("BC:24:11").to_ascii_uppercase();
    let pairs = prefix.trim_end_matches(':').split(':').map(str::to_owned);
    pairs.chain(random.map(|byte| format!("{byte:02X}"))).take(6).collect::<Vec<_>>().join(":")
}

/// Whether this is the first one to three bytes of a unicast MAC address.
#[must_use]
pub fn is_mac_prefix(text: &str) -> bool {
    let text = text.strip_suffix(':').unwrap_or(text);
    (3..=5).any(|missing| is_address(&format!("{text}{}", ":00".repeat(missing))))
}

/// Parses a MAC address: six hex pairs in either case, separated by colons.
#[must_use]
pub fn parse_mac(text: &str) -> Option<[u8; 6]> {
    let byte = |pair: &str| {
        let [byte] = HEXUPPER_PERMISSIVE.decode(pair.as_bytes()).ok()?[..] else { return None };
        Some(byte)
    };
    text.split(':').map(byte).collect::<Option<Vec<u8>>>()?.try_into().ok()
}

/// Whether this is a unicast MAC address.
pub(crate) fn is_address(text: &str) -> bool {
    parse_mac(text).is_some_and(|bytes| bytes[0] & 1 == 0)
}

pub(crate) fn is_interface(text: &str) -> bool {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
    (1..=15).contains(&text.len()) && text.bytes().all(plain) && !text.starts_with(['.', '-'])
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_mac_address_is_six_hex_pairs() {
        assert_eq!(parse_mac("Bd:24:11:00:0a:FF"), Some([0xbd, 0x24, 0x11, 0, 0x0a, 0xff]));
        for text in [
            "",
            "BC:24:11:00:00",
            "BC:24:11:00:00:01:",
            "BC:24:11:00:00:1",
            "BC:24:11:00:00:+1",
            "BC24:11:00:00:01",
        ] {
            assert_eq!(parse_mac(text), None, "{text}");
        }
    }

    #[test]
    fn a_valid_prefix_replaces_the_default_one() {
        let address = |prefix| address_with_prefix(prefix, [1, 2, 3, 4, 5]);
        assert_eq!(address(Some("0a")), "0A:01:02:03:04:05");
        assert_eq!(address(Some("02:00:ff:")), "02:00:FF:01:02:03");
        for prefix in [None, Some("01"), Some("02:00:00:00"), Some("")] {
            assert_eq!(address(prefix), "BC:24:11:01:02:03", "{prefix:?}");
        }
    }

    #[test]
    fn both_nic_notations_are_read() {
        let old = Nic::parse(0, "virtio=BC:24:11:00:00:01,bridge=vmbr0,firewall=1").unwrap();
        let new = Nic::parse(0, "model=virtio,macaddr=BC:24:11:00:00:01,bridge=vmbr0,firewall=1").unwrap();
        assert_eq!(old, new);
        assert_eq!(old.with_address("BC:24:11:00:00:02"), "virtio=BC:24:11:00:00:02,bridge=vmbr0,firewall=1");
        assert_eq!(Nic::parse(1, "e1000").unwrap().mac, None);
        assert!(old.is_filtered && !Nic::parse(1, "e1000,bridge=vmbr0,firewall=0").unwrap().is_filtered);
    }

    #[test]
    fn an_invalid_nic_is_rejected_with_the_cause() {
        let error = |text: &str| Nic::parse(0, text).unwrap_err();
        assert_eq!(error("bridge=vmbr0"), NicError::Model);
        assert_eq!(error("virtio=01:24:11:00:00:01"), NicError::Address("01:24:11:00:00:01".into()));
        assert_eq!(error("virtio,bridge=../x"), NicError::Bridge("../x".into()));
        assert_eq!((number_of("net31"), number_of("net32"), number_of("net01")), (Some(31), None, None));
    }

    proptest! {
        #[test]
        fn no_text_makes_the_parser_panic(text in ".{0,60}") {
            let _ = Nic::parse(0, &text);
        }

        #[test]
        fn a_generated_mac_address_is_valid(random in any::<[u8; 3]>()) {
            prop_assert!(is_address(&address_of(random)));
        }
    }
}
