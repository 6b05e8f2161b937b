//! Images that another process or host holds.
//!
//! QEMU locks its images, and an NFS 4 server keeps the locks of a dead client until that client's lease ends. A start then either
//! fails in QEMU, or blocks: the server delays an open while it recalls a delegation, and during its grace period after a restart.
//! Both are reported as [`Error::ImageLocked`], which HA waits for. A suspended copy of the VM may hold the locks too, so a start
//! first has its guard kill it.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File, OpenOptions},
    io::{self, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::Path,
    sync::Arc,
    time::Duration,
};

use nix::{
    fcntl::{FcntlArg, fcntl},
    libc::{self, O_NOFOLLOW, O_NONBLOCK},
};
use parking_lot::Mutex;
use quorate_formats::{
    guest::{VmConfig, VolumeId, lease, references, runtime::suspension_note, state_disk::TPM, takeover},
    storage::Protection,
};
use quorate_types::{GuestKind, Vmid};
use tokio_util::sync::CancellationToken;

use crate::{Error, Volumes};

/// How often, and at which interval, a start checks whether a suspended copy has exited. Its node may be dead.
const REVOKE_ATTEMPTS: u32 = 20;
const REVOKE_INTERVAL: Duration = Duration::from_millis(100);

/// The opens that have not returned yet. A blocked open cannot be cancelled, so later starts wait for the same one.
#[derive(Debug, Default)]
pub(super) struct Probes(Mutex<BTreeMap<VolumeId, CancellationToken>>);

impl Probes {
    /// Runs `probe` unless one is still running for this volume. The token is cancelled when it has finished.
    fn join(&self, volume: &VolumeId, probe: impl Future<Output = ()> + Send + 'static) -> CancellationToken {
        let mut running = self.0.lock();
        running.retain(|_, finished| !finished.is_cancelled());
        let start = || {
            let finished = CancellationToken::new();
            let guard = finished.clone().drop_guard();
            tokio::spawn(async move {
                probe.await;
                drop(guard);
            });
            finished
        };
        running.entry(volume.clone()).or_insert_with(start).clone()
    }
}

impl Volumes {
    /// Waits until opening a VM's images no longer blocks. The caller holds the guest's lease.
    ///
    /// # Errors
    /// [`Error::ImageLocked`] after `limit`. Any other fault of an image is left to the checks of the start.
    pub async fn wait_for_images(
        self: &Arc<Self>,
        vmid: Vmid,
        config: &VmConfig,
        limit: Duration,
    ) -> Result<(), Error> {
        let mut probes = Vec::new();
        for reference in references::active(config).into_iter().filter(references::Reference::is_attached) {
            // ISO images are opened, too.
            let Some(volume) = &reference.text.parse().ok().filter(VolumeId::is_file) else { continue };
            let writes = !reference.is_read_only && !volume.is_iso();
            probes.push((
                volume.clone(),
                self.probes.join(volume, probe(self.clone(), vmid, volume.clone(), writes)),
            ));
        }
        let deadline = tokio::time::Instant::now() + limit;
        for (volume, finished) in probes {
            if tokio::time::timeout_at(deadline, finished.cancelled()).await.is_err() {
                let reason =
                    format!("opening '{volume}' blocks, so its server is down or holds it for another host");
                return Err(Error::ImageLocked { vmid: vmid.get(), reason });
            }
        }
        Ok(())
    }

