//! `etc/quorate/node.toml`: the few facts that only this node needs.
//!
//! ```toml
//! name = "hp1"                       # default: the host name up to its first dot
//! address = "10.0.0.1"               # default: what the name resolves to
//! further_addresses = ["127.9.0.1"]  # default: none; only for nodes that share a loopback interface
//! gateway_port = 8006                # default: 8006
//! gateway_listen = ["0.0.0.0", "::"] # default: see `gateway_listen`
//! metrics_listen = "127.0.0.1:9100"  # default: no TCP port for metrics
//! mount = false                      # default: true, configd mounts the tree at etc/pve
//! password_join = false              # default: true, a node may join with this host's root password
//! guest_memory_mib = 245760          # default: the RAM minus a reserve for the host
//! watchdog = "none"                  # default: "auto" on a host, "none" in a container or below --root
//! update_command = "apt-get -y upgrade" # default: apt; see `UpdateConfig` for related keys
//! ```
//!
//! A missing file means all defaults. Every error is reported at once, with file, key and value.

use std::{
    fmt, io,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
};

use quorate_types::NodeName;

use crate::{
    node_update::UpdateConfig,
    paths::Root,
    scoped::{self, ScopedIp, Zone},
};

/// Port of the gateway unless `gateway_port` says otherwise: where Proxmox VE's clients look for it.
pub const GATEWAY_PORT: u16 = 8006;

/// What only this node needs to know, checked and complete.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeConfig {
    /// Name of this node; its entry in corosync.conf is found by it. Default: the host name up to its
    /// first dot.
    pub name: NodeName,
    /// Address of this node on link 0, if set. See [`NodeConfig::resolve_address`].
    pub address: Option<IpAddr>,
    /// The zone of a link-local `address`.
    pub zone: Option<Zone>,
    /// Addresses in other networks of a node that shares a loopback interface with others: no look at its interfaces would
    /// find them. See [`NodeConfig::own_addresses`].
    pub further_addresses: Vec<IpAddr>,
    /// TCP port of the gateway. Default: [`GATEWAY_PORT`].
    pub gateway_port: u16,
    /// Where the gateway listens besides `address` and the floating address. See [`crate::gateway_listen::effective`].
    pub gateway_listen: Option<Vec<IpAddr>>,
    /// Where gatewayd serves the metrics of all daemons over plain HTTP. Default: nowhere.
    pub metrics_listen: Option<SocketAddr>,
    /// Whether the ring's thread may run in real time, before all ordinary ones. Default: yes. Where several nodes share
    /// a machine their rings would take the processors from their own daemons.
    pub real_time: bool,
    /// Whether configd mounts the tree at `etc/pve`. Default: yes. Without the right to mount it goes on without.
    pub mount: bool,
    /// Whether the gateway issues a join token for the host's root password. Default: yes.
    pub password_join: bool,
    /// The memory that plans may assign to guests of this node, in MiB. Default: the RAM minus a reserve for the host.
    pub guest_memory_mib: Option<u32>,
    /// The watchdog that resets the node if its HA guests cannot be fenced otherwise. The default depends on whether the node
    /// has its kernel to itself.
    pub watchdog: Option<WatchdogChoice>,
    /// How a rolling update treats this node.
    pub update: UpdateConfig,
}

/// Whether and when a node arms a watchdog.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WatchdogChoice {
    /// It arms softdog once a guest needs a watchdog, and only the failover of such guests waits for it.
    Auto,
    /// It arms none.
    Off,
    /// It always arms this one, and the failover of every guest waits for it.
    Always(WatchdogDevice),
}

impl WatchdogChoice {
    fn parse(text: &str) -> Option<Self> {
        match text {
            "auto" => Some(Self::Auto),
            "none" => Some(Self::Off),
            _ => WatchdogDevice::parse(text).map(Self::Always),
        }
    }
}

/// How node.toml selects a watchdog.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WatchdogDevice {
    /// By its device file, whose number depends on the order in which the drivers were loaded.
    Path(PathBuf),
    /// By its `identity` in `/sys/class/watchdog`.
    Identity(String),
}

impl WatchdogDevice {
    /// The kernel's software watchdog.
    #[must_use]
    pub fn softdog() -> Self {
        Self::Identity("Software Watchdog".to_owned())
    }

