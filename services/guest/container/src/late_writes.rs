//! Whether a container's writes could reach its volumes after another node has taken it over.
//!
//! The host writes a container's cache back after its kill, for as long as the storage takes, and nothing can cancel that. So the
//! new node must wait for an [image lock](crate::image_lock), or have the storage reject those writes.

use std::path::Path;

use quorate_formats::{
    guest::{VmConfig, VolumeId},
    storage::Protection,
};
use quorate_lxc::Processes;
use quorate_types::{GuestKind, Vmid};

use crate::{
    Container, Containers, error::Error, guard::may_be_mounted, image_lock::Lockings, loop_device::is_device,
    stage::Located,
};

/// The risk of a container whose run state lists none.
const EARLIER_RELEASE: &str = "an earlier release has started it without locks, which 'pct reboot' takes";

/// The key of an image that another node may still have mounted, and whose lock this node cannot see.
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
    let (storages, mut risks) = (&containers.storages, Vec::new());
    for Located { mount, .. } in located.iter().filter(|one| !one.mount.is_read_only) {
        let risk = match (lockings.get(&mount.key), mount.volume()) {
            (Some(locking), _) => locking.risk.clone(),
            (None, Some(volume)) => {
                match storages.storage_entry(volume.storage()).await?.protection(GuestKind::Container, None) {
                    Protection::Blocklist => {
                        blocklist_risk(containers, vmid, volume).await?.map(str::to_owned)
                    }
                    Protection::Local if !mount.is_shared => None,
                    Protection::None(cause) => Some(cause),
                    // This volume is not an image file, so the container takes no lock on it.
                    Protection::Local | Protection::Lock | Protection::Waived => {
                        Some("is on a storage without locks between hosts".to_owned())
                    }
                }
            }
            (None, None) => Some("is a directory or device of the host, which is not locked".to_owned()),
        };
        risks.extend(risk.map(|risk| format!("{} {risk}", mount.key)));
    }
    if let Some((key, _)) = guest.lxc_lines().find(|(key, value)| exposes_host_storage(key, value)) {
        risks.push(format!("{key} may give it a path or device of the host, which is not locked"));
    }
    Ok(risks)
}

/// Why a takeover may be unable to blocklist this node's client of an RBD image.
async fn blocklist_risk(
    containers: &Containers,
    vmid: Vmid,
    volume: &VolumeId,
) -> Result<Option<&'static str>, Error> {
    if !containers.storages.with_plugin(volume, |plugin, volume| plugin.can_be_fenced(volume)).await? {
        return Ok(Some("has a kernel mapping that Ceph cannot be made to blocklist"));
    }
    // A takeover must wait while the other guest runs: see `Volumes::fence_writers`.
    let is_shared = containers.volumes.volume_users().await?.check(volume, Some(vmid)).is_err();
    Ok(is_shared.then_some(
        "is an RBD image that another guest refers to, so a takeover may be unable to blocklist its client",
    ))
}

/// Whether a raw line may give the container writable storage besides that of its configuration.
fn exposes_host_storage(key: &str, value: &str) -> bool {
    match key {
        "lxc.mount.entry" => is_writable_host_path(value),
        "lxc.mount.fstab" | "lxc.rootfs.path" | "lxc.hook.pre-mount" | "lxc.hook.mount" => !value.is_empty(),
        "lxc.include" => !Path::new(value).starts_with("/usr/share/lxc/config"),
        "lxc.cgroup.devices.allow" | "lxc.cgroup2.devices.allow" => permits_disk_writes(value),
        // An empty value clears the default rules.
        "lxc.cgroup.devices.deny" | "lxc.cgroup2.devices.deny" => value.is_empty(),
        _ => false,
    }
}

/// Whether a device rule permits writes to a block device. A loop device (major number 7) counts only while it is mounted.
fn permits_disk_writes(rule: &str) -> bool {
    match rule.split_whitespace().collect::<Vec<_>>()[..] {
        ["b", number, access] => access.contains('w') && !number.starts_with("7:"),
        [] | ["c", ..] => false,
        _ => true,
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
                let kind = self.extra_share.lock().clone()?;
                Some(format!("it has mounted {kind} besides its volumes, which is not locked"))
            }),
            None => Some(EARLIER_RELEASE.to_owned()),
        }
    }

    /// Looks for a share or device that it or a hook has mounted, and returns whether the result has changed.
    pub fn scan_mounts(&self) -> bool {
        // After a failed lookup, the last result stays until the next scan.
        let Ok(Some(processes)) = Processes::open(&self.directory) else { return false };
        let found = processes.extra_share();
        // Without an init, the share may be writing back.
        (found.is_some() || processes.has_init())
            && std::mem::replace(&mut *self.extra_share.lock(), found.clone()) != found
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
            assert_eq!(exposes_host_storage("lxc.mount.entry", entry), is_risk, "{entry}");
        }
        let keys = ["lxc.mount.fstab", "lxc.rootfs.path", "lxc.console.logfile"];
        assert_eq!(keys.map(|key| exposes_host_storage(key, "/mnt/nas/a")), [true, true, false]);
    }

    #[test]
    fn a_mount_hook_or_access_to_a_disk_is_a_risk() {
        for (key, value, is_risk) in [
            ("lxc.hook.mount", "/root/mount-san", true),
            ("lxc.hook.post-stop", "/root/notify", false),
            ("lxc.include", "/root/san.conf", true),
            ("lxc.include", "/usr/share/lxc/config/nesting.conf", false),
            ("lxc.cgroup2.devices.allow", "a", true),
            ("lxc.cgroup.devices.allow", "b  8:16 rwm", true),
            ("lxc.cgroup2.devices.allow", "b 8:* rm", false),
            ("lxc.cgroup2.devices.allow", "b 7:* rwm", false),
            ("lxc.cgroup2.devices.allow", "c 10:200 rwm", false),
            ("lxc.cgroup2.devices.deny", "", true),
        ] {
            assert_eq!(exposes_host_storage(key, value), is_risk, "{key}: {value}");
        }
    }
}
