//! The files of a VM's cloud-init drive.
//!
//! cloud-init repeats its first-boot steps, such as new SSH host keys, whenever the instance ID changes. That ID is the SHA-1 of
//! the user data and the network data, so their layout is that of Proxmox VE and must not change.
//!
//! | file | holds |
//! |---|---|
//! | `cloud_config.rs` | user data, and the network data of NoCloud |
//! | `config_drive.rs` | the network and meta data of OpenStack's config drive |
//! | `opennebula.rs` | `context.sh` |
//! | `pinned_dns.rs` | the DNS settings that keep the ID the same on all nodes |
//!
//! Sources: qm.conf(5); cloud-init's documentation of its data sources.

mod cloud_config;
mod config_drive;
mod opennebula;
pub mod pinned_dns;
#[cfg(test)]
mod tests;

use quorate_formats::{
    guest::{
        VmConfig,
        cloud_init::{self, PASSWORD, ipconfig::IpConfig},
        keys::KeyError,
        network::{self, Nic},
    },
    resolv_conf::Resolver,
    syntax::{property::boolean, text},
};
use quorate_types::Vmid;
use sha1::{Digest as _, Sha1};

/// The layout of the drive: `citype`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Layout {
    /// cloud-init's own.
    NoCloud,
    /// OpenStack's config drive, version 2.
    ConfigDrive,
    /// OpenNebula's context CD.
    OpenNebula,
}

impl Layout {
    /// The layout of a VM's drive.
    ///
    /// # Errors
    /// [`KeyError`] for an unknown `citype`.
    pub fn of(config: &VmConfig) -> Result<Self, KeyError> {
        match config.get("citype") {
            None if cloud_init::is_windows(config) => Ok(Self::ConfigDrive),
            None | Some("nocloud") => Ok(Self::NoCloud),
            Some("configdrive2") => Ok(Self::ConfigDrive),
            Some("opennebula") => Ok(Self::OpenNebula),
            Some(_) => Err(KeyError::new("citype", "expected nocloud, configdrive2 or opennebula")),
        }
    }

    /// The volume label by which the guest finds the drive.
    #[must_use]
    pub const fn label(self) -> &'static str {
        match self {
            Self::NoCloud => "cidata",
            Self::ConfigDrive => "config-2",
            Self::OpenNebula => "CONTEXT",
        }
    }
}

/// The contents of the snippets in `cicustom`. Each replaces a whole file.
#[derive(Debug, Clone, Default)]
pub struct Snippets {
    /// `user=`.
    pub user: Option<Vec<u8>>,
    /// `network=`.
    pub network: Option<Vec<u8>>,
    /// `meta=`.
    pub meta: Option<Vec<u8>>,
    /// `vendor=`.
    pub vendor: Option<Vec<u8>>,
}

/// The content of a drive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Data {
    /// Its layout.
    pub layout: Layout,
    /// The user data. OpenNebula has all settings here.
    pub user: Vec<u8>,
    /// The network data.
    pub network: Vec<u8>,
    /// The meta data.
    pub meta: Vec<u8>,
    /// The vendor data.
    pub vendor: Vec<u8>,
    /// The generated network data of a config drive for cloud-init, in its second form.
    network_json: Option<Vec<u8>>,
}

impl Data {
    /// Generates a VM's data. `host` provides the DNS settings that the VM does not have.
    ///
    /// # Errors
    /// [`KeyError`] for an invalid setting.
    pub fn new(vmid: Vmid, config: &VmConfig, host: &Resolver, snippets: Snippets) -> Result<Self, KeyError> {
        let (layout, instance) = (Layout::of(config)?, Instance::of(vmid, config, &host.for_guests())?);
        if layout == Layout::OpenNebula {
            let user = opennebula::context(&instance).into_bytes();
            let [network, meta, vendor] = [const { Vec::new() }; 3];
            return Ok(Self { layout, user, network, meta, vendor, network_json: None });
        }
        let is_nocloud = layout == Layout::NoCloud;
        let user = snippets.user.unwrap_or_else(|| cloud_config::user_data(&instance).into_bytes());
        let network_json = (!is_nocloud && !instance.is_windows && snippets.network.is_none())
            .then(|| config_drive::network_json(&instance).into_bytes());
        let network_data = if is_nocloud { cloud_config::network_data } else { config_drive::interfaces };
        let pinned = Instance::of(vmid, config, pinned_dns::read(config).as_ref().unwrap_or(host))?;
        let [network, hashed] = [&instance, &pinned]
            .map(|instance| snippets.network.clone().unwrap_or_else(|| network_data(instance).into_bytes()));
        let id =
            data_encoding::HEXLOWER.encode(&Sha1::new().chain_update(&user).chain_update(&hashed).finalize());
        let (meta, vendor) = if is_nocloud {
            (format!("instance-id: {id}\n"), "")
        } else {
            (config_drive::meta_data(&instance, &id), "{}\n")
        };
        let meta = snippets.meta.unwrap_or_else(|| meta.into_bytes());
        let vendor = snippets.vendor.unwrap_or_else(|| vendor.into());
        Ok(Self { layout, user, network, meta, vendor, network_json })
    }

