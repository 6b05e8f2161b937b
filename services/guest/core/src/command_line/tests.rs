//! Command lines for whole configurations. `guest-tests` runs such lines on real QEMU.

use proptest::prelude::*;
use quorate_formats::guest::{
    drive::{self, Medium},
    network, state_disk,
};

use super::*;

fn parse(text: &str) -> VmConfig {
    VmConfig::parse(text.as_bytes()).unwrap()
}

/// A node with QEMU 10.0 and KVM, on which every image and device exists.
pub(super) fn context(config: &VmConfig) -> LaunchContext {
    let image = |path, format, access| Image {
        path,
        format,
        access,
        is_direct: true,
        uses_locks: true,
        is_exclusive: true,
        is_local: false,
        aio: Aio::Threads,
    };
    let of_volume = |volume: &quorate_formats::guest::VolumeId| {
        image(Path::new("/s").join(volume.relative_path()), volume.format(), Access::File)
    };
    let disk = |drive: Drive| Disk {
        image: match &drive.medium {
            Medium::Host(path) => Some(image(path.clone(), Format::Raw, Access::Device)),
            _ => drive.volume().map(of_volume),
        },
        drive,
    };
    let functions = |index: u32| (0..=index % 2).map(|function| format!("0000:01:00.{function}")).collect();
    LaunchContext {
        vmid: 100.try_into().unwrap(),
        directory: "/run/g".into(),
        host: Host {
            qemu_version: (10, 0),
            kvm_flag: Some("vmx"),
            has_vhost: true,
            address_bits: Some(46),
            has_gigantic_pages: true,
            bridge_mtus: [("jumbo".to_owned(), 9000)].into(),
            pci_functions: (0..16).map(|index| (format!("hostpci{index}"), functions(index))).collect(),
            cpu_models: "cpu-model: a\n\treported-model EPYC\n\tflags +avx;+pcid\n\thidden 1\n\ncpu-model: b\n\tflags avx\n".into(),
        },
        disks: drive::drives(config).unwrap().into_iter().map(disk).collect(),
        efi_disk: state_disk::of(config, state_disk::EFI).unwrap().map(|(volume, _)| of_volume(&volume)),
        efi_disk_is_padded: false,
        nics: network::nics(config).unwrap(),
        resumed: None,
        is_incoming: false,
        replicated: Default::default(),
    }
}

fn launch(text: &str) -> Result<Launch, KeyError> {
    let config = parse(text);
    build(&config, &context(&config))
}

fn joined(launch: &Launch) -> String {
    launch.line.arguments().collect::<Vec<_>>().join(" ")
}

/// The arguments for a configuration, joined by spaces.
pub(crate) fn line(text: &str) -> String {
    joined(&launch(text).unwrap())
}

#[track_caller]
fn assert_has(text: &str, parts: &[&str]) {
    let line = line(text) + " ";
    for part in parts {
        match part.strip_prefix('!') {
            Some(absent) => assert!(!line.contains(absent), "{text}: {part} in {line}"),
            None => assert!(line.contains(part), "{text}: no {part} in {line}"),
        }
    }
}

#[test]
fn a_guest_never_runs_by_itself_and_has_two_control_sockets() {
    let sockets = "-qmp unix:/run/g/qmp.sock,server=on,wait=off -qmp unix:/run/g/oob.sock,";
    assert_has("memory: 64\n", &["-name VM100 -S ", "!-incoming", sockets, "-m 64"]);
}

#[test]
fn an_ata_disk_announces_trim_only_if_it_frees_space() {
    for key in ["ide0", "sata0"] {
        assert_has(&format!("{key}: local:100/a.raw\n"), &["discard_granularity=0"]);
        assert_has(&format!("{key}: local:100/a.raw,discard=on\n"), &["!discard_granularity"]);
    }
    assert_has("ide2: none,media=cdrom\nscsi0: local:100/a.raw\n", &["!discard_granularity"]);
}

