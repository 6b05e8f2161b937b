//! The files that are written into a container: its name, DNS and network at each start, and its credentials at creation.
//!
//! All access goes through [`RootFs`], whose implementation keeps it inside the container. A file `.pve-ignore.NAME` protects its
//! neighbor `NAME`. Source: pct(1), "Guest Operating System Configuration".
//!
//! | file | contents |
//! |---|---|
//! | `distribution.rs` | the distribution, and the network service that it uses |
//! | `names.rs` | host name, hosts, DNS and time zone |
//! | `ifupdown.rs`, `network.rs` | the files of each network service |
//! | `first_boot.rs` | password, SSH keys and machine ID; adjustments of a template |

mod distribution;
mod first_boot;
mod ifupdown;
mod names;
mod network;
#[cfg(test)]
mod tests;

use quorate_formats::{
    guest::{
        VmConfig,
        container::{Addressing, Interface, keys},
    },
    resolv_conf::Resolver,
};
use quorate_types::Vmid;

pub use self::{
    distribution::{Distribution, has_systemd},
    first_boot::{Credentials, at_creation, check_public_keys, renew_identity},
};

const BEGIN: &str = "# --- BEGIN PVE ---";
const END: &str = "# --- END PVE ---";

/// A container's root file system. Paths are absolute, and symbolic links are resolved as the container would resolve them. An
/// error is a message that names the path.
pub trait RootFs {
    /// Whether a path exists.
    fn exists(&self, path: &str) -> bool;
    /// The content of a regular file; `None` if there is none.
    ///
    /// # Errors
    /// The file is of another type, too large or unreadable.
    fn read(&self, path: &str) -> Result<Option<String>, String>;
    /// Atomically replaces a file or a link, and creates its parents. An existing file keeps its owner and its mode.
    ///
    /// # Errors
    /// The file cannot be written.
    fn write(&mut self, path: &str, text: &str, mode: u32) -> Result<(), String>;
    /// Atomically replaces a file or a link with a symbolic link, and creates its parents.
    ///
    /// # Errors
    /// The link cannot be created.
    fn symlink(&mut self, path: &str, target: &str) -> Result<(), String>;
    /// Creates a directory and its parents, unless they exist.
    ///
    /// # Errors
    /// A directory cannot be created.
    fn create_dir(&mut self, path: &str, mode: u32) -> Result<(), String>;
    /// Removes a file or a link, if it exists.
    ///
    /// # Errors
    /// It cannot be removed.
    fn remove(&mut self, path: &str) -> Result<(), String>;
}

/// The node's own settings, which are the defaults of a container.
#[derive(Debug, Clone, Default)]
pub struct NodeDefaults {
    /// Its DNS settings.
    pub resolver: Resolver,
    /// Its time zone.
    pub time_zone: Option<String>,
}

/// The result of [`at_start`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Outcome {
    /// The container sets its addresses itself.
    pub has_network_files: bool,
    /// Each setting that could not be applied, with the cause.
    pub problems: Vec<String>,
}

/// A container's host name.
#[must_use]
pub fn hostname(vmid: Vmid, config: &VmConfig) -> String {
    let name = config.get("hostname").filter(|name| keys::is_dns_name(name));
    name.map_or_else(|| format!("CT{vmid}"), str::to_owned)
}

/// Writes the files that follow from the config. A failed step does not prevent the others: a full disk must not keep a
/// container from starting.
pub fn at_start(root: &mut dyn RootFs, vmid: Vmid, config: &VmConfig, node: &NodeDefaults) -> Outcome {
    let distribution = Distribution::detect(root);
    if !distribution.is_managed(config) {
        return Outcome::default();
    }
    let mut files = Files(root);
    let (name, nics) = (hostname(vmid, config), Interface::all(config).unwrap_or_default());
    let dns = names::Dns::of(config, node);
    let (own, of_host): (Vec<Interface>, Vec<Interface>) = nics
        .iter()
        .filter(|nic| nic.addressing() != [None, None])
        .cloned()
        .partition(|nic| distribution.network.is_some() && !nic.flag("host-managed"));
    let steps = [
        ("hostname", names::write_hostname(&mut files, &distribution, &name)),
        ("hostname", names::write_hosts(&mut files, &name, &dns, &nics)),
        ("nameserver", names::write_resolv_conf(&mut files, &dns)),
        ("timezone", names::write_time_zone(&mut files, config, node)),
        ("network", network::write(&mut files, &distribution, &own, &dns)),
        ("tty", write_inittab(&mut files, &distribution, config.number("tty", 2).min(6))),
    ];
    let mut problems: Vec<String> =
        steps.into_iter().filter_map(|(key, result)| Some(format!("{key}: {}", result.err()?))).collect();
    for nic in of_host.iter().filter(|nic| nic.addressing().contains(&Some(Addressing::Dhcp))) {
        problems.push(format!(
            "net{}: no DHCP client was configured; the container must run one itself",
            nic.number
        ));
    }
    Outcome { has_network_files: distribution.network.is_some(), problems }
}

