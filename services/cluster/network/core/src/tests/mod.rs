//! A host with five NICs, sample files, and a notation for edits.

mod checks;
mod edits;
mod ifupdown2;
mod properties;
mod reading;

use crate::{Action, Config, Edit, Error, Files, Host, Link};

/// In the style of Debian's installer.
const FRESH: &str = "source /etc/network/interfaces.d/*

auto lo
iface lo inet loopback

# The primary network interface
allow-hotplug eth0
iface eth0 inet static
    address 192.0.2.11
    netmask 255.255.255.0
    broadcast 192.0.2.255
    gateway 192.0.2.1
    dns-nameservers 192.0.2.1
iface eth0 inet6 static
    address 2001:db8::11
    netmask 64
";

/// A node in use. The tests of the checks name its lines.
const NODE: &str = "auto vmbr0 eth1
iface vmbr0 inet static
\taddress 192.0.2.11/24
\tgateway 192.0.2.1
\tbridge_ports eth0
\tbridge_maxwait 0
#public

iface eth1 inet static
\taddress 10.1.1.11/24
\taddress 10.1.2.11/24
\tpost-up notify ${IFACE} \\
\t\t--token s3cret

auto bond0
iface bond0 inet manual
\tbond-slaves eth2 \\
\t\teth3
\tbond-mode 4
# guests
auto vmbr1
iface vmbr1
\tbridge-ports bond0
\tbridge-vlan-aware yes
\tbridge-vids 10 20-29
";

impl<const N: usize> Files for [(&str, &str); N] {
    fn list(&self, directory: &str) -> Result<Vec<String>, String> {
        Ok(self
            .iter()
            .filter_map(|(path, _)| Some(path.strip_prefix(directory)?.strip_prefix('/')?.to_owned()))
            .collect())
    }

    fn read(&self, path: &str) -> Result<Option<String>, String> {
        Ok(self.iter().find(|file| file.0 == path).map(|file| file.1.to_owned()))
    }
}

fn parse(text: &str) -> Config {
    Config::parse(text, &[])
}

fn host() -> Host {
    let nic = |n| {
        (format!("eth{n}"), Link { is_nic: true, mac: format!("02:00:00:00:00:0{n}"), addresses: Vec::new() })
    };
    Host { links: (0..5).map(nic).collect(), default_route: Some("eth0".to_owned()) }
}

/// Reads `VERB NAME KEY=VALUE...; ...`, in which a type as the verb creates an interface.
fn edits(script: &str) -> Vec<Edit> {
    let edit = |text: &str| {
        let words: Vec<_> = text.split(' ').collect();
        let (action, kind) = match words[0] {
            "set" => (Action::Update, ""),
            "delete" => (Action::Delete, ""),
            "convert" => (Action::Convert, ""),
            "ensure" => (Action::Ensure, "bridge"),
            kind => (Action::Create, kind),
        };
        let pairs = words[2..].iter().map(|pair| pair.split_once('=').unwrap());
        Edit {
            action,
            name: words[1].into(),
            kind: kind.into(),
            settings: pairs.map(|(key, value)| (key.into(), value.into())).collect(),
        }
    };
    script.split("; ").map(edit).collect()
}

fn edit(text: &str, script: &str) -> Result<Config, Error> {
    parse(text).edit(&edits(script), &host())
}