#[test]
fn disks_are_named_nodes() {
    assert_has(
        "virtio1: local:100/b.qcow2\nvirtio0: local:100/a.raw,cache=unsafe,discard=on\n",
        &[
            "driver=file,node-name=file-virtio0,filename=/s/images/100/a.raw,aio=threads,discard=unmap,cache.direct=off,cache.no-flush=on",
            "driver=qcow2,node-name=drive-virtio1,file=file-virtio1",
            "detect-zeroes=unmap",
        ],
    );
}

#[test]
fn drives_and_nics_have_the_addresses_of_proxmox() {
    let disk = |key: &str| format!("{key}: local:100/a.raw\n");
    assert_has(&disk("virtio5"), &["id=virtio5,bus=pci.0,addr=0xf"]);
    assert_has(&disk("virtio6"), &["id=virtio6,bus=pci.2,addr=0x1,"]);
    assert_has(&disk("sata3"), &["ahci,id=ahci0,bus=pci.0,addr=0x7", "id=sata3,bus=ahci0.3"]);
    assert_has(&disk("ide1"), &["id=ide1,bus=ide.0,unit=1"]);
    assert_has(
        &format!("machine: q35\n{}{}", disk("ide1"), disk("ide2")),
        &["id=ide1,bus=ide.2,unit=0", "id=ide2,bus=ide.1,unit=0"],
    );
    assert_has(
        "net0: e1000\nnet31: virtio\n",
        &["id=net0,bus=pci.0,addr=0x12", "id=net31,bus=pci.1,addr=0x1a"],
    );
    for (scsihw, controller, address) in [
        ("lsi", "lsi,id=scsihw2,bus=pci.4,addr=0x1", "bus=scsihw2.0,scsi-id=1,"),
        ("pvscsi", "pvscsi,id=scsihw0,bus=pci.0,addr=0x5", "bus=scsihw0.0,scsi-id=15,"),
        ("virtio-scsi-pci", "id=scsihw0,bus=pci.0,addr=0x5", "bus=scsihw0.0,channel=0,scsi-id=0,lun=15,"),
        (
            "virtio-scsi-single",
            "id=virtioscsi15,bus=pci.3,addr=0x10",
            "bus=virtioscsi15.0,channel=0,scsi-id=0,lun=15,",
        ),
    ] {
        assert_has(
            &format!("scsihw: {scsihw}\n{}", disk("scsi15")),
            &[controller, address, "device_id=drive-scsi15"],
        );
    }
}

#[test]
fn no_two_devices_of_a_full_vm_share_an_address() {
    let numbered = |stem: &str, count: u32, value: &str| {
        (0..count).map(|index| format!("{stem}{index}: {value}\n")).collect::<String>()
    };
    let mut text = "agent: 1\naudio0: device=AC97\nrng0: /dev/urandom\nusb0: 1-2\nusb1: 1-3,usb3=1\nvga: qxl4\nwatchdog: i6300esb\n".to_owned();
    text += &[("scsi", 31), ("virtio", 16), ("sata", 6)]
        .map(|(bus, count)| numbered(bus, count, "local:100/a.raw"))
        .concat();
    text += &numbered("net", 32, "virtio");
    for (more, pcie) in [
        ("", 0),
        ("scsihw: virtio-scsi-single\n", 0),
        ("machine: q35\n", 1),
        ("machine: q35\nostype: win7\n", 1),
    ] {
        let line = line(&format!("{text}{more}{}", numbered("hostpci", 16, &format!("01:00,pcie={pcie}"))));
        let mut seen = std::collections::BTreeSet::new();
        for device in line.split(' ').filter(|device| device.contains(",addr=")) {
            let address = property::find(device, "addr").unwrap().trim_end_matches(".0x0");
            assert!(seen.insert((property::find(device, "bus"), address)), "{more}: {device}");
        }
        assert!(seen.len() > 80, "{line}");
    }
}