    /// The files of the drive, as path and content.
    #[must_use]
    pub fn into_files(self) -> Vec<(&'static str, Vec<u8>)> {
        let paths: &[&'static str] = match self.layout {
            Layout::NoCloud => &["user-data", "network-config", "meta-data", "vendor-data"],
            Layout::ConfigDrive => &[
                "openstack/latest/user_data",
                "openstack/content/0000",
                "openstack/latest/meta_data.json",
                "openstack/latest/vendor_data.json",
            ],
            Layout::OpenNebula => &["context.sh"],
        };
        let files = paths.iter().copied().zip([self.user, self.network, self.meta, self.vendor]);
        files.chain(self.network_json.map(|json| ("openstack/latest/network_data.json", json))).collect()
    }
}

/// A VM's settings with their defaults applied. Addresses and domains are validated; the other strings are arbitrary text.
struct Instance<'a> {
    hostname: String,
    fqdn: String,
    user: Option<&'a str>,
    password: Option<&'a str>,
    ssh_keys: Vec<String>,
    upgrades: bool,
    is_windows: bool,
    /// The NICs that have an `ipconfigN`, with their keys sorted as text.
    interfaces: Vec<Interface>,
    dns: Resolver,
}

struct Interface {
    number: u32,
    /// In lower case.
    mac: String,
    addresses: IpConfig,
}

impl<'a> Instance<'a> {
    fn of(vmid: Vmid, config: &'a VmConfig, host: &Resolver) -> Result<Self, KeyError> {
        config.values().try_for_each(|(key, value)| cloud_init::check(key, value))?;
        let name = config.get("name").map_or_else(|| format!("VM{vmid}"), str::to_owned);
        let (hostname, fqdn) = match (name.split_once('.'), config.get("searchdomain")) {
            (Some((hostname, _)), _) => (hostname.to_owned(), name.clone()),
            // Of several domains, the further ones become aliases in the guest's /etc/hosts.
            (None, Some(domains)) => {
                (name.clone(), format!("{name}.{}", text::list(domains).collect::<Vec<_>>().join(" ")))
            }
            (None, None) => (name.clone(), name.clone()),
        };
        let list = |key: &str, default: &[String]| match config.get(key) {
            Some(value) => text::list(value).map(str::to_owned).collect(),
            None => default.to_vec(),
        };
        Ok(Self {
            hostname,
            fqdn,
            user: config.get("ciuser"),
            password: config.get(PASSWORD),
            ssh_keys: cloud_init::ssh_keys(config.get("sshkeys").unwrap_or_default()),
            upgrades: config.get("ciupgrade").and_then(boolean) != Some(false),
            is_windows: cloud_init::is_windows(config),
            interfaces: interfaces(config)?,
            dns: Resolver {
                nameservers: list("nameserver", &host.nameservers),
                search: list("searchdomain", &host.search),
            },
        })
    }
}

fn interfaces(config: &VmConfig) -> Result<Vec<Interface>, KeyError> {
    let mut found = Vec::new();
    for (key, value) in config.values() {
        let Some(number) = network::number_of(key) else { continue };
        let ipconfig = format!("ipconfig{number}");
        let Some(addresses) = config.get(&ipconfig) else { continue };
        let addresses = IpConfig::parse(addresses).map_err(|why| KeyError::new(&ipconfig, why))?;
        let mac = Nic::parse(number, value).map_err(|why| KeyError::new(key, why))?.mac;
        let reason =
            "cloud-init finds a NIC by its MAC address; set this key again with 'qm set' to generate one";
        let mac = mac.ok_or_else(|| KeyError::new(key, reason))?.to_ascii_lowercase();
        found.push(Interface { number, mac, addresses });
    }
    Ok(found)
}
