//! How QEMU is called for a configuration.
//!
//! Two control sockets, since each takes one client at a time: one for commands, one that stays free for what must get
//! through when the first one hangs. Disks are nodes of the block graph with names of their own, so that they can be
//! mirrored. QEMU never runs a guest by itself (`-S`): whoever started it lets it go.

use std::path::{Path, PathBuf};

use quorate_formats::{
    guest::{
        ReadError, VmConfig,
        drive::{Bus, Drive, Slot},
        keys,
        network::{Nic, tap_name},
        runtime::{RuntimeFiles, escape_path, socket_option},
        volume::Format,
    },
    syntax::property::{self, Properties},
};
use quorate_types::Vmid;

/// Memory of a machine without `memory`, in MiB.
pub const MEMORY_DEFAULT: u64 = 512;

/// The inputs of a command line other than the config.
#[derive(Debug, Clone)]
pub struct LaunchContext {
    /// The guest.
    pub vmid: Vmid,
    /// Directory for sockets and the process id.
    pub directory: PathBuf,
    /// The host can virtualise: KVM is used unless the configuration says `kvm: 0`.
    pub has_kvm: bool,
    /// The drives, in any order.
    pub disks: Vec<Disk>,
    /// The NICs.
    pub nics: Vec<Nic>,
    /// The machine type, instead of the configuration's.
    pub machine: Option<String>,
    /// QEMU waits for a migration.
    pub is_incoming: bool,
}

/// A drive with what its volume is here.
#[derive(Debug, Clone)]
pub struct Disk {
    /// The line.
    pub drive: Drive,
    /// The file; `None`: an empty CD drive.
    pub file: Option<PathBuf>,
    /// Its layout.
    pub format: Format,
    /// The file may be opened past the host's cache.
    pub is_direct: bool,
    /// QEMU locks the file, which is its default.
    pub uses_locks: bool,
}

/// The memory of a VM, in MiB.
#[must_use]
pub fn memory_mib(config: &VmConfig) -> u64 {
    config.get("memory").and_then(|value| keys::memory_text(value).parse().ok()).unwrap_or(MEMORY_DEFAULT)
}

/// The arguments of QEMU.
///
/// # Errors
/// [`ReadError::Quote`].
pub fn arguments(config: &VmConfig, context: &LaunchContext) -> Result<Vec<String>, ReadError> {
    let files = RuntimeFiles(&context.directory);
    let mut line = Line(Vec::new());
    let name = config
        .get("name")
        .map_or_else(|| format!("VM{}", context.vmid), |name| without_qemu_options(name).to_owned());
    line.option("-name", &name);
    line.flags(&["-S", "-nodefaults", "-no-user-config", "-daemonize"]);
    line.option("-pidfile", &text(&files.pid()));
    line.option("-D", &text(&files.stderr()));
    line.option("-qmp", &files.mark());
    line.option("-qmp", &socket_option(&files.oob()));
    processor_and_memory(config, context, &mut line);
    display(config, context, &mut line);
    if let Some(uuid) = Properties::parse(config.get("smbios1").unwrap_or_default(), Some("uuid"))
        .ok()
        .and_then(|p| p.get("uuid").map(str::to_owned))
    {
        line.option("-uuid", &uuid);
    }
    for number in 0..4 {
        if config.get(&format!("serial{number}")) == Some("socket") {
            line.option(
                "-chardev",
                &format!(
                    "socket,id=serial{number},path={},server=on,wait=off",
                    escape_path(&files.serial(number))
                ),
            );
            line.option("-device", &format!("isa-serial,chardev=serial{number}"));
        }
    }
    let boot = BootOrder::of(config, context);
    disks(config, context, &boot, &mut line);
    for card in &context.nics {
        nic_options(card, context.vmid, &boot, &mut line);
    }
    if context.is_incoming {
        line.option("-incoming", "defer");
    }
    line.0.extend(words(config.get("args").unwrap_or_default())?);
    Ok(line.0)
}

struct Line(Vec<String>);

impl Line {
    fn option(&mut self, name: &str, value: &str) {
        self.0.extend([name.to_owned(), value.to_owned()]);
    }

