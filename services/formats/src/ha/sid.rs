//! The ID of an HA resource: `vm:100`.

use std::{fmt, str::FromStr};

use quorate_types::Vmid;
use serde::{Deserialize, Serialize};

/// The service ID of a VM that HA manages, written `vm:100`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Sid(u32);

/// An invalid [`Sid`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid HA resource '{0}': expected 'vm:VMID' or a VMID; containers ('ct:') are not supported yet")]
pub struct SidError(String);

impl Sid {
    /// The VMID as a number.
    #[must_use]
    pub fn vmid(self) -> u32 {
        self.0
    }

    /// The VMID.
    ///
    /// # Panics
    /// Never: the number was validated on construction.
    #[must_use]
    pub fn guest(self) -> Vmid {
        Vmid::try_from(self.0).expect("validated on construction")
    }
}

impl From<Vmid> for Sid {
    fn from(vmid: Vmid) -> Self {
        Self(vmid.get())
    }
}

impl FromStr for Sid {
    type Err = SidError;

    fn from_str(text: &str) -> Result<Self, SidError> {
        let wrong = || SidError(text.to_owned());
        let vmid: Vmid = text.strip_prefix("vm:").unwrap_or(text).parse().map_err(|_| wrong())?;
        Ok(vmid.into())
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

impl fmt::Display for Sid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "vm:{}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_alone_is_a_machine_and_a_container_is_refused() {
        assert_eq!("100".parse::<Sid>().unwrap().to_string(), "vm:100");
        assert_eq!("vm:100".parse::<Sid>().unwrap().vmid(), 100);
        for bad in ["", "vm:", "vm:7", "ct:100", "vm:vm:100", "vm:100 "] {
            assert!(bad.parse::<Sid>().is_err(), "{bad}");
        }
    }
}
