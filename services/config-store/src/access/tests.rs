//! Tests of the read and write permissions of sessions, on an in-memory tree.

use quorate_proto::config::v1::{self as proto, change};

use super::*;

const VM: &str = "nodes/hp1/qemu-server/100.conf";
const CONTAINER: &str = "nodes/hp1/lxc/102.conf";
const STORAGES: &str = "dir: local\n\tpath /srv/local\n\ndir: big\n\tpath /srv/big\n\tis_mountpoint 1\n";

fn path(text: &str) -> ConfigPath {
    text.parse().expect("a path")
}

fn put_if(to: &str, content: &str, expect: Expect) -> Operation {
    Operation::Put { path: path(to), expect, content: Bytes::copy_from_slice(content.as_bytes()) }
}

fn put(to: &str, content: &str) -> Operation {
    put_if(to, content, Expect::Any)
}

fn rename(from: &str, to: &str) -> Operation {
    Operation::Rename { from: path(from), to: path(to), expect: Expect::Any, no_replace: false }
}

fn delete(at: &str) -> Operation {
    Operation::Delete { path: path(at), expect: Expect::Any }
}

fn mkdir(at: &str) -> Operation {
    Operation::Mkdir { path: path(at) }
}

fn together(operations: Vec<Operation>) -> Operation {
    Operation::Transaction(Transaction::new(operations).expect("a transaction"))
}

fn conf(totem: &str) -> String {
    format!(
        "totem {{\n version: 2\n cluster_name: lab\n config_version: 4\n secauth: on\n {totem}\n}}\n\
         nodelist {{\n node {{\n name: hp1\n nodeid: 1\n ring0_addr: 127.0.0.1\n }}\n}}\n\
         quorum {{\n provider: corosync_votequorum\n}}\n"
    )
}

fn tree() -> Tree {
    let mut tree = Tree::new();
    let directories = ["nodes", "nodes/hp1", "nodes/hp1/qemu-server", "nodes/hp1/lxc", "ha"].map(mkdir);
    let files = [
        put(VM, "args: -device a\nmemory: 16\n"),
        put(CONTAINER, "unprivileged: 1\n"),
        put("corosync.conf", &conf("")),
        put("storage.cfg", STORAGES),
        put("datacenter.cfg", "http_proxy: http://proxy\n"),
    ];
    for operation in directories.iter().chain(&files) {
        tree.apply(0, 0, operation).expect("root may write it");
    }
    tree
}

fn authorize(access: Access, operation: Operation, tree: &Tree) -> Result<Operation, Error> {
    access.authorize(operation, |path| Current::of(tree, path))
}

/// Checks the verdict for a session, alone and inside a transaction, and that root is not restricted.
fn expect(table: impl IntoIterator<Item = (Operation, bool)>) {
    let tree = tree();
    for (operation, is_allowed) in table {
        let mut forms = vec![operation.clone()];
        if !matches!(operation, Operation::SetMtime { .. }) {
            forms.push(together(vec![put("notes/a", ""), operation]));
        }
        for form in forms {
            let verdict = authorize(Access::Public, form.clone(), &tree);
            assert_eq!(verdict.is_ok(), is_allowed, "{form:?}: {verdict:?}");
            assert!(is_allowed || matches!(verdict, Err(Error::OperatorOnly { .. })), "{verdict:?}");
            assert_eq!(authorize(Access::Full, form.clone(), &tree).ok(), Some(form));
        }
    }
}

#[test]
fn private_paths_are_closed_to_sessions() {
    let secrets =
        ["priv", "priv/shadow.cfg", "nodes/hp1/priv/x", "nodes/hp1/pve-ssl.key", "pve-www.key.tmp.7"];
    for path in secrets {
        assert!(matches!(Access::Public.path(path), Err(Error::Private { .. })), "{path}");
        assert!(Access::Full.path(path).is_ok(), "{path}");
    }
    for path in ["", "datacenter.cfg", "nodes/hp1/pve-ssl.pem", "private"] {
        assert!(Access::Public.path(path).is_ok(), "{path}");
    }
}

