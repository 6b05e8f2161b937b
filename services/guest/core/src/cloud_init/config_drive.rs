//! The meta data of a config drive, and its network data: in the syntax of Debian's interfaces(5), and as OpenStack's JSON.

use quorate_formats::guest::cloud_init::ipconfig::Method;
use serde_json::{Map, json};

use super::Instance;

pub(super) fn meta_data(instance: &Instance<'_>, id: &str) -> String {
    let mut data = json!({ "uuid": id, "network_config": { "content_path": "/content/0000" } });
    // Cloudbase-Init takes these from the meta data.
    if instance.is_windows {
        if let Some(password) = instance.password {
            data["admin_pass"] = password.into();
        }
        let keys =
            instance.ssh_keys.iter().enumerate().map(|(index, key)| (format!("key-{index}"), json!(key)));
        data["public_keys"] = keys.collect::<Map<_, _>>().into();
    }
    format!("{data:#}\n")
}

/// `network_data.json`, which cloud-init prefers. Its parser of interfaces(5) rejects a NIC with both IPv4 and IPv6.
pub(super) fn network_json(instance: &Instance<'_>) -> String {
    let (mut links, mut networks) = (Vec::new(), Vec::new());
    for interface in &instance.interfaces {
        let name = format!("eth{}", interface.number);
        links.push(json!({ "id": name, "name": name, "type": "phy", "ethernet_mac_address": interface.mac }));
        for (family, method) in [("ipv4", interface.addresses.v4), ("ipv6", interface.addresses.v6)] {
            let mut network = match method {
                None => continue,
                Some(Method::Dhcp) => json!({ "type": format!("{family}_dhcp") }),
                Some(Method::Slaac) => json!({ "type": "ipv6_slaac" }),
                Some(Method::Static { address, gateway }) => {
                    let mut network =
                        json!({ "type": family, "ip_address": address.addr(), "netmask": address.netmask() });
                    // Not in `routes`: for ifupdown, cloud-init adds those with route(8), which Debian lacks.
                    if let Some(gateway) = gateway {
                        network["gateway"] = json!(gateway);
                    }
                    network
                }
            };
            network["id"] = format!("{name}-{family}").into();
            network["link"] = name.as_str().into();
            for (key, items) in
                [("dns_nameservers", &instance.dns.nameservers), ("dns_search", &instance.dns.search)]
            {
                if !items.is_empty() {
                    network[key] = json!(items);
                }
            }
            networks.push(network);
        }
    }
    format!("{:#}\n", json!({ "links": links, "networks": networks }))
}

pub(super) fn interfaces(instance: &Instance<'_>) -> String {
    let mut lines = vec!["auto lo\niface lo inet loopback".to_owned()];
    for interface in &instance.interfaces {
        let name = format!("eth{}", interface.number);
        lines.push(format!("\nauto {name}"));
        for (family, method) in [("inet", interface.addresses.v4), ("inet6", interface.addresses.v6)] {
            let mut options = vec![format!("hwaddress ether {}", interface.mac)];
            let method = match method {
                None => continue,
                Some(Method::Dhcp) => "dhcp",
                Some(Method::Slaac) => "auto",
                Some(Method::Static { address, gateway }) => {
                    options.push(format!("address {}", address.addr()));
                    options.push(match family {
                        "inet" => format!("netmask {}", address.netmask()),
                        _ => format!("netmask {}", address.prefix_len()),
                    });
                    options.extend(gateway.map(|gateway| format!("gateway {gateway}")));
                    "static"
                }
            };
            for (option, items) in
                [("dns-nameservers", &instance.dns.nameservers), ("dns-search", &instance.dns.search)]
            {
                options.extend((!items.is_empty()).then(|| format!("{option} {}", items.join(" "))));
            }
            lines.push(format!("iface {name} {family} {method}"));
            lines.extend(options.iter().map(|option| format!("        {option}")));
        }
    }
    lines.join("\n") + "\n"
}