#[test]
fn windows_keeps_its_machine_version_and_gets_its_clock_and_enlightenments() {
    let windows =
        ["-machine pc-i440fx-5.1 ", "hpet=off", "base=localtime,driftfix=slew", "hv_stimer=on", "edid=off"];
    assert_has("ostype: win11\n", &windows);
    assert_has("meta: creation-qemu=9.2.0\nostype: win11\n", &["pc-i440fx-9.2 ", "!disable_s3"]);
    assert_has("bios: ovmf\nostype: win7\n", &["!hv_"]);
    assert_has("kvm: 0\nostype: win11\n", &["!hv_", "!kvm-pit", "!enforce"]);
    assert_has("ostype: win10\nvga: qxl3\n", &["qxl,id=vga2,bus=pci.0,addr=0x19", "!vga3", "!ram_size"]);
    assert_has("ostype: l26\nvga: qxl3\n", &["ram_size_mb=128,vram_size_mb=64", "!vga1", "!usb-tablet"]);
    assert_has("ostype: wxp\n", &["cirrus-vga", "!hpet"]);
    assert_has("ostype: l26\n", &["pc-i440fx-10.0 ", "base=utc ", "PIIX4_PM.disable_s3=1", "!hv_"]);
    let mut config = parse("machine: q35,viommu=intel\nostype: win10\n");
    machine::pin_for_windows(&mut config, (10, 0));
    assert_eq!(config.get("machine"), Some("pc-q35-10.0+pve1,viommu=intel"));
}

#[test]
fn later_cpu_flags_win_and_a_named_model_is_enforced() {
    let cpu = |text: &str| launch(text).unwrap().running.unwrap().cpu.unwrap();
    assert_eq!(cpu(""), "kvm64,enforce=on,+kvm_pv_eoi,+kvm_pv_unhalt,+lahf_lm,+sep");
    assert_eq!(cpu("cpu: host,flags=+nested-virt\n"), "host,+kvm_pv_eoi,+kvm_pv_unhalt,+vmx");
    assert_eq!(cpu("cpu: host\nkvm: 0\n"), "max");
    assert_eq!(
        cpu("cpu: x86-64-v2-AES,flags=-aes\nkvm: 0\n"),
        "qemu64,-aes,+pni,+popcnt,+sse4.1,+sse4.2,+ssse3"
    );
    assert_eq!(
        cpu("cpu: custom-a,flags=-pcid\n"),
        "EPYC,+avx,enforce=on,kvm=off,+kvm_pv_eoi,+kvm_pv_unhalt,-pcid,vendor=AuthenticAMD"
    );
}

#[test]
fn ovmf_is_chosen_by_the_efi_disk_and_the_chipset() {
    let uefi = |more: &str| format!("bios: ovmf\n{more}\n");
    assert_has(
        &uefi("efidisk0: local:100/e.raw"),
        &["OVMF_CODE.fd", "size=131072", "pflash1=drive-efidisk0"],
    );
    assert_has(&uefi("efidisk0: local:100/e.qcow2,efitype=4m"), &["OVMF_CODE_4M.fd", "!size=5", "!secure"]);
    assert_has(
        &uefi("efidisk0: local:100/e.raw,efitype=4m\nmachine: q35"),
        &["4M.secboot.fd", "size=540672", "secure"],
    );
    assert_has(&uefi(""), &["filename=/run/g/efivars.fd", "!drive-efidisk0"]);
    assert_has("efidisk0: local:100/e.raw\n", &["!pflash"]);
}

#[test]
fn host_devices_are_passed_through_at_their_addresses() {
    assert_has(
        "hostpci0: 01:00.0,rombar=0,vendor-id=0x10de\nboot: order=hostpci0\n",
        &[
            "vfio-pci,host=0000:01:00.0,id=hostpci0,bus=pci.0,addr=0x10.0x0,rombar=0,x-pci-vendor-id=0x10de,bootindex=100",
        ],
    );
    assert_has(
        "hostpci5: 01:00,pcie=1,x-vga=1\nmachine: q35\n",
        &[
            "id=ich9-pcie-port-6,multifunction=on,bus=pcie.0,addr=0x10.0x1",
            "id=hostpci5.0,bus=ich9-pcie-port-6,addr=0x0.0x0,multifunction=on,x-vga=on",
            "host=0000:01:00.1,id=hostpci5.1,bus=ich9-pcie-port-6,addr=0x0.0x1 ",
            "kvm=off",
            "!-vnc",
        ],
    );
    assert_has(
        "ostype: l26\nusb7: 046d:c52b\n",
        &["qemu-xhci", "id=usb7,bus=xhci.0,port=8,vendorid=0x046d,productid=0xc52b"],
    );
    assert_has(
        "usb0: host=1-2.3\n",
        &["ich9-usb-ehci1", "id=usb0,bus=ehci.0,hostbus=1,hostport=2.3", "!xhci"],
    );
}