/// Runs one getty on each terminal. systemd needs no file for that: its environment names the terminals.
fn write_inittab(files: &mut Files<'_>, distribution: &Distribution, terminals: u64) -> Result<(), String> {
    const PATH: &str = "/etc/inittab";
    let old = files.read(PATH)?;
    let is_terminal =
        |word: &str| word.strip_prefix("tty").is_some_and(|number| number.parse::<u8>().is_ok());
    let is_getty =
        |line: &&str| !line.starts_with('#') && line.contains("getty") && line.split(' ').any(is_terminal);
    if old.is_empty() || !matches!(distribution.ostype, "alpine" | "debian" | "devuan") {
        return Ok(());
    }
    let getty = |number| match distribution.ostype {
        "alpine" => format!("tty{number}::respawn:/sbin/getty 38400 tty{number}"),
        _ => format!("{number}:2345:respawn:/sbin/getty --noclear 38400 tty{number}"),
    };
    let kept = old.lines().filter(|line| !is_getty(line)).map(str::to_owned);
    files.write(PATH, &joined(kept.chain((1..=terminals).map(getty))), 0o644)
}

/// A [`RootFs`] that respects `.pve-ignore` files, and does not rewrite an unchanged file.
struct Files<'a>(&'a mut dyn RootFs);

impl Files<'_> {
    fn is_protected(&self, path: &str) -> bool {
        path.rsplit_once('/')
            .is_some_and(|(parent, name)| self.0.exists(&format!("{parent}/.pve-ignore.{name}")))
    }

    fn exists(&self, path: &str) -> bool {
        self.0.exists(path)
    }

    /// The content of a file; empty if it is missing or protected.
    fn read(&self, path: &str) -> Result<String, String> {
        if self.is_protected(path) { Ok(String::new()) } else { Ok(self.0.read(path)?.unwrap_or_default()) }
    }

    fn write(&mut self, path: &str, text: &str, mode: u32) -> Result<(), String> {
        if self.is_protected(path) || self.0.read(path).is_ok_and(|old| old.as_deref() == Some(text)) {
            return Ok(());
        }
        self.0.write(path, text, mode)
    }

    fn symlink(&mut self, path: &str, target: &str) -> Result<(), String> {
        if self.is_protected(path) { Ok(()) } else { self.0.symlink(path, target) }
    }

    fn remove(&mut self, path: &str) -> Result<(), String> {
        if self.is_protected(path) { Ok(()) } else { self.0.remove(path) }
    }
}

fn joined(lines: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    lines.into_iter().fold(String::new(), |text, line| text + line.as_ref() + "\n")
}

/// The lines before and after the marked block; `None` if there is no complete block.
fn around_block(text: &str) -> Option<(Vec<&str>, Vec<&str>)> {
    let lines: Vec<&str> = text.lines().collect();
    let end = lines.iter().rposition(|line| line.trim_end() == END)?;
    let begin = lines[..end].iter().rposition(|line| line.trim_end() == BEGIN)?;
    Some((lines[..begin].to_vec(), lines[end + 1..].to_vec()))
}

/// Replaces the marked block, or appends one.
fn with_block(text: &str, block: &[String]) -> String {
    let (before, after) = around_block(text).unwrap_or_else(|| (text.lines().collect(), Vec::new()));
    joined(
        before.into_iter().chain([BEGIN]).chain(block.iter().map(String::as_str)).chain([END]).chain(after),
    )
}