#[test]
fn no_hash_lets_a_session_confirm_a_guess_of_a_secret() {
    let check = |access: Access, content: &'static str| {
        let file = Some((1, [0; 32], Bytes::from(content)));
        let current = |_: &ConfigPath| Current { file: file.clone(), ..Current::default() };
        access.authorize(Operation::Check { path: path(VM), expect: Expect::Digest([0; 32]) }, current)
    };
    assert!(matches!(check(Access::Public, "cipassword: a\n"), Err(Error::OperatorOnly { .. })));
    assert!(check(Access::Public, "memory: 16\n").is_ok() && check(Access::Full, "cipassword: a\n").is_ok());
    assert_eq!(Access::Full.checksum("01".into()), "01");
    assert!(Access::Public.checksum("01".into()).starts_with("938db8c9f82c8cb5"));
}

#[test]
fn a_secret_can_neither_be_renamed_into_the_open_nor_hidden_in_a_transaction() {
    let probe = Operation::Check { path: path("priv/a"), expect: Expect::Digest([0; 32]) };
    for operation in [rename("priv/a", "notes/b"), rename("notes/b", "priv/a"), probe] {
        for form in [operation.clone(), together(vec![put("notes/a", ""), operation])] {
            assert!(matches!(authorize(Access::Public, form, &tree()), Err(Error::Private { .. })));
        }
    }
}

#[test]
fn a_session_writes_only_listed_paths() {
    let listed =
        ["user.cfg", "ha/resources.cfg", "firewall/cluster.fw", "firewall/100.fw", "nodes/hp1/host.fw"];
    let others = [
        "limits.cfg",
        "domains.cfg",
        "jobs.cfg",
        "vzdump.cron",
        "vzdump.conf",
        "pve-root-ca.pem",
        "corosync.conf.new",
        "ha/fence.cfg",
        "ha/manager_status",
        "ha/crm_commands",
        "firewall/x.fw",
        "mapping/pci.cfg",
        "migrations/left",
        "nodes/hp1/gateway",
        "nodes/hp1/joining",
        "nodes/hp1/lrm_status",
        "nodes/hp1/pve-ssl.pem",
        "nodes/hp1/ssh_known_hosts",
        "nodes/hp1/qemu-server/0100.conf",
        "nodes/hp1/qemu-server/100.conf.tmp",
        "nodes/hp1/openvz/103.conf",
        "t/images/100/vm-100-disk-0.qcow2",
    ];
    for (paths, is_allowed) in [(&listed[..], true), (&["notes/a/b"], true), (&others, false)] {
        for at in paths {
            let touch = Operation::SetMtime { path: path(at), mtime: 1 };
            expect([put(at, ""), delete(at), touch].map(|operation| (operation, is_allowed)));
            let renames = [rename("notes/a", at), rename(at, "notes/a")];
            expect(renames.map(|operation| (operation, at.starts_with("notes/"))));
        }
    }
    expect(others.map(|at| (mkdir(at), false)));
    expect([
        (mkdir("firewall"), true),
        (delete("ha"), true),
        (mkdir("storage.cfg"), false),
        (put("ha", ""), false),
    ]);
}

#[test]
fn guest_files_are_validated_on_every_way_to_their_path() {
    expect([
        (put(VM, "args: -device a\nmemory: 32\n"), true),
        (put(VM, "memory: 32\n"), true),
        (put("nodes/hp1/qemu-server/101.conf", "memory: 32\n"), true),
        (delete(VM), true),
        (rename(VM, "nodes/hp2/qemu-server/100.conf"), true),
        (put(CONTAINER, "memory: 64\nunprivileged: 1\n"), true),
        (put(VM, "args: -device b\n"), false),
        (put(VM, "args: -device a\n\n[PENDING]\nhookscript: local:snippets/x\n"), false),
        (put("nodes/hp1/qemu-server/101.conf", "args: -device a\n"), false),
        (put_if(VM, "args: -device a\n", Expect::Absent), false),
        (put(CONTAINER, "lxc.idmap:\nunprivileged: 1\n"), false),
        (put(CONTAINER, "memory: 64\n"), false),
        (put("nodes/hp1/lxc/103.conf", "unprivileged: 1\n"), false),
        (delete(CONTAINER), false),
        (rename(CONTAINER, "nodes/hp2/lxc/102.conf"), false),
        (rename(VM, "nodes/hp1/lxc/100.conf"), false),
        (rename(VM, "nodes/hp1/qemu-server/102.conf"), false),
        (rename("notes/100.conf", VM), false),
        (Operation::Create { path: path(VM) }, false),
    ]);
}

