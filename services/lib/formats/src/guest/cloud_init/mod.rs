//! The cloud-init keys of a VM and its cloud-init drive. Source: qm.conf(5).
//!
//! | module | contents |
//! |---|---|
//! | [`ipconfig`] | `ipconfigN`: the addresses of a NIC |
//! | [`pending`] | `[special:cloudinit]`: the changes that the drive does not have yet |

pub mod ipconfig;
pub mod pending;
#[cfg(test)]
mod tests;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use quorate_types::Vmid;

use self::ipconfig::IpConfig;
use crate::{
    guest::{
        VmConfig, VolumeId,
        drive::{Bus, Drive, Slot},
        keys::KeyError,
        volume::{self, is_storage_name},
    },
    resolv_conf,
    settings::{Finding, Support, excerpt},
    syntax::{
        property::{self, Part, Properties},
        text::{self, percent_decode},
    },
};

/// The key of the password.
pub const PASSWORD: &str = "cipassword";
/// What is shown in place of the password.
pub const MASK: &str = "**********";
/// The size of the volume.
pub const VOLUME_BYTES: u64 = 4 << 20;

/// The keys other than `ipconfigN`.
const KEYS: [&str; 8] =
    ["cicustom", PASSWORD, "citype", "ciupgrade", "ciuser", "nameserver", "searchdomain", "sshkeys"];

/// Whether a key only affects the cloud-init data.
#[must_use]
pub fn is_key(key: &str) -> bool {
    KEYS.contains(&key) || ipconfig::number_of(key).is_some()
}

/// Whether the VM runs Windows, whose Cloudbase-Init needs the password in clear text.
#[must_use]
pub fn is_windows(config: &VmConfig) -> bool {
    config.get("ostype").is_some_and(|ostype| ostype.starts_with('w'))
}

/// Whether a volume ID names a cloud-init volume on any type of storage, such as `local-lvm:vm-100-cloudinit`.
#[must_use]
pub fn is_volume(text: &str) -> bool {
    let Some((_, name)) = text.split_once(':').filter(|(storage, _)| is_storage_name(storage)) else {
        return false;
    };
    let file = name.rsplit('/').next().unwrap_or_default();
    let stem = file.split('.').next().unwrap_or_default();
    let vmid = stem.strip_prefix("vm-").and_then(|rest| rest.strip_suffix("-cloudinit"));
    !name.starts_with("iso/") && vmid.is_some_and(|vmid| vmid.parse::<Vmid>().is_ok())
}

fn file_of(part: Part<'_>) -> Option<&str> {
    matches!(part.key, None | Some("file" | "volume")).then_some(part.value)
}

/// The storage of a drive's line that requests a new cloud-init volume: `STORAGE:cloudinit`.
#[must_use]
pub fn requested_storage(value: &str) -> Option<&str> {
    property::parts(value).find_map(|part| file_of(part)?.strip_suffix(":cloudinit"))
}

/// The storage of a drive's line that has a cloud-init volume.
#[must_use]
pub fn storage_of(value: &str) -> Option<&str> {
    property::parts(value).filter_map(file_of).find(|file| is_volume(file)).and_then(volume::storage_of)
}

/// A drive with the options of `value`, and the VM's cloud-init volume on `storage` in place of its volume.
///
/// # Errors
/// [`KeyError`].
pub fn new_drive(slot: Slot, value: &str, storage: &str, vmid: Vmid) -> Result<Drive, KeyError> {
    let key = slot.to_string();
    let mut options = Properties::parse(value, Some("file")).map_err(|why| KeyError::new(&key, why))?;
    if slot.bus == Bus::Virtio || options.get("media").is_some_and(|media| media != "cdrom") {
        return Err(KeyError::new(&key, "a cloud-init drive is a CD-ROM; use ideN, sataN or scsiN"));
    }
    if !is_storage_name(storage) {
        return Err(KeyError::new(&key, format!("invalid storage name '{}'", excerpt(storage))));
    }
    if options.get("import-from").is_some() || options.get("file").and(options.get("volume")).is_some() {
        return Err(KeyError::new(&key, "a cloud-init drive cannot have a second source"));
    }
    let format = options.take("format").unwrap_or_else(|| "qcow2".to_owned());
    for replaced in ["file", "volume", "size"] {
        options.take(replaced);
    }
    options.set("media", "cdrom");
    let line = options.print_after(format!("{storage}:{vmid}/vm-{vmid}-cloudinit.{format}"));
    Drive::parse(slot, &line).map_err(|why| KeyError::new(&key, why))
}

/// Validates a line that has a [`requested_storage`].
pub(crate) fn check_request(slot: Slot, value: &str, storage: &str) -> Result<(), String> {
    let any = Vmid::try_from(Vmid::MIN).expect("the lowest VMID is valid");
    new_drive(slot, value, storage, any).map(drop).map_err(|why| why.reason)
}

/// The lines with a cloud-init volume, as slot and value.
pub fn lines(config: &VmConfig) -> impl Iterator<Item = (Slot, &str)> {
    config.values().filter_map(|(key, value)| storage_of(value).and(Slot::of(key)).map(|slot| (slot, value)))
}

/// The VM's cloud-init drive. Another VM's volume does not count: it is an ordinary CD, and is never written.
#[must_use]
pub fn drive(config: &VmConfig, vmid: Vmid) -> Option<(Slot, VolumeId)> {
    lines(config).find_map(|(slot, value)| {
        let drive = Drive::parse(slot, value).ok().filter(|drive| drive.is_cdrom)?;
        Some((slot, drive.volume().filter(|volume| volume.owner() == Some(vmid))?.clone()))
    })
}

