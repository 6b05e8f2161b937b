//! Whether a container's writes could reach its volumes after another node has taken it over.
//!
//! The host writes a container's cache back after its kill, for as long as the storage takes, and nothing can cancel that. So the
//! new node must wait for an [image lock](crate::image_lock), or have the storage reject those writes.

use std::path::Path;

use quorate_formats::guest::{VmConfig, container::Source};
use quorate_types::Vmid;

use crate::{Container, Containers, error::Error, image_lock::Lockings, stage::Located};

/// The risk of a container whose run state lists none.
const EARLIER_RELEASE: &str = "an earlier release has started it without locks, which 'pct reboot' takes";

/// One sentence for each writable file system that neither a lock nor a blocklist protects.
pub(crate) async fn risks(
    containers: &Containers,
    (vmid, guest): (Vmid, &VmConfig),
    located: &[Located],
    lockings: &Lockings,
) -> Result<Vec<String>, Error> {
    let storages = &containers.storages;
    let (config, mut risks) = (storages.storage_config().await?, Vec::new());
    for Located { mount, .. } in located.iter().filter(|one| !one.mount.is_read_only) {
        let risk = match (lockings.get(&mount.key), &mount.source) {
            (Some(locking), _) => locking.risk.as_deref(),
            (None, Source::Volume(volume))
                if config.get(volume.storage()).is_some_and(|entry| entry.kind == "rbd") =>
            {
                let query = storages.with_plugin(volume, |plugin, volume| plugin.can_be_fenced(volume));
                if query.await? {
                    // A takeover spares the clients of such an image: see `Volumes::fence_writers`.
                    let users = containers.volumes.volume_users().await?;
                    let is_shared = users.check(volume, Some(vmid)).is_err();
                    is_shared.then_some(
                        "is an RBD image that another guest refers to, so no takeover blocklists its client",
                    )
                } else {
                    Some("has a kernel mapping that Ceph cannot be made to blocklist")
                }
            }
            (None, Source::Volume(_)) => Some("is on a storage without locks between hosts"),
            (None, _) => Some("is a directory or device of the host, which is not locked"),
        };
        risks.extend(risk.map(|risk| format!("{} {risk}", mount.key)));
    }
    if let Some((key, _)) = guest.lxc_lines().find(|(key, value)| mounts_host_path(key, value)) {
        risks.push(format!("{key} mounts a path of the host, which is not locked"));
    }
    Ok(risks)
}

/// Whether a raw line may give the container a writable file system besides those of its configuration.
fn mounts_host_path(key: &str, value: &str) -> bool {
    match key {
        "lxc.mount.entry" => is_writable_host_path(value),
        "lxc.mount.fstab" | "lxc.rootfs.path" => !value.is_empty(),
        _ => false,
    }
}

/// Whether a line in the format of fstab(5) gives access to stored data of the host.
fn is_writable_host_path(entry: &str) -> bool {
    let fields: Vec<&str> = entry.split_whitespace().collect();
    let [source, _, _, options, ..] = fields[..] else { return false };
    let has = |wanted: &str| options.split(',').any(|option| option == wanted);
    let is_virtual = ["/dev", "/proc", "/sys"].iter().any(|root| Path::new(source).starts_with(root));
    source.starts_with('/') && !has("ro") && !(is_virtual && (has("bind") || has("rbind")))
}

impl Container {
    /// Why its writes could arrive after a takeover, if they could.
    pub fn late_write_risk(&self) -> Option<String> {
        match &self.run_state.lock().late_write_risks {
            Some(risks) => risks.first().cloned(),
            None => Some(EARLIER_RELEASE.to_owned()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_raw_mount_that_stores_data_on_the_host_is_a_risk() {
        for (entry, is_risk) in [
            ("/mnt/nas srv none bind,create=dir 0 0", true),
            ("/dev/sdb srv ext4 defaults", true),
            ("/mnt/nas srv none bind,ro 0 0", false),
            ("/dev/net/tun dev/net/tun none bind,create=file", false),
            ("tmpfs tmp tmpfs defaults", false),
        ] {
            assert_eq!(mounts_host_path("lxc.mount.entry", entry), is_risk, "{entry}");
        }
        let keys = ["lxc.mount.fstab", "lxc.rootfs.path", "lxc.console.logfile"];
        assert_eq!(keys.map(|key| mounts_host_path(key, "/mnt/nas/a")), [true, true, false]);
    }
}
