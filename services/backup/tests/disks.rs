//! Backups of disks, and the ways to get them back.

use std::{fs, process::Command, sync::mpsc, thread};

use backup_worker::Job;
use quorate_backup::{
    Backup, ErrorKind, Event,
    operation::{Check, CopyTo, Dump, Forget, List, PROTECTED, ReadTexts, Relabel, Serve},
};
use rand::RngExt as _;

use crate::support::{CHUNK, Guest, Site, VM, has_programs, run_with, succeed};

fn forget(backups: &[&Backup]) -> Forget {
    Forget {
        repository: VM.into(),
        ids: backups.iter().map(|it| it.reference.id.clone()).collect(),
        prune: true,
    }
}

#[test]
fn an_increment_reads_only_changes_and_stock_restic_restores_it_after_its_parent_is_pruned() {
    if !has_programs() {
        return;
    }
    let site = Site::new();
    // This fills more than one pack.
    let mut guest = Guest::new(&site, 80);
    let first = guest.back_up(&site);
    assert_eq!(first.disks[0].full_read.as_deref(), Some("there is no bitmap"));
    assert!(first.disks[0].read_bytes <= 81 * CHUNK, "holes are not read");

    guest.write(3 * CHUNK - 1, 2);
    guest.write_bytes(10 * CHUNK, &vec![0; CHUNK as usize]);
    guest.write(guest.image.len() as u64 - 100, 100);
    let second = guest.back_up(&site);
    assert_eq!(second.disks[0].full_read, None);
    assert!(second.disks[0].read_bytes <= 6 * CHUNK && second.stored_bytes < 3 * CHUNK, "{second:?}");
    assert_eq!(site.ok(List::default()).backups, [first.backup.clone(), second.backup.clone()]);

    site.ok(forget(&[&first.backup]));
    site.assert_stock_reads(&second.backup, &guest.image);
    succeed(site.restic("restic".as_ref(), "catalog").arg("check"));
    for is_zeroed in [true, false] {
        assert!(site.restore(&second.backup, is_zeroed).unwrap() == guest.image);
    }
    let (backup, names) = (second.backup.reference, vec!["qemu-server.conf".into(), "other".into()]);
    let texts = site.ok(ReadTexts { backup: backup.clone(), names });
    assert_eq!(texts, [("qemu-server.conf".into(), "memory: 512\n".into())].into());
    site.ok(Dump { backup, path: "/scsi0/disk.raw".into(), output: site.path("dumped") });
    assert!(fs::read(site.path("dumped")).unwrap() == guest.image);
    assert!(site.files("locks").is_empty() && site.files("tmp").is_empty());
}

#[test]
fn only_the_backup_with_the_bitmaps_token_and_size_is_a_parent() {
    if !has_programs() {
        return;
    }
    let site = Site::new();
    let mut guest = Guest::new(&site, 4);
    guest.back_up(&site);
    let (first_token, first_image) = (guest.since.clone(), guest.image.clone());
    guest.write(0, 4 * CHUNK);
    guest.back_up(&site);

    // The disk and its bitmap return to the first backup, which is not the newest.
    guest.write_bytes(0, &first_image);
    (guest.since, guest.ranges) = (first_token, Vec::new());
    let saved = guest.back_up(&site);
    assert_eq!((&saved.disks[0].full_read, saved.disks[0].bitmap_was_wrong), (&None, false));
    assert!(site.restore(&saved.backup, true).unwrap() == first_image);

    guest.image.truncate(3 * CHUNK as usize);
    assert_eq!(guest.back_up(&site).disks[0].full_read.as_deref(), Some("its size has changed"));
    guest.since = Some("unknown".into());
    assert!(guest.back_up(&site).disks[0].full_read.as_ref().unwrap().contains("no longer exists"));
    assert!(site.log().contains("scsi0: reading the whole disk, because its size has changed"));
}

#[test]
fn a_write_that_the_bitmap_has_missed_is_found_and_forces_a_full_read() {
    if !has_programs() {
        return;
    }
    let site = Site::new();
    let mut guest = Guest::new(&site, 26);
    guest.back_up(&site);
    guest.write(0, guest.image.len() as u64);
    guest.ranges.clear();
    let saved = guest.back_up(&site);
    assert!(saved.disks[0].bitmap_was_wrong && site.log().contains("has missed a write"));
    assert!(site.restore(&saved.backup, true).unwrap() == guest.image);
}