    fn parse(text: &str) -> Option<Self> {
        match text.strip_prefix("identity:") {
            Some(identity) => (!identity.is_empty()).then(|| Self::Identity(identity.to_owned())),
            None if text == "softdog" => Some(Self::softdog()),
            None => text.starts_with('/').then(|| Self::Path(text.into())),
        }
    }
}

/// Why node.toml could not be used.
#[derive(Debug, thiserror::Error)]
pub enum NodeConfigError {
    /// The file exists but cannot be read.
    #[error("cannot read {}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// What the operating system said.
        source: io::Error,
    },
    /// The file is not TOML. The line is not quoted, because a command may contain a secret.
    #[error("{} is not valid TOML: line {line}: {cause}", path.display())]
    Syntax {
        /// The file.
        path: PathBuf,
        /// The line's number.
        line: usize,
        /// The parser's message.
        cause: String,
    },
    /// Unknown keys or invalid values; all are listed.
    #[error("{}", KeyErrors { path, errors })]
    Invalid {
        /// The file.
        path: PathBuf,
        /// One per wrong key, in the order of the keys' names.
        errors: Vec<KeyError>,
    },
    /// `name` is not set and the host has no name that could be used instead.
    #[error("the host name '{host_name}' is not a valid node name; set 'name' in {}", path.display())]
    HostName {
        /// The file that could set it.
        path: PathBuf,
        /// What the host is called.
        host_name: String,
        /// Why that does not do.
        source: quorate_types::NameError,
    },
}

/// A key of node.toml with what is wrong about it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyError {
    /// The key.
    pub key: String,
    /// Its value, as TOML; `...` if it may be a command.
    pub value: String,
    /// Why it was refused.
    pub reason: String,
}

struct KeyErrors<'a> {
    path: &'a Path,
    errors: &'a [KeyError],
}

impl fmt::Display for KeyErrors<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, KeyError { key, value, reason }) in self.errors.iter().enumerate() {
            let separator = if index == 0 { "" } else { "\n" };
            write!(f, "{separator}{}: {key} = {value}: {reason}", self.path.display())?;
        }
        Ok(())
    }
}

/// Why this node's own address is not known.
#[derive(Debug, thiserror::Error)]
pub enum AddressError {
    /// The name cannot be looked up.
    #[error("cannot look up the address of '{name}'; set 'address' in node.toml")]
    Lookup {
        /// The node's name.
        name: NodeName,
        /// What the resolver said.
        source: io::Error,
    },
    /// The name stands for loopback addresses only: no other node could reach this one.
    #[error("'{name}' resolves to loopback addresses only; set 'address' in node.toml or correct /etc/hosts")]
    OnlyLoopback {
        /// The node's name.
        name: NodeName,
    },
}

impl NodeConfig {
    /// Reads node.toml below `root`; a missing file means all defaults.
    ///
    /// # Errors
    /// [`NodeConfigError`], with all errors of the file at once.
    pub fn load(root: &Root) -> Result<Self, NodeConfigError> {
        let path = root.node_toml();
        let text = match std::fs::read_to_string(&path) {
            Ok(text) => text,
            Err(err) if err.kind() == io::ErrorKind::NotFound => String::new(),
            Err(source) => return Err(NodeConfigError::Read { path, source }),
        };
        Self::parse(&text, &path, host_name)
    }

    /// The configuration of a node with this name and defaults for the rest.
    #[must_use]
    pub fn named(name: NodeName) -> Self {
        Self {
            name,
            address: None,
            zone: None,
            further_addresses: Vec::new(),
            gateway_port: GATEWAY_PORT,
            gateway_listen: None,
            metrics_listen: None,
            real_time: true,
            mount: true,
            password_join: true,
            guest_memory_mib: None,
            watchdog: None,
            update: UpdateConfig::default(),
        }
    }

    /// The address of this node on link 0: `address` if it is set, else what the name resolves to,
    /// loopback addresses left out.
    ///
    /// # Errors
    /// [`AddressError`] if the name does not resolve to an address that other nodes could reach.
    pub async fn resolve_address(&self) -> Result<IpAddr, AddressError> {
        if let Some(address) = self.address {
            return Ok(address);
        }
        let found = tokio::net::lookup_host((self.name.as_str(), self.gateway_port))
            .await
            .map_err(|source| AddressError::Lookup { name: self.name.clone(), source })?;
        found
            .map(|address| address.ip())
            .find(|address| !address.is_loopback())
            .ok_or_else(|| AddressError::OnlyLoopback { name: self.name.clone() })
    }

