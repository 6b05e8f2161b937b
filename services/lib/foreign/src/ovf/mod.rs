//! The Open Virtualization Format, versions 0.9 to 2.1 (DMTF DSP0243), with the extensions of `VMware` and `VirtualBox`.
//!
//! | file | holds |
//! |---|---|
//! | `mod.rs` | the descriptor's VM: its name, operating system and firmware |
//! | `hardware.rs` | its devices |
//! | `disks.rs` | the disks and the files that hold them |
//! | `xml.rs` | parsing within limits |
//! | `archive.rs` | the members of an OVA |
//! | `manifest.rs` | the digests of a package's files |

mod archive;
mod disks;
mod error;
mod hardware;
mod manifest;
#[cfg(test)]
mod tests;
mod xml;

use quorate_formats::settings::excerpt;
use roxmltree::Node;

use self::xml::{all, attribute, child_text, first, is_true};
pub use self::{
    archive::{Archive, Member},
    error::PackageError,
    manifest::{Digest, Manifest},
};
use crate::{Firmware, ForeignVm, Warning, WarningKind};

/// The longest descriptor or manifest. Those of large appliances have a few hundred KiB.
pub const TEXT_BYTES_MAX: usize = 4 << 20;
/// The most names in one warning.
const NAMES_MAX: usize = 5;

/// Reads a descriptor. The name of each image is that of a file beside it, without any directory.
///
/// # Errors
/// [`PackageError`] if it is invalid or too large, or does not describe exactly one VM.
pub fn read(descriptor: &[u8]) -> Result<ForeignVm, PackageError> {
    let text = xml::decode(descriptor, "descriptor")?;
    let document = xml::parse(&text)?;
    let envelope = document.root_element();
    let systems: Vec<Node<'_, '_>> = all(envelope, "VirtualSystem").collect();
    let [system] = systems[..] else {
        let remedy = if systems.is_empty() {
            "expected a VirtualSystem element"
        } else {
            "export each one separately"
        };
        return Err(PackageError(format!("the descriptor has {} VMs; {remedy}", systems.len())));
    };
    let name = child_text(system, "Name").or_else(|| attribute(system, "id"));
    let notes = first(system, "AnnotationSection").and_then(|section| child_text(section, "Annotation"));
    let mut vm = ForeignVm {
        name: name.unwrap_or_default().to_owned(),
        description: notes.unwrap_or_default().to_owned(),
        os: operating_system(system).unwrap_or_default().to_owned(),
        firmware: firmware(system),
        ..ForeignVm::default()
    };
    let deployment = deployment(envelope, &mut vm.warnings);
    hardware::read(envelope, system, deployment, &mut vm)?;
    let properties: Vec<&str> = all(envelope, "ProductSection")
        .flat_map(|section| section.children())
        .filter(|node| xml::is(*node, "Property"))
        .filter_map(|property| attribute(property, "key"))
        .collect();
    if !properties.is_empty() {
        let message = format!(
            "the guest does not receive its OVF properties ({}); configure it on its console or with cloud-init",
            list(&properties)
        );
        vm.warnings.push(Warning::new(WarningKind::NotImported, message));
    }
    if first(envelope, "EulaSection").is_some() {
        let message = "the license agreement is not shown; read it in the descriptor";
        vm.warnings.push(Warning::new(WarningKind::NotImported, message));
    }
    Ok(vm)
}

/// The first names, for a message.
fn list(names: &[&str]) -> String {
    let shown = names.iter().take(NAMES_MAX).map(|name| excerpt(name)).collect::<Vec<_>>().join(", ");
    if names.len() > NAMES_MAX { format!("{shown} and {} more", names.len() - NAMES_MAX) } else { shown }
}

/// The ID of the default among the appliance's sizes, if it offers any.
fn deployment<'a>(envelope: Node<'a, '_>, warnings: &mut Vec<Warning>) -> Option<&'a str> {
    let options: Vec<Node<'_, '_>> =
        all(first(envelope, "DeploymentOptionSection")?, "Configuration").collect();
    let default = options.iter().find(|option| attribute(**option, "default").is_some_and(is_true));
    let chosen = attribute(*default.or(options.first())?, "id")?;
    let others: Vec<&str> =
        options.iter().filter_map(|option| attribute(*option, "id")).filter(|id| *id != chosen).collect();
    if !others.is_empty() {
        let message = format!(
            "the VM has the hardware of the deployment option '{}'; for another one ({}), change it afterwards",
            excerpt(chosen),
            list(&others)
        );
        warnings.push(Warning::new(WarningKind::NotImported, message));
    }
    Some(chosen)
}

/// The vendor's name of the system, or else a name for its number in `CIM_OperatingSystem.OSType`, or else its description.
fn operating_system<'a>(system: Node<'a, '_>) -> Option<&'a str> {
    let section = first(system, "OperatingSystemSection")?;
    let by_number = || match attribute(section, "id")?.parse::<u16>().ok()? {
        29 | 81 => Some("solaris"),
        36 | 79 | 80 | 82..=101 | 106..=109 => Some("linux"),
        58 => Some("windows2000"),
        67 | 71 | 72 => Some("windowsxp"),
        69 | 70 => Some("windows2003"),
        73 | 74 => Some("windowsvista"),
        76 | 77 => Some("windows2008"),
        103 | 105 => Some("windows7"),
        _ => None,
    };
    let named = attribute(section, "osType").or_else(|| child_text(section, "OSType"));
    named.or_else(by_number).or_else(|| child_text(section, "Description"))
}

fn firmware(system: Node<'_, '_>) -> Firmware {
    let settings = |key: &'static str| {
        let nodes = all(system, "Config").chain(all(system, "ExtraConfig"));
        nodes
            .filter(move |node| attribute(*node, "key") == Some(key))
            .filter_map(|node| attribute(node, "value"))
    };
    let mut kinds =
        settings("firmware").chain(all(system, "Firmware").filter_map(|node| attribute(node, "type")));
    if !kinds.any(|kind| kind.to_ascii_lowercase().contains("efi")) {
        Firmware::Bios
    } else if settings("bootOptions.efiSecureBootEnabled")
        .chain(settings("uefi.secureBoot.enabled"))
        .any(is_true)
    {
        Firmware::SecureBoot
    } else {
        Firmware::Uefi
    }
}