#[test]
fn storage_paths_are_roots() {
    let storages = |text: String| put("storage.cfg", &text);
    expect([
        (storages(format!("{STORAGES}\tcontent iso\n\tdisable\n# full\n")), true),
        (storages(STORAGES.replace('\n', "\r\n")), true),
        (storages("dir: local\n\tpath /srv/local\n".to_owned()), true),
        (storages(format!("{STORAGES}\ndir: t\n\tpath /srv/big\n")), false),
        (storages(STORAGES.replace("/srv/big", "/srv/other")), false),
        (storages(STORAGES.replace("\tpath /srv/big", "\tpath /srv/other\n\tpath /srv/big")), false),
        // Both lines are root's, but the second one belongs to another storage.
        (storages(STORAGES.replace("\tpath /srv/big", "\tpath /srv/big\n\tpath /srv/local")), false),
        (storages(STORAGES.replace("dir: big", "nfs: big")), false),
        (storages(STORAGES.replace("dir: big", "DIR: big")), false),
        (storages(STORAGES.replace("\tis_mountpoint 1\n", "")), false),
        (storages(format!("{STORAGES}\tcontent-dirs images=../x\n")), false),
        (storages(format!("{STORAGES}\tshared 1\n")), false),
        (storages(format!("{STORAGES}\tnodes hp2\n")), false),
        (storages(String::new()), false),
        (delete("storage.cfg"), false),
        (rename("notes/a", "storage.cfg"), false),
    ]);
    let first = |text| authorize(Access::Public, put("storage.cfg", text), &Tree::new());
    let built_in = "dir: local\n\tpath /var/lib/vz\n\tcontent iso\n";
    assert_eq!(first(built_in).unwrap(), put_if("storage.cfg", built_in, Expect::Absent));
    assert!(first("dir: local\n\tpath /srv/local\n").is_err());
}

#[test]
fn only_listed_keys_of_datacenter_cfg_and_corosync_conf_change() {
    let ring = |text: String| put("corosync.conf", &text);
    expect([
        (put("datacenter.cfg", "\u{feff}keyboard: de\r\n# a note\nhttp_proxy: http://proxy\n"), true),
        (put("datacenter.cfg", "http_proxy: http://other\n"), false),
        (put("datacenter.cfg", "keyboard: de\rfencing: hardware\n"), false),
        (put("datacenter.cfg", "keyboard: de\rlanguage: de\r"), false),
        (ring(conf("token: 2000\n interface {\n linknumber: 0\n knet_link_priority: 5\n }")), true),
        (ring(conf("").replace("nodeid: 1", "quorum_votes: 2\n nodeid: 1")), true),
        (ring(conf("keyfile: /srv/key")), false),
        (ring(conf("key: AAAA")), false),
        (ring(conf("transport: udpu")), false),
        (ring(conf("block_unlisted_ips: no")), false),
        (ring(conf("").replace("secauth: on", "secauth: off")), false),
        (ring(conf("").replace(" secauth: on\n", "")), false),
        (ring(conf("").replace("127.0.0.1", "127.0.0.2")), false),
        (ring(conf("") + "totem {\n keyfile: /srv/key\n}\n"), false),
        (ring(conf("") + "logging {\n logfile: /srv/log\n}\n"), false),
        (ring(conf("") + "quorum {\n device {\n heuristics {\n exec_a: x\n }\n }\n}\n"), false),
        (
            ring(conf("") + "nodelist {\n node {\n name: x\n nodeid: 2\n ring0_addr: 127.0.0.2\n }\n}\n"),
            false,
        ),
        (rename("notes/corosync.conf", "corosync.conf"), false),
        (delete("corosync.conf"), false),
    ]);
    assert!(authorize(Access::Public, ring(conf("")), &Tree::new()).is_err());
    let typo = authorize(Access::Public, ring("totem {\n".to_owned()), &tree());
    assert!(matches!(typo, Err(Error::ConfRejected(_))), "{typo:?}");
}

