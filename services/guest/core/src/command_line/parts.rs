//! The QEMU objects of one drive or NIC, for hot plug.
//!
//! They are the difference between the command lines with and without that key. A running VM therefore always has the
//! hardware that a migration target builds from its configuration.

use std::{collections::BTreeSet, path::PathBuf};

use quorate_formats::{
    guest::{
        VmConfig,
        drive::{Drive, Medium},
        keys::KeyError,
        network, settings,
        volume::{Access, Format},
    },
    syntax::property,
};

use super::{Aio, BootOrder, Image, LaunchContext, Line, Machine, Vm, drives, nics, pci};

/// The kind of a part, which determines the commands that add and remove it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// An I/O thread.
    Thread,
    /// A node of the block graph.
    Node,
    /// The host's side of a NIC.
    Netdev,
    /// A drive, a controller or a NIC.
    Device,
}

/// One object of QEMU.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Part {
    /// Its kind.
    pub kind: Kind,
    /// Its ID or node name.
    pub id: String,
    /// Its options, as on the command line; not needed for a removal.
    pub options: String,
}

/// What a running VM gains with a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Addition {
    /// The parts, each after those that it needs.
    pub parts: Vec<Part>,
    /// For a virtio NIC on a bridge, its entry in [`super::Running::host_mtus`].
    pub host_mtu: Option<u32>,
}

/// The parts of `key`, which `config` and `context` already have. `None` if one of them cannot be hot-plugged.
///
/// # Errors
/// [`KeyError`] for a setting that contradicts another one, or the node.
pub fn addition(config: &VmConfig, context: &LaunchContext, key: &str) -> Result<Option<Addition>, KeyError> {
    let config = &settings::implemented(config);
    let mut without = context.clone();
    without.disks.retain(|disk| disk.drive.slot.to_string() != key);
    without.nics.clear();
    let mut with = context.clone();
    with.nics.retain(|nic| network::number_of(key) == Some(nic.number));
    let ((before, _), (after, host_mtu)) = (line_of(config, &without)?, line_of(config, &with)?);
    let known: BTreeSet<(&str, &str)> = pairs(&before).collect();
    let parts: Option<Vec<Part>> = pairs(&after).filter(|pair| !known.contains(pair)).map(part).collect();
    Ok(parts.map(|parts| Addition { parts, host_mtu }))
}

/// The parts that a running VM loses with `key`, whether or not its image or its bridge still exists.
#[must_use]
pub fn removal(config: &VmConfig, context: &LaunchContext, key: &str) -> Option<Vec<Part>> {
    if network::number_of(key).is_some() {
        return Some(vec![named(Kind::Netdev, key.to_owned()), named(Kind::Device, key.to_owned())]);
    }
    let mut context = context.clone();
    let disk = context.disks.iter_mut().find(|disk| disk.drive.slot.to_string() == key)?;
    let path = PathBuf::new();
    let any = Image {
        path,
        format: Format::Raw,
        access: Access::File,
        is_direct: false,
        uses_locks: true,
        is_exclusive: true,
        is_local: false,
        aio: Aio::Threads,
    };
    disk.image = (disk.drive.medium != Medium::Empty).then_some(any);
    Some(addition(config, &context, key).ok()??.parts)
}

/// The block nodes that open a drive's image.
#[must_use]
pub fn of_image(drive: &Drive, image: &Image) -> Vec<Part> {
    let mut line = Line::default();
    drives::add_nodes(drive, image, false, &mut line);
    pairs(&line).filter_map(part).collect()
}

/// The block nodes of a drive, for their removal.
#[must_use]
pub fn nodes(key: &str) -> Vec<Part> {
    ["file", "drive"].map(|prefix| named(Kind::Node, format!("{prefix}-{key}"))).into()
}

fn named(kind: Kind, id: String) -> Part {
    Part { kind, id, options: String::new() }
}

fn line_of(config: &VmConfig, context: &LaunchContext) -> Result<(Line, Option<u32>), KeyError> {
    let (machine, boot) = (Machine::of(config, context)?, BootOrder::listed(config).unwrap_or_default());
    let (vm, mut line) = (&Vm { config, context, machine, boot }, Line::default());
    pci::add_buses(vm, &mut line);
    drives::add(vm, &mut line);
    let host_mtu = nics::add(vm, &mut line)?.into_values().next();
    Ok((line, host_mtu))
}

fn pairs(line: &Line) -> impl Iterator<Item = (&str, &str)> {
    line.arguments().step_by(2).zip(line.arguments().skip(1).step_by(2))
}

fn part((option, options): (&str, &str)) -> Option<Part> {
    let (kind, name) = match option {
        "-object" => (Kind::Thread, "id"),
        "-blockdev" => (Kind::Node, "node-name"),
        "-netdev" => (Kind::Netdev, "id"),
        // The firmware assigns a bridge its bus number and its windows.
        "-device" if !options.starts_with("pci-bridge,") => (Kind::Device, "id"),
        _ => return None,
    };
    // The ID precedes any text of a user.
    Some(Part { kind, id: property::find(options, name)?.to_owned(), options: options.to_owned() })
}
