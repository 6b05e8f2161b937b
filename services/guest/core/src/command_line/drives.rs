//! Drives: their controllers, block nodes and devices.
//!
//! An image is the node `drive-KEY` of QEMU's block graph, by which migration, backup and snapshots address it.

use std::collections::{BTreeMap, BTreeSet};

use quorate_formats::{
    guest::{
        drive::{Bus, Drive, Slot},
        keys::KeyError,
        volume::{Access, Format},
    },
    settings::{Support, VM, Values},
    syntax::{property::Properties, text::percent_decode},
};
use serde_json::{Value, json};

use super::{Disk, Image, Line, Options, Vm, is_off, is_on, on_off, pci::Device, replication};

/// The longest serial number, in bytes, that QEMU also uses as the ID of a SCSI device.
const DEVICE_ID_MAX: usize = 20;

/// Rejects the drives for which QEMU's own error would not name the cause.
///
/// # Errors
/// [`KeyError`].
pub fn check_drives(disks: &[Disk]) -> Result<(), KeyError> {
    let mut written = BTreeMap::new();
    for Disk { drive, image } in disks.iter().filter(|disk| !disk.drive.is_cdrom) {
        let invalid = |reason: &str| Err(KeyError::new(&drive.slot.to_string(), reason));
        let Some(image) = image else { return invalid("a disk cannot be empty; add media=cdrom") };
        if drive.is_read_only && matches!(drive.slot.bus, Bus::Ide | Bus::Sata) {
            return invalid("an IDE or SATA disk cannot be read-only; add media=cdrom, or use SCSI");
        }
        let is_exclusive = !drive.is_read_only && !drive.is_transient() && image.is_exclusive;
        if is_exclusive && let Some(first) = written.insert(&image.path, drive.slot) {
            return invalid(&format!("{first} has the same volume; delete one of them"));
        }
    }
    Ok(())
}

pub(super) fn add(vm: &Vm<'_>, line: &mut Line) {
    let mut controllers = BTreeSet::new();
    if let Some(export) = &vm.context.replicated.export {
        line.add("", "-object", export.credentials());
    }
    for disk in &vm.context.disks {
        let key = disk.drive.slot.to_string();
        let mut options = vm.options(&key);
        for (name, _) in vm.options(&key).iter() {
            if !disk.drive.takes(name, vm.config.get("scsihw")) {
                options.take(name);
            }
        }
        let iothread = is_on(&options, "iothread").then(|| format!("iothread-{key}"));
        if let Some(id) = &iothread {
            line.add(&key, "-object", format!("iothread,id={id}"));
        }
        let (controller, device) = placement(vm, &disk.drive, &options, iothread);
        if let Some(controller) = controller.filter(|controller| controllers.insert(controller.to_string())) {
            line.device(&key, controller);
        }
        add_device(vm, disk, &options, device, line);
    }
}

/// The controller that a drive needs, and its device with its ID and address.
fn placement(
    vm: &Vm<'_>,
    drive: &Drive,
    options: &Properties,
    iothread: Option<String>,
) -> (Option<Options>, Options) {
    let (Slot { bus, number }, key) = (drive.slot, drive.slot.to_string());
    let kind = if drive.is_cdrom { "cd" } else { "hd" };
    let device = |family: &str, address: String| {
        Options::new(&format!("{family}-{kind}")).set("id", &key).raw(&address)
    };
    match (bus, vm.config.get("scsihw").unwrap_or("lsi")) {
        (Bus::Virtio, _) => {
            (None, Device::VirtioDisk(number).options("virtio-blk-pci", &key).maybe("iothread", iothread))
        }
        // Q35 has one drive on each port, and ide2, the usual CD drive, on the second.
        (Bus::Ide, _) if vm.machine.is_q35 => {
            (None, device("ide", format!("bus=ide.{},unit=0", number % 2 * 2 + number / 2)))
        }
        (Bus::Ide, _) => (None, device("ide", format!("bus=ide.{},unit={}", number / 2, number % 2))),
        (Bus::Sata, _) => {
            let controller = Device::Ahci.options("ahci", "ahci0").raw("multifunction=on");
            (Some(controller), device("ide", format!("bus=ahci0.{number}")))
        }
        (Bus::Scsi, "virtio-scsi-single") => {
            let id = format!("virtioscsi{number}");
            let controller = Device::VirtioScsi(number).options("virtio-scsi-pci", &id);
            let controller =
                controller.maybe("iothread", iothread).maybe("num_queues", options.get("queues"));
            (Some(controller), device("scsi", format!("bus={id}.0,channel=0,scsi-id=0,lun={number}")))
        }
        (Bus::Scsi, driver) => {
            let (index, address) = match driver {
                "lsi" | "lsi53c810" => (number / 7, format!("scsi-id={}", number % 7)),
                "pvscsi" => (0, format!("scsi-id={number}")),
                _ => (0, format!("channel=0,scsi-id=0,lun={number}")),
            };
            let controller = Device::ScsiController(index).options(driver, &format!("scsihw{index}"));
            (Some(controller), device("scsi", format!("bus=scsihw{index}.0,{address}")))
        }
    }
}

