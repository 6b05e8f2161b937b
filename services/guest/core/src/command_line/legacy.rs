//! The hardware of release 0.1.0, for a VM that it started and that has not been stopped since.
//!
//! QEMU assigns PCI slots in the order of the arguments, and loads memory only into identical devices. Nothing here may
//! therefore be reordered, and no setting that 0.1.0 ignored may add a device or a CPU flag.

use quorate_formats::{
    guest::{
        VmConfig,
        drive::{Bus, Slot},
        network::tap_name,
        runtime::RuntimeFiles,
    },
    syntax::property,
};

use super::{
    BootOrder, Disk, LaunchContext, Line, MEMORY_DEFAULT, Options, drives, first_option, listening_socket,
    options_of, vnc_address,
};

pub(super) fn add(config: &VmConfig, context: &LaunchContext, machine: &str, line: &mut Line) {
    let uses_kvm =
        context.host.kvm_flag.is_some() && config.get("kvm").and_then(property::boolean).unwrap_or(true);
    line.add("kvm", "-accel", if uses_kvm { "kvm" } else { "tcg" });
    line.add("machine", "-machine", first_option(machine));
    line.add("cpu", "-cpu", cpu(options_of(config, "cpu", "cputype").get("cputype").unwrap_or("kvm64")));
    let (cores, sockets) = (config.number("cores", 1), config.number("sockets", 1));
    line.add("cores", "-smp", format!("{},sockets={sockets},cores={cores}", cores.saturating_mul(sockets)));
    // That release did not read the spelling `current=N`.
    line.add("memory", "-m", config.number("memory", MEMORY_DEFAULT));
    line.add("", "-display", "none");
    match options_of(config, "vga", "type").get("type").unwrap_or("std") {
        "none" | "serial0" => line.add("vga", "-vga", "none"),
        adapter => {
            line.add("vga", "-vga", adapter);
            line.add("vga", "-vnc", vnc_address(context));
        }
    }
    if let Some(uuid) = options_of(config, "smbios1", "uuid").get("uuid") {
        line.add("smbios1", "-uuid", uuid);
    }
    for (number, key) in (0..4).map(|number| (number, format!("serial{number}"))) {
        if config.get(&key) == Some("socket") {
            line.add(
                &key,
                "-chardev",
                listening_socket(&key, &RuntimeFiles(&context.directory).serial(number)),
            );
            line.device(&key, format!("isa-serial,chardev={key}"));
        }
    }
    let boot = BootOrder::of(config, context);
    add_controllers(config, context, line);
    context.disks.iter().for_each(|disk| add_drive(disk, &boot, context.is_incoming, line));
    for nic in &context.nics {
        let key = format!("net{}", nic.number);
        let backend = match nic.bridge {
            Some(_) => {
                format!("tap,id={key},ifname={},script=no,downscript=no", tap_name(context.vmid, nic.number))
            }
            None => format!("user,id={key}"),
        };
        line.add(&key, "-netdev", backend);
        let device =
            Options::new(nic.device).set("netdev", &key).set("id", &key).maybe("mac", nic.mac.as_ref());
        line.device(&key, device.maybe("bootindex", boot.index(&key)));
    }
}

fn cpu(name: &str) -> String {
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

fn add_controllers(config: &VmConfig, context: &LaunchContext, line: &mut Line) {
    let has = |bus| context.disks.iter().any(|disk| disk.drive.slot.bus == bus);
    if has(Bus::Scsi) {
        let controller = match first_option(config.get("scsihw").unwrap_or("lsi")) {
            "virtio-scsi-single" => "virtio-scsi-pci",
            other => other,
        };
        line.device("scsihw", format!("{controller},id=scsihw0"));
    }
    if has(Bus::Sata) {
        line.device("", "ahci,id=ahci0");
    }
}

fn add_drive(disk: &Disk, boot: &BootOrder, is_incoming: bool, line: &mut Line) {
    let (drive, key) = (&disk.drive, disk.drive.slot.to_string());
    let Slot { bus, number } = drive.slot;
    let kind = if drive.is_cdrom { "cd" } else { "hd" };
    let device = match bus {
        Bus::Virtio => "virtio-blk-pci".to_owned(),
        Bus::Scsi => format!("scsi-{kind},bus=scsihw0.0,scsi-id={}", number % 7),
        Bus::Ide => format!("ide-{kind},bus=ide.{},unit={}", number / 2, number % 2),
        Bus::Sata => format!("ide-{kind},bus=ahci0.{number}"),
    };
    let node = disk.image.as_ref().map(|image| drives::add_nodes(drive, image, is_incoming, line));
    let device = Options::new(&device).set("id", &key).maybe("drive", node);
    line.device(
        &key,
        device.maybe("write-cache", drives::write_cache(drive)).maybe("bootindex", boot.index(&key)),
    );
}
