//! A chain of descriptors is followed to its base, or rejected by name.

use proptest::prelude::*;

use super::{mutated, path, seeded};
use crate::vmware::{Chain, Error, Layer, LayerFormat};

const BASE: &str = include_str!("../../../tests/data/vmware/vmfs_thick.vmdk");
const SNAPSHOT: &str = include_str!("../../../tests/data/vmware/vmfs_thick-000001.vmdk");

fn follow(snapshot: &[u8], base: &[u8]) -> Result<Vec<Layer>, Error> {
    let mut chain = Chain::new(path("vmfs_thick-000001.vmdk"));
    while let Some(wanted) = chain.wanted() {
        chain.push(if *wanted == path("vmfs_thick.vmdk") { base } else { snapshot })?;
    }
    Ok(chain.into_layers())
}

#[test]
fn the_descriptors_of_a_snapshot_give_the_base_first() {
    let layer = |name, format| Layer { file: path(name), format, disk_bytes: 2 << 20 };
    assert_eq!(
        follow(SNAPSHOT.as_bytes(), BASE.as_bytes()).unwrap(),
        [
            layer("vmfs_thick-flat.vmdk", LayerFormat::Flat),
            layer("vmfs_thick-000001-delta.vmdk", LayerFormat::VmfsSparse)
        ]
    );
}

#[test]
fn a_base_that_cannot_be_imported_is_rejected_by_name() {
    for (old, new, reason) in [
        ("CID=0172e8a4", "CID=0172e8a5", "has CID 0172e8a5, and its child expects 0172e8a4"),
        ("RW 4096", "RW 8192", "has 4194304 bytes"),
        ("RW 4096", "RW 18446744073709551615", "invalid extent"),
        ("VMFS", "VMFSRDM", "raw device mapping"),
        ("VMFS", "SESPARSE", "names no parent"),
        ("flat.vmdk\"", "flat.vmdk\" 8", "is not supported"),
        ("#DDB", "RW 1 VMFS \"b\"", "has 2 extents"),
        ("#DDB", "ddb.iofilters = \"vmwarevmcrypt\"", "encrypted"),
        ("#DDB", "ddb.logicalSectorSize = \"4096\"", "sectors of 4096 bytes"),
        ("#DDB", "parentFileNameHint=\"a.vmdk\"", "native snapshot"),
        ("# Disk", "KDMV", "desktop product"),
        ("vmfs_thick-flat.vmdk", "vsan://52a1/9c1e", "vSAN"),
        ("vmfs_thick-flat.vmdk", "/etc/hostname", "expected a file below"),
        ("vmfs_thick-flat.vmdk", "../../../../etc/hostname", "without '..'"),
    ] {
        let error = follow(SNAPSHOT.as_bytes(), BASE.replace(old, new).as_bytes()).unwrap_err().to_string();
        assert!(error.contains("/vm/vmfs_thick.vmdk: ") && error.contains(reason), "{reason}: {error}");
    }
}

#[test]
fn a_loop_is_rejected() {
    let snapshot = SNAPSHOT.replace("0172e8a4", "8f67ca74");
    assert!(follow(snapshot.as_bytes(), snapshot.as_bytes()).unwrap_err().reason.contains("it loops"));
}

proptest! {
    #![proptest_config(seeded(256))]

    #[test]
    fn a_damaged_chain_is_rejected_or_has_one_base(snapshot in mutated(SNAPSHOT), base in mutated(BASE)) {
        for layers in [follow(&snapshot, BASE.as_bytes()), follow(SNAPSHOT.as_bytes(), &base)].into_iter().flatten() {
            prop_assert_eq!(layers.iter().rposition(|layer| layer.format == LayerFormat::Flat), Some(0));
        }
    }
}
