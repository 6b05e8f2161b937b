//! The fully qualified names of this host, for its certificate.
//!
//! DNS is not queried: a slow or failing resolver must neither delay a daemon nor change a certificate.

use std::{collections::BTreeSet, fs};

use quorate_types::NodeName;
use rustls_pki_types::DnsName;

const NAMES_MAX: usize = 8;

/// The names of the form `NODE.DOMAIN` in `/etc/hosts` and the kernel's host name: sorted, in lower case, at most eight.
#[must_use]
pub fn full_names(node: &NodeName) -> Vec<String> {
    let read = |path| String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned();
    find(node.as_str(), &read("/etc/hosts"), &read("/proc/sys/kernel/hostname"))
}

/// Whether `name` has the form `NODE.DOMAIN`.
#[must_use]
pub fn is_full_name(node: &str, name: &str) -> bool {
    name.split_once('.').is_some_and(|(host, _)| host.eq_ignore_ascii_case(node))
        && DnsName::try_from(name).is_ok()
}

fn find(node: &str, hosts: &str, host_name: &str) -> Vec<String> {
    let listed =
        hosts.lines().flat_map(|line| line.split('#').next().unwrap_or_default().split_whitespace().skip(1));
    let names = listed.chain([host_name.trim()]).map(|name| name.trim_end_matches('.'));
    let names: BTreeSet<_> =
        names.filter(|name| is_full_name(node, name)).map(str::to_ascii_lowercase).collect();
    names.into_iter().take(NAMES_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_valid_names_of_this_node_are_found() {
        let hosts = "\u{feff}10.0.0.1\tHP1.Example.org. hp1 # hp1.old.org\r\n#10.0.0.1 hp1.gone.org\n\n\
                     10.0.0.10 hp10.example.org hp1.bücher.org hp1..org hp1.\n::1 hp1.example.org";
        assert_eq!(find("hp1", hosts, "hp1.lab\n"), ["hp1.example.org", "hp1.lab"]);
        assert!(find("hp2", hosts, "hp2\n").is_empty());
    }
}
