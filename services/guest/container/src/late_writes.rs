//! Whether a container's writes could reach its volumes after another node has taken it over.
//!
//! The host writes a container's cache back after its kill, for as long as the storage takes, and nothing can cancel that. So the
//! new node must wait for an [image lock](crate::image_lock), or have the storage reject those writes.

use std::path::Path;

use quorate_formats::guest::{VmConfig, container::Source};
use quorate_lxc::Processes;
use quorate_types::Vmid;

use crate::{
    Container, Containers, error::Error, guard::may_be_mounted, image_lock::Lockings, loop_device::is_device,
    stage::Located,
};

/// The risk of a container whose run state lists none.
const EARLIER_RELEASE: &str = "an earlier release has started it without locks, which 'pct reboot' takes";

/// What HA must accept before a start mounts anything.
#[derive(Debug, Clone, Default)]
pub struct Hazards {
    /// Why this start's writes could arrive after a takeover.
    pub risk: Option<String>,
    /// The key of an image that another node may still have mounted, and whose lock this node cannot see.
    pub unseen_lock: Option<String>,
}

/// See [`Hazards::unseen_lock`].
pub(crate) async fn unseen_lock(
    containers: &Containers,
    located: &[Located],
    lockings: &Lockings,
) -> Result<Option<String>, Error> {
    for one in
        located.iter().filter(|one| lockings.get(&one.mount.key).is_some_and(|locking| locking.is_blind))
    {
        let path = one.path.clone();
        let read = move || may_be_mounted(&path).map_err(Error::file(path));
        if containers.storages.place_of(&one.path).await.io_as(read).await? {
            return Ok(Some(one.mount.key.clone()));
        }
    }
    Ok(None)
}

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
                    // A takeover must wait while the other guest runs: see `Volumes::fence_writers`.
                    let users = containers.volumes.volume_users().await?;
                    let is_shared = users.check(volume, Some(vmid)).is_err();
                    is_shared.then_some(
                        "is an RBD image that another guest refers to, so a takeover may be unable to blocklist its client",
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
    let is_virtual = ["/dev", "/proc", "/sys"].iter().any(|root| Path::new(source).starts_with(root))
        && !is_device(Path::new(source));
    source.starts_with('/') && !has("ro") && !(is_virtual && (has("bind") || has("rbind")))
}

impl Container {
    /// Why its writes could arrive after a takeover, if they could.
    pub fn late_write_risk(&self) -> Option<String> {
        match &self.run_state.lock().late_write_risks {
            Some(risks) => risks.first().cloned().or_else(|| {
                self.own_share.lock().map(|kind| format!("it has mounted {kind} itself, which is not locked"))
            }),
            None => Some(EARLIER_RELEASE.to_owned()),
        }
    }

    /// Looks for a writable network file system that it has mounted itself, and returns whether the result has changed.
    pub fn scan_mounts(&self) -> bool {
        let Some(processes) = Processes::open(&self.directory) else { return false };
        let found = processes.own_network_mount().filter(|mount| mount.is_writable).map(|mount| mount.kind);
        // Without an init, the share may be writing back.
        (found.is_some() || processes.has_init())
            && std::mem::replace(&mut *self.own_share.lock(), found) != found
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