    /// Has Ceph reject the writes of a guest's previous instance, after a takeover. The caller holds the guest's lease.
    /// A failure skips no other disk. Each blocklisted client is added to `fenced`, with its disk.
    ///
    /// The client of a disk that another running guest has attached may be that guest's. Such a disk is skipped or, with
    /// `is_required`, causes [`Error::ImageLocked`].
    pub async fn fence_writers(
        &self,
        vmid: Vmid,
        config: &VmConfig,
        is_required: bool,
        fenced: &mut Vec<(VolumeId, String)>,
    ) -> Result<(), Error> {
        let (storages, active) = (self.storages.storage_config().await?, references::active(config));
        let has_blocklist = |disk: &VolumeId| {
            storages
                .get(disk.storage())
                .is_some_and(|it| it.protection(GuestKind::Vm, None) == Protection::Blocklist)
        };
        let disks: Vec<VolumeId> = active
            .iter()
            .filter(|one| one.is_attached() && !one.is_read_only)
            .filter_map(|one| one.volume().cloned())
            .filter(|disk| !disk.is_base() && has_blocklist(disk))
            .collect();
        if disks.is_empty() {
            return Ok(());
        }
        let users = self.volume_users().await?;
        let mut result: Result<(), Error> = Ok(());
        for volume in disks {
            let others = users.others(&volume, vmid);
            match self.fence_unless_running(vmid, &volume, others).await {
                Ok(addresses) => {
                    for address in addresses {
                        tracing::info!(vmid = vmid.get(), %volume, %address, "blocklisted the previous Ceph client");
                        fenced.push((volume.clone(), address));
                    }
                }
                Err(Error::ImageLocked { .. }) if !is_required => {}
                // The start reports a missing disk.
                Err(Error::VolumeUnknown(_)) => {}
                // The caller reports the first one.
                Err(error) if result.is_ok() => result = Err(error),
                Err(error) => {
                    tracing::warn!(vmid = vmid.get(), %volume, %error, "cannot blocklist the previous Ceph client");
                }
            }
        }
        result
    }

    /// Blocklists a volume's writers and returns their addresses, unless one of the `others` that refer to it has a guest lease.
    async fn fence_unless_running(
        &self,
        vmid: Vmid,
        volume: &VolumeId,
        others: BTreeSet<Vmid>,
    ) -> Result<Vec<String>, Error> {
        if let Some(other) = self.first_running(others).await? {
            let reason = format!(
                "its former node may still write to {volume}, and a blocklist could hit another guest that uses it; \
                 stop guest {other}, or remove the volume from it"
            );
            return Err(Error::ImageLocked { vmid: vmid.get(), reason });
        }
        self.storages.with_plugin(volume, |plugin, volume| plugin.fence_writer(volume)).await
    }

    /// The first of these guests that has a guest lease.
    async fn first_running(&self, vmids: BTreeSet<Vmid>) -> Result<Option<Vmid>, Error> {
        for vmid in vmids {
            if self.node.store.get(&lease::path(vmid)).await?.is_some() {
                return Ok(Some(vmid));
            }
        }
        Ok(None)
    }

    /// Stands in for the lock that QEMU does not take on NFS 3. The caller holds the guest's lease, so of two concurrent starts
    /// at least one sees the other.
    ///
    /// # Errors
    /// [`Error::ImageLocked`] if another running guest has the volume attached, or a process has locked it for writing.
    pub async fn check_sole_writer(&self, vmid: Vmid, volume: &VolumeId) -> Result<(), Error> {
        let others = self.volume_users().await?.others(volume, vmid);
        let reason = if let Some(other) = self.first_running(others).await? {
            format!("guest {other} uses {volume}; stop that guest, or remove the volume from it")
        } else if self
            .storages
            .with_plugin(volume, |plugin, volume| Ok(has_writer(&plugin.locate(volume)?)))
            .await?
        {
            format!("another process, possibly on another host, has locked {volume} for writing")
        } else {
            return Ok(());
        };
        Err(Error::ImageLocked { vmid: vmid.get(), reason })
    }

