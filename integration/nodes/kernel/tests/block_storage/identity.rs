//! The identity by which synchronous replication recognizes a volume.

use kernel_tests::{
    pools::{start_udev, thin_pool, volume_group, zfs_pool},
    require_vm,
};

use super::*;

#[test]
#[ignore = "needs a boot of its own; run-tests --long"]
fn long_only_a_recreated_volume_has_another_identity() -> Result<(), Error> {
    require_vm();
    start_udev();
    volume_group("thick", 64);
    thin_pool("thin", 64);
    zfs_pool("tank", 128);
    for section in [
        "lvm: s\n\tvgname thick\n",
        "lvmthin: s\n\tthinpool data\n\tvgname thin\n",
        "zfspool: s\n\tpool tank\n",
    ] {
        let (plugin, disk) = (activate(section)?, id("vm-100-disk-0"));
        assert!(matches!(plugin.identity(&disk), Err(Error::Missing(_))), "{section}");
        plugin.allocate(&exact("vm-100-disk-0"), 4 * MIB)?;
        let first = plugin.identity(&disk)?;

        drop(write(&plugin.open(&disk)?, b"data"));
        plugin.resize(&disk, 8 * MIB)?;
        plugin.close(&disk, None)?;
        assert_eq!(plugin.identity(&disk)?, first, "{section}");

        plugin.free(&disk)?;
        plugin.allocate(&exact("vm-100-disk-0"), 4 * MIB)?;
        assert_ne!(plugin.identity(&disk)?, first, "{section}");
    }
    Ok(())
}