    fn flags(&mut self, names: &[&str]) {
        self.0.extend(names.iter().map(|name| (*name).to_owned()));
    }
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

/// Cuts a value at its first comma. QEMU would parse the rest as further options, some of which read host files, and an
/// unprivileged user may have written the value. This follows QEMU's syntax, not that of a property string.
fn without_qemu_options(value: &str) -> &str {
    value.split(',').next().unwrap_or_default()
}

fn processor_and_memory(config: &VmConfig, context: &LaunchContext, line: &mut Line) {
    let uses_kvm = context.has_kvm && config.get("kvm").and_then(property::boolean).unwrap_or(true);
    line.option("-accel", if uses_kvm { "kvm" } else { "tcg" });
    let machine = Properties::parse(config.get("machine").unwrap_or("pc"), Some("type")).unwrap_or_default();
    let machine = context.machine.as_deref().or(machine.get("type")).unwrap_or("pc");
    // Proxmox VE counts its own changes of a type behind its name.
    line.option(
        "-machine",
        without_qemu_options(machine.split_once("+pve").map_or(machine, |(machine, _)| machine)),
    );
    let cpu = Properties::parse(config.get("cpu").unwrap_or("kvm64"), Some("cputype")).unwrap_or_default();
    line.option("-cpu", &processor(cpu.get("cputype").unwrap_or("kvm64")));
    let (cores, sockets) = (config.number("cores", 1), config.number("sockets", 1));
    line.option("-smp", &format!("{},sockets={sockets},cores={cores}", cores * sockets));
    line.option("-m", &memory_mib(config).to_string());
}

/// QEMU's name of a processor. The levels of x86-64, which Proxmox VE names as well, are none of QEMU's: they are a plain
/// processor with what the level adds. Source: the x86-64 psABI, "Micro-Architecture Levels".
fn processor(name: &str) -> String {
    const V2: &str = "qemu64,+cx16,+lahf-lm,+popcnt,+pni,+sse4.1,+sse4.2,+ssse3";
    const V3: &str = "+aes,+avx,+avx2,+bmi1,+bmi2,+f16c,+fma,+abm,+movbe,+xsave";
    const V4: &str = "+avx512f,+avx512bw,+avx512cd,+avx512dq,+avx512vl";
    match name {
        "x86-64-v2" => V2.to_owned(),
        "x86-64-v2-AES" => format!("{V2},+aes"),
        "x86-64-v3" => format!("{V2},{V3}"),
        "x86-64-v4" => format!("{V2},{V3},{V4}"),
        other => other.to_owned(),
    }
}

fn display(config: &VmConfig, context: &LaunchContext, line: &mut Line) {
    let vga = Properties::parse(config.get("vga").unwrap_or("std"), Some("type")).unwrap_or_default();
    let vga = vga.get("type").unwrap_or("std");
    line.option("-display", "none");
    if matches!(vga, "none" | "serial0") {
        return line.option("-vga", "none");
    }
    line.option("-vga", vga);
    line.option("-vnc", &format!("unix:{}", escape_path(&context.directory.join("vnc.sock"))));
}

fn disks(config: &VmConfig, context: &LaunchContext, boot: &BootOrder, line: &mut Line) {
    let has = |bus| context.disks.iter().any(|disk| disk.drive.slot.bus == bus);
    if has(Bus::Scsi) {
        let controller = match without_qemu_options(config.get("scsihw").unwrap_or("lsi")) {
            "virtio-scsi-pci" | "virtio-scsi-single" => "virtio-scsi-pci",
            other => other,
        };
        line.option("-device", &format!("{controller},id=scsihw0"));
    }
    if has(Bus::Sata) {
        line.option("-device", "ahci,id=ahci0");
    }
    for disk in &context.disks {
        backend(disk, line);
        front_end(disk, boot, line);
    }
}

/// The file and its format, as nodes of the block graph.
fn backend(disk: &Disk, line: &mut Line) {
    let Some(file) = &disk.file else { return };
    let drive = &disk.drive;
    let cache = drive.options.get("cache").unwrap_or("none");
    let is_direct = disk.is_direct && matches!(cache, "none" | "directsync");
    let on = |is: bool| if is { "on" } else { "off" };
    let common = format!(
        "cache.direct={},cache.no-flush={},read-only={}",
        on(is_direct),
        on(cache == "unsafe"),
        on(drive.is_read_only)
    );
    let discard = if drive.options.get("discard") == Some("on") { "unmap" } else { "ignore" };
    let aio = drive.options.get("aio").filter(|aio| *aio != "native" || is_direct).unwrap_or("threads");
    let slot = drive.slot;
    let locking = if disk.uses_locks { "" } else { ",locking=off" };
    line.option(
        "-blockdev",
        &format!(
            "driver=file,node-name=file-{slot},filename={},aio={aio},discard={discard},{common}{locking}",
            escape_path(file)
        ),
    );
    let (format, node) = (disk.format.name(), drive.block_node());
    line.option(
        "-blockdev",
        &format!("driver={format},node-name={node},file=file-{slot},discard={discard},{common}"),
    );
}

/// What the guest sees.
fn front_end(disk: &Disk, boot: &BootOrder, line: &mut Line) {
    let drive = &disk.drive;
    let Slot { bus, number } = drive.slot;
    let mut device = match (bus, drive.is_cdrom) {
        (Bus::Virtio, _) => "virtio-blk-pci".to_owned(),
        (Bus::Scsi, cd) => {
            format!("scsi-{},bus=scsihw0.0,scsi-id={}", if cd { "cd" } else { "hd" }, number % 7)
        }
        (Bus::Ide, cd) => {
            format!("ide-{},bus=ide.{},unit={}", if cd { "cd" } else { "hd" }, number / 2, number % 2)
        }
        (Bus::Sata, cd) => format!("ide-{},bus=ahci0.{number}", if cd { "cd" } else { "hd" }),
    };
    device.push_str(&format!(",id={}", drive.slot));
    if disk.file.is_some() {
        device.push_str(&format!(",drive={}", drive.block_node()));
    }
    if bus == Bus::Virtio || !drive.is_cdrom {
        let cache = drive.options.get("cache").unwrap_or("none");
        let write_back = !matches!(cache, "directsync" | "writethrough");
        device.push_str(&format!(",write-cache={}", if write_back { "on" } else { "off" }));
    }
    device.push_str(&boot.option(&drive.slot.to_string()));
    line.option("-device", &device);
}

/// The keys of the devices from which the VM boots, in order.
struct BootOrder(Vec<String>);

impl BootOrder {
    fn of(config: &VmConfig, context: &LaunchContext) -> Self {
        let boot =
            Properties::parse(config.get("boot").unwrap_or_default(), Some("legacy")).unwrap_or_default();
        if let Some(order) = boot.get("order") {
            return Self(order.split(';').map(|key| key.trim().to_owned()).collect());
        }
        let drives = |is_cdrom: bool| {
            let loaded = context
                .disks
                .iter()
                .filter(move |disk| disk.file.is_some() && disk.drive.is_cdrom == is_cdrom);
            loaded.map(|disk| disk.drive.slot.to_string())
        };
        let is_valid =
            |letters: &&str| !letters.is_empty() && letters.chars().all(|one| "acdn".contains(one));
        let letters = boot.get("legacy").filter(is_valid).unwrap_or("cd");
        let mut kinds = ['c', 'd', 'n'].map(|letter| (letters.find(letter), letter));
        kinds.sort_unstable();
        let mut keys = Vec::new();
        for kind in kinds {
            match kind {
                (None, _) => {}
                (_, 'c') => {
                    keys.extend(config.get("bootdisk").map(str::to_owned).or_else(|| drives(false).next()))
                }
                (_, 'd') => keys.extend(drives(true)),
                _ => keys.extend(context.nics.iter().map(|card| format!("net{}", card.number))),
            }
        }
        Self(keys)
    }

