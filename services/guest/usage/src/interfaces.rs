//! The node's network interfaces, from the JSON of ip-address(8).

use std::{io, time::Duration};

use guestd_volumes::Error;
use quorate_program::Program;
use quorate_proto::usage::v1::NetworkInterface;
use serde_json::Value;

use crate::node::{is_of_guest, is_physical};

const TIMEOUT: Duration = Duration::from_secs(10);

/// The interfaces by name, without the loopback interface and those of guests.
pub(crate) async fn list() -> Result<Vec<NetworkInterface>, Error> {
    let ip = Program::new("ip", "iproute2").args(["-json", "-details", "address", "show"]).deadline(TIMEOUT);
    let json = ip.run().await.map_err(io::Error::other);
    let links = json.and_then(|json| Ok(serde_json::from_str::<Vec<Value>>(&json)?));
    Ok(parse(&links.map_err(Error::file("ip"))?))
}

fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// The cluster's floating address is not part of the node's configuration.
fn is_floating(address: &Value) -> bool {
    address["label"] == quorate_daemon::interfaces::FLOATING_LABEL
        || address["prefixlen"] == 128 && address["nodad"] == true && address["deprecated"] == true
}

fn parse(links: &[Value]) -> Vec<NetworkInterface> {
    let named = links.iter().filter_map(|link| Some((link["ifname"].as_str()?, link)));
    let mut links: Vec<_> = named.filter(|(name, _)| *name != "lo" && !is_of_guest(name)).collect();
    links.sort_by_key(|(name, _)| *name);
    let interface = |&(name, link): &(&str, &Value)| {
        let r#type = match link["linkinfo"]["info_kind"].as_str() {
            Some(kind @ ("bridge" | "bond" | "vlan")) => kind,
            _ if is_physical(name) => "eth",
            _ => "unknown",
        };
        let addresses = items(&link["addr_info"])
            .iter()
            .filter(|address| address["scope"] != "link" && !is_floating(address));
        let cidr = |address: &Value| Some(format!("{}/{}", address["local"].as_str()?, address["prefixlen"]));
        let ports = links.iter().filter(|(_, port)| port["master"] == name);
        NetworkInterface {
            name: name.to_owned(),
            r#type: r#type.to_owned(),
            active: items(&link["flags"]).iter().any(|flag| flag == "UP"),
            addresses: addresses.filter_map(cidr).collect(),
            ports: ports.map(|(port, _)| (*port).to_owned()).collect(),
            mtu: link["mtu"].as_u64().unwrap_or(0) as u32,
            vlan_aware: link["linkinfo"]["info_data"]["vlan_filtering"] == 1,
        }
    };
    links.iter().map(interface).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_bridge_has_its_ports_but_not_those_of_guests() {
        let interfaces = parse(&[
            json!({"ifname": "lo"}),
            json!({"ifname": "vmbr0", "flags": ["UP"], "mtu": 9000,
                "linkinfo": {"info_kind": "bridge", "info_data": {"vlan_filtering": 1}},
                "addr_info": [{"local": "10.0.0.1", "prefixlen": 24, "scope": "global"},
                    {"local": "fe80::1", "prefixlen": 64, "scope": "link"}]}),
            json!({"ifname": "tap100i0", "master": "vmbr0"}),
            json!({"ifname": "eno1", "master": "vmbr0", "flags": []}),
        ]);
        let [nic, bridge] = &interfaces[..] else { panic!("{interfaces:?}") };
        assert_eq!((&*nic.r#type, nic.active), ("eth", false));
        assert_eq!(
            (&*bridge.r#type, bridge.active, bridge.vlan_aware, bridge.mtu),
            ("bridge", true, true, 9000)
        );
        assert_eq!(
            (bridge.ports.join(" "), bridge.addresses.join(" ")),
            ("eno1".into(), "10.0.0.1/24".into())
        );
    }
}
