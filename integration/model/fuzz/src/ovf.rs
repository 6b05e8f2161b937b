//! No descriptor, manifest or OVA takes much memory. A disk is never a path, and a member never leaves its archive.

use std::{collections::BTreeSet, io::Cursor};

use quorate_foreign::{
    DiskContent, Plan,
    ovf::{self, Archive, Manifest},
};

use crate::heap;

const DATA: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../services/lib/foreign/tests/data/ovf");

/// See the module.
pub fn check(input: &[u8]) {
    heap::within((8 << 20) + 256 * input.len(), || {
        let _ = Manifest::parse(input);
        if let Ok(archive) = Archive::index(Cursor::new(input), input.len() as u64) {
            for member in archive.files.iter().chain([&archive.descriptor]) {
                assert!(member.offset + member.bytes <= input.len() as u64);
            }
        }
        let Some(plan) = ovf::read(input).ok().and_then(|vm| Plan::of(&vm).ok()) else { return };
        let mut keys: BTreeSet<&String> = plan.settings.iter().map(|(key, _)| key).collect();
        for disk in &plan.disks {
            assert!(keys.insert(&disk.key));
            if let DiskContent::Image { file, .. } = &disk.content {
                assert!(!file.is_empty() && !file.starts_with('.') && !file.contains(['/', '\0']));
            }
        }
    });
}

/// The samples of other programs, and the start of an OVA.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let read = |name: &str| std::fs::read(format!("{DATA}/{name}")).expect("the sample exists");
    let mut seeds: Vec<Vec<u8>> =
        ["ubuntu.2.0.ovf", "ubuntu.2.0.mf", "vmware.ovf", "v0.9.ovf", "csr1000v.ovf"].map(read).into();
    let mut archive = tar::Builder::new(Vec::new());
    for name in ["a.ovf", &"long".repeat(40)] {
        let mut header = tar::Header::new_gnu();
        header.set_size(4);
        archive.append_data(&mut header, name, &b"data"[..]).expect("it is in memory");
    }
    seeds.push(archive.into_inner().expect("it is in memory"));
    seeds
}
