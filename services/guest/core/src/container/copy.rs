//! The configuration of a container's copies: in a backup, restored from one, or as a clone.

use quorate_formats::guest::{
    VmConfig,
    config::ConfigError,
    container::{Interface, Mount, keys},
    keys::KeyError,
    network,
    references::is_unused_key,
};
use quorate_formats::syntax::property;

use crate::archive::Trust;

/// The directory of an archive that holds [`CONFIG`] and [`FIREWALL`].
pub const DIRECTORY: &str = "./etc/vzdump";
/// The configuration, the first member of an archive.
pub const CONFIG: &str = "./etc/vzdump/pct.conf";
/// The firewall file, the second member; empty if there is none.
pub const FIREWALL: &str = "./etc/vzdump/pct.fw";

/// Keys that describe the state of one container.
const RUNTIME_KEYS: [&str; 7] =
    ["digest", "lock", "migrationid", "migrationrestart", "parent", "snapstate", "snaptime"];

/// The settings in effect, without snapshots, pending changes, unused volumes and state.
#[must_use]
pub fn portable(config: &VmConfig) -> VmConfig {
    let mut copy = config.without_sections();
    for (key, _) in config.values().filter(|(key, _)| RUNTIME_KEYS.contains(key) || key.starts_with("unused"))
    {
        copy.remove(key);
    }
    copy
}

/// Parses the configuration in an archive. Settings that give access to the host are left out, each
/// with a remark, unless `trust` covers them. Raw lines depend on each other, as in an ID map, so all or none are kept.
///
/// # Errors
/// [`ConfigError`].
pub fn from_archive(bytes: &[u8], trust: &Trust) -> Result<(VmConfig, Vec<String>), ConfigError> {
    let archived = portable(&VmConfig::parse(bytes)?);
    let is_trusted = archived.unparsed_lines().all(|line| trust.covers_raw(line));
    let (kept, omitted): (Vec<&str>, Vec<&str>) = archived.unparsed_lines().partition(|_| is_trusted);
    let (mut config, mut remarks) = (VmConfig::parse(kept.join("\n").as_bytes())?, Vec::new());
    let mut omit = |line: &str| {
        let (line, remedy) = (line.escape_debug(), trust.remedy("restore with --trust-archive, or "));
        remarks.push(format!(
            "not restored, because it may give access to the host; if you trust it, {remedy}add: {line}"
        ));
    };
    omitted.into_iter().for_each(&mut omit);
    for (key, value) in archived.entries() {
        let is_of_host = match key.trim_end_matches(|letter: char| letter.is_ascii_digit()) {
            "hookscript" | "dev" => true,
            "mp" => Mount::parse(&key, &value).is_ok_and(|mount| mount.is_of_host()),
            "features" => keys::check(&key, &value).is_err() || value.contains("mount"),
            _ => false,
        };
        if is_of_host && !trust.covers(&key, &value) {
            omit(&format!("{key}: {value}"));
        } else {
            config.set(&key, &value);
        }
    }
    Ok((config, remarks))
}

/// The `unusedN` lines of an archive that has their files. Other programs archive such lines without the files and without
/// `backup=1`.
#[must_use]
pub fn archived_unused(bytes: &[u8]) -> Vec<(String, String)> {
    let lines = VmConfig::parse(bytes).unwrap_or_default().entries();
    lines.into_iter().filter(|(key, line)| is_unused_key(key) && has_files(line)).collect()
}

/// Whether an archive has the files of the volume with this archived line.
#[must_use]
pub fn has_files(line: &str) -> bool {
    property::find(line, "backup").and_then(property::boolean) == Some(true)
}

/// A line for a copy of its volume on another storage: `shared=1` described the original, and would make a migration leave the
/// copy behind.
///
/// # Errors
/// [`KeyError`] for an invalid line.
pub fn unshared(mount: &Mount) -> Result<Mount, KeyError> {
    let line = mount.to_string();
    let parts: Vec<&str> = line.split(',').filter(|part| !part.starts_with("shared=")).collect();
    Mount::parse(&mount.key, &parts.join(","))
}

/// Gives each NIC a new MAC address.
///
/// # Errors
/// [`KeyError`] for an invalid NIC.
pub fn renew_addresses(
    config: &mut VmConfig,
    mac_prefix: Option<&str>,
    mut random: impl FnMut() -> [u8; 5],
) -> Result<(), KeyError> {
    for nic in Interface::all(config)? {
        let key = format!("net{}", nic.number);
        config.set(&key, &nic.with_address(&network::address_with_prefix(mac_prefix, random())).to_string());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_on_another_storage_is_not_shared() {
        let mount = Mount::parse("mp0", "nas:101/a.raw,mp=/data,shared=1,size=1G").unwrap();
        assert_eq!(unshared(&mount).unwrap().to_string(), "nas:101/a.raw,mp=/data,size=1G");
    }

    #[test]
    fn a_restore_keeps_only_the_host_access_that_is_trusted_verbatim() {
        let common = "mp0: /srv,mp=/srv\nlxc.cap.drop: mknod\n";
        let trusted =
            VmConfig::parse(format!("{common}dev0: /dev/sda\nmp1: /a,mp=/a,ro=1\n").as_bytes()).unwrap();
        let trusted = Trust::Known(Box::new(trusted));
        let archived = format!("{common}mp1: /a,mp=/a\nlxc.cap.drop:\n");
        let (config, remarks) = from_archive(archived.as_bytes(), &trusted).unwrap();
        assert_eq!((config.to_string().as_str(), remarks.len()), ("mp0: /srv,mp=/srv\n", 3));
        assert!(remarks.iter().all(|remark| remark.contains("--trust-archive")), "{remarks:?}");
        let (config, remarks) = from_archive(common.as_bytes(), &trusted).unwrap();
        assert_eq!((config.to_string().as_str(), remarks.len()), (common, 0));
    }

    #[test]
    fn a_restore_leaves_out_state_and_access_to_the_host() {
        let text = "#web\ndev0: /dev/sda\nfeatures: nesting=1\nhookscript: local:snippets/a\nlock: backup\nmp0: /,mp=/host\n\
            mp1: thin:vm-1-disk-1,mp=/data\nunused0: local:100/a.raw\nlxc.hook.pre-start: /bin/true\n\n[old]\nmemory: 16\n";
        let (config, remarks) = from_archive(text.as_bytes(), &Trust::Nothing).unwrap();
        assert_eq!(config.to_string(), "#web\nfeatures: nesting=1\nmp1: thin:vm-1-disk-1,mp=/data\n");
        let omitted: Vec<&str> = remarks.iter().filter_map(|remark| remark.split(": ").nth(1)).collect();
        assert_eq!(omitted, ["lxc.hook.pre-start", "dev0", "hookscript", "mp0"]);
        assert!(!remarks.concat().contains("--trust-archive"), "{remarks:?}");
    }

    #[test]
    fn a_wholly_trusted_archive_loses_only_its_state() {
        let kept = "dev0: /dev/sda\nfeatures: mount=nfs\nhookscript: local:snippets/a\nmp0: /srv,mp=/srv\nlxc.cap.drop: mknod\n";
        let text = format!("lock: backup\nunused0: local:100/a.raw\n{kept}");
        let (config, remarks) = from_archive(text.as_bytes(), &Trust::Everything).unwrap();
        assert_eq!((config.to_string().as_str(), remarks.len()), (kept, 0));
    }
}
