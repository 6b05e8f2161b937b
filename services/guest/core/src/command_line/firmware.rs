//! UEFI firmware and the TPM.

use std::path::{Path, PathBuf};

use quorate_formats::guest::{
    VmConfig,
    state_disk::{EFI, TPM},
    volume::{Access, Format},
};

use super::{Aio, Image, Line, Options, Vm, drives, is_on, machine, options_of};

/// Where Debian's package `ovmf` has its files.
const DIRECTORY: &str = "/usr/share/OVMF";
/// The size of the variable store with `efitype=4m`.
pub const VARIABLE_BYTES_4M: u64 = 540_672;
/// The QOM path of the flash chip that holds the variables.
pub const FLASH_DEVICE: &str = "/machine/system.flash1";
/// The block node that presents the start of a padded qcow2 image to that chip.
pub const SLICE_NODE: &str = "ovmf-slice";

/// The build of OVMF that a VM needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ovmf {
    /// The firmware's code.
    pub code: PathBuf,
    /// The template of the variable store.
    pub variables: PathBuf,
    /// The size of the variable store, which the code depends on.
    pub variable_bytes: u64,
    /// Only code in System Management Mode may write the variables, which protects the Secure Boot keys.
    uses_smm: bool,
}

impl Ovmf {
    /// The build for a VM's `efidisk0` and chipset.
    #[must_use]
    pub fn of(config: &VmConfig) -> Self {
        let options = options_of(config, EFI, "file");
        // Without a disk there is no store to be compatible with, and newer distributions have only the 4 MiB builds.
        let has_disk = config.get(EFI).is_some();
        let is_4m = !has_disk || options.get("efitype") == Some("4m");
        let uses_smm = has_disk && is_4m && machine::configured(config).is_q35;
        let (code, variables) = match (is_4m, uses_smm) {
            (false, _) => ("OVMF_CODE.fd", "OVMF_VARS.fd"),
            (true, false) => ("OVMF_CODE_4M.fd", "OVMF_VARS_4M.fd"),
            (true, true) => ("OVMF_CODE_4M.secboot.fd", "OVMF_VARS_4M.fd"),
        };
        let variables =
            if is_4m && is_on(&options, "pre-enrolled-keys") { "OVMF_VARS_4M.ms.fd" } else { variables };
        let path = |name| Path::new(DIRECTORY).join(name);
        Self {
            code: path(code),
            variables: path(variables),
            variable_bytes: if is_4m { VARIABLE_BYTES_4M } else { 131_072 },
            uses_smm,
        }
    }
}

pub(super) fn add(vm: &Vm<'_>, line: &mut Line) {
    if vm.is_uefi() {
        add_ovmf(vm, line);
    }
    if vm.config.get(TPM).is_some() {
        line.add(TPM, "-chardev", Options::new("socket,id=tpmchar").set("path", vm.files().tpm().display()));
        line.add(TPM, "-tpmdev", "emulator,id=tpmdev,chardev=tpmchar");
        line.device(TPM, "tpm-tis,tpmdev=tpmdev");
    }
}

fn add_ovmf(vm: &Vm<'_>, line: &mut Line) {
    let ovmf = Ovmf::of(vm.config);
    let code =
        Options::new("driver=file,node-name=ovmf-code,read-only=on").set("filename", ovmf.code.display());
    line.add("bios", "-blockdev", code);
    let path = vm.files().efi_variables();
    let temporary = Image {
        path,
        format: Format::Raw,
        access: Access::File,
        is_direct: false,
        uses_locks: true,
        is_exclusive: true,
        is_local: false,
        aio: Aio::Threads,
    };
    let (image, mut node) = match &vm.context.efi_disk {
        Some(image) => (image, "drive-efidisk0"),
        None => (&temporary, "ovmf-variables"),
    };
    line.add(EFI, "-blockdev", drives::file_node(EFI, image));
    let variables = Options::new(&format!("driver={},node-name={node},file=file-{EFI}", image.format.name()));
    // The flash chips are mapped back to back, and a raw volume may be larger than the store.
    line.add(
        EFI,
        "-blockdev",
        variables.maybe("size", (image.format == Format::Raw).then_some(ovmf.variable_bytes)),
    );
    if vm.context.efi_disk_is_padded {
        let slice = format!("driver=raw,node-name={SLICE_NODE},file={node},size={}", ovmf.variable_bytes);
        line.add(EFI, "-blockdev", slice);
        node = SLICE_NODE;
    }
    line.add("bios", "-machine", format!("pflash0=ovmf-code,pflash1={node}"));
    if ovmf.uses_smm {
        line.add("bios", "-global", "driver=cfi.pflash01,property=secure,value=on");
    }
}
