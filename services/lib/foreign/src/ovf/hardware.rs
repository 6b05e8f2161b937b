//! The devices of a descriptor's VM. Their type numbers are those of `CIM_ResourceAllocationSettingData.ResourceType`.

use std::collections::BTreeSet;

use quorate_formats::settings::excerpt;
use roxmltree::Node;

use super::{
    PackageError, disks, list,
    xml::{all, attribute, child_text, first, is, is_true},
};
use crate::{BootDevice, Controller, Drive, ForeignVm, Medium, Nic, Warning, WarningKind};

/// The most devices in a descriptor, over all deployment options.
const ITEMS_MAX: usize = 512;
/// The most children of a device's element.
const FIELDS_MAX: usize = 256;
/// The most characters of a network's name that are kept.
const NETWORK_NAME_MAX: usize = 255;

/// A device: its element, and those that refine it for the deployment option. The last value of a field counts.
struct Item<'a, 'input>(Vec<Node<'a, 'input>>);

impl<'a> Item<'a, '_> {
    fn get(&self, field: &str) -> Option<&'a str> {
        self.0.iter().rev().find_map(|node| child_text(*node, field))
    }

    fn number(&self, field: &str) -> Result<Option<u32>, PackageError> {
        let invalid = |text| {
            PackageError(format!(
                "'{}' has the invalid {field} '{}'; expected a number",
                self.name(),
                excerpt(text)
            ))
        };
        self.get(field).map(|text| text.parse().map_err(|_| invalid(text))).transpose()
    }

    fn subtype(&self) -> String {
        self.get("ResourceSubType").unwrap_or_default().to_ascii_lowercase()
    }

    /// Its name for messages.
    fn name(&self) -> String {
        let fields = ["ElementName", "Caption", "Description", "ResourceSubType", "InstanceID"];
        excerpt(fields.into_iter().find_map(|field| self.get(field)).unwrap_or_default())
    }

    /// Its model, if it is a disk controller. The subtype may list alternatives, of which the first counts.
    fn controller(&self) -> Option<Controller> {
        let subtype = self.subtype();
        let model = subtype.split_whitespace().next().unwrap_or_default().replace(['-', '_'], "");
        Some(match (self.get("ResourceType")?, model.as_str()) {
            ("5", _) => Controller::Ide,
            ("6" | "20", "virtualscsi" | "pvscsi") => Controller::Pvscsi,
            ("6" | "20", "lsilogicsas") => Controller::LsiSas,
            ("6" | "20", "buslogic") => Controller::BusLogic,
            ("6" | "20", "virtioscsi") => Controller::VirtioScsi,
            ("6" | "20", "virtio") => Controller::VirtioBlock,
            ("6" | "20", model) if model.contains("nvme") => Controller::Nvme,
            ("6", _) => Controller::LsiLogic,
            ("20", _) => Controller::Sata,
            _ => return None,
        })
    }
}

/// Adds the devices of `system` to the VM.
pub(super) fn read(
    envelope: Node<'_, '_>,
    system: Node<'_, '_>,
    deployment: Option<&str>,
    vm: &mut ForeignVm,
) -> Result<(), PackageError> {
    let items = items(system, deployment)?;
    let declared = disks::declared(envelope);
    let (mut attached, mut bootable) = (BTreeSet::new(), Vec::new());
    for item in &items {
        match item.number("ResourceType")? {
            Some(3) => {
                vm.cpus = item.number("VirtualQuantity")?;
                vm.cores_per_socket = item.number("CoresPerSocket")?;
            }
            Some(4) => {
                let units = item.get("AllocationUnits").unwrap_or("MB");
                let bytes =
                    disks::bytes(item.get("VirtualQuantity").unwrap_or_default(), units, "the memory")?;
                vm.memory_mib = Some(bytes.div_ceil(1 << 20));
            }
            Some(10) => {
                bootable.push((item.get("InstanceID"), BootDevice::Nic(vm.nics.len())));
                vm.nics.push(nic(item));
            }
            Some(kind @ (15..=17 | 19 | 31)) => {
                let medium =
                    if kind < 17 { cdrom(item, vm) } else { disk(envelope, &declared, item, &mut attached)? };
                bootable.push((item.get("InstanceID"), BootDevice::Drive(vm.drives.len())));
                vm.drives.push(drive(&items, item, medium)?);
            }
            Some(21) => vm.serial_ports += 1,
            // Every VM has disk controllers, a USB controller and a display.
            Some(5 | 6 | 20 | 23 | 24) => {}
            _ => vm.warnings.push(left_behind(item)),
        }
    }
    let ids = declared.iter().filter_map(|disk| attribute(*disk, "diskId"));
    let unattached: Vec<&str> = ids.filter(|id| !attached.contains(id)).collect();
    if !unattached.is_empty() {
        let message = format!("disks that the VM does not use are not imported: {}", list(&unattached));
        vm.warnings.push(Warning::new(WarningKind::NotImported, message));
    }
    let device = |id| bootable.iter().find(|(known, _)| *known == Some(id)).map(|(_, device)| *device);
    let order = all(system, "BootOrderSection").take(ITEMS_MAX);
    vm.boot_order = order.filter_map(|entry| device(attribute(entry, "instanceId")?)).collect();
    refine_for_virtualbox(system, vm);
    Ok(())
}

