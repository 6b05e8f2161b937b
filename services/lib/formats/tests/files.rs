//! Whole files: each has its place in the support table, and a CR never hides or adds a setting unnoticed.

#![allow(clippy::unwrap_used, reason = "a helper of tests fails them by panicking")]

use std::{fs, path::Path};

use proptest::prelude::*;
use quorate_formats::{
    datacenter::DatacenterConfig,
    guest::{VmConfig, config, session, settings::of_next_start},
    limits::{self, Limits, LimitsError},
    settings::{Finding, LIMITS, Support, USERS, check_file, checked_files, reference_page},
    syntax::{section, text},
    users::{Line, UserConfig},
};
use quorate_types::GuestKind;

use crate::syntax::seeded;

const VM: &str = "nodes/a/qemu-server/100.conf";

#[test]
fn each_file_is_checked_against_its_own_table() {
    for (path, text, expected) in [
        (
            "nodes/a/qemu-server/100.conf",
            "arch: aarch64\nvmstatestorage: a\n",
            "rejected arch, ignored vmstatestorage",
        ),
        ("virtual-guest/cpu-models.conf", "cpu-model: a\n\tflags avx\n", "rejected cpu-model:a"),
        ("nodes/a/lxc/101.conf", "hostname: a\ndev0: /etc/shadow\n", "rejected dev0"),
        ("datacenter.cfg", "migration: secure\nmax_workers: 4\nkeyboard: de\n", "ignored keyboard"),
        ("storage.cfg", "iscsi: san\n\tportal a\n\nlvm: thick\n\tvgname pve\n", "rejected iscsi:san"),
        ("jobs.cfg", "\u{feff}vzdump: daily\r\n\tall 1\r\n", "rejected vzdump:daily"),
        ("ha/resources.cfg", "ct: 100\n\nvm: 101\n\tstate startd\n", "rejected vm:101"),
        ("ha/groups.cfg", "group: a\n\tnodes x\n\trestricted yes\n", "rejected group:a"),
        ("replication.cfg", "local: 100-0\n\ttarget b\n", ""),
        (
            "replication.cfg",
            "local: 100-0\n\ttarget b\n\tnew 1\nlocal: 100-1\n",
            "ignored local:100-0, rejected local:100-1",
        ),
        ("user.cfg", "user:a@pve:1:0:::::\npool:a:::\npool:b:::\ntoken:a@pve!b:0:1::\n", ""),
        (
            "domains.cfg",
            "ldap: a\n\tport x\n\npve: pve\n\ttfa type=yubico\n",
            "ignored ldap:a, rejected pve:pve",
        ),
        ("priv/shadow.cfg", "a:H:\nnonsense\n", "ignored line 2"),
    ] {
        let found = check_file(path, text.as_bytes());
        let found: Vec<String> = found.iter().map(|one| format!("{} {}", one.support, one.key)).collect();
        assert_eq!(found.join(", "), expected, "{path}");
    }
    assert!(
        check_file("storage.cfg", b"nonsense\n")[0].reason.starts_with("the file cannot be parsed: line 1")
    );
}

/// The values of the string constants in the sources below a directory.
fn constants(directory: &Path, found: &mut Vec<String>) {
    for path in fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() && !["tests", "node_modules", "target"].iter().any(|name| path.ends_with(name)) {
            constants(&path, found);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let source = fs::read_to_string(&path).unwrap();
            let values = source.split(": &str = \"").skip(1).filter_map(|rest| rest.split('"').next());
            found.extend(values.map(str::to_owned));
        }
    }
}

