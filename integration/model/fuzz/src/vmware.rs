//! The files of an ESXi host name only files on its datastores, and a delta writes only inside its disk.

use quorate_foreign::{
    Medium,
    vmware::{Chain, Change, DatastorePath, Layer, LayerFormat, LayerReader, Pass, vim_cmd, vmx},
};

use crate::heap;

#[allow(dead_code)]
#[path = "../../../../services/lib/foreign/src/vmware/layer/writer.rs"]
mod writer;

const DATA: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../services/lib/foreign/tests/data/vmware");
const DISK_BYTES: usize = 5 << 20;

/// See the module.
pub fn check(input: &[u8]) {
    let path: DatastorePath = "/vmfs/volumes/ds/vm/vm.vmx".parse().expect("it is valid");
    heap::within(1024 * 1024 + 128 * input.len(), || {
        texts(&path, input);
        for format in [LayerFormat::VmfsSparse, LayerFormat::SeSparse] {
            delta(Layer { file: path.clone(), format, disk_bytes: DISK_BYTES as u64 }, input);
        }
    });
}

fn texts(path: &DatastorePath, input: &[u8]) {
    let check_path = |file: &str| assert!(file.starts_with("/vmfs/volumes/") && !file.contains("/../"));
    for drive in vmx::read(path, input).into_iter().flat_map(|vm| vm.drives) {
        if let Medium::Image { file, .. } = drive.medium {
            check_path(&file);
        }
    }
    let mut chain = Chain::new(path.clone());
    while let Some(wanted) = chain.wanted() {
        check_path(wanted.as_str());
        if chain.push(input).is_err() {
            break;
        }
    }
    chain.into_layers().iter().for_each(|layer| check_path(layer.file.as_str()));
    let text = String::from_utf8_lossy(input);
    vim_cmd::registrations(&text).iter().flatten().for_each(|vm| check_path(vm.file.as_str()));
    let _ = vim_cmd::power(&text, path);
}

fn delta(layer: Layer, input: &[u8]) -> Option<()> {
    let mut reader = LayerReader::new(layer, input.len() as u64).ok()?;
    for _ in 0..4 {
        for piece in input.chunks(1000) {
            for change in reader.feed(piece).ok()? {
                let end = match change {
                    Change::Write { offset, data } => offset + data.len() as u64,
                    Change::Zero { offset, bytes } => offset + bytes,
                };
                assert!(end <= DISK_BYTES as u64);
            }
        }
        if reader.finish().expect("it has had the whole file") == Pass::Complete {
            return Some(());
        }
    }
    panic!("the reader wants a fifth pass");
}

/// The sample files, a delta of each format, and the output of `vim-cmd`.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let changes = [(600, Some(vec![7; writer::BLOCK])), (2, None)];
    let output = "Vmid Name\n7   vm   [ds] vm/vm.vmx   otherGuest   vmx-19\n\
                  vmPathName = \"[ds] vm/vm.vmx\",\npowerState = \"poweredOn\",\n";
    ["mail.vmx", "vmfs_thick.vmdk", "vmfs_thick-000001.vmdk"]
        .map(|name| std::fs::read(format!("{DATA}/{name}")).expect("the sample exists"))
        .into_iter()
        .chain([
            writer::vmfs_sparse(DISK_BYTES, &changes),
            writer::se_sparse(DISK_BYTES, &changes),
            output.into(),
        ])
        .collect()
}