/// The devices of one deployment option.
fn items<'a, 'input>(
    system: Node<'a, 'input>,
    deployment: Option<&str>,
) -> Result<Vec<Item<'a, 'input>>, PackageError> {
    let section = first(system, "VirtualHardwareSection")
        .ok_or_else(|| PackageError("the descriptor's VM has no VirtualHardwareSection".to_owned()))?;
    let is_item =
        |node: &Node<'_, '_>| ["Item", "StorageItem", "EthernetPortItem"].iter().any(|name| is(*node, name));
    let mut items = Vec::<Item<'_, '_>>::new();
    for (index, node) in section.children().filter(is_item).enumerate() {
        if index == ITEMS_MAX || node.children().nth(FIELDS_MAX).is_some() {
            return Err(PackageError(format!(
                "the descriptor has more than {ITEMS_MAX} devices, or one with more than {FIELDS_MAX} parts"
            )));
        }
        let options = attribute(node, "configuration");
        let is_selected = options.is_none_or(|ids| ids.split_whitespace().any(|id| Some(id) == deployment));
        if !is_selected || matches!(attribute(node, "bound"), Some("min" | "max")) {
            continue;
        }
        // Some writers give several devices one ID, so only an element for a deployment option refines another.
        let (id, kind) = (child_text(node, "InstanceID"), child_text(node, "ResourceType"));
        let is_same = |item: &Item<'_, '_>| {
            options.is_some()
                && id.is_some()
                && item.get("InstanceID") == id
                && item.get("ResourceType") == kind
        };
        match items.iter().position(is_same) {
            Some(index) => items[index].0.push(node),
            None => items.push(Item(vec![node])),
        }
    }
    Ok(items)
}

fn nic(item: &Item<'_, '_>) -> Nic {
    let network = item.get("Connection").unwrap_or_default().chars();
    Nic {
        model: item.subtype(),
        mac: item.get("Address").or_else(|| item.get("MACAddress")).map(str::to_owned),
        network: network.filter(|letter| !letter.is_control()).take(NETWORK_NAME_MAX).collect(),
        is_disconnected: item.get("AutomaticAllocation").is_some_and(|value| !is_true(value)),
    }
}

fn cdrom(item: &Item<'_, '_>, vm: &mut ForeignVm) -> Medium {
    if item.get("HostResource").is_some() {
        let message = format!(
            "the disc in the CD drive '{}' is not imported; upload it as an ISO image if the guest needs it",
            item.name()
        );
        vm.warnings.push(Warning::new(WarningKind::CdromImageIgnored, message));
    }
    Medium::Cdrom
}

/// The content of a disk drive. The ID of its disk is added to `attached`.
fn disk<'a>(
    envelope: Node<'_, '_>,
    declared: &[Node<'_, '_>],
    item: &Item<'a, '_>,
    attached: &mut BTreeSet<&'a str>,
) -> Result<Medium, PackageError> {
    let Some(reference) = item.get("HostResource") else {
        let (quantity, units) = (item.get("VirtualQuantity"), item.get("AllocationUnits"));
        let what = format!("disk '{}'", item.name());
        return Ok(Medium::Blank {
            bytes: disks::bytes(quantity.unwrap_or_default(), units.unwrap_or("byte"), &what)?,
        });
    };
    let (id, is_file) = disks::target(reference);
    if !attached.insert(id) {
        return Err(PackageError(format!("'{}' is attached to more than one drive", excerpt(reference))));
    }
    if is_file {
        return Ok(Medium::Image { file: disks::file_name(envelope, id)?, bytes: None });
    }
    let disk = declared.iter().find(|disk| attribute(**disk, "diskId") == Some(id)).ok_or_else(|| {
        PackageError(format!(
            "'{}' refers to '{}', which is not in the DiskSection",
            item.name(),
            excerpt(reference)
        ))
    })?;
    disks::medium(envelope, *disk)
}

/// A drive at its address. One without a controller goes to IDE, which every system has a driver for.
fn drive(items: &[Item<'_, '_>], item: &Item<'_, '_>, medium: Medium) -> Result<Drive, PackageError> {
    let id = item.get("Parent");
    let mut parents = items.iter().filter(|parent| id.is_some() && parent.get("InstanceID") == id);
    let parent = parents.find_map(|parent| Some((parent.controller()?, parent.get("Address"))));
    let (controller, address) = parent.unwrap_or((Controller::Ide, None));
    let bus = address.and_then(|address| address.parse().ok()).unwrap_or(0);
    Ok(Drive { controller, bus, unit: item.number("AddressOnParent")?.unwrap_or(0), medium })
}

fn left_behind(item: &Item<'_, '_>) -> Warning {
    if item.subtype().contains("tpm") {
        return tpm_warning();
    }
    Warning::not_imported(format_args!("the device '{}'", item.name()))
}

fn tpm_warning() -> Warning {
    let message = "the TPM is not imported; add a new one as tpmstate0, and have the recovery keys of encrypted disks ready";
    Warning::new(WarningKind::NotImported, message)
}

/// `VirtualBox` describes some devices only in its own section, and exports a virtio NIC as another model.
fn refine_for_virtualbox(system: Node<'_, '_>, vm: &mut ForeignVm) {
    let Some(machine) = first(system, "Machine") else { return };
    let is_enabled = |node: &Node<'_, '_>| attribute(*node, "enabled").is_some_and(is_true);
    for (nic, adapter) in vm.nics.iter_mut().zip(all(machine, "Adapter").filter(is_enabled)) {
        if let Some(model) = attribute(adapter, "type") {
            model.clone_into(&mut nic.model);
        }
    }
    let ports = first(machine, "UART").into_iter().flat_map(|uart| all(uart, "Port")).filter(is_enabled);
    vm.serial_ports = vm.serial_ports.max(u32::try_from(ports.count()).unwrap_or(u32::MAX));
    if all(machine, "TrustedPlatformModule")
        .any(|tpm| attribute(tpm, "type").is_some_and(|kind| kind != "None"))
    {
        vm.warnings.push(tpm_warning());
    }
}