    /// All addresses of this node: those of its interfaces that are up. Nodes that share a machine have a loopback interface
    /// in common; such a node has `address` and `further_addresses`.
    ///
    /// # Errors
    /// If the interfaces cannot be listed.
    pub fn own_addresses(&self) -> io::Result<Vec<IpAddr>> {
        if let Some(address) = self.address.filter(IpAddr::is_loopback) {
            return Ok([address].into_iter().chain(self.further_addresses.iter().copied()).collect());
        }
        let all = crate::interfaces::configured()?;
        Ok(all
            .into_iter()
            .filter(|configured| configured.is_up)
            .map(|configured| configured.address)
            .collect())
    }

    /// Whether an IP address or host name stands for one of [`NodeConfig::own_addresses`]. Blocks while a name is resolved.
    #[must_use]
    pub fn has_address(&self, address: &str) -> bool {
        let check = || -> io::Result<bool> {
            let own = self.own_addresses()?;
            if let Some(ip) = scoped::ip_of(address) {
                return Ok(own.contains(&ip));
            }
            let mut found = std::net::ToSocketAddrs::to_socket_addrs(&(address, 0))?;
            Ok(found.any(|found| own.contains(&found.ip())))
        };
        check().unwrap_or_else(|error| {
            tracing::warn!(address, %error, "cannot determine whether this node has the address");
            false
        })
    }

    fn parse(text: &str, path: &Path, host_name: impl FnOnce() -> String) -> Result<Self, NodeConfigError> {
        let table = text.parse::<toml::Table>().map_err(|err| {
            let before = text.get(..err.span().map_or(0, |span| span.start)).unwrap_or(text);
            let line = before.matches('\n').count() + 1;
            NodeConfigError::Syntax { path: path.to_owned(), line, cause: err.message().to_owned() }
        })?;
        let mut raw = RawConfig { table, errors: Vec::new() };
        let name = raw.take("name", |value| match value {
            toml::Value::String(name) => name.parse::<NodeName>().map_err(|err| err.to_string()),
            _ => Err("expected a string".to_owned()),
        });
        let address = raw.take("address", |value| match value {
            toml::Value::String(address) => address.parse::<ScopedIp>().map_err(|err| err.to_string()),
            _ => Err("expected an IP address in quotes".to_owned()),
        });
        let further_addresses = raw.take("further_addresses", |value| {
            let list = value.as_array().ok_or("expected a list of IP addresses in quotes")?;
            let address = |value: &toml::Value| value.as_str().and_then(|address| address.parse().ok());
            let all: Option<Vec<IpAddr>> = list.iter().map(address).collect();
            all.ok_or_else(|| "expected each element to be an IP address in quotes".to_owned())
        });
        let gateway_port = raw.take("gateway_port", |value| match value {
            toml::Value::Integer(port) => u16::try_from(*port)
                .ok()
                .filter(|port| *port != 0)
                .ok_or_else(|| "expected a port from 1 to 65535".to_owned()),
            _ => Err("expected a number".to_owned()),
        });
        let gateway_listen = raw.take("gateway_listen", crate::gateway_listen::parse);
        let metrics_listen = raw.take("metrics_listen", |value| match value {
            toml::Value::String(listen) => listen.parse().map_err(|_| "expected ADDRESS:PORT".to_owned()),
            _ => Err("expected ADDRESS:PORT in quotes".to_owned()),
        });
        let [real_time, mount, password_join] = ["real_time", "mount", "password_join"].map(|key| {
            let value =
                raw.take(key, |value| value.as_bool().ok_or_else(|| "expected true or false".to_owned()));
            value.unwrap_or(true)
        });
        let guest_memory_mib = raw.take("guest_memory_mib", |value| {
            let mib = value.as_integer().and_then(|mib| u32::try_from(mib).ok());
            mib.ok_or_else(|| "expected a whole number of MiB, without a unit".to_owned())
        });
        let watchdog = raw.take("watchdog", |value| {
            let expected =
                r#"expected "auto", "none", an absolute device path in quotes, "softdog" or "identity:NAME""#;
            value.as_str().and_then(WatchdogChoice::parse).ok_or_else(|| expected.to_owned())
        });
        let update = UpdateConfig::take(&mut raw);
        raw.finish(path)?;
        let name = match name {
            Some(name) => name,
            None => node_name_of(host_name(), path)?,
        };
        let gateway_port = gateway_port.unwrap_or(GATEWAY_PORT);
        let further_addresses = further_addresses.unwrap_or_default();
        Ok(Self {
            name,
            address: address.map(|address| address.ip),
            zone: address.and_then(|address| address.zone),
            further_addresses,
            gateway_port,
            gateway_listen,
            metrics_listen,
            real_time,
            mount,
            password_join,
            guest_memory_mib,
            watchdog,
            update,
        })
    }
}

