//! The ID of an HA resource: `vm:100` or `ct:100`.

use std::{
    cmp::Ordering,
    hash::{Hash, Hasher},
    str::FromStr,
};

use quorate_types::{GuestKind, Vmid};
use serde::{Deserialize, Serialize};

/// The service ID of a guest that HA manages, written `vm:100` or `ct:100`.
///
/// VMs and containers share one range of VMIDs, so IDs are compared and ordered by their VMID alone: a lookup does not need the
/// kind. An ID that was made from a bare VMID has the kind of a VM; the keys of a map have the real one.
#[derive(Debug, Clone, Copy, Serialize, Deserialize, derive_more::Display)]
#[serde(try_from = "String", into = "String")]
#[display("{}:{vmid}", self.prefix())]
pub struct Sid {
    vmid: u32,
    kind: GuestKind,
}

/// An invalid [`Sid`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SidError {
    /// The text is not an ID.
    #[error("invalid HA resource '{0}': expected 'vm:VMID', 'ct:VMID' or a VMID")]
    Syntax(String),
    /// The text names the other kind than this ID, which is the guest's.
    #[error("guest {vmid} is a {kind}; its HA resource is '{0}'", vmid = .0.vmid(), kind = .0.kind())]
    Kind(Sid),
}

impl Sid {
    /// The ID of a guest.
    #[must_use]
    pub fn new(kind: GuestKind, vmid: Vmid) -> Self {
        Self { vmid: vmid.get(), kind }
    }

    /// The VMID as a number.
    #[must_use]
    pub fn vmid(self) -> u32 {
        self.vmid
    }

    /// The VMID.
    ///
    /// # Panics
    /// Never: the number was validated on construction.
    #[must_use]
    pub fn guest(self) -> Vmid {
        Vmid::try_from(self.vmid).expect("validated on construction")
    }

    /// The kind of the guest.
    #[must_use]
    pub fn kind(self) -> GuestKind {
        self.kind
    }

    /// Whether the guest is a container.
    #[must_use]
    pub fn is_container(self) -> bool {
        self.kind == GuestKind::Container
    }

    /// `vm` or `ct`.
    #[must_use]
    pub fn prefix(self) -> &'static str {
        if self.is_container() { "ct" } else { "vm" }
    }

    /// Parses a user's name for a guest that is of this kind. A bare VMID takes the kind.
    ///
    /// # Errors
    /// [`SidError::Kind`] if the text names the other kind; [`SidError::Syntax`].
    pub fn parse_as(text: &str, kind: GuestKind) -> Result<Self, SidError> {
        let named: Self = text.parse()?;
        let sid = Self { kind, ..named };
        if named.kind == kind || !text.contains(':') { Ok(sid) } else { Err(SidError::Kind(sid)) }
    }
}

impl PartialEq for Sid {
    fn eq(&self, other: &Self) -> bool {
        self.vmid == other.vmid
    }
}

impl Eq for Sid {}

impl PartialOrd for Sid {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Sid {
    fn cmp(&self, other: &Self) -> Ordering {
        self.vmid.cmp(&other.vmid)
    }
}

impl Hash for Sid {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.vmid.hash(state);
    }
}

impl From<Vmid> for Sid {
    fn from(vmid: Vmid) -> Self {
        Self::new(GuestKind::Vm, vmid)
    }
}

impl FromStr for Sid {
    type Err = SidError;

    fn from_str(text: &str) -> Result<Self, SidError> {
        let (kind, vmid) = match text.split_once(':') {
            Some(("vm", vmid)) => (GuestKind::Vm, vmid),
            Some(("ct", vmid)) => (GuestKind::Container, vmid),
            _ => (GuestKind::Vm, text),
        };
        vmid.parse().map(|vmid| Self::new(kind, vmid)).map_err(|_| SidError::Syntax(text.to_owned()))
    }
}

impl TryFrom<String> for Sid {
    type Error = SidError;

    fn try_from(text: String) -> Result<Self, SidError> {
        text.parse()
    }
}

impl From<Sid> for String {
    fn from(sid: Sid) -> Self {
        sid.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kind_is_printed_but_not_compared() {
        for (text, printed) in [("100", "vm:100"), ("vm:100", "vm:100"), ("ct:100", "ct:100")] {
            let sid: Sid = text.parse().unwrap();
            assert_eq!((sid.to_string().as_str(), sid), (printed, "100".parse().unwrap()));
        }
        for bad in ["", "vm:", "vm:7", "ct:", "CT:100", "lxc:100", "vm:vm:100", "ct:vm:100", "vm:100 "] {
            assert!(bad.parse::<Sid>().is_err(), "{bad}");
        }
    }

    #[test]
    fn a_bare_vmid_takes_the_kind_of_the_guest_and_a_wrong_kind_is_rejected() {
        for text in ["100", "ct:100"] {
            assert_eq!(Sid::parse_as(text, GuestKind::Container).unwrap().to_string(), "ct:100");
        }
        let error = Sid::parse_as("vm:100", GuestKind::Container).unwrap_err();
        assert_eq!(error.to_string(), "guest 100 is a container; its HA resource is 'ct:100'");
        assert!(Sid::parse_as("ct:100", GuestKind::Vm).is_err());
    }
}
