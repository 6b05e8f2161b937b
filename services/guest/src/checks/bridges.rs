//! The privileges for the NICs in an archive. The gateway checks those in a request by the same rule, but does not read archives.

use quorate_formats::{
    access::Privilege,
    guest::{VmConfig, network},
    syntax::property,
};
use quorate_proto::guest::v1::ConfigEntry;

use super::{access::Access, privileges};
use crate::{error::Error, guests::Guests};

/// The ACL path of the bridges.
const BRIDGES: &str = "/sdn/zones/localnetwork";

/// Checks that the current user may connect each archived NIC that the request does not replace.
pub(crate) async fn check_archived(
    guests: &Guests,
    access: Access,
    archived: &VmConfig,
    replaced: &[ConfigEntry],
) -> Result<(), Error> {
    if access == Access::Full {
        return Ok(());
    }
    let permissions = privileges::current(guests).await?;
    for (key, value) in archived.values() {
        if network::number_of(key).is_none() || replaced.iter().any(|entry| entry.key == key) {
            continue;
        }
        let missing = needs(value).into_iter().find(|(path, privilege)| !permissions.has(path, *privilege));
        if let Some((path, privilege)) = missing {
            let remedy = format!("set {key} in the request to replace it");
            return Err(privileges::missing(&format!("{key} in the archive"), &path, privilege, &remedy));
        }
    }
    Ok(())
}

/// The ACL paths and privileges that a NIC needs. Without a bridge it reaches what the node itself reaches.
fn needs(nic: &str) -> Vec<(String, Privilege)> {
    let Some(bridge) = property::find(nic, "bridge") else {
        return vec![("/".to_owned(), Privilege::SysAccessNetwork)];
    };
    let (tag, mut needs) = (property::find(nic, "tag"), Vec::new());
    if let Some(tag) = tag {
        let tag = tag.parse::<u16>().map_or_else(|_| tag.to_owned(), |tag| tag.to_string());
        needs.push((format!("{BRIDGES}/{bridge}/{tag}"), Privilege::SdnUse));
    }
    if tag.is_none() || property::find(nic, "trunks").is_some() {
        needs.push((format!("{BRIDGES}/{bridge}"), Privilege::SdnUse));
    }
    needs
}