fn add_device(vm: &Vm<'_>, disk: &Disk, options: &Properties, device: Options, line: &mut Line) {
    let (drive, key) = (&disk.drive, disk.drive.slot.to_string());
    let backend = disk.image.as_ref().map(|image| match drive.is_transient() {
        true => add_overlay(drive, image, line),
        false => add_nodes(drive, image, vm.context.is_incoming, line),
    });
    let is_replicated = vm.context.replicated.keys.contains(&key);
    let backend = match vm.context.replicated.export.as_ref().filter(|_| is_replicated) {
        Some(export) => {
            line.add(&key, "-blockdev", export.node(&export.remote_node(&key), &key));
            line.add(&key, "-blockdev", export.quorum(&key, &drive.block_node()));
            Some(replication::quorum_node(&key))
        }
        None => backend,
    };
    let mut device = device.maybe("drive", backend).maybe("write-cache", write_cache(drive));
    for name in ["serial", "model", "vendor", "product", "wwn"] {
        device = device.maybe(name, options.get(name).map(percent_decode));
    }
    // Replication needs the pause after a failed write, and QEMU cannot change that policy while the VM runs.
    let is_local = disk.image.as_ref().is_some_and(|image| image.is_local);
    let may_be_replicated = is_local && !drive.is_read_only && drive.slot.bus != Bus::Ide;
    for (name, default) in [("rerror", None), ("werror", may_be_replicated.then_some("stop"))] {
        device = device.maybe(name, if is_replicated { Some("stop") } else { options.get(name).or(default) });
    }
    // `quorum` drops discards. Without UNMAP, Linux frees space by WRITE SAME, which reaches both copies.
    let discards = drive.slot.bus == Bus::Scsi && options.get("discard") == Some("on");
    let device = device.when(is_replicated && discards, "max_unmap_size=0");
    // Some releases of QEMU hang on a TRIM, so a disk announces it only if it frees space.
    let is_ata_disk = matches!(drive.slot.bus, Bus::Ide | Bus::Sata) && !drive.is_cdrom;
    let frees_space = options.get("discard") == Some("on") && !is_replicated;
    let device = device.when(is_ata_disk && !frees_space, "discard_granularity=0");
    // Linux derives /dev/disk/by-id from it. A serial number takes its place, but QEMU rejects one that is too long for that.
    let has_id = options.get("serial").is_some_and(|serial| percent_decode(serial).len() <= DEVICE_ID_MAX);
    let device_id = (drive.slot.bus == Bus::Scsi && !has_id).then(|| drive.block_node());
    let device = device.maybe("device_id", device_id).when(is_on(options, "ssd"), "rotation_rate=1");
    line.device(&key, device.maybe("bootindex", vm.boot.index(&key)));
}

/// The `write-cache` property of a drive's device.
pub(super) fn write_cache(drive: &Drive) -> Option<&'static str> {
    let writes_through = matches!(drive.options.get("cache"), Some("directsync" | "writethrough"));
    (drive.slot.bus == Bus::Virtio || !drive.is_cdrom).then_some(on_off(!writes_through))
}

/// The options of the node that opens an image's file.
pub(super) fn file_node(key: &str, image: &Image) -> Options {
    let (driver, options) = image.protocol();
    let node = Options::new(&format!("driver={driver}")).set("node-name", format!("file-{key}"));
    options.iter().fold(node, |node, (name, value)| node.set(name, value))
}