    /// A VM's writable disks that carry a takeover mark in their metadata: those on shared LVM and RBD.
    pub async fn marked_volumes(&self, config: &VmConfig) -> Result<Vec<VolumeId>, Error> {
        let mut disks: Vec<VolumeId> = references::active(config)
            .iter()
            .filter(|one| one.is_attached() && !one.is_read_only)
            .filter_map(|one| one.volume().cloned())
            .filter(|disk| !disk.is_file() && !disk.is_base())
            .collect();
        if !disks.is_empty() {
            let storages = self.storages.storage_config().await?;
            disks.retain(|disk| {
                storages
                    .get(disk.storage())
                    .is_some_and(|entry| !entry.capabilities().has_files && entry.is_shared())
            });
        }
        Ok(disks)
    }

    /// The ID of the takeover mark on one of [`Self::marked_volumes`].
    pub async fn takeover_mark(&self, vmid: Vmid, volume: &VolumeId) -> Result<Option<u64>, Error> {
        self.storages.with_plugin(volume, move |plugin, volume| plugin.takeover_mark(volume, vmid)).await
    }

    /// Writes a takeover mark for each of a VM's writable disks. A failure skips no other disk.
    /// Returns whether a guard would see one of the marks, and the first failure.
    pub async fn mark_takeover(&self, vmid: Vmid, config: &VmConfig, id: u64) -> (bool, Result<(), Error>) {
        let (blocks, mut result) = match self.marked_volumes(config).await {
            Ok(blocks) => (blocks, Ok(())),
            Err(error) => (Vec::new(), Err(error)),
        };
        let mut is_visible = false;
        for one in references::active(config) {
            let is_writable = one.is_attached() && !one.is_read_only;
            let Some(volume) = one.volume().filter(|disk| is_writable && disk.is_file() && !disk.is_iso())
            else {
                continue;
            };
            let written = self.storages.with_plugin(volume, move |plugin, volume| {
                let path = plugin.locate(volume)?;
                write_mark(&path, vmid, id).map_err(|source| quorate_storage::Error::File { path, source })
            });
            let written = written.await;
            is_visible |= written.is_ok() && one.key != TPM;
            result = result.and(written);
        }
        for volume in blocks {
            let written = self
                .storages
                .with_plugin(&volume, move |plugin, volume| plugin.set_takeover_mark(volume, vmid, id))
                .await;
            is_visible |= written.is_ok();
            result = result.and(written);
        }
        (is_visible, result)
    }
}

/// The lock that QEMU and `qemu-img` hold on an image while they may write to it. Source: `RAW_LOCK_PERM_BASE` in QEMU's
/// `block/file-posix.c`, plus the bit of `BLK_PERM_WRITE`.
fn writer_lock(kind: libc::c_int) -> libc::flock {
    let (l_type, l_whence) = (kind as libc::c_short, libc::SEEK_SET as libc::c_short);
    libc::flock { l_type, l_whence, l_start: 101, l_len: 1, l_pid: 0 }
}

/// Tests for [`writer_lock`] without taking it. QEMU reports an image that cannot be opened, and a server may lack locks.
fn has_writer(image: &Path) -> bool {
    let mut lock = writer_lock(libc::F_WRLCK);
    File::open(image).is_ok_and(|file| fcntl(&file, FcntlArg::F_OFD_GETLK(&mut lock)).is_ok())
        && i32::from(lock.l_type) != libc::F_UNLCK
}

/// Overwrites the mark in place, which needs no free space and leaves no temporary file.
fn write_mark(image: &Path, vmid: Vmid, id: u64) -> io::Result<()> {
    // The guard sees the path with its links resolved.
    let mut folder = image.canonicalize()?;
    folder.pop();
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(false).custom_flags(O_NOFOLLOW | O_NONBLOCK);
    let (mut file, text) = (options.open(takeover::path(&folder, vmid.get()))?, takeover::print(id));
    file.write_all(text.as_bytes())?;
    file.set_len(text.len() as u64)?;
    file.sync_all()?;
    File::open(folder)?.sync_all()
}