#[test]
fn contradictory_settings_are_an_error_that_names_the_key() {
    for text in [
        "vcpus: 2",
        "cores: 0",
        "balloon: 513",
        "cpu: custom-b",
        "cpu: custom-missing",
        "machine: pc,viommu=intel",
        "numa0: cpus=0,memory=100\nnuma: 1",
        "numa0: cpus=0,memory=512,hostnodes=0\nnuma: 1",
        "net3: virtio,bridge=vmbr0,mtu=9000",
        "hostpci0: 01:00,pcie=1",
        "usb5: 1-2",
        "usb0: usb3=1",
        "smbios1: base64=1,serial=?",
        "args: 'a",
        "hugepages: 2",
        "hugepages: 1024\nnuma: 1",
    ] {
        assert_eq!(launch(text).unwrap_err().key, text.split(':').next().unwrap(), "{text}");
    }
}

#[test]
fn a_resumed_vm_keeps_its_hardware_although_the_node_and_its_cpu_model_differ() {
    let mut config = parse("cpu: custom-a\nnet0: virtio,bridge=vmbr0\nnet1: virtio,bridge=jumbo\n");
    let mut context = context(&config);
    context.host.qemu_version = (9, 2);
    let first = build(&config, &context).unwrap();
    first.running.as_ref().unwrap().write(&mut config);
    assert_eq!(config.get("runningmachine"), Some("pc-i440fx-9.2+pve1"));
    assert_eq!(config.get("running-nets-host-mtu"), Some("net0=0,net1=9000"));

    context.host = Host { qemu_version: (10, 0), cpu_models: String::new(), ..context.host };
    context.host.bridge_mtus.insert("vmbr0".to_owned(), 9000);
    context.resumed = Running::read(&config);

    assert_eq!(joined(&build(&config, &context).unwrap()), joined(&first));
    context.host.bridge_mtus.clear();
    assert_eq!(build(&config, &context).unwrap_err().key, "net1");
}

#[test]
fn a_vm_of_the_first_release_keeps_its_devices_in_their_order() {
    let config = parse(
        "agent: 1\nbios: ovmf\ncpu: x86-64-v2,flags=+aes\nnet0: virtio,bridge=vmbr0,queues=2\nostype: win11\n\
         sata0: none,media=cdrom\nscsi8: local:100/a.raw,iothread=1,ssd=1\nscsihw: virtio-scsi-single\nserial0: socket\n\
         virtio0: local:100/b.raw,snapshot=1\nwatchdog: i6300esb\nboot: order=x\nmemory: current=64\n",
    );
    let resumed = Some(Running { machine: "pc-i440fx-7.2".to_owned(), ..Running::default() });
    let launch = build(&config, &LaunchContext { resumed, is_incoming: true, ..context(&config) }).unwrap();
    let words: Vec<&str> = launch.line.arguments().skip_while(|word| *word != "-accel").collect();
    let visible = words.chunks(2).filter(|pair| !matches!(pair[0], "-blockdev" | "-chardev" | "-vnc"));
    assert_eq!(
        visible.map(|pair| pair.join(" ")).collect::<Vec<_>>(),
        [
            "-accel kvm",
            "-machine pc-i440fx-7.2",
            "-cpu qemu64,+cx16,+lahf-lm,+popcnt,+pni,+sse4.1,+sse4.2,+ssse3",
            "-smp 1,sockets=1,cores=1",
            "-m 512",
            "-display none",
            "-vga std",
            "-device isa-serial,chardev=serial0",
            "-device virtio-scsi-pci,id=scsihw0",
            "-device ahci,id=ahci0",
            "-device ide-cd,bus=ahci0.0,id=sata0",
            "-device scsi-hd,bus=scsihw0.0,scsi-id=1,id=scsi8,drive=drive-scsi8,write-cache=on",
            "-device virtio-blk-pci,id=virtio0,drive=drive-virtio0,write-cache=on",
            "-netdev tap,id=net0,ifname=tap100i0,script=no,downscript=no",
            "-device virtio-net-pci,netdev=net0,id=net0",
            "-incoming defer",
        ]
    );
    assert_eq!(launch.running, None);
}