    /// The `bootindex` option of a device; empty if the VM does not boot from it.
    fn option(&self, key: &str) -> String {
        let position = self.0.iter().position(|listed| listed == key);
        position.map(|position| format!(",bootindex={}", 100 + position)).unwrap_or_default()
    }
}

fn nic_options(card: &Nic, vmid: Vmid, boot: &BootOrder, line: &mut Line) {
    let number = card.number;
    let backend = match card.bridge {
        Some(_) => format!("tap,id=net{number},ifname={},script=no,downscript=no", tap_name(vmid, number)),
        None => format!("user,id=net{number}"),
    };
    line.option("-netdev", &backend);
    let mac = card.mac.as_deref().map(|mac| format!(",mac={mac}")).unwrap_or_default();
    let boot = boot.option(&format!("net{number}"));
    line.option("-device", &format!("{},netdev=net{number},id=net{number}{mac}{boot}", card.device));
}

/// Extra arguments as a shell would divide them: at spaces, but not inside quotes.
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

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn line(text: &str, incoming: bool) -> String {
        let config = VmConfig::parse(text.as_bytes()).unwrap();
        let disks = quorate_formats::guest::drive::drives(&config).unwrap().into_iter().map(|drive| Disk {
            file: drive.volume().map(|volume| Path::new("/s").join(volume.relative_path())),
            format: drive.volume().map_or(Format::Raw, quorate_formats::guest::VolumeId::format),
            drive,
            is_direct: true,
            uses_locks: true,
        });
        let context = LaunchContext {
            vmid: 100.try_into().unwrap(),
            directory: "/run/g".into(),
            has_kvm: false,
            disks: disks.collect(),
            nics: quorate_formats::guest::network::nics(&config).unwrap(),
            machine: None,
            is_incoming: incoming,
        };
        arguments(&config, &context).unwrap().join(" ")
    }

