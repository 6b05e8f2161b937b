//! Sets of VLANs, and the VLANs in which an interface reaches the physical network.

use std::{collections::BTreeMap, fmt};

use crate::{
    config::Config,
    definition::{Definition, Definitions, vlan_of},
    settings::BRIDGE_VIDS,
};

/// Ranges of VLAN IDs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Vlans(Vec<(u16, u16)>);

impl Vlans {
    /// Reads a list such as `2 10-19`, also with commas or semicolons; `None` if it is empty or invalid.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let range = |word: &str| {
            let (first, last) = word.split_once('-').unwrap_or((word, word));
            let (first, last) = (first.parse().ok()?, last.parse().ok()?);
            (1 <= first && first <= last && last <= 4094).then_some((first, last))
        };
        let ranges: Vec<_> = crate::settings::items(text).map(range).collect::<Option<_>>()?;
        (!ranges.is_empty()).then_some(Self(ranges))
    }

    /// Whether a range includes the ID.
    #[must_use]
    pub fn contains(&self, id: u16) -> bool {
        self.0.iter().any(|(first, last)| (*first..=*last).contains(&id))
    }

    /// The IDs of all ranges.
    pub fn ids(&self) -> impl Iterator<Item = u16> {
        self.0.iter().flat_map(|(first, last)| *first..=*last)
    }
}

impl fmt::Display for Vlans {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let word = |(first, last): &(u16, u16)| {
            if first == last { first.to_string() } else { format!("{first}-{last}") }
        };
        f.write_str(&self.0.iter().map(word).collect::<Vec<_>>().join(" "))
    }
}

/// The VLANs in which an interface reaches the physical network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Uplink {
    /// The tag that it or one of its ports adds.
    pub tag: Option<u16>,
    /// The VLANs of its ports, if it is a VLAN-aware bridge with ports.
    pub trunk: Option<Vlans>,
}

impl Config {
    /// The uplink of each interface, by name.
    #[must_use]
    pub fn uplinks(&self) -> BTreeMap<String, Uplink> {
        let all = self.definitions();
        let uplink = |it: &Definition<'_>| {
            let vlan = it.vlan().or_else(|| it.ports().into_iter().find_map(|port| vlan_of(&all, port)));
            (it.name.to_owned(), Uplink { tag: vlan.map(|it| it.1), trunk: trunk(&all, it) })
        };
        all.values().map(uplink).collect()
    }
}

/// The VLANs that any port of a VLAN-aware bridge carries. A port's own options override the bridge's.
pub(crate) fn trunk(all: &Definitions<'_>, bridge: &Definition<'_>) -> Option<Vlans> {
    let of_port = |name: &str| {
        let words = |keys: &[&str]| {
            let sources = all.get(name).into_iter().chain([bridge]);
            sources.map(|it| it.words(keys).join(" ")).find(|text| !text.is_empty())
        };
        let untagged = words(&["bridge-pvid"]).unwrap_or_else(|| "1".to_owned());
        words(&["bridge-access"])
            .unwrap_or_else(|| format!("{untagged} {}", words(BRIDGE_VIDS).unwrap_or_default()))
    };
    let lists: Vec<_> = bridge.ports().into_iter().map(of_port).collect();
    Vlans::parse(&lists.join(" ")).filter(|_| bridge.is_vlan_aware())
}
