//! The iproute2 commands that connect a VM's tap device to its bridge, with its VLANs and its rate limit.
//!
//! A bridge takes the lowest MTU and the lowest address of its ports, so the tap gets the bridge's MTU and the highest unicast
//! address before it joins. It comes up last, so that no frame passes before its VLANs are set.

use quorate_formats::{guest::values, syntax::property::Properties};
use serde_json::Value;

const TAP_ADDRESS: &str = "fe:ff:ff:ff:ff:ff";
const DEFAULT_MTU: u32 = 1500;
/// The longest name of an interface.
const NAME_MAX: usize = 15;

/// The arguments of `ip` that print what [`Links::parse`] reads.
pub const LIST_LINKS: [&str; 4] = ["-details", "-json", "address", "show"];

/// The network interfaces of a node.
#[derive(Debug, Clone, Default)]
pub struct Links(Vec<Link>);

#[derive(Debug, Clone)]
struct Link {
    name: String,
    /// Such as `bridge` or `bond`; empty for a physical interface.
    kind: String,
    mtu: u32,
    address: String,
    master: String,
    is_vlan_aware: bool,
    /// For a VLAN interface, its parent and its VLAN ID.
    vlan: Option<(String, u64)>,
    /// The host has an IP address on it that is not link-local.
    has_ip: bool,
}

/// A program and its arguments.
pub type Command = Vec<String>;

fn command(words: &[&str]) -> Command {
    words.iter().map(|word| (*word).to_owned()).collect()
}

impl Links {
    /// Reads the output of `ip` with [`LIST_LINKS`]; `None` if it is malformed.
    #[must_use]
    pub fn parse(json: &[u8]) -> Option<Self> {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let link = |link: &Value| Link {
            name: text(&link["ifname"]),
            kind: text(&link["linkinfo"]["info_kind"]),
            mtu: link["mtu"].as_u64().and_then(|mtu| mtu.try_into().ok()).unwrap_or(DEFAULT_MTU),
            address: text(&link["address"]),
            master: text(&link["master"]),
            is_vlan_aware: link["linkinfo"]["info_data"]["vlan_filtering"] == 1,
            vlan: link["linkinfo"]["info_data"]["id"]
                .as_u64()
                .filter(|_| link["linkinfo"]["info_kind"] == "vlan")
                .map(|id| (text(&link["link"]), id)),
            has_ip: link["addr_info"].as_array().into_iter().flatten().any(|one| one["scope"] != "link"),
        };
        Some(Self(serde_json::from_slice::<Value>(json).ok()?.as_array()?.iter().map(link).collect()))
    }

    fn get(&self, name: &str) -> Option<&Link> {
        self.0.iter().find(|link| link.name == name)
    }

    fn ports(&self, bridge: &str) -> Vec<&Link> {
        self.0.iter().filter(|link| link.master == bridge).collect()
    }

    /// The interface for a VLAN of `parent`, whatever its name.
    fn vlan(&self, parent: &Link, id: u16) -> Option<&Link> {
        let wanted = Some((parent.name.clone(), u64::from(id)));
        self.0.iter().find(|link| link.vlan == wanted)
    }

    fn bridge(&self, name: &str) -> Result<&Link, String> {
        match self.get(name) {
            Some(link) if link.kind == "bridge" => Ok(link),
            Some(_) => Err(format!("'{name}' is not a Linux bridge")),
            None => Err(format!("bridge '{name}' does not exist on this node; create it, or choose another")),
        }
    }

    /// The MTU of a bridge.
    ///
    /// # Errors
    /// Why it is not a bridge.
    pub fn mtu(&self, bridge: &str) -> Result<u32, String> {
        Ok(self.bridge(bridge)?.mtu)
    }

    /// The commands that connect a tap device. `options` are the NIC's implemented options.
    ///
    /// # Errors
    /// Why the bridge cannot provide what the NIC needs.
    pub fn connect(&self, tap: &str, bridge: &str, options: &Properties) -> Result<Vec<Command>, String> {
        let bridge = self.bridge(bridge)?;
        let (tag, trunks) = (options.get("tag"), options.get("trunks"));
        let mut commands = Vec::new();
        let master = match tag {
            _ if !bridge.is_vlan_aware && trunks.is_some() => {
                return Err(format!("'trunks' needs a VLAN-aware bridge, and '{}' is not one", bridge.name));
            }
            Some(tag) if !bridge.is_vlan_aware => self.vlan_bridge(bridge, tag, &mut commands)?,
            _ => bridge.name.clone(),
        };
        if master == bridge.name && self.ports(&master).is_empty() {
            commands.extend(pin(bridge));
        }
        let set = |more: &[&str]| command(&[&["ip", "link", "set", "dev", tap], more].concat());
        commands.push(set(&["address", TAP_ADDRESS, "mtu", &bridge.mtu.to_string(), "master", &master]));
        if bridge.is_vlan_aware {
            commands.extend(port_vlans(tap, tag, trunks));
        }
        commands.extend(rate_limit(tap, options.get("rate")));
        commands.push(set(&["up"]));
        Ok(commands)
    }