#[test]
fn huge_pages_are_counted_for_each_bound_host_node_and_in_total() {
    let pages = |text: &str| -> Vec<_> {
        let all = launch(&format!("numa: 1\n{text}")).unwrap().huge_pages;
        all.iter().map(|pages| (pages.page_mib, pages.host_node, pages.count)).collect()
    };
    assert_eq!(pages("hugepages: any\nmemory: 2048\nsockets: 2"), [(1024, None, 2)]);
    assert_eq!(pages("hugepages: any\nmemory: 1024\nsockets: 2"), [(2, None, 512)]);
    let bound =
        "hugepages: 2\ncores: 2\nnuma0: cpus=0,memory=12,hostnodes=1-2,policy=bind\nnuma1: cpus=1,memory=500";
    assert_eq!(pages(bound), [(2, Some(1), 3), (2, Some(2), 3), (2, None, 256)]);
    assert_eq!(pages(""), []);
}

#[test]
fn a_hot_plugged_drive_brings_its_controller_only_if_no_other_drive_has_it() {
    let ids = |text: &str, key: &str| {
        let config = parse(&format!("{key}: local:100/a.raw,iothread=1\n{text}"));
        let ids = |all: Vec<parts::Part>| all.into_iter().map(|part| part.id).collect::<Vec<_>>().join(" ");
        let added = parts::addition(&config, &context(&config), key).unwrap().map(|added| ids(added.parts));
        assert_eq!(parts::removal(&config, &context(&config), key).map(ids), added, "{text}");
        added.unwrap_or_default()
    };
    assert_eq!(ids("", "scsi0"), "scsihw0 file-scsi0 drive-scsi0 scsi0");
    assert_eq!(ids("scsi1: local:100/b.raw\nnet0: virtio", "scsi0"), "file-scsi0 drive-scsi0 scsi0");
    assert_eq!(
        ids("scsi1: local:100/b.raw\nscsihw: virtio-scsi-single", "scsi0"),
        "iothread-scsi0 virtioscsi0 file-scsi0 drive-scsi0 scsi0"
    );
    assert_eq!(ids("", "scsi14"), "", "it needs a new bridge");
    assert_eq!(ids("virtio0: local:100/a.raw,snapshot=1", "virtio0"), "");
}

#[test]
fn limits_are_converted_to_bytes_and_qemus_names() {
    let limits = |text: &str| throttle(&drive::drives(&parse(text)).unwrap()[0]);
    let set = limits("virtio0: local:100/a.raw,mbps_wr=0.5,mbps_wr_max=2,bps_wr_length=3,iops_rd=7").unwrap();
    let expected = serde_json::json!({
        "id": "virtio0/virtio-backend", "bps": 0, "bps_rd": 0, "bps_wr": 524_288, "bps_wr_max": 2_097_152,
        "bps_wr_max_length": 3, "iops": 0, "iops_rd": 7, "iops_wr": 0,
    });
    assert_eq!(set, expected);
    assert_eq!(limits("scsi0: local:100/a.raw,mbps=0,iops_max_length=5,iopsx=1"), None);
}

#[test]
fn a_drive_that_qemu_would_reject_is_an_error_with_a_remedy() {
    for (text, key, remedy) in [
        ("scsi1: none", "scsi1", "media=cdrom"),
        ("ide3: local:iso/a.iso", "ide3", "media=cdrom"),
        ("sata0: local:100/a.raw\nvirtio0: local:100/a.raw", "virtio0", "sata0 has the same volume"),
    ] {
        let error = check_drives(&context(&parse(text)).disks).unwrap_err();
        assert!(error.key == key && error.reason.contains(remedy), "{error}");
    }
    let mut twice = context(&parse("scsi0: local:100/a.raw\nscsi1: local:100/a.raw")).disks;
    twice.iter_mut().flat_map(|disk| &mut disk.image).for_each(|image| image.uses_locks = false);
    assert_eq!(check_drives(&twice).unwrap_err().key, "scsi1", "as on NFS 3");
    let readers = parse("scsi0: local:iso/a.iso\nscsi1: local:iso/a.iso\nide2: none,media=cdrom");
    assert_eq!(check_drives(&context(&readers).disks), Ok(()));
}