#[test]
fn every_backup_of_a_random_history_equals_the_disk_of_its_time() {
    if !has_programs() {
        return;
    }
    let site = Site::new();
    let mut guest = Guest::new(&site, 6);
    let mut kept: Vec<(Backup, Vec<u8>)> = Vec::new();
    for step in 0..24 {
        for _ in 0..guest.random.random_range(0..4) {
            let offset = guest.random.random_range(0..guest.image.len() as u64);
            let length = guest.random.random_range(1..2 * CHUNK).min(guest.image.len() as u64 - offset);
            match guest.random.random_range(0..3) {
                0 => guest.write_bytes(offset, &vec![0; length as usize]),
                _ => guest.write(offset, length),
            }
        }
        guest.time += guest.random.random_range(0..200_000);
        let saved = guest.back_up(&site);
        assert!(!saved.disks[0].bitmap_was_wrong, "step {step}");
        kept.push((saved.backup, guest.image.clone()));
        match guest.random.random_range(0..8) {
            0 => guest.since = None,
            1 | 2 if kept.len() > 1 => {
                site.ok(forget(&[&kept.remove(guest.random.random_range(0..kept.len())).0]))
            }
            _ => {}
        }
    }
    for (backup, image) in &kept {
        assert!(site.restore(backup, false).unwrap() == *image, "{backup:?}");
    }
    let (backup, image) = kept.last().unwrap();
    site.assert_stock_reads(backup, image);
}

#[test]
fn labels_change_and_protect_and_copies_keep_the_id() {
    if !has_programs() {
        return;
    }
    let (site, mut other) = (Site::new(), Site::empty());
    other.target.password.0 = "another".into();
    other.ok(quorate_backup::operation::Connect { create: true });
    let mut guest = Guest::new(&site, 2);
    let backup = guest.back_up(&site).backup;
    let copy = CopyTo { repository: VM.into(), ids: None, destination: other.target.clone() };
    site.ok(copy.clone());

    let labels = [("notes".into(), None), ("protected".into(), Some(String::new()))].into();
    let changed = site.ok(Relabel { backup: backup.reference.clone(), labels });
    assert_eq!(
        (&changed.reference, &changed.labels),
        (&backup.reference, &[("protected".into(), String::new())].into())
    );
    site.ok(copy.clone());
    site.ok(copy);
    assert_eq!(other.files("snapshots").len(), 2);
    let copies = other.ok(List::default()).backups;
    assert_eq!(copies, [Backup { snapshot: copies[0].snapshot.clone(), ..changed }]);
    assert!(other.restore(&copies[0], true).unwrap() == guest.image);
    other.ok(Check { repository: VM.into(), read_data: true });

    assert_eq!(guest.back_up(&site).disks[0].full_read, None, "the token survives the change");
    let protect = |value: Option<&str>| {
        let labels = [(PROTECTED.into(), value.map(String::from))].into();
        site.ok(Relabel { backup: backup.reference.clone(), labels })
    };
    protect(Some("1"));
    assert_eq!(site.run(forget(&[&backup])).unwrap_err().kind, ErrorKind::Denied);
    protect(None);
    site.ok(forget(&[&backup]));
    assert_eq!(site.files("snapshots").len(), 1, "all revisions are gone");
    assert_eq!(site.run(forget(&[&backup])).unwrap_err().kind, ErrorKind::NotFound);
}

#[test]
fn qemu_reads_a_served_backup_with_its_holes() {
    if !has_programs() {
        return;
    }
    let site = Site::new();
    let mut guest = Guest::new(&site, 5);
    guest.write(guest.image.len() as u64 - 100, 100);
    let backup = guest.back_up(&site).backup.reference;
    let (sender, events) = mpsc::channel();
    let job = Job::new(move |event| drop(sender.send(event)));
    let (target, serve) =
        (site.target.clone(), Serve { backup, socket: site.path("nbd"), idle_seconds: None });
    let server = thread::spawn({
        let job = job.clone();
        move || run_with(&target, serve, &job)
    });
    assert_eq!(events.recv_timeout(std::time::Duration::from_secs(120)), Ok(Event::Ready));

    let url = format!("nbd+unix:///scsi0?socket={}", site.path("nbd").display());
    succeed(
        Command::new("qemu-img")
            .args(["convert", "-f", "raw", "-m", "16", "-W", &url])
            .arg(site.path("copy")),
    );
    assert!(fs::read(site.path("copy")).unwrap() == guest.image);
    let map = succeed(Command::new("qemu-img").args(["map", "-f", "raw", "--output=json", &url]));
    let map: serde_json::Value = serde_json::from_slice(&map).unwrap();
    assert_eq!((&map[1]["zero"], &map[1]["length"]), (&true.into(), &(4 * CHUNK).into()), "{map}");
    let mut client = quorate_nbd::Nbd::connect(&site.path("nbd"), "scsi0").unwrap();
    let mut part = [0; 1000];
    client.read(CHUNK - 333, &mut part).unwrap();
    assert_eq!(part, guest.image[CHUNK as usize - 333..][..1000]);
    assert!(client.read(u64::MAX - 5, &mut part).is_err());
    assert!(quorate_nbd::Nbd::connect(&site.path("nbd"), "scsi1").is_err());

    job.cancel();
    assert_eq!(server.join().unwrap().unwrap_err().kind, ErrorKind::Cancelled);
    assert!(site.files("locks").is_empty());
}