/// The table as read, and what was found wrong so far.
pub(crate) struct RawConfig {
    table: toml::Table,
    errors: Vec<KeyError>,
}

impl RawConfig {
    pub(crate) fn take<T>(
        &mut self,
        key: &str,
        check: impl FnOnce(&toml::Value) -> Result<T, String>,
    ) -> Option<T> {
        let value = self.table.remove(key)?;
        let shown = (!key.ends_with("_command")).then(|| value.to_string());
        check(&value).map_err(|reason| self.refuse(key, shown, reason)).ok()
    }

    fn refuse(&mut self, key: &str, value: Option<String>, reason: String) {
        let value = value.unwrap_or_else(|| "...".to_owned());
        self.errors.push(KeyError { key: key.to_owned(), value, reason });
    }

    fn finish(mut self, path: &Path) -> Result<(), NodeConfigError> {
        for (key, _) in std::mem::take(&mut self.table) {
            let known = "unknown key; valid keys are name, address, further_addresses, gateway_port, metrics_listen, \
                         gateway_listen, real_time, mount, password_join, guest_memory_mib, watchdog, update_command, \
                         update_timeout, update_reboot, reboot_command, poweroff_command";
            // The key may be a misspelled `update_command`.
            self.refuse(&key, None, known.to_owned());
        }
        if self.errors.is_empty() {
            return Ok(());
        }
        self.errors.sort_by(|a, b| a.key.cmp(&b.key));
        Err(NodeConfigError::Invalid { path: path.to_owned(), errors: self.errors })
    }
}

fn host_name() -> String {
    nix::unistd::gethostname().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default()
}

