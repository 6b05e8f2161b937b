//! The YAML files: `#cloud-config` user data, and network configuration version 1.

use std::fmt::Write as _;

use quorate_formats::guest::cloud_init::ipconfig::Method;

use super::Instance;

pub(super) fn user_data(instance: &Instance<'_>) -> String {
    let is_root = instance.user == Some("root");
    let mut lines = vec![
        "#cloud-config".to_owned(),
        format!("hostname: {}", scalar(&instance.hostname)),
        "manage_etc_hosts: true".to_owned(),
        format!("fqdn: {}", scalar(&instance.fqdn)),
    ];
    lines.extend(instance.user.map(|user| format!("user: {}", scalar(user))));
    lines.extend(is_root.then(|| "disable_root: False".to_owned()));
    lines.extend(instance.password.map(|password| format!("password: {}", scalar(password))));
    lines.extend((!instance.ssh_keys.is_empty()).then(|| "ssh_authorized_keys:".to_owned()));
    lines.extend(instance.ssh_keys.iter().map(|key| format!("  - {}", scalar(key))));
    lines.push("chpasswd:\n  expire: False".to_owned());
    lines.extend((!is_root).then(|| "users:\n  - default".to_owned()));
    lines.extend(instance.upgrades.then(|| "package_upgrade: true".to_owned()));
    lines.join("\n") + "\n"
}

pub(super) fn network_data(instance: &Instance<'_>) -> String {
    let mut lines = vec!["version: 1\nconfig:".to_owned()];
    for interface in &instance.interfaces {
        lines.push(format!("    - type: physical\n      name: eth{}", interface.number));
        lines.push(format!("      mac_address: '{}'\n      subnets:", interface.mac));
        lines.extend(interface.addresses.v4.map(|method| subnet(method, false)));
        lines.extend(interface.addresses.v6.map(|method| subnet(method, true)));
    }
    lines.push("    - type: nameserver".to_owned());
    for (name, items) in [("address", &instance.dns.nameservers), ("search", &instance.dns.search)] {
        lines.extend((!items.is_empty()).then(|| format!("      {name}:")));
        lines.extend(items.iter().map(|item| format!("      - '{item}'")));
    }
    lines.join("\n") + "\n"
}

fn subnet(method: Method, is_v6: bool) -> String {
    let mut lines = Vec::new();
    match method {
        Method::Dhcp => lines.push(if is_v6 { "dhcp6" } else { "dhcp4" }.to_owned()),
        Method::Slaac => lines.push("ipv6_slaac".to_owned()),
        Method::Static { address, gateway } => {
            if is_v6 {
                lines.extend(["static6".to_owned(), format!("address: '{address}'")]);
            } else {
                lines.extend(["static".to_owned(), format!("address: '{}'", address.addr())]);
                lines.push(format!("netmask: '{}'", address.netmask()));
            }
            lines.extend(gateway.map(|gateway| format!("gateway: '{gateway}'")));
        }
    }
    format!("      - type: {}", lines.join("\n        "))
}

/// A YAML scalar that is read as exactly this string. It is quoted only if it must be, which keeps the instance ID.
pub(super) fn scalar(text: &str) -> String {
    if is_plain(text) {
        return text.to_owned();
    }
    let mut quoted = String::from('"');
    for letter in text.chars() {
        match letter {
            '"' | '\\' => quoted.extend(['\\', letter]),
            ' '..='~' => quoted.push(letter),
            _ => {
                let _ = write!(quoted, "\\U{:08X}", u32::from(letter));
            }
        }
    }
    quoted + "\""
}

/// Whether YAML 1.1 reads unquoted text as that string, and not as syntax, a boolean, a null, a number or a date.
fn is_plain(text: &str) -> bool {
    let is_printable = |letter: char| matches!(letter, ' '..='~') || letter.is_alphanumeric();
    let has_syntax = text.contains(": ") || text.contains(" #") || text.ends_with([':', ' ']);
    let is_keyword = ["true", "false", "yes", "no", "on", "off", "null"]
        .iter()
        .any(|word| text.eq_ignore_ascii_case(word));
    let is_numeric = text.starts_with(|letter: char| letter.is_ascii_digit())
        && text.chars().all(|letter| letter.is_ascii_hexdigit() || "xo_.:+-TtZ ".contains(letter));
    text.starts_with(|letter: char| letter.is_alphanumeric() || matches!(letter, '$' | '_'))
        && text.chars().all(is_printable)
        && !(has_syntax || is_keyword || is_numeric)
}