/// Rejects a configuration whose next start would have two cloud-init drives.
///
/// # Errors
/// [`KeyError`].
pub fn check_single_drive(config: &VmConfig) -> Result<(), KeyError> {
    let mut next = config.clone();
    next.apply_pending();
    match lines(&next).map(|(slot, _)| slot).collect::<Vec<_>>()[..] {
        [first, second, ..] => Err(KeyError::new(
            &second.to_string(),
            format!("a VM has one cloud-init drive, and {first} is one too; delete one of them"),
        )),
        _ => Ok(()),
    }
}

/// The value of `sshkeys` for the content of an `authorized_keys` file.
#[must_use]
pub fn encode_ssh_keys(file: &str) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
    utf8_percent_encode(file, ESCAPED).to_string()
}

/// The keys in a value of `sshkeys`, without blank lines and comments.
#[must_use]
pub fn ssh_keys(value: &str) -> Vec<String> {
    let file = percent_decode(value);
    let keys = file.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    keys.map(str::to_owned).collect()
}

/// Whether a line has a key type followed by a key. Source: sshd(8).
fn is_public_key(line: &str) -> bool {
    let words: Vec<&str> = line.split_whitespace().collect();
    let is_type = |word: &str| ["ssh-", "ecdsa-", "sk-"].iter().any(|family| word.starts_with(family));
    let is_blob = |word: &str| {
        word.starts_with("AAAA")
            && word.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+/=".contains(&byte))
    };
    words.windows(2).any(|pair| is_type(pair[0]) && is_blob(pair[1]))
}

/// Validates what the support table cannot express. No error quotes a password or a key.
///
/// # Errors
/// [`KeyError`].
pub fn check(key: &str, value: &str) -> Result<(), KeyError> {
    let first_invalid = |is_valid: fn(&str) -> bool, expected: &str| {
        let item = text::list(value).find(|item| !is_valid(item))?;
        Some(format!("invalid value '{}'; expected {expected}", excerpt(item)))
    };
    let reason = match key {
        "nameserver" => first_invalid(resolv_conf::is_nameserver, "IP addresses"),
        "searchdomain" => first_invalid(resolv_conf::is_domain, "domain names"),
        PASSWORD if value == MASK => {
            Some("this is the mask that 'qm config' shows, not a password".to_owned())
        }
        "sshkeys" => ssh_keys(value).iter().position(|line| !is_public_key(line)).map(|index| {
            format!(
                "entry {} is not an OpenSSH public key; expected one key a line, as in id_ed25519.pub",
                index + 1
            )
        }),
        _ if ipconfig::number_of(key).is_some() => IpConfig::parse(value).err(),
        _ => None,
    };
    reason.map_or(Ok(()), |reason| Err(KeyError::new(key, reason)))
}

/// Why the layout, a snippet or the guest's operating system leaves a key without effect.
fn overridden(config: &VmConfig, key: &str) -> Option<&'static str> {
    let citype = config.get("citype");
    if citype == Some("opennebula") {
        return matches!(key, "cicustom" | "ciupgrade").then_some("ignored with 'citype: opennebula'");
    }
    let has_snippet = |file| property::find(config.get("cicustom").unwrap_or_default(), file).is_some();
    // On a config drive, Windows also gets its password and keys in the meta data.
    let is_in_meta = is_windows(config) && citype != Some("nocloud") && matches!(key, PASSWORD | "sshkeys");
    let is_network = key == "nameserver" || ipconfig::number_of(key).is_some();
    match key {
        PASSWORD | "ciupgrade" | "ciuser" | "sshkeys" if has_snippet("user") && !is_in_meta => {
            Some("ignored: the 'user' snippet of cicustom replaces it; a 'vendor' snippet would add to it")
        }
        PASSWORD if is_windows(config) && config.get(key).is_some_and(|value| value.starts_with("$6$")) => {
            Some("Windows takes this hash for the password itself; set the password again")
        }
        _ if is_network && has_snippet("network") => {
            Some("ignored: the 'network' snippet of cicustom replaces it")
        }
        _ => None,
    }
}

/// Warnings about cloud-init keys that the VM's other settings leave without effect.
pub(super) fn without_effect(config: &VmConfig) -> Vec<Finding> {
    let warn = |key: &str, reason: String| Finding::new(key, Support::Ignored, reason);
    let keys: Vec<&str> = config.values().map(|(key, _)| key).filter(|key| is_key(key)).collect();
    if lines(config).next().is_none() {
        let reason = "cloud-init settings are ignored without a drive such as 'ide2: STORAGE:cloudinit'";
        return keys.first().map(|key| warn(key, reason.to_owned())).into_iter().collect();
    }
    let found = keys.into_iter().filter_map(|key| match ipconfig::number_of(key) {
        Some(number) if config.get(&format!("net{number}")).is_none() => {
            Some(warn(key, format!("ignored: it needs net{number}")))
        }
        _ => overridden(config, key).map(|reason| warn(key, reason.to_owned())),
    });
    // OVMF leaves the channels of the i440FX's IDE controller disabled, so Linux's ata_piix skips them.
    let is_q35 = config.get("machine").is_some_and(|machine| machine.contains("q35"));
    let hides_ide = config.get("bios") == Some("ovmf") && !is_q35 && !is_windows(config);
    let hidden = lines(config).filter(|(slot, _)| hides_ide && slot.bus == Bus::Ide).map(|(slot, _)| {
        let reason = "Linux does not see an IDE drive under 'bios: ovmf' on i440fx; use scsiN for cloud-init";
        warn(&slot.to_string(), reason.to_owned())
    });
    found.chain(hidden).collect()
}