    /// The bridge `BRIDGEvTAG`, which reaches the VLAN through each uplink of a plain bridge. Missing parts are created.
    fn vlan_bridge(&self, parent: &Link, tag: &str, commands: &mut Vec<Command>) -> Result<String, String> {
        let id = tag.parse::<u16>().map_err(|_| "the VLAN tag is invalid")?;
        let tag = id.to_string();
        let checked = |name: String| match name.len() {
            ..=NAME_MAX => Ok(name),
            _ => Err(format!(
                "the interface name '{name}' for its VLAN is too long; make '{}' VLAN-aware",
                parent.name
            )),
        };
        let name = checked(format!("{}v{tag}", parent.name))?;
        let mut uplinks = self.ports(&parent.name);
        uplinks.retain(|port| matches!(port.kind.as_str(), "" | "bond" | "vlan"));
        if self.get(&name).is_some() {
            self.bridge(&name)?;
        } else if uplinks.is_empty() {
            return Err(format!(
                "'tag' needs a VLAN-aware bridge, or one with a physical, bond or VLAN port, and '{}' is neither",
                parent.name
            ));
        } else {
            commands.push(command(&[
                "ip",
                "link",
                "add",
                "name",
                &name,
                "mtu",
                &parent.mtu.to_string(),
                "type",
                "bridge",
            ]));
            // The host itself must not be reachable in the VLAN.
            commands.push(command(&["ip", "link", "set", "dev", &name, "addrgenmode", "none"]));
        }
        for uplink in uplinks {
            let vlan = match (self.vlan(uplink, id), self.vlan(parent, id)) {
                (Some(vlan), _) if vlan.master == name => continue,
                (Some(Link { name: vlan, master, .. }), _) if !master.is_empty() => {
                    return Err(format!("'{vlan}' is a port of '{master}'; use that bridge, without 'tag'"));
                }
                // The new bridge would take all frames of the VLAN, which may be the one that the cluster uses.
                (Some(used @ Link { has_ip: true, .. }), _) | (_, Some(used)) => {
                    return Err(format!(
                        "the host uses VLAN {tag} on '{}', and would lose it; move its addresses to a bridge '{name}'",
                        used.name
                    ));
                }
                (Some(vlan), None) => vlan.name.clone(),
                (None, None) => {
                    let vlan = checked(format!("{}.{tag}", uplink.name))?;
                    let add = ["ip", "link", "add", "link", &uplink.name, "name", &vlan];
                    commands.push(command(&[&add[..], &["type", "vlan", "id", &tag]].concat()));
                    vlan
                }
            };
            commands.push(command(&["ip", "link", "set", "dev", &vlan, "master", &name, "up"]));
        }
        commands.push(command(&["ip", "link", "set", "dev", &name, "up"]));
        Ok(name)
    }
}

/// Makes a bridge without ports keep its address and its MTU. Unless they have been set, it takes the address of its first port,
/// and falls back to the default MTU when its last port leaves.
fn pin(bridge: &Link) -> Vec<Command> {
    let set = |name: &str, value: &str| command(&["ip", "link", "set", "dev", &bridge.name, name, value]);
    let mut commands = Vec::new();
    if bridge.address != "00:00:00:00:00:00" {
        commands.push(set("address", &bridge.address));
    }
    if bridge.mtu != DEFAULT_MTU {
        // The kernel counts only a change as setting it.
        let other = if bridge.mtu > DEFAULT_MTU { bridge.mtu - 1 } else { bridge.mtu + 1 };
        commands.extend([other, bridge.mtu].map(|mtu| set("mtu", &mtu.to_string())));
    }
    commands
}

/// The VLANs of a port of a VLAN-aware bridge. Without `tag` and `trunks`, the port is a trunk of all VLANs.
fn port_vlans(tap: &str, tag: Option<&str>, trunks: Option<&str>) -> Vec<Command> {
    let vlan =
        |verb: &str, more: &[&str]| command(&[&["bridge", "vlan", verb, "dev", tap, "vid"], more].concat());
    let trunks = trunks.or(tag.is_none().then_some("2-4094")).and_then(values::vlans).unwrap_or_default();
    let tagged = trunks.iter().map(|range| match (range.start(), range.end()) {
        (first, last) if first == last => vlan("add", &[&first.to_string()]),
        (first, last) => vlan("add", &[&format!("{first}-{last}")]),
    });
    let untagged = vlan("add", &[tag.unwrap_or("1"), "pvid", "untagged"]);
    std::iter::once(vlan("del", &["1-4094"])).chain(tagged).chain([untagged]).collect()
}

