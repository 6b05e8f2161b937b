//! Wrong passwords, damaged files and a full target.

use std::{fs, path::Path, process::Command, thread};

use quorate_backup::{
    ErrorKind,
    operation::{Check, Connect, Forget, List},
};
use test_support::skip::not_tested;

use crate::support::{CHUNK, Guest, Site, VM, has_programs};

fn flip(path: &Path) {
    let mut content = fs::read(path).expect("the file is readable");
    let middle = content.len() / 2;
    content[middle] ^= 1;
    fs::write(path, content).expect("the file is writable");
}

#[test]
fn a_wrong_password_or_place_changes_nothing() {
    let mut site = Site::empty();
    assert_eq!(site.run(List::default()).unwrap_err().kind, ErrorKind::NotFound);
    assert!(!site.path("store").exists());
    site.ok(Connect { create: true });
    site.target.password.0 = "hush".into();
    let error = site.run(Connect { create: true }).unwrap_err();
    assert_eq!(error.kind, ErrorKind::WrongPassword);
    assert!(!format!("{error} {:?}", site.target).contains("hush"));
    assert_eq!(fs::read_dir(site.path("store/catalog/keys")).unwrap().count(), 1);
}

#[test]
fn concurrent_and_interrupted_creations_end_with_one_key() {
    let site = Site::empty();
    thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| site.ok(Connect { create: true }));
        }
    });
    fs::remove_file(site.path("store/catalog/config")).unwrap();
    site.ok(Connect { create: true });
    assert_eq!(fs::read_dir(site.path("store/catalog/keys")).unwrap().count(), 1);
}

#[test]
fn a_damaged_pack_is_named_and_its_removal_lets_the_next_backup_repair_the_older_ones() {
    if !has_programs() {
        return;
    }
    let site = Site::new();
    let mut guest = Guest::new(&site, 8);
    let (first, first_image) = (guest.back_up(&site).backup, guest.image.clone());
    let pack = site.files("data").remove(0);
    flip(&pack);
    let error = site.restore(&first, true).unwrap_err();
    assert_eq!(error.kind, ErrorKind::Damaged);
    assert!(error.message.contains(pack.file_name().unwrap().to_str().unwrap()), "{error}");
    let error = site.run(Check { repository: VM.into(), read_data: true }).unwrap_err();
    assert_eq!(error.kind, ErrorKind::Damaged, "{error}");

    fs::remove_file(pack).unwrap();
    let second = guest.back_up(&site);
    assert!(second.disks[0].read_bytes >= 8 * CHUNK && site.log().contains("it is missing"));
    assert!(site.restore(&first, true).unwrap() == first_image);
    site.assert_stock_reads(&second.backup, &guest.image);
}

#[test]
fn a_backup_stores_the_data_of_a_damaged_pack_again_and_no_prune_loses_it() {
    if !has_programs() {
        return;
    }
    let site = Site::new();
    let mut guest = Guest::new(&site, 8);
    let first = guest.back_up(&site).backup;
    let pack = site.files("data").remove(0);
    let name = pack.file_name().unwrap().to_str().unwrap();
    flip(&pack);
    guest.time += 30 * 24 * 3600;
    let second = guest.back_up(&site);
    assert!(second.stored_bytes > 7 * CHUNK && site.log().contains(name), "{second:?}");
    let third = guest.back_up(&site);
    assert!(third.stored_bytes < CHUNK && site.log().contains(name), "{third:?}");

    site.ok(Forget { repository: VM.into(), ids: vec![first.reference.id], prune: true });
    assert!(site.log().contains("no space is freed") && pack.exists());
    assert!(site.restore(&third.backup, true).unwrap() == guest.image);

    // This is the remedy in the manual.
    fs::rename(&pack, site.path("damaged")).unwrap();
    let fourth = guest.back_up(&site).backup;
    site.ok(Forget { repository: VM.into(), ids: vec![second.backup.reference.id], prune: true });
    assert!(!site.log().contains("no space is freed"));
    site.assert_stock_reads(&fourth, &guest.image);
}

#[test]
fn a_backup_after_any_other_damage_is_complete() {
    if !has_programs() {
        return;
    }
    let site = Site::new();
    let mut guest = Guest::new(&site, 3);
    guest.back_up(&site);
    let truncate = |path: &Path| fs::write(path, &fs::read(path).unwrap()[..1000]).unwrap();
    let damages: [&dyn Fn(); 4] = [
        // The smallest pack holds the trees.
        &|| {
            fs::write(
                site.files("data").last().unwrap(),
                vec![1; fs::read(site.files("data").last().unwrap()).unwrap().len()],
            )
            .unwrap()
        },
        &|| truncate(&site.files("data")[0]),
        &|| site.files("index").iter().for_each(|file| flip(file)),
        &|| site.files("snapshots").iter().for_each(|file| flip(file)),
    ];
    for (number, damage) in damages.iter().enumerate() {
        damage();
        fs::remove_dir_all(site.path("cache")).unwrap();
        let backup = guest.back_up(&site).backup;
        assert!(site.restore(&backup, true).unwrap() == guest.image, "damage {number}");
    }
    let listing = site.ok(List::default());
    assert_eq!((listing.backups.len(), listing.faults.len()), (1, 4));
    let ids = vec![listing.backups[0].reference.id.clone()];
    let error = site.run(Forget { repository: VM.into(), ids, prune: false }).unwrap_err();
    assert!(error.message.contains("no backup is removed"), "{error}");
    fs::remove_file(site.path(&format!("store/{VM}/config"))).unwrap();
    assert!(guest.try_back_up(&site).unwrap_err().message.contains("has snapshots, but no file config"));
}

#[test]
fn a_full_target_fails_the_backup_and_still_restores() {
    struct Mount<'a>(&'a Path);
    impl Drop for Mount<'_> {
        fn drop(&mut self) {
            let _ = Command::new("umount").arg("--lazy").arg(self.0).status();
        }
    }
    if !has_programs() {
        return;
    }
    let site = Site::empty();
    let store = site.path("store");
    fs::create_dir(&store).unwrap();
    let mounted = Command::new("mount").args(["-t", "tmpfs", "-o", "size=6M", "full"]).arg(&store).output();
    if !mounted.is_ok_and(|output| output.status.success()) {
        return not_tested("a small file system needs the right to mount");
    }
    let _mount = Mount(&store);
    site.ok(Connect { create: true });
    let mut guest = Guest::new(&site, 8);
    let (first, first_image) = (guest.back_up(&site).backup, guest.image.clone());
    guest.write(0, 8 * CHUNK);
    let error = guest.try_back_up(&site).unwrap_err();
    assert!(error.kind == ErrorKind::Full && error.message.contains("is full"), "{error}");
    assert!(site.files("locks").is_empty() && site.files("tmp").is_empty());

    assert!(fs::write(store.join("rest"), vec![1; 6 << 20]).is_err());
    assert_eq!(site.ok(List::default()).backups.len(), 1);
    assert!(site.restore(&first, true).unwrap() == first_image);
}