#[test]
fn a_write_that_keeps_roots_lines_fails_if_root_changes_them_first() {
    let edit = "args: -device a\nmemory: 32\n";
    let seen = tree().get(&path(VM)).unwrap().head().version;
    for write in [put(VM, edit), put_if(VM, edit, Expect::Version(seen)), together(vec![put(VM, edit)])] {
        let authorized = authorize(Access::Public, write, &tree()).unwrap();
        assert!(tree().apply(0, 0, &authorized).is_ok());
        for by_root in [put(VM, "memory: 16\n"), delete(VM)] {
            let mut tree = tree();
            tree.apply(0, 0, &by_root).unwrap();
            assert!(tree.apply(0, 0, &authorized).is_err(), "{authorized:?} after {by_root:?}");
        }
    }
    // The version that root's next write will have: its content cannot be compared yet.
    let ahead = put_if(VM, edit, Expect::Version(tree().version() + 1));
    let verdict = authorize(Access::Public, ahead, &tree());
    assert!(matches!(verdict, Err(Error::Entry(OperationError::Changed { .. }))), "{verdict:?}");
    let independent = put(VM, "memory: 32\n");
    assert_eq!(authorize(Access::Public, independent.clone(), &tree()).unwrap(), independent);
}

#[test]
fn a_sessions_watch_names_no_private_path() {
    let change = |kind: change::Kind, old_path: &str, path: &str| Change {
        kind: kind.into(),
        entry: Some(proto::Entry { path: path.to_owned(), ..proto::Entry::default() }),
        old_path: old_path.to_owned(),
        ..Change::default()
    };
    let (written, moved) = (change::Kind::Put, change::Kind::Renamed);
    for (given, shown) in [
        (change(written, "", "a"), Some(change(written, "", "a"))),
        (change(moved, "a", "b"), Some(change(moved, "a", "b"))),
        (change(written, "", "priv/a"), None),
        (change(moved, "priv/a", "priv/b"), None),
        (change(moved, "priv/a", "b"), Some(change(written, "", "b"))),
        (change(moved, "a", "priv/b"), Some(change(change::Kind::Deleted, "", "a"))),
    ] {
        assert_eq!(Access::Full.redact(given.clone()).as_ref(), Some(&given));
        assert_eq!(Access::Public.redact(given), shown);
    }
}

#[test]
fn paths_shadowed_by_the_mount_are_rejected() {
    let verdict = |operation| authorize(Access::Full, operation, &Tree::new());
    let both = together(vec![put("a", "x"), rename("a", ".members")]);
    for hidden in [put("qemu-server/100.conf", "x"), mkdir("local"), both] {
        assert!(matches!(verdict(hidden.clone()), Err(Error::Shadowed { .. })), "{hidden:?}");
    }
    for fine in [put(VM, "x"), rename("local", "found"), delete("lxc")] {
        assert!(verdict(fine.clone()).is_ok(), "{fine:?}");
    }
}

#[test]
fn a_session_reads_no_password_and_keeps_it_when_it_writes_the_file_back() {
    let file = "nodes/hp1/qemu-server/100.conf";
    let (path, stored) = (file.parse().unwrap(), Bytes::from_static(b"cipassword: hunter2\n"));
    assert_eq!(Access::Full.content(&path, stored.clone()), stored);
    assert_eq!(Access::Public.content(&path, stored.clone()), "cipassword: **********\n");

    let current = |_: &ConfigPath| Current { file: Some((1, [0; 32], stored.clone())), ..Current::default() };
    let written = Access::Public.authorize(put(file, "cipassword: **********\ncores: 2\n"), current);
    assert_eq!(written.unwrap(), put(file, "cipassword: hunter2\ncores: 2\n"));
}
