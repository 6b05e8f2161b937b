//! A container's files, through stock restic.

use std::{
    fs,
    os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown, symlink},
    process::Command,
};

use quorate_backup::{
    ErrorKind,
    operation::{Attachment, Browse, Check, Dump, Forget, ReadTexts, RestoreTree, Save, TreeSource},
};
use rand::{Rng as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use test_support::skip::not_tested;

use crate::support::{Site, current, has_programs, succeed};

const CONTAINER: &str = "ct-200";

fn save(site: &Site, time: i64, wrapper: &[String]) -> Save {
    let excludes = vec!["/tmp/?*".into(), "*.pid".into()];
    let tree = Some(TreeSource { directory: site.path("root[1]"), excludes, wrapper: wrapper.to_vec() });
    let attachments = [("pct.conf".into(), Attachment::Text("arch: amd64\n".into()))].into();
    Save { repository: CONTAINER.into(), time, attachments, tree, ..Save::default() }
}

fn exercise(wrapper: &[String]) {
    let site = Site::new();
    let (root, copy) = (site.path("root[1]"), site.path("copy"));
    let write = |name: &str, text: &str| fs::write(root.join(name), text).expect("the file is writable");
    for directory in [root.join("tmp"), root.join("etc/tmp"), root.join("dev"), copy.clone()] {
        fs::create_dir_all(directory).expect("the directory can be created");
    }
    ["tmp/scratch", "etc/tmp/kept", "etc/a.pid", "etc/\"odd\" name", "dev/null"]
        .iter()
        .for_each(|name| write(name, "12345"));
    fs::hard_link(root.join("etc/tmp/kept"), root.join("etc/linked")).expect("the link can be created");
    symlink("/nowhere", root.join("link")).expect("the link can be created");
    let first = site.ok(save(&site, 100, wrapper)).backup;
    write("etc/new", "new");
    let second = site.ok(save(&site, 200, wrapper)).backup;
    assert!(first.bytes >= 15 && second.bytes == first.bytes + 3, "{first:?} {second:?}");
    site.ok(Forget { repository: CONTAINER.into(), ids: vec![first.reference.id], prune: true });
    site.ok(Check { repository: CONTAINER.into(), read_data: true });

    let (backup, excludes) = (second.reference, vec!["/dev/?*".into()]);
    site.ok(RestoreTree {
        backup: backup.clone(),
        directory: copy.clone(),
        excludes,
        wrapper: wrapper.to_vec(),
        rate: None,
    });
    let listed =
        succeed(Command::new("sh").args(["-c", "find . | LC_ALL=C sort | tr '\\n' :"]).current_dir(&copy));
    let expected =
        ".:./dev:./etc:./etc/\"odd\" name:./etc/linked:./etc/new:./etc/tmp:./etc/tmp/kept:./link:./tmp:";
    assert_eq!(String::from_utf8_lossy(&listed), expected);
    assert_eq!(fs::metadata(copy.join("etc/linked")).expect("it exists").nlink(), 2);

    let entries = site.ok(Browse { backup: backup.clone(), path: "/rootfs/etc".into() });
    assert_eq!(
        entries.iter().map(|it| &it.name[..]).collect::<Vec<_>>(),
        ["\"odd\" name", "linked", "new", "tmp"]
    );
    assert_eq!(site.ok(ReadTexts { backup: backup.clone(), names: vec!["pct.conf".into()] }).len(), 1);
    let dump = |path: &str| {
        site.run(Dump { backup: backup.clone(), path: path.into(), output: site.path("dumped") })
    };
    assert_eq!(dump("/rootfs/etc/tmp"), Ok(()));
    assert_eq!(succeed(Command::new("tar").arg("-xOf").arg(site.path("dumped"))), b"12345");
    assert_eq!(dump("/rootfs/link").map_err(|error| error.kind), Err(ErrorKind::Invalid));
    let stock =
        succeed(site.restic("restic".as_ref(), CONTAINER).args(["dump", "latest", "/rootfs/etc/new"]));
    assert_eq!(stock, b"new");
}

#[test]
fn the_hosts_restic_backs_up_and_restores_files() {
    if has_programs() {
        exercise(&[]);
    }
}

#[test]
fn the_latest_restic_backs_up_and_restores_files() {
    if let Some(directory) = current("").filter(|_| has_programs()) {
        exercise(&["env".into(), format!("PATH={}:/usr/bin", directory.display())]);
    }
}

#[test]
fn files_in_a_damaged_pack_are_stored_again() {
    if !has_programs() {
        return;
    }
    let site = Site::new();
    let (root, copy) = (site.path("root[1]"), site.path("copy"));
    for directory in [&root, &copy] {
        fs::create_dir(directory).unwrap();
    }
    let mut content = vec![0; 100_000];
    ChaCha8Rng::seed_from_u64(1).fill_bytes(&mut content);
    fs::write(root.join("file"), &content).unwrap();
    site.ok(save(&site, 100, &[]));
    let directories = fs::read_dir(site.path(&format!("store/{CONTAINER}/data"))).unwrap().flatten();
    let packs = directories.flat_map(|directory| fs::read_dir(directory.path()).unwrap().flatten());
    let pack = packs.max_by_key(|pack| pack.metadata().unwrap().len()).unwrap().path();
    let mut damaged = fs::read(&pack).unwrap();
    damaged[50_000] ^= 1;
    fs::write(&pack, damaged).unwrap();

    let backup = site.ok(save(&site, 100 + 30 * 24 * 3600, &[])).backup.reference;
    assert!(site.log().contains("is damaged"));
    let (excludes, wrapper) = (Vec::new(), Vec::new());
    site.ok(RestoreTree { backup, directory: copy.clone(), excludes, wrapper, rate: None });
    assert!(fs::read(copy.join("file")).unwrap() == content);
}

#[test]
fn restic_works_as_a_user_who_can_reach_neither_the_storage_nor_the_stage_by_path() {
    if !has_programs() {
        return;
    }
    let site = Site::new();
    let (root, copy) = (site.path("root[1]"), site.path("stage/copy"));
    for directory in [&root, &copy] {
        fs::create_dir_all(directory).unwrap();
        if chown(directory, Some(65_534), None).is_err() {
            return not_tested("only root can run restic as another user");
        }
    }
    fs::write(root.join("file"), "text").unwrap();
    chown(root.join("file"), Some(65_534), Some(65_534)).unwrap();
    fs::set_permissions(site.dir.path(), fs::Permissions::from_mode(0o700)).unwrap();
    let wrapper = ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"].map(String::from).to_vec();
    let backup = site.ok(save(&site, 100, &wrapper)).backup.reference;
    site.ok(RestoreTree { backup, directory: copy.clone(), excludes: Vec::new(), wrapper, rate: None });
    assert_eq!(fs::read(copy.join("file")).unwrap(), b"text");
}