#[test]
fn every_file_that_a_service_names_is_on_the_reference_page() {
    let mut paths = Vec::new();
    constants(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../.."), &mut paths);
    let directories = ["priv/", "ha/", "sdn/", "migrations/"];
    paths.retain(|path| {
        let is_cfg = Path::new(path).extension().is_some_and(|extension| extension == "cfg");
        !path.contains(' ') && (is_cfg || directories.iter().any(|directory| path.starts_with(directory)))
    });
    assert!(paths.len() > 20, "{paths:?}");
    let page = reference_page();
    paths.retain(|path| !page.contains(path.as_str()));
    // These directories have one row for all their files.
    for directory in ["priv/lock", "priv/quorate/operations", "priv/quorate/replication"] {
        assert!(page.contains(&format!("`{directory}`")), "{directory}");
        paths.retain(|path| !Path::new(path).starts_with(directory));
    }
    assert_eq!(paths, [""; 0], "not in the support table");
}

#[test]
fn the_readers_of_limits_cfg_and_user_cfg_accept_the_keys_of_their_tables() {
    let keys: Vec<&str> = LIMITS.rows.iter().map(|row| row.names).collect();
    let limits = Limits::parse(format!("{}: 7\n", keys.join(": 7\n")).as_bytes());
    assert_eq!(limits, Ok(Limits { file: 7, total: 7, entries: 7 }));
    for kind in USERS.rows.iter().map(|row| row.names).chain(["future"]) {
        let rest = match kind {
            "acl" => "1:/:a@pve:NoAccess:",
            _ => "a:",
        };
        let line = UserConfig::parse(format!("{kind}:{rest}\n").as_bytes()).lines().next().unwrap();
        assert_eq!(matches!(line, Line::Invalid(_)), USERS.support(kind, "") == Support::Rejected, "{kind}");
    }
}

#[test]
fn a_file_with_cr_line_ends_is_read_like_one_with_lf() {
    let cr = |text: &str| text.replace('\n', "\r");
    let guest = "#web\nlock: backup\nnet0: virtio,firewall=1\n\n[PENDING]\ncores: 2\n\n[a]\nmemory: 64\n";
    assert_eq!(VmConfig::parse(cr(guest).as_bytes()), VmConfig::parse(guest.as_bytes()));
    assert!(config::current_entries(&cr(guest)).eq(config::current_entries(guest)));
    assert_eq!(config::without_lock(&cr(guest)), config::without_lock(guest));
    let sections = "# a\ndir: a\n\tpath /a\n\ndir: b\n\tshared\n";
    assert_eq!(section::parse(&cr(sections)), section::parse(sections));
    let datacenter = "# a\nmigration: insecure\nha: shutdown_policy=freeze\n";
    assert_eq!(DatacenterConfig::parse(&cr(datacenter)), DatacenterConfig::parse(datacenter));
    let users = "# a\nuser:a@pve:1:0:::::\nacl:1:/vms:a@pve:NoAccess:\n";
    assert_eq!(UserConfig::parse(cr(users).as_bytes()).print(), users.as_bytes());
}

#[test]
fn every_file_with_a_bare_cr_has_a_finding() {
    let has =
        |path, content: &[u8], cause| check_file(path, content).iter().any(|one| one.reason.contains(cause));
    for path in checked_files().take_while(|path| *path != "vzdump.cron").chain([VM]) {
        assert!(has(path, b"# a\r# b\r", text::CR_LINE_ENDS), "{path}");
        assert!(has(path, b"# a\rmemory: 64\n", text::BARE_CR), "{path}");
        assert_eq!(check_file(path, b"# a\r\r\n# b\r"), [], "{path}");
    }
    assert_eq!(limits::check_line_ends(b"# a\rfile: 4M\r"), Err(LimitsError::LineEnds));
    assert_eq!(limits::check_line_ends(b"file: 4M\r"), Ok(()));
}

#[test]
fn a_cr_inside_a_line_adds_no_setting_and_stops_the_start() {
    for file in [
        "name: a\rcores: 2\n",
        "#a\rcores: 2\n",
        "x\rcores: 2\n",
        "[PENDING]\n#a\rcores: 2\n",
        "lxc.a: b\rcores: 2\n",
    ] {
        let config = VmConfig::parse(file.as_bytes()).unwrap();
        let again = VmConfig::parse(config.to_string().as_bytes()).unwrap();
        assert!(
            config.get("cores").is_none() && config.pending_keys().is_empty() && again == config,
            "{file:?}"
        );
        for kind in GuestKind::ALL {
            assert!(of_next_start(kind, &config).iter().any(Finding::is_rejected), "{file:?}");
        }
    }
    let users = UserConfig::parse(b"# a\racl:1:/:a@pve:NoAccess:\n");
    assert!(matches!(users.lines().next(), Some(Line::Invalid(_))));
}

#[test]
fn a_web_session_cannot_write_a_file_that_releases_read_differently() {
    let check = |after: &[u8]| {
        session::check_file(GuestKind::Vm, 100.try_into().unwrap(), b"args: -a\rcores: 1\r", after)
    };
    assert_eq!(check(b"args: -a\ncores: 2\n"), Ok(()));
    for after in ["cores: 2\rmemory: 64\r", "name: a\rargs: -b", "name: a\rcores: 2\nname: b\n"] {
        assert!(check(after.as_bytes()).is_err(), "{after:?}");
    }
}

proptest! {
    #![proptest_config(seeded())]

    #[test]
    fn in_a_file_with_lf_only_lf_ends_a_line(text in "[a\r\n]{0,8}\n") {
        prop_assert!(text::lines(&text).eq(text.lines()));
    }
}
