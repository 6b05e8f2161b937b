//! The small syntaxes inside a VM's settings: ranges, machine types, CPU flags, device addresses. Source: qm.conf(5).

use std::ops::RangeInclusive;

use crate::{syntax::text::percent_decode, version::major_minor};

/// The CPU flags that a VM may set itself. A custom model, which only root can define, may set any.
const VM_CPU_FLAGS: &str = "aes amd-no-ssb amd-ssbd hv-evmcs hv-tlbflush ibpb md-clear nested-virt pcid pdpe1gb \
                            spec-ctrl ssbd virt-ssbd";

/// A machine type: `pc`, `q35`, `pc-[i440fx-]X.Y` or `pc-q35-X.Y`; a version may be followed by `+pveN` and `.pxe`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MachineType {
    /// The chipset is Q35 rather than i440FX.
    pub is_q35: bool,
    /// QEMU's machine version, if it is pinned.
    pub version: Option<(u32, u32)>,
    /// The `N` of `+pveN`, Proxmox VE's revision of that version.
    pub revision: Option<u32>,
}

impl MachineType {
    /// `None` for an invalid type.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        if matches!(text, "pc" | "q35") {
            return Some(Self { is_q35: text == "q35", version: None, revision: None });
        }
        let text = text.strip_suffix(".pxe").unwrap_or(text);
        let (text, revision) = match text.split_once("+pve") {
            Some((text, revision)) => (text, Some(number(revision)?)),
            None => (text, None),
        };
        let (family, version) = text.rsplit_once('-')?;
        let is_valid = matches!(family, "pc" | "pc-i440fx" | "pc-q35")
            && version.split('.').all(|part| number(part).is_some());
        let version = Some(major_minor(version).filter(|_| is_valid)?);
        Some(Self { is_q35: family == "pc-q35", version, revision })
    }
}

/// A USB device of the host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UsbDevice<'a> {
    /// `046d:c52b`: the device with this vendor and product ID.
    Id(u16, u16),
    /// `1-2.3`: the device on this bus and port.
    Port(u32, &'a str),
}

impl<'a> UsbDevice<'a> {
    /// `None` for an invalid value of `host`.
    #[must_use]
    pub fn parse(text: &'a str) -> Option<Self> {
        if let Some((vendor, product)) = text.split_once(':') {
            return Some(Self::Id(device_id(vendor)?, device_id(product)?));
        }
        let (bus, port) = text.split_once('-')?;
        port.split('.').all(|part| number(part).is_some()).then_some(Self::Port(number(bus)?, port))
    }
}

fn number(text: &str) -> Option<u32> {
    text.parse().ok().filter(|_| !text.starts_with('+'))
}

