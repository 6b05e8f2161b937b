//! Our locks beside those of stock restic.

use std::{
    fs,
    process::Stdio,
    sync::mpsc,
    thread,
    time::{Duration, SystemTime},
};

use backup_format::{Id, document, key_file::KeyFile, lock::Claim};
use backup_worker::Job;
use quorate_backup::{
    ErrorKind, Event,
    operation::{Forget, List},
};

use crate::support::{
    CHUNK, Guest, PASSWORD, Process, Site, VM, current, has_programs, run_with, succeed, wait_until,
};

#[test]
fn stock_prune_respects_a_running_backup_which_fails_without_its_lock() {
    if !has_programs() {
        return;
    }
    let site = Site::new();
    let (_server, save) = Guest::new(&site, 2).request();
    let prunes: Vec<_> = [Some("restic".into()), current("restic")]
        .into_iter()
        .flatten()
        .map(|it| site.restic(&it, VM))
        .collect();
    let (prunes, locks) = (parking_lot::Mutex::new(prunes), site.path(&format!("store/{VM}/locks")));
    // The backup stands between its data and its snapshot while this runs.
    let job = Job::new(move |event| {
        if matches!(event, Event::DiskDone(_)) {
            for prune in prunes.lock().iter_mut() {
                let output = prune.arg("prune").output().unwrap();
                assert!(String::from_utf8_lossy(&output.stderr).contains("already locked"), "{output:?}");
            }
            fs::read_dir(&locks).unwrap().for_each(|lock| fs::remove_file(lock.unwrap().path()).unwrap());
        }
    });
    assert_eq!(run_with(&site.target, save, &job).unwrap_err().kind, ErrorKind::Locked);
    assert_eq!(site.ok(List::default()).backups, []);
}

#[test]
fn a_backup_waits_for_restics_exclusive_lock() {
    if !has_programs() {
        return;
    }
    let site = Site::new();
    let mut guest = Guest::new(&site, 2);
    guest.back_up(&site);
    // restic holds its exclusive lock while it waits for the new password.
    let mut holder = site.restic("restic".as_ref(), VM);
    let holder =
        Process(holder.args(["key", "passwd"]).stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap());
    wait_until("restic has its lock", || {
        site.files("locks").iter().any(|it| it.file_name().unwrap().len() == 64)
    });
    let lock = site.files("locks").remove(0);

    let (_server, save) = guest.request();
    let (sender, events) = mpsc::channel();
    let job = Job::new(move |event| drop(sender.send(event)));
    thread::scope(|scope| {
        let backup = scope.spawn(|| run_with(&site.target, save, &job));
        let event = events.recv_timeout(Duration::from_secs(120));
        assert!(matches!(&event, Ok(Event::Log(line)) if line.contains("is locked by process")), "{event:?}");
        assert_eq!(site.files("snapshots").len(), 1);
        drop(holder);
        fs::remove_file(&lock).unwrap();
        backup.join().unwrap().unwrap();
    });
}

#[test]
fn backups_that_race_with_prunes_stay_complete() {
    if !has_programs() {
        return;
    }
    let site = Site::new();
    let mut guest = Guest::new(&site, 4);
    let (original, mut last) = (guest.image.clone(), guest.back_up(&site).backup);
    for round in 0..4 {
        // The next backup wants the very chunks that the prune removes.
        guest.write(0, 2 * CHUNK);
        guest.back_up(&site);
        site.ok(Forget { repository: VM.into(), ids: vec![last.reference.id], prune: false });
        guest.write_bytes(0, &original);
        last = thread::scope(|scope| {
            let prune = scope.spawn(|| match round % 2 {
                0 => site.ok(Forget { repository: VM.into(), ids: Vec::new(), prune: true }),
                _ => drop(site.restic("restic".as_ref(), VM).args(["prune", "--max-unused=0"]).output()),
            });
            wait_until("the prune has begun", || !site.files("locks").is_empty() || prune.is_finished());
            guest.back_up(&site).backup
        });
        assert!(site.restore(&last, true).unwrap() == original, "round {round}");
    }
    succeed(site.restic("restic".as_ref(), VM).args(["check", "--read-data"]));
}

#[test]
fn an_exclusive_lock_that_is_half_an_hour_old_is_removed() {
    if !has_programs() {
        return;
    }
    let site = Site::new();
    let mut guest = Guest::new(&site, 1);
    guest.back_up(&site);
    let file = KeyFile::parse(&fs::read(&site.files("keys")[0]).unwrap()).unwrap();
    let key = file.master(&file.kdf.derive(PASSWORD).unwrap()).unwrap();
    let time = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs().cast_signed() - 31 * 60;
    let claim = Claim { time, is_exclusive: true, hostname: "gone".into(), username: "root".into(), pid: 1 };
    let lock = document::encode(&key, &claim.encode());
    fs::write(site.path(&format!("store/{VM}/locks/{}", Id::of(&lock))), lock).unwrap();
    guest.back_up(&site);
    assert!(site.files("locks").is_empty() && site.log().contains("removed a lock"));
}