/// Shapes the traffic to the VM, and polices the traffic from it. `rate` is in MiB/s.
fn rate_limit(tap: &str, rate: Option<&str>) -> Vec<Command> {
    let Some(mib) = rate.and_then(|rate| rate.parse::<f64>().ok()).filter(|mib| *mib > 0.0) else {
        return Vec::new();
    };
    let rate = format!("{}bps", (mib * f64::from(1 << 20)).ceil() as u64);
    [
        format!("qdisc add dev {tap} root handle 1: htb default 1"),
        format!("class add dev {tap} parent 1: classid 1:1 htb rate {rate} burst 1m"),
        format!("qdisc add dev {tap} handle ffff: ingress"),
        format!("filter add dev {tap} parent ffff: protocol all u32 match u32 0 0 police rate {rate} burst 1m mtu 128k drop"),
    ]
    .map(|arguments| std::iter::once("tc").chain(arguments.split(' ')).map(str::to_owned).collect())
    .into()
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINKS: &str = r#"[
        {"ifname": "eno1", "mtu": 9000, "master": "vmbr0"},
        {"ifname": "eno1.30", "link": "eno1", "master": "other", "linkinfo": {"info_kind": "vlan", "info_data": {"id": 30}}},
        {"ifname": "ring", "link": "eno1", "linkinfo": {"info_kind": "vlan", "info_data": {"id": 40}}, "addr_info": [{"scope": "global"}]},
        {"ifname": "vmbr0.50", "link": "vmbr0", "linkinfo": {"info_kind": "vlan", "info_data": {"id": 50}}},
        {"ifname": "spare", "link": "eno1", "linkinfo": {"info_kind": "vlan", "info_data": {"id": 60}}, "addr_info": [{"scope": "link"}]},
        {"ifname": "tap7i0", "master": "vmbr0", "linkinfo": {"info_kind": "tun"}},
        {"ifname": "vmbr0", "mtu": 9000, "linkinfo": {"info_kind": "bridge", "info_data": {"vlan_filtering": 0}}},
        {"ifname": "empty", "mtu": 1500, "address": "02:00:00:00:00:01", "linkinfo": {"info_kind": "bridge"}},
        {"ifname": "fourteen-bytes", "linkinfo": {"info_kind": "bridge"}}
    ]"#;

    fn connect(bridge: &str, options: &str) -> Result<Vec<String>, String> {
        let links = Links::parse(LINKS.as_bytes()).unwrap();
        let commands = links.connect("tap100i0", bridge, &Properties::parse(options, None).unwrap())?;
        Ok(commands.iter().map(|command| command.join(" ")).collect())
    }

    #[test]
    fn a_tag_on_a_plain_bridge_gets_a_bridge_of_its_own_on_the_uplinks() {
        assert_eq!(
            connect("vmbr0", "tag=20").unwrap(),
            [
                "ip link add name vmbr0v20 mtu 9000 type bridge",
                "ip link set dev vmbr0v20 addrgenmode none",
                "ip link add link eno1 name eno1.20 type vlan id 20",
                "ip link set dev eno1.20 master vmbr0v20 up",
                "ip link set dev vmbr0v20 up",
                "ip link set dev tap100i0 address fe:ff:ff:ff:ff:ff mtu 9000 master vmbr0v20",
                "ip link set dev tap100i0 up",
            ]
        );
        assert_eq!(connect("vmbr0", "tag=60").unwrap()[2], "ip link set dev spare master vmbr0v60 up");
    }

    #[test]
    fn a_bridge_that_cannot_serve_a_nic_is_an_error_with_the_cause() {
        for (bridge, options, cause) in [
            ("vmbr9", "", "does not exist"),
            ("eno1", "", "not a Linux bridge"),
            ("vmbr0", "trunks=10", "VLAN-aware"),
            ("vmbr0", "tag=30", "port of 'other'"),
            ("vmbr0", "tag=40", "the host uses VLAN 40 on 'ring'"),
            ("vmbr0", "tag=50", "the host uses VLAN 50 on 'vmbr0.50'"),
            ("empty", "tag=20", "is neither"),
            ("fourteen-bytes", "tag=20", "too long"),
        ] {
            let error = connect(bridge, options).unwrap_err();
            assert!(error.contains(cause), "{error}");
        }
    }
}