/// Revokes the suspension note of an image, if it has one, and waits until the guard has removed it after the exit of its QEMU.
async fn revoke_suspension(volumes: &Volumes, vmid: Vmid, volume: &VolumeId) {
    for attempt in 1..=REVOKE_ATTEMPTS {
        let revoked = volumes.storages.with_plugin(volume, move |plugin, volume| {
            // The guard sees the path with its links resolved.
            let Ok(image) = plugin.locate(volume)?.canonicalize() else { return Ok(false) };
            let note = suspension_note(&image, vmid.get());
            if attempt == REVOKE_ATTEMPTS {
                return Ok(fs::remove_file(note).is_ok());
            }
            // Opening the directory makes NFS forget that the note was missing.
            drop(note.parent().map(File::open));
            let file = OpenOptions::new().read(true).write(true).custom_flags(O_NOFOLLOW).open(note);
            // A hole is content too, and needs no free space.
            Ok(file.and_then(|mut file| file.set_len(1).and_then(|()| file.write_all(b"revoked\n"))).is_ok())
        });
        if !revoked.await.unwrap_or(false) {
            return;
        }
        tokio::time::sleep(REVOKE_INTERVAL).await;
    }
}

/// Opens an image as QEMU will, and closes it.
async fn probe(volumes: Arc<Volumes>, vmid: Vmid, volume: VolumeId, writes: bool) {
    if writes {
        revoke_suspension(&volumes, vmid, &volume).await;
    }
    let opened = volumes.storages.with_plugin(&volume, move |plugin, volume| {
        drop(OpenOptions::new().read(true).write(writes).open(plugin.locate(volume)?));
        Ok(())
    });
    // The checks of the start report the fault.
    let _ = opened.await;
}

