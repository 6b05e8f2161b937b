//! Everything about a start that can be decided without changing the node: its checks and its command line.

use std::{
    os::unix::fs::FileTypeExt as _,
    path::{Path, PathBuf},
};

use guest_core::command_line::{
    self, Disk, Host, HugePages, Image, LaunchContext, Line, Running, firmware::Ovmf,
};
use guest_core::shared_directory::SharedDirectory;
use guestd_host::Error as HostError;
use guestd_volumes::{Error as VolumeError, Volumes};
use quorate_formats::{
    guest::{
        VmConfig,
        drive::{Drive, Medium},
        network::Nic,
        settings,
        state_disk::{self, EFI},
        volume::{Access, Format},
    },
    settings::CPU_MODELS,
    version::major_minor,
};
use quorate_types::Vmid;

use crate::{
    aio, bridges, efi, error::Error, hardware::Hardware, host, huge_pages, launch::QEMU, passthrough,
    replication, tpm, virtiofs, withheld,
};

/// How to start a VM on this node.
pub struct Plan {
    pub(crate) context: LaunchContext,
    pub(crate) line: Line,
    /// `None` for the hardware of release 0.1.0.
    pub(crate) hardware: Option<Hardware>,
    /// The settings that take effect beside the command line. Empty for the hardware of release 0.1.0, which had none.
    pub(crate) settings: VmConfig,
    pub(crate) huge_pages: Vec<HugePages>,
    /// The state of its TPM.
    pub(crate) tpm: Option<tpm::State>,
    pub(crate) directories: Vec<SharedDirectory>,
    pub(crate) replication: Option<replication::State>,
}

impl Plan {
    /// Fails, naming the key, if a setting is contradictory or this node lacks what it needs.
    pub async fn new(
        volumes: &Volumes,
        vmid: Vmid,
        config: &VmConfig,
        mut disks: Vec<Disk>,
        nics: Vec<Nic>,
        (resumed, is_incoming): (Option<Running>, bool),
        replication: Option<replication::State>,
    ) -> Result<Self, Error> {
        let is_legacy = resumed.as_ref().is_some_and(Running::is_legacy);
        let settings = if is_legacy { VmConfig::default() } else { settings::implemented(config) };
        command_line::check_drives(&disks).map_err(Error::setting(vmid))?;
        let is_custom = settings.get("cpu").is_some_and(|cpu| cpu.contains("custom-"));
        let cpu_models = if is_custom {
            volumes.storages.node.store.get(CPU_MODELS.path).await.map_err(VolumeError::from)?
        } else {
            None
        };
        let host = Host {
            qemu_version: qemu_version(vmid).await?,
            kvm_flag: host::kvm_flag(),
            has_vhost: host::has_vhost(),
            address_bits: host::address_bits(),
            has_gigantic_pages: huge_pages::has_gigantic(),
            bridge_mtus: bridges::check(vmid, &nics, &settings).await?,
            pci_functions: passthrough::find(Path::new(passthrough::SYSFS), vmid, &settings)?,
            cpu_models: cpu_models.map(|file| file.text()).unwrap_or_default(),
        };
        let directory = volumes.storages.node.guest_run_dir(vmid);
        let (efi_disk, efi_disk_is_padded) = efi_disk(volumes, vmid, &settings).await?;
        let mut limited = withheld::limit(config, &mut disks).await;
        if let Some(state) = &replication {
            replication::threads::add(&mut limited, state, &host::qemu_version().await.unwrap_or_default());
        }
        let context = LaunchContext {
            vmid,
            directory,
            host,
            disks,
            efi_disk,
            efi_disk_is_padded,
            nics,
            resumed,
            is_incoming,
            replicated: replication.as_ref().map(replication::State::replicated).unwrap_or_default(),
        };
        let launch = command_line::build(&limited, &context).map_err(Error::setting(vmid))?;
        let hardware = launch.running.map(|running| Hardware::new(running, &settings, &context));
        let tpm = tpm::State::of(volumes, vmid, &settings, is_incoming, replication.as_ref()).await?;
        let directories = virtiofs::plan(&volumes.storages, vmid, &settings).await?;
        Ok(Self {
            context,
            line: launch.line,
            hardware,
            settings,
            huge_pages: launch.huge_pages,
            tpm,
            directories,
            replication,
        })
    }