    #[test]
    fn a_guest_never_runs_by_itself_and_has_two_control_sockets() {
        let line = line("memory: 64\n", false);
        assert!(line.contains("-name VM100 -S ") && !line.contains("-incoming"), "{line}");
        assert!(
            line.contains("-qmp unix:/run/g/qmp.sock,server=on,wait=off -qmp unix:/run/g/oob.sock,"),
            "{line}"
        );
        assert!(line.contains("-accel tcg") && line.contains("-m 64"), "{line}");
    }

    #[test]
    fn disks_are_named_nodes_and_the_first_one_boots() {
        let line =
            line("virtio1: local:100/b.qcow2\nvirtio0: local:100/a.raw,cache=unsafe,discard=on\n", true);
        assert!(line.contains("driver=file,node-name=file-virtio0,filename=/s/images/100/a.raw,aio=threads,discard=unmap,cache.direct=off,cache.no-flush=on"), "{line}");
        assert!(line.contains("driver=qcow2,node-name=drive-virtio1,file=file-virtio1"), "{line}");
        assert!(line.contains("id=virtio0,drive=drive-virtio0,write-cache=on,bootindex=100"), "{line}");
        assert_eq!(line.matches("bootindex").count(), 1);
        assert!(line.ends_with("-incoming defer"), "{line}");
    }

    #[test]
    fn no_line_but_args_gives_qemu_options_of_its_own() {
        let line = line(
            "name: a,process=b\nmachine: q35,kernel=/x\nscsihw: loader,file=/x\nscsi0: local:100/a.raw\ncpu: host,file=/x\n\
             vga: std,file=/x\n",
            false,
        );
        assert!(line.contains("-name a -S") && line.contains("-device loader,id=scsihw0"), "{line}");
        assert!(!line.contains("/x"), "{line}");
    }

    #[test]
    fn the_order_of_booting_can_be_given() {
        let line =
            line("boot: order=virtio1;virtio0\nvirtio0: local:100/a.raw\nvirtio1: local:100/b.raw\n", false);
        assert!(line.contains("id=virtio1,drive=drive-virtio1,write-cache=on,bootindex=100"), "{line}");
        assert!(line.contains("id=virtio0,drive=drive-virtio0,write-cache=on,bootindex=101"), "{line}");
    }

    #[test]
    fn disks_boot_before_cd_roms_unless_the_order_says_otherwise() {
        let devices = "ide2: local:iso/a.iso,media=cdrom\nnet0: virtio\nscsi0: local:100/a.raw\nscsi1: local:100/b.raw\n";
        for (keys, expected) in [
            ("", "scsi0 ide2"),
            ("bootdisk: scsi1\n", "scsi1 ide2"),
            ("boot: ndc\n", "net0 ide2 scsi0"),
            ("boot: scsi1\n", "scsi0 ide2"),
            ("boot: order=net0\n", "net0"),
            ("boot: order=scsi1;net0;scsi1\n", "scsi1 net0"),
        ] {
            let line = line(&format!("{keys}{devices}"), false);
            let indexed = line.split(' ').filter_map(|device| {
                let (rest, index) = device.split_once(",bootindex=")?;
                Some((index, rest.split(',').find_map(|part| part.strip_prefix("id="))?))
            });
            let order: std::collections::BTreeMap<&str, &str> = indexed.collect();
            assert_eq!(order.into_values().collect::<Vec<_>>().join(" "), expected, "{keys}");
        }
    }

    #[test]
    fn a_write_through_disk_has_no_write_cache_on_any_bus() {
        for key in ["ide0", "sata0", "scsi0", "virtio0"] {
            let line = line(&format!("{key}: local:100/a.raw,cache=writethrough\n"), false);
            assert!(line.contains(&format!("drive=drive-{key},write-cache=off")), "{line}");
        }
    }

    #[test]
    fn extra_arguments_are_divided_as_by_a_shell() {
        assert_eq!(words("-a 'b c'  \"d\"e").unwrap(), ["-a", "b c", "de"]);
        assert_eq!(words("''").unwrap(), [""]);
        assert_eq!(words("-a 'b"), Err(ReadError::Quote));
    }

    proptest! {
        #[test]
        fn no_arguments_make_the_divider_panic(text in ".{0,60}") {
            let _ = words(&text);
        }
    }
}
