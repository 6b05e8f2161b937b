//! The fields of a guest that come from its configuration. An invalid value counts as unset, so that the guest is still listed.

use guest_core::{command_line, container};
use quorate_formats::{
    guest::{drive::Slot, keys},
    syntax::{property, text},
};
use quorate_proto::usage::v1::GuestResource;
use quorate_types::GuestKind;

/// The keys that [`describe`] reads.
pub(crate) fn properties() -> Vec<String> {
    let plain = "name hostname tags lock template memory cores sockets smp vcpus cpulimit rootfs".split(' ');
    let buses = ["ide", "sata", "scsi", "virtio"].into_iter();
    let slots = buses.flat_map(|bus| (0..31).map(move |number| format!("{bus}{number}")));
    plain.map(str::to_owned).chain(slots.filter(|key| Slot::of(key).is_some())).collect()
}

/// Describes a guest from the entries of its configuration. `host_cpus` is the default for a container.
pub(crate) fn describe<'a>(
    vmid: u32,
    kind: GuestKind,
    entries: impl Iterator<Item = (&'a str, &'a str)>,
    host_cpus: u32,
) -> GuestResource {
    let entries: Vec<_> = entries.filter(|(_, value)| !value.is_empty()).collect();
    let get = |key: &str| entries.iter().find(|(name, _)| *name == key).map(|(_, value)| *value);
    let number = |key: &str| get(key)?.parse::<u32>().ok().filter(|number| *number > 0);
    let (r#type, name, cpus, memory, disk) = match kind {
        GuestKind::Vm => {
            let sockets = number("sockets").or(number("smp")).unwrap_or(1);
            let disks = entries.iter().filter_map(|(key, value)| Some((Slot::of(key)?, *value)));
            let first = disks.filter(|(_, value)| property::find(value, "media") != Some("cdrom")).min();
            (
                "qemu",
                get("name").map_or_else(|| format!("VM {vmid}"), str::to_owned),
                number("vcpus").unwrap_or(number("cores").unwrap_or(1).saturating_mul(sockets)),
                command_line::MEMORY_DEFAULT,
                first.map(|(_, value)| value),
            )
        }
        GuestKind::Container => {
            let limit = get("cpulimit").and_then(|cpus| cpus.parse::<f64>().ok()).filter(|cpus| *cpus > 0.0);
            (
                "lxc",
                get("hostname").map_or_else(|| format!("CT {vmid}"), str::to_owned),
                number("cores").or(limit.map(|cpus| cpus.ceil() as u32)).unwrap_or(host_cpus),
                container::MEMORY,
                get("rootfs"),
            )
        }
    };
    let memory_mib = get("memory").and_then(|value| keys::memory_text(value).parse().ok()).unwrap_or(memory);
    GuestResource {
        vmid,
        r#type: r#type.to_owned(),
        name,
        tags: text::list(get("tags").unwrap_or_default()).map(str::to_owned).collect(),
        lock: get("lock").unwrap_or_default().to_owned(),
        template: get("template").and_then(property::boolean).unwrap_or(false),
        cpus,
        memory_bytes: memory_mib.saturating_mul(1 << 20),
        disk_bytes: disk.and_then(|value| property::size(property::find(value, "size")?)).unwrap_or(0),
        ..GuestResource::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn described(kind: GuestKind, config: &str) -> GuestResource {
        let entries = config.lines().filter_map(|line| line.split_once(": "));
        let wanted = properties();
        describe(100, kind, entries.filter(|(key, _)| wanted.iter().any(|wanted| wanted == key)), 8)
    }

    #[test]
    fn a_vm_has_the_size_of_its_first_disk() {
        let config = "cores: 2\nsockets: 3\nmemory: current=64\ntags: a;b, c\ntemplate: 1\nvirtio0: s:a,size=3G\n\
                      ide2: s:iso/a.iso,media=cdrom,size=1G\nscsi10: s:b,size=4G\nscsi2: s:c,size=2G\n";
        let vm = described(GuestKind::Vm, config);
        assert_eq!((vm.cpus, vm.memory_bytes, vm.disk_bytes, vm.template), (6, 64 << 20, 2 << 30, true));
        assert_eq!(vm.tags, ["a", "b", "c"]);
    }

    #[test]
    fn missing_and_invalid_values_have_defaults() {
        let vm = described(GuestKind::Vm, "cores: many\nmemory: -1\nname: \n");
        assert_eq!((&*vm.name, vm.cpus, vm.memory_bytes, vm.disk_bytes), ("VM 100", 1, 512 << 20, 0));
        let container = described(GuestKind::Container, "rootfs: s:a,size=8G\n");
        assert_eq!((&*container.name, container.cpus, container.disk_bytes), ("CT 100", 8, 8 << 30));
        assert_eq!(described(GuestKind::Container, "cpulimit: 1.5\n").cpus, 2);
    }
}