#[test]
fn an_error_of_qemu_is_attributed_to_its_key() {
    let launch = launch("vga: qxl\n").unwrap();
    let device = launch.line.arguments().find(|word| word.starts_with("qxl-vga")).unwrap();
    let output = format!(
        "qemu: warning: TCG doesn't support requested feature\nqemu: -device {device}: no such device"
    );
    assert_eq!(launch.line.blame(&output), Some("vga"));
    assert_eq!(launch.line.blame("qemu: unable to find CPU model 'x'"), Some("cpu"));
    assert_eq!(launch.line.blame("qemu: something else"), None);
}

#[test]
fn no_line_but_args_gives_qemu_options_of_its_own() {
    assert_has(
        "name: a,file=/x\nmachine: q35,kernel=/x\nscsihw: loader,file=/x\nscsi0: local:100/a.raw,serial=a%2Cb=c\n\
         cpu: host,file=/x\nvga: std,file=/x\nrng0: /x\nkeyboard: /x\nhostpci0: 01:00,romfile=../x\nstartdate: now,file=/x\n",
        &["-name a -S", "lsi,id=scsihw0", "serial=a,,b=c", "!/x"],
    );
}

#[test]
fn disks_boot_before_cd_roms_unless_the_order_says_otherwise() {
    let devices =
        "ide2: local:iso/a.iso,media=cdrom\nnet0: virtio\nscsi0: local:100/a.raw\nscsi1: local:100/b.raw\n";
    for (keys, expected) in [
        ("", "scsi0 ide2 net0"),
        ("bootdisk: scsi1\n", "scsi1 ide2 net0"),
        ("boot: ndc\n", "net0 ide2 scsi0"),
        ("boot: scsi1\n", "scsi0 ide2 net0"),
        ("boot: order=net0\n", "net0"),
        ("boot: order=scsi1;net0;scsi1\n", "scsi1 net0"),
    ] {
        let line = line(&format!("{keys}{devices}"));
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
        let line = line(&format!("{key}: local:100/a.raw,cache=writethrough\n"));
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

#[test]
fn an_rbd_image_is_opened_without_the_options_of_files() {
    let config = parse("scsi0: ceph:vm-100-disk-0,aio=native\nscsi1: ceph:vm-100-disk-1,snapshot=1\n");
    let mut context = context(&config);
    for image in context.disks.iter_mut().filter_map(|disk| disk.image.as_mut()) {
        let options = [("conf", "/run/a,b"), ("image", "disk"), ("pool", "rbd")];
        image.access = Access::Rbd(options.map(|(name, value)| (name.to_owned(), value.to_owned())).into());
        image.uses_locks = false;
    }
    let line = build(&config, &context).unwrap().line.arguments().collect::<Vec<_>>().join(" ");
    assert!(
        line.contains("driver=rbd,node-name=file-scsi0,conf=/run/a,,b,image=disk,pool=rbd,discard"),
        "{line}"
    );
    assert!(line.contains("file.driver=rbd,file.conf=/run/a,,b,file.image=disk,file.pool=rbd "), "{line}");
    assert!(!line.contains("aio=") && !line.contains("locking="), "{line}");
}

#[test]
fn a_drive_without_aio_gets_that_of_its_image() {
    for (options, default, expected) in [
        ("", Aio::IoUring, "io_uring"),
        ("", Aio::Native, "native"),
        (",cache=writeback", Aio::Native, "threads"),
        (",aio=threads", Aio::IoUring, "threads"),
    ] {
        let config = parse(&format!("scsi0: local:100/a.raw{options}\n"));
        let mut context = context(&config);
        context.disks[0].image.as_mut().unwrap().aio = default;
        let line = joined(&build(&config, &context).unwrap());
        assert!(line.contains(&format!(",aio={expected},")), "{line}");
    }
}