    /// Rejects a start while a disk that QEMU will not lock has another writer. The caller holds the guest's lease.
    pub async fn check_writers(&self, volumes: &Volumes) -> Result<(), Error> {
        // The source of a migration still has the disks open.
        if self.context.is_incoming {
            return Ok(());
        }
        for Disk { drive, image } in &self.context.disks {
            let is_written = !drive.is_cdrom && !drive.is_read_only && !drive.is_transient();
            let is_unlocked = image.as_ref().is_some_and(|image| image.is_exclusive && !image.uses_locks);
            if is_written
                && is_unlocked
                && let Medium::Volume(volume) = &drive.medium
            {
                volumes.check_sole_writer(self.context.vmid, volume).await?;
            }
        }
        Ok(())
    }

    /// The program and its arguments.
    pub fn words(&self) -> Vec<String> {
        let pinned =
            self.settings.get("affinity").into_iter().flat_map(|cpus| ["taskset", "--cpu-list", cpus]);
        pinned.chain([QEMU]).chain(self.line.arguments()).map(str::to_owned).collect()
    }
}

async fn qemu_version(vmid: Vmid) -> Result<(u32, u32), Error> {
    let reason = format!("cannot run {QEMU} --version; is the package qemu-system-x86 installed?");
    host::qemu_version()
        .await
        .and_then(|version| major_minor(&version))
        .ok_or(Error::Qemu { vmid: vmid.get(), reason })
}

/// Checks the medium of a drive; `None` if it is empty.
pub async fn image(volumes: &Volumes, vmid: Vmid, drive: &Drive) -> Result<Option<Image>, Error> {
    match &drive.medium {
        Medium::Volume(volume) => Ok(Some(
            aio::image(volumes, volume).await.map_err(HostError::about_key(&drive.slot.to_string()))?,
        )),
        Medium::Host(path) => {
            let found = host_image(path.clone(), drive.options.get("format")).await;
            found.map(Some).map_err(Error::host_lacks(vmid, &drive.slot.to_string()))
        }
        Medium::Empty | Medium::New { .. } => Ok(None),
    }
}

/// A block device or file of the host. It is always raw: a qcow2 header, which the guest could write, may name other files.
async fn host_image(path: PathBuf, format: Option<&str>) -> Result<Image, String> {
    if format.is_some_and(|format| format != "raw") {
        return Err("a path of the host must be a raw disk; move the image to a storage".to_owned());
    }
    let has_io_uring = aio::may_use_io_uring().await;
    guestd_volumes::blocking(move || {
        let kind = std::fs::metadata(&path)
            .map_err(|error| format!("cannot access {}: {error}", path.display()))?
            .file_type();
        if !kind.is_block_device() && !kind.is_file() {
            return Err(format!("{} is neither a block device nor a file", path.display()));
        }
        let is_direct = guestd_volumes::suits_direct_io(&path, Format::Raw);
        let access = if kind.is_block_device() { Access::Device } else { Access::File };
        let aio = if kind.is_block_device() { aio::for_device() } else { aio::for_file(&path, has_io_uring) };
        let uses_locks = aio::may_lock(&path);
        Ok(Image {
            path,
            format: Format::Raw,
            access,
            aio,
            is_direct,
            uses_locks,
            is_exclusive: true,
            is_local: false,
        })
    })
    .await
}

/// Checks a UEFI VM's firmware, and returns the image of its variables and whether that is a padded qcow2 image.
async fn efi_disk(
    volumes: &Volumes,
    vmid: Vmid,
    settings: &VmConfig,
) -> Result<(Option<Image>, bool), Error> {
    if settings.get("bios") != Some("ovmf") {
        return Ok((None, false));
    }
    let ovmf = Ovmf::of(settings);
    efi::check_installed(&ovmf.code).map_err(Error::host_lacks(vmid, "bios"))?;
    let Some((volume, _)) = state_disk::of(settings, EFI).map_err(Error::setting(vmid))? else {
        efi::check_installed(&ovmf.variables).map_err(Error::host_lacks(vmid, "bios"))?;
        return Ok((None, false));
    };
    let bytes = volumes.check_volume(&volume).await.map_err(HostError::about_key(EFI))?.virtual_bytes;
    efi::check_size(&ovmf, &volume, bytes).map_err(Error::setting(vmid))?;
    let mut image = aio::image(volumes, &volume).await?;
    quorate_storage::cache_small_writes(&mut image.access);
    Ok((Some(image), volume.format() == Format::Qcow2 && bytes > ovmf.variable_bytes))
}