fn is_hex(text: &str, digits: usize) -> bool {
    text.len() == digits && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// A PCI or USB ID: four hex digits, with or without `0x`.
#[must_use]
pub fn device_id(text: &str) -> Option<u16> {
    let digits = text.strip_prefix("0x").unwrap_or(text);
    u16::from_str_radix(digits, 16).ok().filter(|_| is_hex(digits, 4))
}

/// The addresses in a `;` list of `[DOMAIN:]BUS:DEVICE[.FUNCTION]`, in lower case and with their domain.
#[must_use]
pub fn pci_addresses(text: &str) -> Option<Vec<String>> {
    let address = |text: &str| {
        let (slot, function) = text.split_once('.').unwrap_or((text, "0"));
        let prefix = match slot.split(':').collect::<Vec<_>>()[..] {
            [bus, device] if is_hex(bus, 2) && is_hex(device, 2) => "0000:",
            [domain, bus, device] if is_hex(domain, 4) && is_hex(bus, 2) && is_hex(device, 2) => "",
            _ => return None,
        };
        matches!(function.as_bytes(), [b'0'..=b'7']).then(|| format!("{prefix}{}", text.to_ascii_lowercase()))
    };
    text.split(';').map(address).collect()
}

/// A list such as `1;4-7` whose numbers are all within `limits`.
#[must_use]
pub fn ranges(text: &str, separator: char, limits: RangeInclusive<u32>) -> Option<Vec<RangeInclusive<u32>>> {
    let range = |item: &str| {
        let (first, last) = item.split_once('-').unwrap_or((item, item));
        let (first, last) = (number(first)?, number(last)?);
        (first <= last && limits.contains(&first) && limits.contains(&last)).then_some(first..=last)
    };
    text.split(separator).map(range).collect()
}

/// The VLANs of a NIC's `trunks`.
#[must_use]
pub fn vlans(text: &str) -> Option<Vec<RangeInclusive<u32>>> {
    ranges(text, ';', 1..=4094)
}

/// The CPUs or host nodes of a `numaN`.
#[must_use]
pub fn numa_members(text: &str) -> Option<Vec<RangeInclusive<u32>>> {
    ranges(text, ';', 0..=4095)
}

/// Whether this is a name of letters, digits, `.`, `_` and `-` that cannot be taken for an option or a path.
#[must_use]
pub fn is_name(text: &str) -> bool {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    text.starts_with(|first: char| first.is_ascii_alphanumeric()) && text.bytes().all(plain)
}

/// Whether this is a value of `hotplug`.
#[must_use]
pub fn is_hotplug(text: &str) -> bool {
    let is_known = |feature| matches!(feature, "network" | "disk" | "usb" | "cloudinit" | "cpu" | "memory");
    matches!(text, "0" | "1") || crate::syntax::text::list(text).all(is_known)
}

/// Whether a VM's value of `hotplug` lists a feature, such as `disk`.
#[must_use]
pub fn hot_plugs(value: Option<&str>, feature: &str) -> bool {
    let list = value.filter(|value| *value != "1").unwrap_or("network,disk,usb");
    crate::syntax::text::list(list).any(|listed| listed == feature)
}

/// Whether this is a list such as `+aes;-pcid`, of any flags.
#[must_use]
pub fn are_cpu_flags(text: &str) -> bool {
    text.split(';').all(|flag| flag.strip_prefix(['+', '-']).is_some_and(is_name))
}

/// Like [`are_cpu_flags`], for the flags that a VM may set.
#[must_use]
pub fn are_vm_cpu_flags(text: &str) -> bool {
    are_cpu_flags(text)
        && text.split(';').all(|flag| VM_CPU_FLAGS.split(' ').any(|known| known == &flag[1..]))
}

/// Whether this is a UUID in its usual form.
#[must_use]
pub fn is_uuid(text: &str) -> bool {
    let groups: Vec<&str> = text.split('-').collect();
    groups.len() == 5 && groups.iter().zip([8, 4, 4, 4, 12]).all(|(group, digits)| is_hex(group, digits))
}

/// A random UUID. Source: RFC 9562, section 5.4.
#[must_use]
pub fn uuid(random: [u8; 16]) -> String {
    uuid::Builder::from_random_bytes(random).into_uuid().to_string()
}

/// Whether this is a disk's world wide name.
#[must_use]
pub fn is_wwn(text: &str) -> bool {
    text.strip_prefix("0x").is_some_and(|digits| is_hex(digits, 16))
}

/// Whether this URL-encoded text has at most `MAX` bytes, and no control characters.
#[must_use]
pub fn is_label<const MAX: usize>(text: &str) -> bool {
    let decoded = percent_decode(text);
    (1..=MAX).contains(&decoded.len()) && !decoded.contains(char::is_control)
}

/// Whether this is `YYYY-MM-DD` or `YYYY-MM-DDTHH:MM:SS`.
#[must_use]
pub fn is_date(text: &str) -> bool {
    let shape: String = text.chars().map(|one| if one.is_ascii_digit() { '0' } else { one }).collect();
    matches!(shape.as_str(), "0000-00-00" | "0000-00-00T00:00:00")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_machine_type_has_a_chipset_a_version_and_a_revision() {
        let parts = |text| MachineType::parse(text).map(|kind| (kind.is_q35, kind.version, kind.revision));
        assert_eq!(parts("q35"), Some((true, None, None)));
        assert_eq!(parts("pc-7.2"), Some((false, Some((7, 2)), None)));
        assert_eq!(parts("pc-q35-9.2+pve1.pxe"), Some((true, Some((9, 2)), Some(1))));
        for bad in ["", "virt", "pc-q35", "pc-q35-9", "pc-q35-9.2+pve", "pc-9.2.x", "kernel=/x-1.0"] {
            assert_eq!(parts(bad), None, "{bad}");
        }
    }

    #[test]
    fn device_addresses_are_normalized() {
        assert_eq!(pci_addresses("01:00;0001:0A:1f.7").unwrap(), ["0000:01:00", "0001:0a:1f.7"]);
        for bad in ["", "1:0", "01:00.8", "01:00.0/..", "01:00;"] {
            assert_eq!(pci_addresses(bad), None, "{bad}");
        }
        assert_eq!(UsbDevice::parse("0x046d:C52B"), Some(UsbDevice::Id(0x46d, 0xc52b)));
        assert_eq!(UsbDevice::parse("1-2.3"), Some(UsbDevice::Port(1, "2.3")));
        assert_eq!(UsbDevice::parse("1-2/.."), None);
    }

    #[test]
    fn ranges_ascend_and_stay_within_their_limits() {
        assert_eq!(vlans("10;20-30"), Some(vec![10..=10, 20..=30]));
        for bad in ["", "0", "4095", "30-20", "1;", "+1", "1-2-3"] {
            assert_eq!(vlans(bad), None, "{bad}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(25), ..ProptestConfig::default() })]

        #[test]
        fn nothing_that_is_accepted_holds_an_option_or_a_path(text in "(pc-|q35-|\\+pve|\\+aes|0x|01|[0-9:;.+-]|[,=/é]){0,8}") {
            let is_accepted = MachineType::parse(&text).is_some()
                || UsbDevice::parse(&text).is_some()
                || pci_addresses(&text).is_some()
                || vlans(&text).is_some()
                || are_vm_cpu_flags(&text)
                || are_cpu_flags(&text)
                || is_name(&text);
            prop_assert!(!is_accepted || !text.contains([',', '=', '/']));
        }
    }
}
