//! The node's DNS settings from which a VM's instance ID is computed, whichever node generates its drive.
//!
//! They are the option `dns=SERVERS/DOMAINS` of `meta`, with two `;` lists. The keys `nameserver` and `searchdomain` cannot hold
//! them: those would change the ID, and clients would take them for a change of their settings.

use quorate_formats::{
    guest::{VmConfig, cloud_init},
    resolv_conf::Resolver,
    syntax::{property, text},
};

const KEY: &str = "meta";
const OPTION: &str = "dns";

/// The settings that a VM has recorded.
#[must_use]
pub fn read(config: &VmConfig) -> Option<Resolver> {
    let (nameservers, search) = property::find(config.get(KEY)?, OPTION)?.split_once('/')?;
    let list = |items| text::list(items).map(str::to_owned).collect();
    Some(Resolver { nameservers: list(nameservers), search: list(search) })
}

/// Records the settings in a VM that has a cloud-init drive and no record. Returns whether it did.
pub fn record(config: &mut VmConfig, host: &Resolver) -> bool {
    let meta = config.get(KEY).unwrap_or_default();
    if cloud_init::lines(config).next().is_none() || property::find(meta, OPTION).is_some() {
        return false;
    }
    let comma = if meta.is_empty() { "" } else { "," };
    let meta = format!("{meta}{comma}{OPTION}={}/{}", host.nameservers.join(";"), host.search.join(";"));
    config.set(KEY, &meta);
    true
}
