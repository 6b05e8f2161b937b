//! QEMU's command line for a VM.
//!
//! Every device has a fixed address, the one that Proxmox VE gives it, so a guest keeps its interface and disk names whatever is
//! added later. QEMU never runs a guest by itself (`-S`): the caller resumes it.
//!
//! | file | holds |
//! |---|---|
//! | `line.rs` | the arguments, each with the key that it comes from |
//! | `running.rs` | what a running VM keeps across live migration and saved memory |
//! | `machine.rs`, `pci.rs` | machine type, clock and SMBIOS; buses and addresses |
//! | `cpu.rs`, `memory.rs` | CPU model and flags; topology and NUMA |
//! | `pluggable.rs` | the CPUs and DIMMs that a running VM can gain or lose |
//! | `drives.rs`, `nics.rs`, `boot.rs` | drives, NICs and the boot order |
//! | `firmware.rs`, `devices.rs`, `passthrough.rs` | OVMF and TPM; display and small devices; devices of the host |
//! | `replication.rs` | the block nodes of synchronously replicated disks |
//! | `parts.rs` | the objects of one drive or NIC, for hot plug |
//! | `legacy.rs` | the hardware of release 0.1.0 |

mod boot;
pub mod cpu;
mod devices;
mod drives;
pub mod firmware;
mod legacy;
mod line;
pub mod machine;
mod memory;
mod nics;
pub mod parts;
mod passthrough;
mod pci;
pub mod pluggable;
pub mod replication;
mod running;
#[cfg(test)]
pub(crate) mod tests;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use quorate_formats::{
    guest::{
        ReadError, VmConfig,
        drive::Drive,
        keys::KeyError,
        network::Nic,
        runtime::{RuntimeFiles, escape_path, socket_option},
        settings,
        volume::{Access, Format},
    },
    syntax::property::{self, Properties},
};
use quorate_types::Vmid;

use self::{boot::BootOrder, line::Options, machine::Machine, pluggable::Pluggable};
pub use self::{
    drives::{check_drives, no_throttle, throttle},
    line::Line,
    memory::HugePages,
    running::Running,
};
pub use quorate_formats::guest::consistency::{MEMORY_DEFAULT, memory_mib};

/// The inputs of a command line other than the config.
#[derive(Debug, Clone)]
pub struct LaunchContext {
    /// The guest.
    pub vmid: Vmid,
    /// Directory for sockets and the PID file.
    pub directory: PathBuf,
    /// The node.
    pub host: Host,
    /// The drives, by slot.
    pub disks: Vec<Disk>,
    /// The image of `efidisk0`.
    pub efi_disk: Option<Image>,
    /// That image is qcow2, and larger than the variable store.
    pub efi_disk_is_padded: bool,
    /// The NICs.
    pub nics: Vec<Nic>,
    /// Set if the VM continues from a migration or from saved memory, which needs the hardware that it ran on.
    pub resumed: Option<Running>,
    /// QEMU waits for a migration.
    pub is_incoming: bool,
    /// The disks that are replicated synchronously.
    pub replicated: replication::Replicated,
}

/// What a command line depends on in the node and the cluster.
#[derive(Debug, Clone, Default)]
pub struct Host {
    /// QEMU's major and minor version.
    pub qemu_version: (u32, u32),
    /// `vmx` or `svm` if KVM is usable. VMs then use it unless they have `kvm: 0`.
    pub kvm_flag: Option<&'static str>,
    /// `/dev/vhost-net` exists.
    pub has_vhost: bool,
    /// The width of its CPU's physical addresses, if that is known.
    pub address_bits: Option<u32>,
    /// It has huge pages of 1 GiB.
    pub has_gigantic_pages: bool,
    /// The MTU of each of the VM's bridges.
    pub bridge_mtus: BTreeMap<String, u32>,
    /// The addresses of the PCI functions that each `hostpciN` key passes through.
    pub pci_functions: BTreeMap<String, Vec<String>>,
    /// The content of `virtual-guest/cpu-models.conf`.
    pub cpu_models: String,
}

/// A drive, and its medium on this node.
#[derive(Debug, Clone)]
pub struct Disk {
    /// The line.
    pub drive: Drive,
    /// `None` for an empty CD drive.
    pub image: Option<Image>,
}

