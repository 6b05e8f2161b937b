//! A REST server and an S3 server on loopback, which both keep their files in the site's `store`.

use quorate_backup::{
    ErrorKind, Secret,
    operation::{Check, Connect, Forget, List, Relabel},
};

use crate::support::{CHUNK, Guest, Process, Site, VM, current, has_programs, rclone_server};

fn rest_site(option: &str) -> (Site, Process) {
    let mut site = Site::empty();
    let arguments = ["restic", "--user=node", "--pass=hush", option];
    let (server, url) = rclone_server("rclone".as_ref(), &arguments, site.dir.path());
    site.target.place = format!("rest:{url}/store").parse().expect("the place is valid");
    site.target.login = Some(("node".into(), Secret("hush".into())));
    (site, server)
}

fn exercise(mut site: Site, server: Process) {
    site.ok(Connect { create: true });
    let mut guest = Guest::new(&site, 6);
    let first = guest.back_up(&site).backup;
    guest.write(CHUNK, 2 * CHUNK);
    let second = guest.back_up(&site);
    assert_eq!(second.disks[0].full_read, None);
    site.ok(Forget { repository: VM.into(), ids: vec![first.reference.id], prune: true });
    site.ok(Check { repository: VM.into(), read_data: true });
    assert_eq!(site.ok(List::default()).backups, std::slice::from_ref(&second.backup));
    assert!(site.restore(&second.backup, true).expect("the restore succeeds") == guest.image);
    site.assert_stock_reads(&second.backup, &guest.image);

    let login = site.target.login.replace(("node".into(), Secret("wrong-hush".into())));
    let error = site.run(List::default()).expect_err("the login is wrong");
    assert!(error.kind == ErrorKind::Denied && !error.message.contains("hush"), "{error:?}");
    site.target.login = login;
    drop(server);
    let error = site.run(List::default()).expect_err("the server is gone");
    assert!(error.kind == ErrorKind::Unreachable && !error.message.contains("hush"), "{error:?}");
}

#[test]
fn a_rest_server_holds_backups() {
    if has_programs() {
        let (site, server) = rest_site("--cache-objects=false");
        exercise(site, server);
    }
}

#[test]
fn an_s3_server_holds_backups() {
    let Some(rclone) = current("rclone").filter(|_| has_programs()) else { return };
    let mut site = Site::empty();
    std::fs::create_dir(site.path("store")).unwrap();
    let (server, url) = rclone_server(&rclone, &["s3", "--auth-key=node,hush"], site.dir.path());
    site.target.place = format!("s3:{url}/store").parse().unwrap();
    site.target.login = Some(("node".into(), Secret("hush".into())));
    exercise(site, server);
}

#[test]
fn an_append_only_server_takes_backups_and_labels_and_keeps_the_history() {
    if !has_programs() {
        return;
    }
    let (site, _server) = rest_site("--append-only");
    site.ok(Connect { create: true });
    let mut guest = Guest::new(&site, 2);
    let (first, first_image) = (guest.back_up(&site).backup, guest.image.clone());
    guest.write(0, CHUNK);
    assert_eq!(guest.back_up(&site).disks[0].full_read, None);
    let first = site.ok(Relabel { backup: first.reference, labels: [("notes".into(), None)].into() });

    let error = site
        .run(Forget { repository: VM.into(), ids: vec![first.reference.id.clone()], prune: true })
        .unwrap_err();
    assert!(error.kind == ErrorKind::Denied && error.message.contains("append-only"), "{error}");
    assert_eq!(site.ok(List::default()).backups[0], first);
    assert!(site.restore(&first, true).unwrap() == first_image && site.files("locks").is_empty());
}
