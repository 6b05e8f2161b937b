//! The disks of a descriptor, their files and their sizes.

use percent_encoding::percent_decode_str;
use quorate_formats::settings::excerpt;
use roxmltree::Node;

use super::{
    PackageError,
    xml::{all, attribute, first},
};
use crate::Medium;

/// The longest name of a file, in bytes.
const NAME_MAX: usize = 255;

/// The `Disk` elements.
pub(super) fn declared<'a, 'input>(envelope: Node<'a, 'input>) -> Vec<Node<'a, 'input>> {
    first(envelope, "DiskSection").into_iter().flat_map(|section| all(section, "Disk")).collect()
}

/// The last part of a reference such as `ovf:/disk/vmdisk1`, and whether it names a file instead of a disk.
pub(super) fn target(reference: &str) -> (&str, bool) {
    let (kind, id) = reference.rsplit_once('/').unwrap_or(("", reference));
    (id, kind.ends_with("file"))
}

/// The content of a `Disk` element.
pub(super) fn medium(envelope: Node<'_, '_>, disk: Node<'_, '_>) -> Result<Medium, PackageError> {
    let id = excerpt(attribute(disk, "diskId").unwrap_or_default());
    if attribute(disk, "parentRef").is_some() {
        return Err(PackageError(format!(
            "disk '{id}' holds only the changes to another disk; export the VM without snapshots"
        )));
    }
    let capacity = attribute(disk, "capacity").map(|capacity| resolve(envelope, capacity));
    let units = attribute(disk, "capacityAllocationUnits").unwrap_or("byte");
    let size = bytes(capacity.unwrap_or_default(), units, &format!("disk '{id}'"));
    match attribute(disk, "fileRef") {
        // Without a capacity, the image itself determines the size.
        Some(file) => {
            Ok(Medium::Image { file: file_name(envelope, file)?, bytes: capacity.map(|_| size).transpose()? })
        }
        None => Ok(Medium::Blank { bytes: size? }),
    }
}

/// The default of the property that `${KEY}` names, or else the text itself.
fn resolve<'a>(envelope: Node<'a, '_>, text: &'a str) -> &'a str {
    let default = |key: &str| {
        attribute(
            all(envelope, "Property").find(|property| attribute(*property, "key") == Some(key))?,
            "value",
        )
    };
    text.strip_prefix("${").and_then(|rest| rest.strip_suffix('}')).and_then(default).unwrap_or(text)
}

/// The name of the file with this ID. It is never a path or a URL.
pub(super) fn file_name(envelope: Node<'_, '_>, id: &str) -> Result<String, PackageError> {
    let mut files = first(envelope, "References").into_iter().flat_map(|references| all(references, "File"));
    let file = files.find(|file| attribute(*file, "id") == Some(id));
    let file = file
        .ok_or_else(|| PackageError(format!("the descriptor has no file with the ID '{}'", excerpt(id))))?;
    let href = attribute(file, "href").unwrap_or_default();
    let name = percent_decode_str(href.strip_prefix("./").unwrap_or(href)).decode_utf8_lossy();
    let is_special = |letter: char| matches!(letter, '/' | '\\') || letter.is_control();
    let fault = if !(1..=NAME_MAX).contains(&name.len()) || name.starts_with('.') || name.contains(is_special)
    {
        "is not the plain name of a file beside the descriptor; paths and URLs are not followed"
    } else if attribute(file, "compression").is_some_and(|method| method != "identity") {
        "is compressed; decompress it, and remove ovf:compression from the descriptor"
    } else if attribute(file, "chunkSize").is_some() {
        "is split into chunks; concatenate them, and remove ovf:chunkSize from the descriptor"
    } else {
        return Ok(name.into_owned());
    };
    Err(PackageError(format!("the file '{}' {fault}", excerpt(href))))
}

/// The size of `what`, from a quantity and units such as `byte * 2^20` (DMTF DSP0004) or `MegaBytes`.
pub(super) fn bytes(quantity: &str, units: &str, what: &str) -> Result<u64, PackageError> {
    let factor = |text: &str| match text.trim().to_ascii_lowercase().trim_end_matches('s') {
        "byte" => Some(1),
        "kilobyte" | "kb" => Some(1 << 10),
        "megabyte" | "mb" => Some(1 << 20),
        "gigabyte" | "gb" => Some(1 << 30),
        power => {
            let (base, exponent) = power.split_once('^').unwrap_or((power, "1"));
            base.trim().parse::<u64>().ok()?.checked_pow(exponent.trim().parse().ok()?)
        }
    };
    let product =
        |quantity: u64| units.split('*').try_fold(quantity, |size, unit| size.checked_mul(factor(unit)?));
    quantity.parse().ok().and_then(product).filter(|size| *size > 0).ok_or_else(|| {
        PackageError(format!(
            "{what} has the invalid size '{}' in units of '{}'; expected a positive number, and units such as 'byte * 2^20'",
            excerpt(quantity),
            excerpt(units)
        ))
    })
}
