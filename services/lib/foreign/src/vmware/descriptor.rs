//! The descriptor of a virtual disk: a text file that names one file of data and, for a snapshot, its parent.
//!
//! Source: the technical note "Virtual Disk Format 5.0" of `VMware`.

use super::{
    DatastorePath, Layer, LayerFormat, SECTOR,
    dictionary::{self, Dictionary},
    quoted,
};

/// The `parentCID` of a disk without a parent.
const NO_PARENT: u32 = u32::MAX;
/// 64 TiB. The limit of ESXi is 62 TiB.
const SECTORS_MAX: u64 = 1 << 37;
/// The remedy for a disk in a form that ESXi can read and this module cannot.
const CLONE: &str = "clone the disk with 'vmkfstools -i', and attach the clone";

pub(super) struct Descriptor {
    /// Changes with the first write after the disk was opened.
    pub(super) content_id: u32,
    /// The parent's descriptor, and the content ID that it had when this snapshot was taken.
    pub(super) parent: Option<(DatastorePath, u32)>,
    pub(super) layer: Layer,
}

impl Descriptor {
    pub(super) fn parse(path: &DatastorePath, bytes: &[u8]) -> Result<Self, String> {
        if bytes.starts_with(b"KDMV") {
            return Err(format!("it is a sparse image of a desktop product, not a descriptor; {CLONE}"));
        }
        let text = dictionary::decode(bytes)?;
        let (extents, entries): (Vec<_>, Vec<_>) = dictionary::lines(&text).partition(|(_, line)| {
            matches!(line.split_whitespace().next(), Some("RW" | "RDONLY" | "NOACCESS"))
        });
        let entries = Dictionary::parse(entries.into_iter())?;
        check_readable(&entries)?;
        let [(_, extent)] = extents[..] else {
            return Err(format!("it has {} extents, but exactly one is expected; {CLONE}", extents.len()));
        };
        let layer = parse_extent(path, extent)?;
        let (hint, parent_id) = (entries.get("parentfilenamehint"), content_id(&entries, "parentcid")?);
        let parent = match (layer.format == LayerFormat::Flat, hint) {
            (true, None) if parent_id == NO_PARENT => None,
            (true, _) => return Err(format!("it is a native snapshot of its storage array; {CLONE}")),
            (false, Some(hint)) => Some((path.resolve(hint)?, parent_id)),
            (false, None) => return Err(format!("it is a sparse disk that names no parent; {CLONE}")),
        };
        Ok(Self { content_id: content_id(&entries, "cid")?, parent, layer })
    }
}

/// Rejects a disk whose file does not hold the guest's sectors as they are.
fn check_readable(entries: &Dictionary) -> Result<(), String> {
    if entries.keys().any(|key| key.starts_with("encryption.")) || entries.get("ddb.iofilters").is_some() {
        return Err("the disk is encrypted or has an I/O filter; give it a storage policy without one".into());
    }
    match entries.number::<u64>("ddb.logicalsectorsize")? {
        None | Some(SECTOR) => Ok(()),
        Some(bytes) => Err(format!("the disk has sectors of {bytes} bytes, but only {SECTOR} are supported")),
    }
}

fn content_id(entries: &Dictionary, key: &str) -> Result<u32, String> {
    u32::from_str_radix(&entries.word(key), 16).map_err(|_| entries.invalid(key, "eight hex digits"))
}

/// Parses a line such as `RW 4096 VMFS "web-flat.vmdk"`.
fn parse_extent(path: &DatastorePath, line: &str) -> Result<Layer, String> {
    let invalid = || format!("invalid extent {}: expected RW SECTORS TYPE \"FILE\"", quoted(line));
    let (head, rest) = line.split_once('"').ok_or_else(invalid)?;
    let (name, offset) = rest.rsplit_once('"').ok_or_else(invalid)?;
    let ["RW" | "RDONLY", sectors, kind] = head.split_whitespace().collect::<Vec<_>>()[..] else {
        return Err(invalid());
    };
    let sectors = sectors.parse().ok().filter(|sectors| (1..=SECTORS_MAX).contains(sectors));
    let disk_bytes = sectors.ok_or_else(invalid)? * SECTOR;
    let format = match (kind, offset.trim()) {
        ("VMFS" | "FLAT", "" | "0") => LayerFormat::Flat,
        ("VMFSSPARSE", "") => LayerFormat::VmfsSparse,
        ("SESPARSE", "") => LayerFormat::SeSparse,
        ("VMFSRDM" | "VMFSRAW", _) => {
            return Err(format!("it is a raw device mapping; detach it from the VM, or {CLONE}"));
        }
        _ => return Err(format!("its extent {} is not supported; {CLONE}", quoted(line))),
    };
    Ok(Layer { file: path.resolve(name)?, format, disk_bytes })
}
