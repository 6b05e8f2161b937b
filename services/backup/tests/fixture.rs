//! The stored storage of each format, which every later release must read.

use std::{env, fs, process::Command};

use backup_format::snapshot::FORMAT;
use quorate_backup::operation::{Dump, List, ReadTexts};

use crate::support::{CHUNK, Guest, Site, succeed};

fn path(format: u32) -> String {
    format!("{}/tests/data/storage-v{format}.tar", env!("CARGO_MANIFEST_DIR"))
}

#[test]
fn a_storage_of_every_format_opens() {
    if env::var_os("UPDATE_FIXTURES").is_some() && !fs::exists(path(FORMAT)).unwrap() {
        let site = Site::new();
        let mut guest = Guest::new(&site, 0);
        guest.write_bytes(CHUNK, b"data");
        guest.back_up(&site);
        succeed(
            Command::new("tar")
                .args(["--sort=name", "-cf", &path(FORMAT), "store"])
                .current_dir(site.dir.path()),
        );
    }
    for format in 1..=FORMAT {
        let site = Site::empty();
        succeed(
            Command::new("tar").args(["--no-same-owner", "-xf", &path(format)]).current_dir(site.dir.path()),
        );
        let [backup] = &site.ok(List::default()).backups[..] else { panic!("the fixture has one backup") };
        assert_eq!((backup.time, &backup.labels["notes"][..]), (1_800_000_060, "one, two\n100 %"));
        assert_eq!(backup.disks[0].token.as_deref(), Some("1800000060"));
        let (backup, names) = (backup.reference.clone(), vec!["qemu-server.conf".to_owned()]);
        assert_eq!(site.ok(ReadTexts { backup: backup.clone(), names })["qemu-server.conf"], "memory: 512\n");
        site.ok(Dump { backup, path: "/scsi0/disk.raw".into(), output: site.path("dumped") });
        let mut image = vec![0; 4 * CHUNK as usize + 4096];
        image[CHUNK as usize..][..4].copy_from_slice(b"data");
        assert!(fs::read(site.path("dumped")).unwrap() == image);
    }
}
