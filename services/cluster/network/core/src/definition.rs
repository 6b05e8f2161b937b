//! An interface as all of its stanzas define it.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;

use crate::{
    config::PATH,
    settings::{self, BOND_SLAVES, BRIDGE_PORTS, Family},
    syntax::{Entry, File, Stanza},
};

/// The type of an interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Kind {
    /// A NIC.
    Eth,
    /// A Linux bridge.
    Bridge,
    /// A Linux bond.
    Bond,
    /// An 802.1Q interface.
    Vlan,
    /// Further addresses of another interface, such as `eth0:1`.
    Alias,
    /// `lo`.
    Loopback,
    /// A tunnel, a part of Open vSwitch, or the like.
    Unknown,
}

impl Kind {
    /// Its name in the API.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

pub(crate) type Definitions<'a> = BTreeMap<&'a str, Definition<'a>>;

#[derive(Debug, Clone)]
pub(crate) struct Definition<'a> {
    pub(crate) name: &'a str,
    /// At least one.
    pub(crate) stanzas: Vec<Stanza<'a>>,
    pub(crate) is_auto: bool,
    /// It starts at boot, but `ifreload` skips it.
    pub(crate) is_hotplug: bool,
}

pub(crate) fn definitions<'a>(files: impl Iterator<Item = &'a File> + Clone) -> Definitions<'a> {
    let mut all = Definitions::new();
    for stanza in files.clone().flat_map(File::stanzas) {
        let new = Definition { name: stanza.name(), stanzas: Vec::new(), is_auto: false, is_hotplug: false };
        all.entry(new.name).or_insert(new).stanzas.push(stanza);
    }
    for file in files {
        for (index, line) in file.lines.iter().enumerate().filter(|(_, line)| line.is_class()) {
            for name in line.words() {
                // ifupdown2 ignores such a line after the stanzas.
                if let Some(it) = all.get_mut(name)
                    && it.stanzas.iter().any(|stanza| stanza.file.path != file.path || stanza.start > index)
                {
                    it.is_auto |= line.key == "auto";
                    it.is_hotplug |= line.key == "allow-hotplug";
                }
            }
        }
    }
    all
}

/// The interfaces that start at boot, by themselves or because another is built on them.
pub(crate) fn started<'a>(all: &Definitions<'a>) -> BTreeSet<&'a str> {
    let mut names = with_lower(all, all.values().filter(|it| it.autostart()).map(|it| it.name).collect());
    let aliases: Vec<_> = all.values().filter(|it| names.contains(it.device())).map(|it| it.name).collect();
    names.extend(aliases);
    names
}

/// The named interfaces and all below them.
pub(crate) fn with_lower<'a>(all: &Definitions<'a>, mut queue: Vec<&'a str>) -> BTreeSet<&'a str> {
    let mut found = BTreeSet::new();
    while let Some(name) = queue.pop() {
        if found.insert(name) {
            queue.extend(
                all.get(name)
                    .map_or_else(|| split_vlan(name).map(|it| it.0).into_iter().collect(), Definition::lower),
            );
        }
    }
    found
}

/// The parent and the ID in a name such as `eth0.20`.
pub(crate) fn split_vlan(name: &str) -> Option<(&str, u16)> {
    let (parent, id) = name.rsplit_once('.')?;
    Some((parent, id.parse().ok()?))
}

/// The parent and the ID of a VLAN, which needs no stanza if its name has both.
pub(crate) fn vlan_of<'a>(all: &Definitions<'a>, name: &'a str) -> Option<(&'a str, u16)> {
    all.get(name).map_or_else(|| split_vlan(name), Definition::vlan)
}