/// A file, a block device or an RBD image, and how QEMU opens it.
#[derive(Debug, Clone)]
pub struct Image {
    /// Its path.
    pub path: PathBuf,
    /// Its format, which is never probed.
    pub format: Format,
    /// What the path is.
    pub access: Access,
    /// It supports `O_DIRECT`.
    pub is_direct: bool,
    /// QEMU locks it, which is its default.
    pub uses_locks: bool,
    /// It may have only one writer. Without [`Self::uses_locks`], the start must check that.
    pub is_exclusive: bool,
    /// It is a volume that only this node has, so a synchronous job may come to replicate it.
    pub is_local: bool,
    /// The I/O engine of a drive without `aio`.
    pub aio: Aio,
}

/// How QEMU submits I/O. A guest cannot see it, so it may change in a live migration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Aio {
    /// A thread pool, which works everywhere.
    Threads,
    /// Linux AIO, which needs direct I/O.
    Native,
    /// `io_uring`.
    IoUring,
}

impl Aio {
    const fn name(self) -> &'static str {
        match self {
            Self::Threads => "threads",
            Self::Native => "native",
            Self::IoUring => "io_uring",
        }
    }
}

impl Image {
    /// The driver of the block node that reads its bytes, and the options that select it. A guest's disk is never a directory.
    #[must_use]
    pub fn protocol(&self) -> (&'static str, Vec<(String, String)>) {
        let driver = match &self.access {
            Access::Rbd(options) => return ("rbd", options.clone().into_iter().collect()),
            Access::Device => "host_device",
            Access::File | Access::Directory => "file",
        };
        let mut options = vec![("filename".to_owned(), self.path.display().to_string())];
        options.extend((!self.uses_locks).then(|| ("locking".to_owned(), "off".to_owned())));
        (driver, options)
    }

    /// That node for QMP's `blockdev-add`. It passes discards on.
    #[must_use]
    pub fn protocol_node(&self) -> serde_json::Value {
        let (driver, options) = self.protocol();
        let mut node = serde_json::json!({ "driver": driver, "discard": "unmap" });
        for (name, value) in options {
            node[name] = value.into();
        }
        node
    }
}

/// How to start a VM.
#[derive(Debug, Clone)]
pub struct Launch {
    /// QEMU's arguments.
    pub line: Line,
    /// The hardware that they describe; `None` for that of release 0.1.0.
    pub running: Option<Running>,
    /// The huge pages that QEMU takes at its start.
    pub huge_pages: Vec<HugePages>,
}

/// The options of a key; none if it is missing or malformed.
#[must_use]
pub fn options_of(config: &VmConfig, key: &str, default: &str) -> Properties {
    Properties::parse(config.get(key).unwrap_or_default(), Some(default)).unwrap_or_default()
}

/// Builds the command line. Settings that the support table does not mark as implemented have no effect.
///
/// # Errors
/// [`KeyError`] for a setting that contradicts another one, or the node.
pub fn build(config: &VmConfig, context: &LaunchContext) -> Result<Launch, KeyError> {
    let files = RuntimeFiles(&context.directory);
    let mut line = Line::default();
    let name = config
        .get("name")
        .map_or_else(|| format!("VM{}", context.vmid), |name| first_option(name).to_owned());
    line.add("name", "-name", name);
    line.flags(&["-S", "-nodefaults", "-no-user-config", "-daemonize"]);
    line.add("", "-pidfile", files.pid().display());
    line.add("", "-D", files.stderr().display());
    // Each socket serves one client. The second stays free for commands that must get through while the first is blocked.
    line.add("", "-qmp", files.mark());
    line.add("", "-qmp", socket_option(&files.oob()));
    let (running, huge_pages) = match context.resumed.as_ref().filter(|resumed| resumed.is_legacy()) {
        Some(resumed) => {
            legacy::add(config, context, &resumed.machine, &mut line);
            (None, Vec::new())
        }
        None => {
            let (running, huge_pages) = add_hardware(&settings::implemented(config), context, &mut line)?;
            (Some(running), huge_pages)
        }
    };
    if !context.replicated.keys.is_empty() {
        // The copies are flushed between the guest's power-off and QEMU's exit.
        line.flags(&["-no-shutdown"]);
    }
    if context.is_incoming {
        line.add("", "-incoming", "defer");
    }
    let extra = words(config.get("args").unwrap_or_default());
    line.extend("args", extra.map_err(|_| KeyError::new("args", "a quote is not closed"))?);
    Ok(Launch { line, running, huge_pages })
}

