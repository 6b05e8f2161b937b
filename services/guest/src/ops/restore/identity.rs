//! Decides whether a restored guest gets new MAC addresses and IDs.

use std::collections::BTreeSet;

use quorate_formats::{guest::VmConfig, syntax::property};

use super::Restorer;
use crate::error::Error;

/// The MAC addresses in a configuration, in lower case.
pub(crate) fn mac_addresses(config: &VmConfig) -> BTreeSet<String> {
    let is_mac = |value: &&str| value.len() == 17 && value.split(':').all(|pair| pair.len() == 2);
    let nics = config.values().filter(|(key, _)| key.starts_with("net"));
    let values = nics.flat_map(|(_, line)| property::parts(line)).map(|part| part.value);
    values.filter(is_mac).map(str::to_ascii_lowercase).collect()
}

/// A VM's SMBIOS UUID, in lower case.
pub(crate) fn uuid(config: &VmConfig) -> Option<String> {
    property::find(config.get("smbios1")?, "uuid").map(str::to_ascii_lowercase)
}

fn identifiers(config: &VmConfig) -> BTreeSet<String> {
    mac_addresses(config).into_iter().chain(uuid(config)).collect()
}

/// The identifiers that a restore adds to the cluster: a guest that is overwritten keeps its own, and `replaced` keys lose theirs.
fn added<'a>(
    archived: &VmConfig,
    old: Option<&VmConfig>,
    replaced: impl Iterator<Item = &'a str>,
) -> BTreeSet<String> {
    let mut archived = archived.clone();
    for key in replaced {
        archived.remove(key);
    }
    &identifiers(&archived) - &old.map(identifiers).unwrap_or_default()
}

/// Whether the request asks for new identifiers, or leaves that open and another guest has one of the archive's.
pub(super) async fn must_be_new(restorer: &Restorer<'_>, archived: &VmConfig) -> Result<bool, Error> {
    let Restorer { guests, task, request, vmid, .. } = *restorer;
    if request.unique || request.keep_identity {
        return Ok(request.unique);
    }
    let (mut old, mut others) = (None, BTreeSet::new());
    for file in guests.volumes.guest_files().await? {
        let Ok(config) = VmConfig::parse(&file.content) else { continue };
        if file.vmid == vmid {
            old = Some(config);
        } else {
            others.extend(identifiers(&config));
        }
    }
    let added = added(archived, old.as_ref(), request.entries.iter().map(|entry| entry.key.as_str()));
    let Some(taken) = added.intersection(&others).next() else { return Ok(false) };
    task.progress.log(format!(
        "another guest has {}, so this one gets new MAC addresses and IDs; --unique 0 keeps those of the archive",
        taken.escape_debug()
    ));
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_identifiers_that_the_vmid_does_not_have_yet_can_collide() {
        let parse = |text: &str| VmConfig::parse(text.as_bytes()).unwrap();
        let nic = "net0: virtio=BC:24:11:00:00:0A,bridge=vmbr0\n";
        let archived =
            parse(&format!("{nic}net1: name=eth1,hwaddr=BC:24:11:00:00:0B\nsmbios1: uuid=AB,serial=1\n"));
        let all = added(&archived, None, [].into_iter());
        assert_eq!(Vec::from_iter(all), ["ab", "bc:24:11:00:00:0a", "bc:24:11:00:00:0b"]);
        assert_eq!(Vec::from_iter(added(&archived, Some(&parse(nic)), ["net1"].into_iter())), ["ab"]);
    }
}
