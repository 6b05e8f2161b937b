//! Everything about a start that can be decided without changing the node: its checks and its command line.

use std::{
    os::unix::fs::FileTypeExt as _,
    path::{Path, PathBuf},
};

use guest_core::command_line::{
    self, Disk, Host, HugePages, Image, LaunchContext, Line, Running, firmware::Ovmf,
};
use quorate_formats::{
    guest::{
        VmConfig, cloud_init,
        drive::{self, Drive, Medium},
        network, settings,
        state_disk::{self, EFI},
        volume::{Access, Format},
    },
    settings::CPU_MODELS,
    version::major_minor,
};
use quorate_types::{GuestKind, Vmid};

use super::{bridges, efi, hardware::Hardware, huge_pages, iothreads, launch::QEMU, passthrough, tpm};
use crate::{config_change::apply_supported_pending, error::Error, guests::Guests, host, storage};

/// How to start a VM on this node.
pub(crate) struct Plan {
    pub(super) context: LaunchContext,
    pub(super) line: Line,
    /// `None` for the hardware of release 0.1.0.
    pub(super) hardware: Option<Hardware>,
    /// The settings that take effect beside the command line. Empty for the hardware of release 0.1.0, which had none.
    pub(super) settings: VmConfig,
    pub(super) huge_pages: Vec<HugePages>,
    /// The state of its TPM.
    pub(super) tpm: Option<tpm::State>,
}

impl Plan {
    /// Fails, naming the key, if a setting is contradictory or this node lacks what it needs.
    pub(crate) async fn new(
        guests: &Guests,
        vmid: Vmid,
        config: &VmConfig,
        resumed: Option<Running>,
        is_incoming: bool,
    ) -> Result<Self, Error> {
        let is_legacy = resumed.as_ref().is_some_and(Running::is_legacy);
        let settings = if is_legacy { VmConfig::default() } else { settings::implemented(config) };
        let nics = network::nics(config)?;
        let mut disks = Vec::new();
        let generated = cloud_init::drive(config, vmid).filter(|_| !is_incoming);
        if generated.is_some() {
            guests.cloud_init_data(vmid, config).await?;
        }
        for drive in drive::drives(config)? {
            if let Some((_, volume)) = generated.as_ref().filter(|(slot, _)| *slot == drive.slot) {
                let image = guests.future_cloud_init_image(vmid, config, volume).await;
                let image = Some(image.map_err(Error::about_key(&drive.slot.to_string()))?);
                disks.push(Disk { image, drive });
                continue;
            }
            disks.push(Disk { image: image(guests, vmid, &drive).await?, drive });
        }
        command_line::check_drives(&disks).map_err(Error::setting(vmid))?;
        let is_custom = settings.get("cpu").is_some_and(|cpu| cpu.contains("custom-"));
        let cpu_models = if is_custom { guests.store.get(CPU_MODELS.path).await? } else { None };
        let host = Host {
            qemu_version: qemu_version(vmid).await?,
            kvm_flag: host::kvm_flag(),
            has_vhost: host::has_vhost(),
            has_gigantic_pages: huge_pages::has_gigantic(),
            bridge_mtus: bridges::check(vmid, &nics, &settings).await?,
            pci_functions: passthrough::find(Path::new(passthrough::SYSFS), vmid, &settings)?,
            cpu_models: cpu_models.map(|file| file.text()).unwrap_or_default(),
        };
        let (directory, efi_disk) = (guests.guest_run_dir(vmid), efi_disk(guests, vmid, &settings).await?);
        let context = LaunchContext { vmid, directory, host, disks, efi_disk, nics, resumed, is_incoming };
        let launch =
            command_line::build(&iothreads::limit(config).await, &context).map_err(Error::setting(vmid))?;
        let hardware = launch.running.map(|running| Hardware::new(running, &settings, &context));
        let tpm = tpm::State::of(guests, vmid, &settings).await?;
        Ok(Self { context, line: launch.line, hardware, settings, huge_pages: launch.huge_pages, tpm })
    }

