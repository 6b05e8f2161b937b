//! Display, input, serial ports, the guest agent's port, balloon, watchdog, entropy and sound.

use super::{Line, Options, Vm, is_on, listening_socket, passthrough, pci::Device, vnc_address};

pub(super) fn add(vm: &Vm<'_>, line: &mut Line) {
    add_display(vm, line);
    let display = display_type(vm);
    if vm.flag("tablet", !display.starts_with("qxl") && !display.starts_with("serial")) {
        let bus = if vm.machine.is_q35 { "ehci" } else { "uhci" };
        line.device("tablet", format!("usb-tablet,id=tablet,bus={bus}.0,port=1"));
    }
    for (number, key, _) in vm.numbered("serial", 4) {
        line.add(&key, "-chardev", listening_socket(&key, &vm.files().serial(number)));
        line.device(&key, format!("isa-serial,chardev={key}"));
    }
    add_agent(vm, line);
    if vm.config.number("balloon", 1) != 0 {
        let balloon = Device::Balloon.options("virtio-balloon-pci", "balloon0");
        line.device("balloon", balloon.when(vm.machine.is_at_least(6, 2, 0), "free-page-reporting=on"));
    }
    add_watchdog(vm, line);
    add_rng(vm, line);
    add_audio(vm, line);
}

/// The `type` of `vga`, or its default.
pub(super) fn display_type(vm: &Vm<'_>) -> String {
    let is_old = if vm.machine.is_at_least(2, 9, 0) { vm.windows() == 5 } else { vm.windows() < 6 };
    let default = match (passthrough::has_primary_gpu(vm), is_old) {
        (true, _) => "none",
        (false, true) => "cirrus",
        (false, false) => "std",
    };
    vm.options("vga").take("type").unwrap_or_else(|| default.to_owned())
}

/// QEMU's driver for the graphics adapter, if the VM has one.
pub(super) fn adapter(vm: &Vm<'_>) -> Option<&'static str> {
    match display_type(vm).as_str() {
        "std" => Some("VGA"),
        "cirrus" => Some("cirrus-vga"),
        "vmware" => Some("vmware-svga"),
        "virtio" => Some("virtio-vga"),
        "qxl" | "qxl2" | "qxl3" | "qxl4" => Some("qxl-vga"),
        _ => None,
    }
}

fn add_display(vm: &Vm<'_>, line: &mut Line) {
    line.add("", "-display", "none");
    let Some(driver) = adapter(vm) else { return };
    let address = if vm.machine.is_q35 { "bus=pcie.0,addr=0x1" } else { "bus=pci.0,addr=0x2" };
    let mib = vm.options("vga").get("memory").and_then(|mib| mib.parse::<u64>().ok());
    // Windows needs an adapter for each monitor; other systems need more memory in the one.
    let monitors = display_type(vm).strip_prefix("qxl").and_then(|count| count.parse().ok()).unwrap_or(1);
    let is_enlarged = monitors > 1 && vm.windows() == 0;
    let device = Options::new(driver).set("id", "vga").raw(address);
    let device = match driver {
        "virtio-vga" => device.maybe("max_hostmem", mib.map(|mib| mib << 20)),
        "qxl-vga" => device
            .maybe("vgamem_mb", mib)
            .maybe("ram_size_mb", mib.map(|mib| 4 * mib).or(is_enlarged.then_some(128)))
            .maybe("vram_size_mb", mib.map(|mib| 2 * mib).or(is_enlarged.then_some(64)))
            .when(vm.windows() == 0 && vm.machine.is_at_least(4, 1, 0), "max_outputs=4"),
        _ => device
            .maybe("vgamem_mb", mib)
            .when(driver == "VGA" && vm.windows() > 0 && !vm.is_uefi(), "edid=off"),
    };
    line.device("vga", device);
    for index in (1..monitors).filter(|_| !is_enlarged) {
        line.device("vga", Device::Display(index).options("qxl", &format!("vga{index}")));
    }
    // QEMU reports a bad keyboard layout for this option, so it has no key.
    line.add("", "-vnc", vnc_address(vm.context));
    if let Some(layout) = vm.config.get("keyboard") {
        line.add("keyboard", "-k", layout);
    }
    // The port of SPICE's agent. Nothing is connected to it, but a guest from Proxmox VE has a driver bound to it.
    if matches!(driver, "virtio-vga" | "qxl-vga") {
        line.device("vga", Device::Spice.options("virtio-serial-pci", "spice"));
        line.device("vga", "virtserialport,bus=spice.0,name=com.redhat.spice.0");
    }
}

fn add_agent(vm: &Vm<'_>, line: &mut Line) {
    let options = vm.options("agent");
    if !is_on(&options, "enabled") {
        return;
    }
    line.add("agent", "-chardev", listening_socket("qga0", &vm.files().agent()));
    if options.get("type") == Some("isa") {
        return line.device("agent", "isa-serial,chardev=qga0");
    }
    line.device("agent", Device::Agent.options("virtio-serial-pci", "qga0"));
    line.device("agent", "virtserialport,bus=qga0.0,chardev=qga0,name=org.qemu.guest_agent.0");
}

fn add_watchdog(vm: &Vm<'_>, line: &mut Line) {
    if vm.config.get("watchdog").is_none() {
        return;
    }
    let options = vm.options("watchdog");
    match options.get("model") {
        Some("ib700") => line.device("watchdog", "ib700,id=watchdog"),
        _ => line.device("watchdog", Device::Watchdog.options("i6300esb", "watchdog")),
    }
    if let Some(action) = options.get("action") {
        line.add("watchdog", "-action", format!("watchdog={action}"));
    }
}

fn add_rng(vm: &Vm<'_>, line: &mut Line) {
    if vm.config.get("rng0").is_none() {
        return;
    }
    let options = vm.options("rng0");
    let source = options.get("source").unwrap_or("/dev/urandom");
    line.add("rng0", "-object", Options::new("rng-random,id=rng0").set("filename", source));
    let device = Device::Rng.options("virtio-rng-pci", "rng").raw("rng=rng0");
    line.device(
        "rng0",
        match options.get("max_bytes").unwrap_or("1024") {
            "0" => device,
            bytes => device.set("max-bytes", bytes).set("period", options.get("period").unwrap_or("1000")),
        },
    );
}

fn add_audio(vm: &Vm<'_>, line: &mut Line) {
    let Some(driver) = vm.options("audio0").take("device") else { return };
    line.add("audio0", "-audiodev", "none,id=audio-backend0");
    let device = Device::Audio.options(&driver, "audiodev0");
    if driver == "AC97" {
        return line.device("audio0", device.raw("audiodev=audio-backend0"));
    }
    line.device("audio0", device);
    for (index, codec) in ["hda-micro", "hda-duplex"].into_iter().enumerate() {
        line.device(
            "audio0",
            format!("{codec},id=audiodev0-codec{index},bus=audiodev0.0,cad={index},audiodev=audio-backend0"),
        );
    }
}