impl<'a> Definition<'a> {
    pub(crate) fn header(&self) -> Entry<'a> {
        self.stanzas[0].header()
    }

    /// The name in the kernel, which differs for an alias.
    pub(crate) fn device(&self) -> &'a str {
        self.name.split(':').next().unwrap_or_default()
    }

    pub(crate) fn autostart(&self) -> bool {
        self.is_auto || self.is_hotplug
    }

    pub(crate) fn options(&self) -> impl Iterator<Item = Entry<'a>> {
        self.stanzas.iter().flat_map(|stanza| stanza.options())
    }

    /// The options with one of these keys.
    pub(crate) fn entries(&self, keys: &[&str]) -> Vec<Entry<'a>> {
        self.options().filter(|entry| keys.contains(&&*entry.line.key)).collect()
    }

    /// The first such option, or else the `iface` line.
    pub(crate) fn place(&self, keys: &[&str]) -> Entry<'a> {
        self.entries(keys).first().copied().unwrap_or(self.header())
    }

    pub(crate) fn value(&self, key: &str) -> Option<&'a str> {
        self.options().find(|entry| entry.line.key == key).map(|entry| &*entry.line.value)
    }

    pub(crate) fn words(&self, keys: &[&str]) -> Vec<&'a str> {
        self.entries(keys)
            .into_iter()
            .flat_map(|entry| entry.line.words())
            .filter(|word| *word != "none")
            .collect()
    }

    pub(crate) fn kind(&self) -> Kind {
        const FOREIGN: [&str; 7] = ["ovs-", "vxlan-", "tunnel-", "batman-", "wpa-", "vrf-table", "link-type"];
        let has_method = |methods: &[&str]| {
            self.stanzas.iter().filter_map(|it| it.method()).any(|it| methods.contains(&it))
        };
        if self.name.contains(':') {
            Kind::Alias
        } else if self.name == "lo" || has_method(&["loopback"]) {
            Kind::Loopback
        } else if has_method(&["ppp", "tunnel", "v4tunnel", "6to4"])
            || self.options().any(|entry| FOREIGN.iter().any(|prefix| entry.line.key.starts_with(prefix)))
        {
            Kind::Unknown
        } else if !self.entries(&["bridge-ports", "bridge-vlan-aware"]).is_empty() {
            Kind::Bridge
        } else if !self.entries(BOND_SLAVES).is_empty() {
            Kind::Bond
        } else if self.name.contains('.') || self.value("vlan-raw-device").is_some() {
            Kind::Vlan
        } else if self.value("bond-master").is_none()
            && self.options().any(|it| it.line.key.starts_with("bond-"))
        {
            // With ifupdown, the NICs can name their bond, which then lists none.
            Kind::Bond
        } else {
            Kind::Eth
        }
    }

    pub(crate) fn read_only_reason(&self) -> Option<String> {
        if let Some(stanza) = self.stanzas.iter().find(|stanza| stanza.file.path != PATH) {
            return Some(format!(
                "it is defined in {}; edit that file, or move its stanza to {PATH}",
                stanza.file.path
            ));
        }
        matches!(self.kind(), Kind::Loopback | Kind::Unknown)
            .then(|| format!("it is not a NIC, bridge, bond or VLAN; edit {PATH} by hand"))
    }

    /// The ports of a bridge or bond, up to the first pattern.
    pub(crate) fn ports(&self) -> Vec<&'a str> {
        let words = self.words(&[BRIDGE_PORTS, BOND_SLAVES].concat());
        words.into_iter().take_while(|word| !["regex", "glob", "all"].contains(word)).collect()
    }

    /// The parent and the ID of a VLAN.
    pub(crate) fn vlan(&self) -> Option<(&'a str, u16)> {
        let named = split_vlan(self.name);
        let id = match self.value("vlan-id") {
            Some(id) => id.parse().ok(),
            None => named.map(|it| it.1).or_else(|| self.name.strip_prefix("vlan")?.parse().ok()),
        };
        self.value("vlan-raw-device").or(named.map(|it| it.0)).zip(id)
    }

    /// The interfaces on which it is built.
    pub(crate) fn lower(&self) -> Vec<&'a str> {
        self.ports().into_iter().chain(self.vlan().map(|it| it.0)).collect()
    }

    pub(crate) fn is_vlan_aware(&self) -> bool {
        self.value("bridge-vlan-aware").and_then(settings::boolean) == Some(true)
    }

    /// The `address` or `gateway` lines of one family. A stanza can have those of both.
    pub(crate) fn of_family(&self, key: &str, family: Family) -> Vec<Entry<'a>> {
        self.entries(&[key])
            .into_iter()
            .filter(|entry| entry.line.value.contains(':') == family.is_v6)
            .collect()
    }

    pub(crate) fn stanza(&self, family: Family) -> Option<Stanza<'a>> {
        self.stanzas.iter().copied().find(|stanza| stanza.family().unwrap_or("inet") == family.name)
    }

    pub(crate) fn method(&self, family: Family) -> Option<&'a str> {
        match self.stanza(family).and_then(Stanza::method) {
            None | Some("manual") if !self.of_family("address", family).is_empty() => Some("static"),
            None if !family.is_v6 => Some("manual"),
            method => method,
        }
    }

    pub(crate) fn uses_dhcp(&self) -> bool {
        self.stanzas.iter().any(|stanza| stanza.method() == Some("dhcp"))
    }

    /// The valid static addresses.
    pub(crate) fn addresses(&self) -> Vec<(IpNet, Entry<'a>)> {
        self.entries(&["address"]).into_iter().filter_map(|entry| Some((entry.address()?, entry))).collect()
    }
}

impl Entry<'_> {
    /// The options that qualify this `address` line: those up to the next address, and for the first also those before it.
    pub(crate) fn qualifiers(self, keys: &[&str]) -> Vec<Self> {
        let is_other = |entry: &Self| entry.line.key == "address" && entry.index != self.index;
        let is_first = self.stanza.options().find(is_other).is_none_or(|other| other.index > self.index);
        let scope = self.stanza.options().filter(|entry| is_first || entry.index > self.index);
        scope.take_while(|entry| !is_other(entry)).filter(|entry| keys.contains(&&*entry.line.key)).collect()
    }

    /// The value of an `address` line, with its netmask.
    pub(crate) fn address(self) -> Option<IpNet> {
        let value = &self.line.value;
        if value.contains('/') {
            return settings::cidr(value);
        }
        match self.qualifiers(&["netmask"]).first() {
            Some(mask) => settings::cidr(&format!("{value}/{}", mask.line.value)),
            None => value.parse::<std::net::IpAddr>().ok().map(IpNet::from),
        }
    }
}