/// The error for a QEMU that has exited with this output, if the cause is a lock.
pub fn lock_conflict(vmid: Vmid, output: &str) -> Option<Error> {
    // Any text after the byte's number is an error of the file system, such as missing lock support.
    let is_conflict = |line: &&str| {
        line.contains("Is another process using the image")
            || line.split_once("Failed to lock byte ").is_some_and(|(_, byte)| byte.parse::<u32>().is_ok())
    };
    let line = output.lines().find(is_conflict)?;
    let reason = format!("QEMU reports '{}'", line.trim());
    Some(Error::ImageLocked { vmid: vmid.get(), reason })
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;
    use crate::testing::{FakeStore, Running, volumes};

    #[tokio::test]
    async fn a_takeover_mark_is_no_volume_and_is_deleted_with_the_last_one() {
        let (configd, owners) = (FakeStore::default(), Arc::new(Running("999".parse().unwrap())));
        configd.put("storage.cfg", "dir: nas\n\tpath /nas\n\tcontent images\n");
        let (root, volumes) = volumes("hp1", &configd, Arc::downgrade(&owners));
        let folder = root.path().join("nas/images/100");
        fs::create_dir_all(&folder).unwrap();
        let names = ["vm-100-disk-0.raw", "vm-100-disk-1.raw"];
        for name in names {
            fs::write(folder.join(name), [0; 512]).unwrap();
        }
        let config = VmConfig::parse(b"scsi0: nas:100/vm-100-disk-0.raw\n").unwrap();
        for id in [1, 2] {
            volumes.mark_takeover(100.try_into().unwrap(), &config, id).await.1.unwrap();
        }
        assert_eq!(volumes.volumes("nas", None).await.unwrap().len(), 2);

        for name in names {
            assert_eq!(fs::read_to_string(takeover::path(&folder, 100)).unwrap(), takeover::print(2));
            let volume: VolumeId = format!("nas:100/{name}").parse().unwrap();
            assert!(
                volumes.storages.with_plugin(&volume, |plugin, volume| plugin.free(volume)).await.unwrap()
            );
        }
        assert!(!folder.exists());
    }

    #[tokio::test]
    async fn a_running_guest_or_a_lock_is_another_writer() {
        let (configd, owners) = (FakeStore::default(), Arc::new(Running("999".parse().unwrap())));
        configd.put("storage.cfg", "dir: nas\n\tpath /nas\n\tcontent images\n\tshared 1\n");
        configd.put("nodes/hp2/qemu-server/101.conf", "scsi0: nas:100/vm-100-disk-0.raw\n");
        let (root, volumes) = volumes("hp1", &configd, Arc::downgrade(&owners));
        let image = root.path().join("nas/images/100/vm-100-disk-0.raw");
        fs::create_dir_all(image.parent().unwrap()).unwrap();
        fs::write(&image, [0; 512]).unwrap();
        let volume: VolumeId = "nas:100/vm-100-disk-0.raw".parse().unwrap();
        let rejection = async || match volumes.check_sole_writer(100.try_into().unwrap(), &volume).await {
            Err(Error::ImageLocked { reason, .. }) => Some(reason),
            other => other.map(|()| None).unwrap(),
        };
        assert_eq!(rejection().await, None, "the other guest is stopped");

        let writer = File::open(&image).unwrap();
        fcntl(&writer, FcntlArg::F_OFD_SETLK(&writer_lock(libc::F_RDLCK))).unwrap();
        assert!(rejection().await.unwrap().contains("has locked"));
        configd.put("priv/lease/101", "node: hp2\nsince: 1\n");
        assert!(rejection().await.unwrap().contains("guest 101 uses"));
    }

    #[tokio::test]
    async fn only_writable_disks_on_shared_lvm_and_rbd_carry_a_mark_in_their_metadata() {
        let (configd, owners) = (FakeStore::default(), Arc::new(Running("999".parse().unwrap())));
        configd.put(
            "storage.cfg",
            "lvm: san\n\tvgname a\n\tshared 1\n\nlvm: own\n\tvgname b\n\nrbd: ceph\n\tpool c\n",
        );
        let (_root, volumes) = volumes("hp1", &configd, Arc::downgrade(&owners));
        for (line, count) in [
            ("scsi0: san:vm-100-disk-0", 1),
            ("efidisk0: ceph:vm-100-disk-0", 1),
            ("scsi0: own:vm-100-disk-0", 0),
            ("scsi0: san:vm-100-disk-0,ro=1", 0),
            ("unused0: ceph:vm-100-disk-0", 0),
        ] {
            let config = VmConfig::parse(format!("{line}\n").as_bytes()).unwrap();
            assert_eq!(volumes.marked_volumes(&config).await.unwrap().len(), count, "{line}");
        }
    }

    #[test]
    fn only_a_conflict_counts_as_a_locked_image() {
        let is_locked = |output| lock_conflict(100.try_into().unwrap(), output).is_some();
        assert!(is_locked(
            "qemu: Failed to get \"write\" lock\nIs another process using the image [/a.raw]?"
        ));
        assert!(is_locked("qemu: -blockdev driver=file: Failed to lock byte 100"));
        assert!(!is_locked("qemu: -blockdev driver=file: Failed to lock byte 100: No locks available"));
    }

    #[tokio::test]
    async fn a_blocked_probe_is_joined_and_a_finished_one_is_repeated() {
        let (probes, started, server) =
            (Probes::default(), Arc::new(AtomicU32::new(0)), CancellationToken::new());
        let join = |volume: &str| {
            let (started, server) = (started.clone(), server.clone());
            probes.join(&volume.parse().unwrap(), async move {
                started.fetch_add(1, Ordering::Relaxed);
                server.cancelled().await;
            })
        };
        let waiting = ["nas:100/a.raw", "nas:100/a.raw", "nas:100/b.raw", "nas:100/a.raw"].map(join);
        server.cancel();
        for finished in waiting {
            finished.cancelled().await;
        }
        assert_eq!(started.load(Ordering::Relaxed), 2);

        join("nas:100/a.raw").cancelled().await;
        assert_eq!(started.load(Ordering::Relaxed), 3);
    }
}
