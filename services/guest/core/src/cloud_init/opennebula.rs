//! `context.sh`, the shell variables of OpenNebula's contextualization.

use quorate_formats::guest::cloud_init::ipconfig::Method;

use super::Instance;

pub(super) fn context(instance: &Instance<'_>) -> String {
    let mut text = String::new();
    // The guest runs this file, so every value is single-quoted.
    let mut set = |name: &str, value: &str| {
        if !value.is_empty() {
            text += &format!("{name}='{}'\n", value.replace('\'', r"'\''"));
        }
    };
    set("SET_HOSTNAME", &instance.hostname);
    set("USERNAME", instance.user.unwrap_or_default());
    set(
        "CRYPTED_PASSWORD_BASE64",
        &data_encoding::BASE64.encode(instance.password.unwrap_or_default().as_bytes()),
    );
    set("SSH_PUBLIC_KEY", &instance.ssh_keys.join("\n"));
    set("NETWORK", if instance.interfaces.is_empty() { "" } else { "YES" });
    for interface in &instance.interfaces {
        let mut set = |name: &str, value: &str| set(&format!("ETH{}_{name}", interface.number), value);
        set("MAC", &interface.mac);
        set("DNS", &instance.dns.nameservers.join(" "));
        set("SEARCH_DOMAIN", &instance.dns.search.join(" "));
        match interface.addresses.v4 {
            Some(Method::Static { address, gateway }) => {
                set("IP", &address.addr().to_string());
                set("MASK", &address.netmask().to_string());
                set("GATEWAY", &gateway.map(|gateway| gateway.to_string()).unwrap_or_default());
            }
            Some(_) => set("METHOD", "dhcp"),
            None => set("METHOD", "skip"),
        }
        match interface.addresses.v6 {
            Some(Method::Static { address, gateway }) => {
                set("IP6", &address.addr().to_string());
                set("IP6_PREFIX_LENGTH", &address.prefix_len().to_string());
                set("IP6_GATEWAY", &gateway.map(|gateway| gateway.to_string()).unwrap_or_default());
            }
            Some(Method::Dhcp) => set("IP6_METHOD", "dhcp"),
            Some(Method::Slaac) => set("IP6_METHOD", "auto"),
            None => {}
        }
    }
    text
}
