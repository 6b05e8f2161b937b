//! The model and address of each NIC.

use quorate_formats::{guest::network, settings::excerpt};

use super::{Plan, PlanError};
use crate::{Nic, WarningKind};

/// The names of each model in `VMware`, `VirtualBox` and OVF.
const MODELS: [(&str, &str); 8] = [
    ("vmxnet3", "vmxnet3"),
    ("e1000 82540em", "e1000"),
    ("e1000e", "e1000e"),
    ("82543gc", "e1000-82544gc"),
    ("82545em", "e1000-82545em"),
    ("virtio virtio-net", "virtio"),
    ("rtl8139", "rtl8139"),
    ("pcnet pcnet32 vlance flexible am79c970a am79c973", "pcnet"),
];
/// The model that most systems have a driver for.
const SUBSTITUTE: &str = "e1000";

/// A NIC that needs a bridge.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlannedNic {
    /// Its key, such as `net0`.
    pub key: String,
    /// Its model.
    pub model: &'static str,
    /// Its MAC address; `None` for a new one.
    pub mac: Option<String>,
    /// The source's name of its network.
    pub network: String,
    /// Whether its cable was unplugged.
    pub is_disconnected: bool,
}

impl PlannedNic {
    /// The value of its key. Without a bridge the link is down, because the NIC would otherwise get NAT.
    #[must_use]
    pub fn value(&self, bridge: Option<&str>) -> String {
        let mac = self.mac.as_ref().map(|mac| format!("={mac}")).unwrap_or_default();
        let link = if self.is_disconnected || bridge.is_none() { ",link_down=1" } else { "" };
        let bridge = bridge.map(|bridge| format!(",bridge={bridge}")).unwrap_or_default();
        format!("{}{mac}{bridge}{link}", self.model)
    }
}

impl Plan {
    pub(super) fn add_nics(&mut self, nics: &[Nic]) -> Result<(), PlanError> {
        for (number, nic) in nics.iter().enumerate() {
            let key = format!("net{number}");
            network::number_of(&key).ok_or(PlanError::TooMany("NICs"))?;
            let model = model(&nic.model);
            if model.is_none() && !nic.model.is_empty() {
                let message =
                    format!("{key} was of the model '{}', and is now an {SUBSTITUTE}", excerpt(&nic.model));
                self.warn(WarningKind::Changed, &key, message);
            }
            let mac = nic.mac.as_deref().and_then(address);
            if let (Some(invalid), None) = (&nic.mac, &mac) {
                let message =
                    format!("{key} gets a new MAC address, because '{}' is invalid", excerpt(invalid));
                self.warn(WarningKind::Changed, &key, message);
            }
            self.nics.push(PlannedNic {
                key,
                model: model.unwrap_or(SUBSTITUTE),
                mac,
                network: nic.network.clone(),
                is_disconnected: nic.is_disconnected,
            });
        }
        Ok(())
    }
}

/// The first known model in a list of alternatives.
fn model(names: &str) -> Option<&'static str> {
    names.split_whitespace().find_map(|name| {
        let is_named = |row: &(&str, &str)| row.0.split(' ').any(|known| known.eq_ignore_ascii_case(name));
        MODELS.into_iter().find(is_named).map(|row| row.1)
    })
}

/// A unicast address as six pairs with colons.
fn address(text: &str) -> Option<String> {
    let digits = text.replace([':', '-'], "").to_ascii_uppercase();
    if digits.len() != 12 || !digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return None;
    }
    let mac = (0..6).map(|pair| &digits[2 * pair..][..2]).collect::<Vec<_>>().join(":");
    network::Nic::parse(0, &format!("{SUBSTITUTE}={mac}")).is_ok().then_some(mac)
}
