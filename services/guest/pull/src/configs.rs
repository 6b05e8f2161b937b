//! The configurations that a pulled guest has here: before its arrival, after it, and after an undo.

use quorate_formats::{
    guest::{
        VmConfig, VolumeId,
        config::DESCRIPTION,
        container::Mount,
        keys::KeyError,
        references::{self, Reference, Section},
    },
    syntax::property::{Properties, print_size},
};
use quorate_types::GuestKind;

use crate::{Error, LOCK, Result, record::Record, source::Guest};

/// The locked configuration that holds the copies. Even without its lock, it has no attached disk and no NIC.
pub(crate) fn placeholder(record: &Record, guest: &Guest) -> VmConfig {
    let mut config = VmConfig::default();
    let name = if guest.kind == GuestKind::Vm { "name" } else { "hostname" };
    guest.config.get(name).into_iter().for_each(|value| config.set(name, value));
    let mut lines = VmConfig::default();
    record.volumes.blank.iter().for_each(|(key, line)| lines.set(key, line));
    let blank = references::active(&lines).into_iter().map(|reference| reference.text);
    for (number, volume) in
        record.volumes.copies.values().map(|copy| copy.volume.clone()).chain(blank).enumerate()
    {
        config.set(&format!("unused{number}"), &volume);
    }
    let note = format!("An incomplete copy from {} (pull {}).", record.address, record.id);
    config.set(DESCRIPTION, &note);
    config.set("lock", LOCK);
    config
}

/// The guest's configuration with the volumes of the record. Fails if its disks are no longer those that were copied.
pub(crate) fn arriving(record: &Record, guest: &Guest) -> Result<VmConfig> {
    let (mut config, copies) = (guest.config.clone(), &record.volumes.copies);
    let changed = || {
        Error::blocked(
            "its disks were added, moved or resized since the copy began; begin again after '--undo'",
        )
    };
    if guest.disks.len() != copies.len() {
        return Err(changed());
    }
    for disk in &guest.disks {
        let copy =
            copies.get(&disk.key).filter(|copy| (&copy.location, copy.bytes) == (&disk.location, disk.bytes));
        let (copy, line) = copy.zip(guest.config.get(&disk.key)).ok_or_else(changed)?;
        let first = if Mount::is_key(&disk.key) { "volume" } else { "file" };
        let options = Properties::parse(line, Some(first));
        let mut options = options.map_err(|why| KeyError::new(&disk.key, why))?;
        // These described the original.
        for key in ["file", "volume", "format", "shared"] {
            options.take(key);
        }
        options.set("size", &print_size(copy.volume_bytes));
        config.set(&disk.key, &options.print_after(&copy.volume));
    }
    record.volumes.blank.iter().for_each(|(key, line)| config.set(key, line));
    Ok(config)
}

/// The volumes of an arrived configuration that the original uses, too. A cloud-init drive may be one of them.
pub(crate) fn borrowed(record: &Record, arrived: &VmConfig) -> Vec<VolumeId> {
    let is_own =
        |key: &String| record.volumes.copies.contains_key(key) || record.volumes.blank.contains_key(key);
    let others = references::active(arrived).into_iter().filter(|reference| !is_own(&reference.key));
    others.filter_map(|reference| reference.volume().map(VolumeId::without_base)).collect()
}

/// Locks the guest for good, and takes the `borrowed` volumes from it, so that its destruction spares them.
pub(crate) fn withdraw(config: &mut VmConfig, borrowed: &[VolumeId]) -> Result<()> {
    if let Some(lock) = config.lock() {
        return Err(Error::blocked(format!("it is locked ({lock}); retry when that operation has ended")));
    }
    let all = references::all(config);
    for volume in borrowed {
        let names = |one: &&Reference| one.volume().is_some_and(|named| named.without_base() == *volume);
        let lines = Vec::from_iter(all.iter().filter(names));
        if !volume.is_cloudinit() && lines.is_empty() {
            return Err(Error::blocked(format!(
                "the original needs {volume}, which this guest no longer has"
            )));
        }
        for line in lines {
            if line.section != Section::Current {
                let label = line.label();
                return Err(Error::blocked(format!(
                    "the original needs {volume}, which {label} uses; delete that snapshot or revert that change"
                )));
            }
            config.remove(&line.key);
        }
    }
    config.remove("onboot");
    config.set("lock", LOCK);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_undo_takes_the_shared_disks_away_unless_one_is_gone_or_in_a_snapshot() {
        let (own, shared) = ("scsi0: local:100/vm-100-disk-0.raw\n", "scsi1: nas:100/vm-100-disk-0.qcow2\n");
        let withdrawn = |text: String| {
            let mut config = VmConfig::parse(text.as_bytes()).unwrap();
            withdraw(&mut config, &["nas:100/vm-100-disk-0.qcow2".parse().unwrap()])
                .map(|()| config.to_string())
        };
        assert_eq!(withdrawn(format!("onboot: 1\n{own}{shared}")).unwrap(), format!("lock: pull\n{own}"));
        for text in
            [own.to_owned(), format!("{shared}\n[before]\n{shared}"), format!("lock: backup\n{shared}")]
        {
            withdrawn(text).unwrap_err();
        }
    }
}