    /// The program and its arguments.
    pub(crate) fn words(&self) -> Vec<String> {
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
pub(super) async fn image(guests: &Guests, vmid: Vmid, drive: &Drive) -> Result<Option<Image>, Error> {
    match &drive.medium {
        Medium::Volume(volume) => {
            guests.image(volume).await.map(Some).map_err(Error::about_key(&drive.slot.to_string()))
        }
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
    storage::blocking(move || {
        let kind = std::fs::metadata(&path)
            .map_err(|error| format!("cannot access {}: {error}", path.display()))?
            .file_type();
        if !kind.is_block_device() && !kind.is_file() {
            return Err(format!("{} is neither a block device nor a file", path.display()));
        }
        let is_direct = storage::supports_direct_io(&path);
        Ok(Image {
            path,
            format: Format::Raw,
            access: if kind.is_block_device() { Access::Device } else { Access::File },
            is_direct,
            uses_locks: true,
        })
    })
    .await
}

/// Checks a UEFI VM's firmware, and returns the image of its variables.
async fn efi_disk(guests: &Guests, vmid: Vmid, settings: &VmConfig) -> Result<Option<Image>, Error> {
    if settings.get("bios") != Some("ovmf") {
        return Ok(None);
    }
    let ovmf = Ovmf::of(settings);
    efi::check_installed(&ovmf.code).map_err(Error::host_lacks(vmid, "bios"))?;
    let Some((volume, _)) = state_disk::of(settings, EFI).map_err(Error::setting(vmid))? else {
        efi::check_installed(&ovmf.variables).map_err(Error::host_lacks(vmid, "bios"))?;
        return Ok(None);
    };
    efi::check_size(
        &ovmf,
        &volume,
        guests.check_volume(&volume).await.map_err(Error::about_key(EFI))?.virtual_bytes,
    )
    .map_err(Error::setting(vmid))?;
    guests.image(&volume).await.map(Some)
}

/// The command line of a VM's next cold start.
pub(crate) async fn next_command_line(guests: &Guests, vmid: Vmid) -> Result<Vec<String>, Error> {
    let mut config = guests.load_vm_config(vmid).await?.config;
    crate::settings::check(vmid, GuestKind::Vm, &config)?;
    apply_supported_pending(&mut config);
    Ok(Plan::new(guests, vmid, &config, None, false).await?.words())
}

/// Fails if the values, the disks, the devices or the firewall of a running VM would keep it from starting again.
pub(crate) async fn check_restart(guests: &Guests, vmid: Vmid, config: &VmConfig) -> Result<(), Error> {
    check_start(guests, vmid, config, None).await?;
    crate::firewall::check(guests, GuestKind::Vm, vmid, config).await
}

async fn check_start(
    guests: &Guests,
    vmid: Vmid,
    config: &VmConfig,
    resumed: Option<Running>,
) -> Result<(), Error> {
    guests.check_startable(vmid, config).await?;
    let mut next = config.clone();
    settings::apply_supported_pending(GuestKind::Vm, &mut next);
    settings::check_runnable(&next).map_err(Error::setting(vmid))?;
    Plan::new(guests, vmid, &next, resumed, false).await.map(drop)
}

/// Fails if a VM whose configuration is `now` could not start after a rollback to `next`.
pub(crate) async fn check_rollback(
    guests: &Guests,
    vmid: Vmid,
    now: &VmConfig,
    next: &VmConfig,
    resumed: Option<Running>,
) -> Result<(), Error> {
    crate::settings::check(vmid, GuestKind::Vm, next)?;
    check_start(guests, vmid, next, resumed).await?;
    // filterd has rules only for the NICs of the current configuration.
    let mut known = next.clone();
    for key in network::nics(next)?.iter().map(|nic| format!("net{}", nic.number)) {
        if now.get(&key) != next.get(&key) {
            known.remove(&key);
        }
    }
    crate::firewall::check(guests, GuestKind::Vm, vmid, &known).await
}