/// What every part of the command line reads.
struct Vm<'a> {
    /// The implemented settings, whose values are therefore valid.
    config: &'a VmConfig,
    context: &'a LaunchContext,
    machine: Machine,
    boot: BootOrder,
}

impl Vm<'_> {
    fn options(&self, key: &str) -> Properties {
        Properties::parse(self.config.get(key).unwrap_or_default(), None).unwrap_or_default()
    }

    fn flag(&self, key: &str, default: bool) -> bool {
        self.config.get(key).and_then(property::boolean).unwrap_or(default)
    }

    /// The keys `STEM0` to `STEM{count - 1}` that are set, each with its index and options.
    fn numbered(&self, stem: &str, count: u32) -> Vec<(u32, String, Properties)> {
        let keys = (0..count).map(|index| (index, format!("{stem}{index}")));
        let set = keys.filter(|(_, key)| self.config.get(key).is_some());
        set.map(|(index, key)| (index, key.clone(), self.options(&key))).collect()
    }

    fn uses_kvm(&self) -> bool {
        self.context.host.kvm_flag.is_some() && self.flag("kvm", true)
    }

    /// virtiofsd maps the memory of such a VM.
    fn shares_directories(&self) -> bool {
        crate::shared_directory::first_key(self.config).is_some()
    }

    fn is_uefi(&self) -> bool {
        self.config.get("bios") == Some("ovmf")
    }

    fn is_linux(&self) -> bool {
        self.config.get("ostype") == Some("l26")
    }

    fn windows(&self) -> u32 {
        machine::windows_version(self.config)
    }

    fn files(&self) -> RuntimeFiles<'_> {
        RuntimeFiles(&self.context.directory)
    }
}

fn add_hardware(
    config: &VmConfig,
    context: &LaunchContext,
    line: &mut Line,
) -> Result<(Running, Vec<HugePages>), KeyError> {
    let vm =
        &Vm { config, context, machine: Machine::of(config, context)?, boot: BootOrder::of(config, context) };
    machine::add(vm, line)?;
    firmware::add(vm, line);
    let cpu = match context.resumed.as_ref().and_then(|resumed| resumed.cpu.clone()) {
        Some(cpu) => cpu,
        None => cpu::option(vm)?,
    };
    line.add("cpu", "-cpu", &cpu);
    let pluggable = Pluggable::of(vm, &cpu)?;
    let huge_pages = memory::add(vm, &cpu, pluggable, line)?;
    pci::add_buses(vm, line);
    devices::add(vm, line);
    passthrough::add(vm, line)?;
    drives::add(vm, line);
    let host_mtus = nics::add(vm, line)?;
    Ok((Running { machine: vm.machine.to_string(), cpu: Some(cpu), host_mtus, pluggable }, huge_pages))
}

/// Whether a boolean option is set and true.
fn is_on(options: &Properties, name: &str) -> bool {
    options.get(name).and_then(property::boolean) == Some(true)
}

/// Whether a boolean option is set and false.
fn is_off(options: &Properties, name: &str) -> bool {
    options.get(name).and_then(property::boolean) == Some(false)
}

const fn on_off(is_on: bool) -> &'static str {
    if is_on { "on" } else { "off" }
}

/// A character device that listens on a Unix socket.
fn listening_socket(id: &str, path: &Path) -> Options {
    Options::new("socket").set("id", id).set("path", path.display()).raw("server=on,wait=off")
}

fn vnc_address(context: &LaunchContext) -> String {
    format!("unix:{}", escape_path(&context.directory.join("vnc.sock")))
}

/// Cuts a value at its first comma. QEMU would parse the rest as further options, some of which read host files, and an
/// unprivileged user may have written the value. This follows QEMU's syntax, not that of a property string.
fn first_option(value: &str) -> &str {
    value.split(',').next().unwrap_or_default()
}

/// Splits `args` as a shell would: at spaces, but not inside quotes.
fn words(text: &str) -> Result<Vec<String>, ReadError> {
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut quote = None;
    for letter in text.chars() {
        match (quote, letter) {
            (Some(open), _) if letter == open => quote = None,
            (None, '\'' | '"') => {
                quote = Some(letter);
                word.get_or_insert_default();
            }
            (None, _) if letter.is_whitespace() => words.extend(word.take()),
            _ => word.get_or_insert_default().push(letter),
        }
    }
    words.extend(word);
    if quote.is_some() { Err(ReadError::Quote) } else { Ok(words) }
}