/// Adds the nodes for an image's file and format, and returns the name of the upper one.
pub(super) fn add_nodes(drive: &Drive, image: &Image, is_incoming: bool, line: &mut Line) -> String {
    let (options, key, node) = (&drive.options, drive.slot.to_string(), drive.block_node());
    let cache = options.get("cache").unwrap_or("none");
    let is_direct = image.is_direct && matches!(cache, "none" | "directsync");
    let discards = options.get("discard") == Some("on");
    let common = |discards: bool| {
        format!(
            "discard={},cache.direct={},cache.no-flush={},read-only={}",
            if discards { "unmap" } else { "ignore" },
            on_off(is_direct),
            on_off(cache == "unsafe"),
            on_off(drive.is_read_only)
        )
    };
    // A migration writes a raw image through its file's node, which must keep the holes. The upper node still filters the
    // guest's discards.
    let (file, common) = (common(discards || is_incoming && image.format == Format::Raw), common(discards));
    let aio = options.get("aio").unwrap_or(image.aio.name());
    let aio = if aio == "native" && !is_direct { "threads" } else { aio };
    // librbd does its own I/O.
    let aio = (!matches!(image.access, Access::Rbd(_))).then_some(aio);
    line.add(&key, "-blockdev", file_node(&key, image).maybe("aio", aio).raw(&file));
    let detects_zeroes = !drive.is_read_only && !is_off(options, "detect_zeroes");
    let format =
        Options::new(&format!("driver={},node-name={node},file=file-{key},{common}", image.format.name()));
    let mode = detects_zeroes.then_some(if discards { "unmap" } else { "on" });
    line.add(&key, "-blockdev", format.maybe("detect-zeroes", mode));
    node
}

/// Opens an image read-only below a temporary overlay, which only `-drive` can create, and returns the drive's ID.
fn add_overlay(drive: &Drive, image: &Image, line: &mut Line) -> String {
    let id = format!("transient-{}", drive.slot);
    let options = Options::new("if=none,snapshot=on").set("id", &id).set("driver", image.format.name());
    let (driver, selection) = image.protocol();
    let options = options.set("file.driver", driver);
    let options =
        selection.iter().fold(options, |all, (name, value)| all.set(&format!("file.{name}"), value));
    line.add(
        &drive.slot.to_string(),
        "-drive",
        options.when(drive.options.get("discard") == Some("on"), "discard=unmap"),
    );
    id
}

/// The arguments of QMP's `block_set_io_throttle` for a drive; `None` if it has no limit.
///
/// The limits apply to the device rather than to a block node, so they do not slow backups and migrations down.
#[must_use]
pub fn throttle(drive: &Drive) -> Option<Value> {
    let Values::Options { schema, .. } = VM.row(&drive.slot.to_string(), "")?.values else { return None };
    let mut limits = no_throttle(drive);
    let mut has_limit = false;
    for (name, value) in
        drive.options.iter().filter(|(name, value)| schema.support(name, value) == Support::Implemented)
    {
        let (name, unit) = match name.strip_prefix("mbps") {
            Some(rest) => (format!("bps{rest}"), f64::from(1 << 20)),
            None if name.starts_with("bps") || name.starts_with("iops") => (name.to_owned(), 1.0),
            None => continue,
        };
        // `bps_rd_length` is the older name of `bps_rd_max_length`.
        let name = if name.contains("_max") { name } else { name.replace("_length", "_max_length") };
        let number = (value.parse::<f64>().unwrap_or(0.0) * unit).ceil() as u64;
        if number > 0 {
            has_limit |= !name.ends_with("_length");
            limits[name] = number.into();
        }
    }
    has_limit.then_some(limits)
}

/// The arguments of `block_set_io_throttle` that remove a drive's limits.
#[must_use]
pub fn no_throttle(drive: &Drive) -> Value {
    let id = format!("{}{}", drive.slot, if drive.slot.bus == Bus::Virtio { "/virtio-backend" } else { "" });
    json!({ "id": id, "bps": 0, "bps_rd": 0, "bps_wr": 0, "iops": 0, "iops_rd": 0, "iops_wr": 0 })
}
