//! Detects a container's distribution and its network service. Source: os-release(5).

use quorate_formats::guest::VmConfig;

use super::RootFs;

/// The values of `ID` or `ID_LIKE`, by `ostype`.
const OSTYPES: [(&str, &[&str]); 10] = [
    ("alpine", &["alpine"]),
    ("archlinux", &["arch"]),
    ("centos", &["centos", "rhel", "rocky", "almalinux"]),
    ("debian", &["debian"]),
    ("devuan", &["devuan"]),
    ("fedora", &["fedora"]),
    ("gentoo", &["gentoo"]),
    ("nixos", &["nixos"]),
    ("opensuse", &["opensuse", "suse"]),
    ("ubuntu", &["ubuntu"]),
];

/// The service that sets a container's addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NetworkService {
    Ifupdown,
    Networkd,
    /// The network scripts of Red Hat, or NetworkManager reading their files.
    Ifcfg,
    NetworkManager,
    /// The service of SUSE.
    Wicked,
}

/// A container's distribution.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Distribution {
    /// The value for the `ostype` key; empty if the distribution is unknown.
    pub ostype: &'static str,
    /// The first two numbers of its version; `None` for a rolling release.
    pub(super) version: Option<(u32, u32)>,
    /// `None` if no known service is installed.
    pub(super) network: Option<NetworkService>,
}

impl Distribution {
    /// Reads os-release. The distribution's usual network service is chosen if it is installed, and otherwise another that is.
    #[must_use]
    pub fn detect(root: &dyn RootFs) -> Self {
        use NetworkService::{Ifcfg, Ifupdown, NetworkManager, Networkd, Wicked};
        let read = |path: &str| root.read(path).ok().flatten();
        let release = read("/etc/os-release").or_else(|| read("/usr/lib/os-release")).unwrap_or_default();
        let value = |key: &str| {
            let found = release.lines().find_map(|line| line.strip_prefix(key));
            found.unwrap_or_default().trim().trim_matches(['"', '\''])
        };
        let mut ids = value("ID=").split(' ').chain(value("ID_LIKE=").split(' '));
        let known = ids.find_map(|id| OSTYPES.iter().find(|(_, ids)| ids.contains(&id)));
        let ostype = known.map_or("", |(ostype, _)| ostype);
        let mut numbers = value("VERSION_ID=").split('.').map_while(|number| number.parse::<u32>().ok());
        let version = numbers.next().map(|major| (major, numbers.next().unwrap_or(0)));
        let is_before = |first| version.is_some_and(|version| version < first);
        let candidates: &[NetworkService] = match ostype {
            "alpine" | "debian" | "devuan" => &[Ifupdown, Networkd, NetworkManager],
            "ubuntu" if is_before((17, 10)) => &[Ifupdown],
            "centos" if is_before((10, 0)) => &[Ifcfg, NetworkManager, Networkd],
            "centos" => &[NetworkManager, Networkd],
            // Its `ifup` belongs to wicked.
            "opensuse" => &[Networkd, NetworkManager, Wicked],
            _ => &[Networkd, NetworkManager, Ifupdown],
        };
        let has = |path: &str| root.exists(path) || root.exists(&format!("/usr{path}"));
        let is_installed = |service: &NetworkService| match service {
            Ifupdown => has("/sbin/ifup"),
            Networkd => has("/lib/systemd/systemd-networkd"),
            Ifcfg => {
                root.exists("/etc/sysconfig/network-scripts")
                    && (has("/sbin/ifup") || has("/sbin/NetworkManager"))
            }
            NetworkManager => has("/sbin/NetworkManager"),
            Wicked => has("/sbin/wicked"),
        };
        Self { ostype, version, network: candidates.iter().copied().find(is_installed) }
    }

    /// Whether files may be written into the container. NixOS generates its own.
    #[must_use]
    pub fn is_managed(&self, config: &VmConfig) -> bool {
        config.get("ostype") != Some("unmanaged") && self.ostype != "nixos"
    }
}

/// Whether systemd's service manager is installed. Other packages create its directories without it.
#[must_use]
pub fn has_systemd(root: &dyn RootFs) -> bool {
    root.exists("/usr/lib/systemd/systemd") || root.exists("/lib/systemd/systemd")
}
