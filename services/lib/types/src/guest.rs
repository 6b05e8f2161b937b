//! The identity of a guest: its VMID and its kind.

use std::str::FromStr;

/// The ID of a guest: 100 to 999999999, unique in the cluster across VMs and containers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Display)]
pub struct Vmid(u32);

/// A number or text that is not a valid VMID.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid VMID '{0}': expected a number from 100 to 999999999")]
pub struct VmidError(String);

impl Vmid {
    /// The smallest VMID.
    pub const MIN: u32 = 100;
    /// The largest VMID.
    pub const MAX: u32 = 999_999_999;

    /// The number itself.
    #[must_use]
    pub const fn get(self) -> u32 {
        self.0
    }

    /// The guest whose configuration has this file name, such as `100.conf`.
    #[must_use]
    pub fn of_file(name: &str) -> Option<Self> {
        name.strip_suffix(".conf")?.parse().ok()
    }
}

impl TryFrom<u32> for Vmid {
    type Error = VmidError;

    fn try_from(number: u32) -> Result<Self, VmidError> {
        let fits = (Self::MIN..=Self::MAX).contains(&number);
        if fits { Ok(Self(number)) } else { Err(VmidError(number.to_string())) }
    }
}

impl FromStr for Vmid {
    type Err = VmidError;

    fn from_str(text: &str) -> Result<Self, VmidError> {
        let plain = text.bytes().all(|byte| byte.is_ascii_digit()) && !text.starts_with('0');
        let number = if plain { text.parse::<u32>().ok() } else { None };
        number.and_then(|number| Self::try_from(number).ok()).ok_or_else(|| VmidError(text.to_owned()))
    }
}

/// The kind of a guest. Both kinds share one range of VMIDs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Display)]
pub enum GuestKind {
    /// A QEMU virtual machine.
    #[display("virtual machine")]
    Vm,
    /// An LXC container.
    #[display("container")]
    Container,
}

impl GuestKind {
    /// Both kinds, the more frequent one first.
    pub const ALL: [Self; 2] = [Self::Vm, Self::Container];

    /// The directory below `nodes/NODE` that holds the configurations of this kind, as in Proxmox VE.
    #[must_use]
    pub const fn folder(self) -> &'static str {
        match self {
            Self::Vm => "qemu-server",
            Self::Container => "lxc",
        }
    }

    /// The kind for a type in the config store's guest index: `qemu` or `lxc`.
    #[must_use]
    pub fn of_index(name: &str) -> Self {
        if name == "lxc" { Self::Container } else { Self::Vm }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_from_100_to_999999999_are_guests() {
        for good in ["100", "999999999"] {
            assert_eq!(good.parse::<Vmid>().unwrap().to_string(), good);
        }
        for bad in ["", "99", "0100", "+100", "1000000000", "4294967396", "1e3", "100 "] {
            assert!(bad.parse::<Vmid>().is_err(), "{bad}");
        }
    }

    #[test]
    fn a_config_file_name_yields_its_vmid() {
        assert_eq!(Vmid::of_file("104.conf").map(Vmid::get), Some(104));
        assert_eq!(Vmid::of_file("104.conf.tmp"), None);
        assert_eq!(Vmid::of_file("readme"), None);
    }
}