fn node_name_of(host_name: String, path: &Path) -> Result<NodeName, NodeConfigError> {
    let short = host_name.split('.').next().unwrap_or_default();
    short.parse().map_err(|source| NodeConfigError::HostName {
        path: path.to_owned(),
        host_name: host_name.clone(),
        source,
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse(text: &str) -> Result<NodeConfig, NodeConfigError> {
        NodeConfig::parse(text, Path::new("node.toml"), || "hp7.example.org".to_owned())
    }

    #[test]
    fn an_empty_file_means_all_defaults() {
        let config = parse("").unwrap();

        assert_eq!(config, NodeConfig::named("hp7".parse().unwrap()));
    }

    #[test]
    fn every_key_is_read() {
        let config = parse(
            "name = 'hp1'\naddress = '10.0.0.1'\nfurther_addresses = ['10.1.0.1', '::1']\n\
             gateway_port = 9006\nmetrics_listen = '127.0.0.1:9100'\nreal_time = false\nmount = false\n",
        )
        .unwrap();

        assert_eq!(config.name.as_str(), "hp1");
        assert_eq!(config.address, Some("10.0.0.1".parse().unwrap()));
        assert_eq!(config.further_addresses, ["10.1.0.1", "::1"].map(|it| it.parse::<IpAddr>().unwrap()));
        assert_eq!(config.gateway_port, 9006);
        assert_eq!(config.metrics_listen, Some("127.0.0.1:9100".parse().unwrap()));
        assert!(!config.real_time && !config.mount);
    }

    #[test]
    fn all_errors_are_reported_at_once_with_file_key_and_value() {
        let wrong =
            "name = 'a b'\naddress = 'x'\ngateway_port = 70000\ncolour = 'red'\nfurther_addresses = ['x']\n";
        let err = parse(wrong).unwrap_err();

        let text = err.to_string();
        let lines: Vec<_> = text.lines().collect();
        assert_eq!(lines.len(), 5, "{text}");
        assert_eq!(lines[0], "node.toml: address = \"x\": invalid IP address");
        assert!(lines[1].starts_with("node.toml: colour = ...: unknown key"), "{text}");
        assert!(lines[2].ends_with(": expected each element to be an IP address in quotes"), "{text}");
        assert_eq!(lines[3], "node.toml: gateway_port = 70000: expected a port from 1 to 65535");
        assert!(lines[4].starts_with("node.toml: name = \"a b\": 'a b' may hold letters"), "{text}");
    }

    #[test]
    fn the_keys_of_rolling_updates_are_read_and_validated() {
        let text =
            "update_command = 'a b'\nupdate_timeout = 5\nupdate_reboot = 'never'\nreboot_command = 'c'\n";
        let expected = UpdateConfig {
            command: Some("a b".into()),
            timeout: std::time::Duration::from_secs(5),
            reboot: crate::node_update::UpdateReboot::Never,
            reboot_command: Some("c".into()),
            poweroff_command: None,
        };
        assert_eq!(parse(text).unwrap().update, expected);
        let wrong =
            "update_command = ' '\nupdate_timeout = 0\nupdate_reboot = true\nreboot_command = ['c']\n";
        assert_eq!(parse(wrong).unwrap_err().to_string().matches(": expected ").count(), 4);
    }

    #[test]
    fn a_syntax_error_says_where_it_is() {
        let err = parse("name = hp1\n").unwrap_err();

        assert!(crate::telemetry::chain(&err).contains("line 1"), "{}", crate::telemetry::chain(&err));
    }

    #[test]
    fn no_error_quotes_a_command() {
        for (line, expected) in [
            ("update_command = 'get secret", "line 2: "),
            ("update_command = get secret", "line 2: "),
            ("reboot_command = ['secret']", "reboot_command = ...: expected"),
            ("update_comand = 'secret'", "update_comand = ...: unknown key"),
            ("[update]\ncommand = 'get secret'", "update = ...: unknown key"),
        ] {
            let text = crate::telemetry::chain(&parse(&format!("name = 'hp1'\n{line}\n")).unwrap_err());
            assert!(text.contains(expected) && !text.contains("secret"), "{text}");
        }
    }

    #[test]
    fn a_host_name_that_is_no_node_name_asks_for_the_key() {
        let err = NodeConfig::parse("", Path::new("node.toml"), || "my_host".to_owned()).unwrap_err();

        assert_eq!(
            err.to_string(),
            "the host name 'my_host' is not a valid node name; set 'name' in node.toml"
        );
    }

    #[test]
    fn a_missing_file_is_no_error() {
        let dir = tempfile::tempdir().unwrap();

        let read = NodeConfig::load(&Root::new(dir.path()));

        assert!(!matches!(read, Err(NodeConfigError::Read { .. } | NodeConfigError::Invalid { .. })));
    }

    #[test]
    fn a_node_has_the_addresses_of_its_interfaces_unless_it_shares_them() {
        let mut config = NodeConfig::named("hp1".parse().unwrap());
        assert!(config.own_addresses().unwrap().contains(&"127.0.0.1".parse().unwrap()));

        config.address = Some("127.0.0.5".parse().unwrap());
        config.further_addresses = vec!["127.1.0.5".parse().unwrap()];
        assert_eq!(
            config.own_addresses().unwrap(),
            ["127.0.0.5", "127.1.0.5"].map(|it| it.parse::<IpAddr>().unwrap())
        );
    }

    #[tokio::test]
    async fn a_set_address_is_not_looked_up() {
        let mut config = NodeConfig::named("no-such-host-anywhere".parse().unwrap());
        config.address = Some("127.0.0.5".parse().unwrap());

        assert_eq!(config.resolve_address().await.unwrap(), "127.0.0.5".parse::<IpAddr>().unwrap());
    }

    proptest! {
        #[test]
        fn arbitrary_text_never_panics(text in ".{0,200}") {
            let _ = parse(&text);
        }
    }

    #[test]
    fn a_watchdog_is_a_path_or_an_identity() {
        let of = |value: &str| parse(&format!("watchdog = '{value}'")).map(|config| config.watchdog.unwrap());
        assert_eq!(
            of("/dev/watchdog").unwrap(),
            WatchdogChoice::Always(WatchdogDevice::Path("/dev/watchdog".into()))
        );
        assert_eq!([of("auto").unwrap(), of("none").unwrap()], [WatchdogChoice::Auto, WatchdogChoice::Off]);
        assert_eq!(
            of("softdog").unwrap(),
            WatchdogChoice::Always(WatchdogDevice::Identity("Software Watchdog".into()))
        );
        assert_eq!(
            of("identity:iTCO_wdt").unwrap(),
            WatchdogChoice::Always(WatchdogDevice::Identity("iTCO_wdt".into()))
        );
        for invalid in ["", "identity:", "watchdog0"] {
            assert!(of(invalid).is_err(), "{invalid}");
        }
    }
}
