//! Merges of small clusters, and the properties that hold for any two.

use proptest::prelude::*;
use quorate_formats::{
    access::{AccessControl, Privilege},
    credentials::{shadow, tfa, tokens},
    firewall::{CLUSTER_FILE, file::File},
    storage::StorageConfig,
    users::owner,
};

use super::*;

/// The source has the guests 100 and 101, and this cluster has 101.
fn sides(source: &[(&str, &str)], here: &[(&str, &str)]) -> (Files, Files) {
    let files = |all: &[(&str, &str)], guests: &[&str]| -> Files {
        let guests = guests.iter().map(|path| (*path, ""));
        all.iter().copied().chain(guests).map(|(path, text)| (path.to_owned(), text.into())).collect()
    };
    let theirs = files(source, &["nodes/pve1/qemu-server/100.conf", "nodes/pve2/lxc/101.conf"]);
    (theirs, files(here, &["nodes/hp1/qemu-server/101.conf"]))
}

/// The report and the resulting files. A second merge must add nothing.
fn merged(source: &[(&str, &str)], here: &[(&str, &str)]) -> (Merged, Files) {
    let (source, mut here) = sides(source, here);
    let report = merge(&source, &here);
    here.extend(report.files.clone());
    let again = merge(&source, &here);
    assert!(again.files.is_empty() && again.added.is_empty(), "{:?}", again.added);
    (report, here)
}

#[track_caller]
fn assert_lines(lines: &[String], beginnings: &[&str]) {
    let lines: Vec<&String> = lines.iter().filter(|line| !line.starts_with("guest '101'")).collect();
    let matches = lines.len() == beginnings.len()
        && lines.iter().zip(beginnings).all(|(line, start)| line.starts_with(start));
    assert!(matches, "{lines:#?}");
}

#[test]
fn storages_arrive_disabled_and_shared_ones_with_their_rule() {
    let source = "dir: local\n\tpath /var/lib/vz\n\tcontent iso\n\nlvm: san\n\tvgname san\n\tshared 1\n\n\
        cifs: smb\n\tserver nas\n\tshare vms\n\tpath /mnt/pve/smb\n\nnfs: twin\n\tserver nas\n\texport /a/\n\n\
        dir: taken\n\tpath /other\n\npbs: pbs\n\tserver pbs\n\nrbd: ceph\n\tpool vms\n";
    let here = "# ours\nnfs: nas\n\tserver nas\n\texport /a\n\ndir: taken\n\tpath /srv\n";
    let (report, files) =
        merged(&[(STORAGE_CFG, source), ("priv/storage/smb.pw", "password=x\n")], &[(STORAGE_CFG, here)]);
    assert_lines(&report.added, &["storage 'san' (lvm: vgname san), disabled", "storage 'smb' (cifs"]);
    assert_lines(
        &report.left_out,
        &[
            "storage 'local': it exists here, and keeps its own content",
            "storage 'twin': storage 'nas' may have the same volumes",
            "storage 'taken': another storage has this name",
            "storage 'pbs': storages of the type 'pbs' are not supported",
            "storage 'ceph': Ceph runs on the source's nodes",
        ],
    );
    assert!(report.warnings[0].contains("'san': while it is enabled here, only one cluster may create"));
    assert_eq!(report.warnings.len(), 3);
    assert!(text(&files, STORAGE_CFG).starts_with(here));
    let storages = StorageConfig::parse(&files[STORAGE_CFG]).unwrap();
    assert!(["san", "smb"].iter().all(|name| !storages.get(name).unwrap().is_for("hp1")));
    assert_eq!(files["priv/storage/smb.pw"], b"password=x\n");
}

#[test]
fn a_storage_on_the_loopback_address_of_the_source_is_left_out() {
    for section in [
        "nfs: s\n\tserver localhost\n\texport /a\n",
        "nfs: s\n\tserver ::1\n\texport /a\n",
        "cifs: s\n\tserver 127.0.0.1\n\tshare vms\n",
        "rbd: s\n\tmonhost 192.0.2.1 127.0.0.1:3300\n",
    ] {
        let (report, _) = merged(&[(STORAGE_CFG, section)], &[]);
        assert_lines(&report.left_out, &["storage 's': its server has a loopback address"]);
        assert!(report.files.is_empty());
    }
}

#[test]
fn a_secret_that_is_left_here_goes_to_no_new_storage() {
    let source = [(STORAGE_CFG, "cifs: smb\n\tserver nas\n\tshare vms\n")];
    let (report, _) = merged(&source, &[("priv/storage/smb.pw", "password=ours\n")]);
    assert_lines(&report.left_out, &["storage 'smb': another secret"]);
    assert!(report.files.is_empty());
}

#[test]
fn new_users_get_their_credentials_and_only_the_sources_objects() {
    let users = "user:root@pam:1:0:::::\nuser:admin@pve:0:0:::::\nuser:ann@pve:1:0:Ann:::on%3Acall:x:\n\
        user:lee@corp:1:0:::::\nuser:gone@pve:1:0:::::\ntoken:ann@pve!ci:0:0::\ntoken:root@pam!ci:0:0::\n\
        group:admins:ann@pve::\ngroup:web:ann@pve,admin@pve::\npool:web::100,101::\nrole:Mine:VM.Audit:\n\
        acl:1:/:ann@pve:Administrator:\nacl:1:/pool/web,/vms/101:@web:Mine:\n";
    let source = [
        (USER_CFG, users),
        (SHADOW_CFG, "admin:$5$theirs:\nann:$5$ann:\nroot!pam:$5$root:\n"),
        (TOKEN_CFG, "ann@pve!ci one\nroot@pam!ci two\n"),
        (TFA_CFG, r#"{"users":{"ann@pve":{"totp":[{"id":"1"}]},"admin@pve":{"totp":[{"id":"2"}]}}}"#),
    ];
    let ours = "user:admin@pve:1:0:::::\ngroup:admins:admin@pve::\nacl:1:/:@admins,gone@pve:Administrator:\n";
    let (report, files) = merged(&source, &[(USER_CFG, ours), (SHADOW_CFG, "admin:$5$ours:\n")]);
    assert_lines(
        &report.left_out,
        &[
            "user 'admin@pve': it exists here",
            "user 'gone@pve': a group or permission here still names it",
            "user 'lee@corp': its realm does not exist",
            "token 'root@pam!ci'",
            "group 'admins': it exists here",
            "members of group 'web'",
            "members of pool 'web'",
            "permission Administrator on / for ann@pve",
            "part of the permission Mine on /pool/web, /vms/101 for @web",
        ],
    );
    let access = AccessControl::parse(&files[USER_CFG]);
    let ann = access.permissions("ann@pve!ci");
    assert!(
        ann.has("/vms/100", Privilege::VmAudit) && ann.on("/vms/101").is_empty() && ann.on("/").is_empty()
    );
    assert!(access.users["admin@pve"].enabled && access.users["ann@pve"].enabled);
    assert_eq!(access.users["ann@pve"].comment, "on:call");
    assert_eq!(text(&files, SHADOW_CFG), "admin:$5$ours:\nann:$5$ann:\n");
    assert_eq!(text(&files, TOKEN_CFG), "ann@pve!ci one\n");
    assert_eq!(tfa::users_with_factor(&files[TFA_CFG]), Some(["ann@pve".to_owned()].into()));
}

#[test]
fn a_user_whose_restriction_is_left_out_arrives_disabled() {
    let users = "user:ann@pve:1:0:::::\npool:web::100::\nacl:1:/pool/web:ann@pve:PVEVMAdmin:\nacl:1:/vms:ann@pve:NoAccess:\n";
    let (report, files) = merged(&[(USER_CFG, users)], &[]);
    assert_lines(&report.warnings, &["user 'ann@pve' arrives disabled"]);
    assert!(!AccessControl::parse(&files[USER_CFG]).users["ann@pve"].enabled);
}

#[test]
fn a_user_or_token_that_differs_only_in_its_secret_is_named() {
    let users = (USER_CFG, "user:ann@pve:1:0:::::\ntoken:ann@pve!ci:0:0::\n");
    let source = [users, (SHADOW_CFG, "ann:$5$a:\n"), (TOKEN_CFG, "ann@pve!ci one\n")];
    let (report, _) = merged(&source, &[users]);
    assert_lines(&report.left_out, &["user 'ann@pve': it exists here", "token 'ann@pve!ci'"]);
    assert!(report.files.is_empty());
    let hashed = format!("ann@pve!ci {}\n", tokens::hashed("one"));
    assert_lines(&merged(&source, &[users, source[1], (TOKEN_CFG, &hashed)]).0.left_out, &[]);
}

#[test]
fn no_password_arrives_without_its_second_factor() {
    let source = [
        (USER_CFG, "user:ann@pve:1:0:::::\n"),
        (SHADOW_CFG, "ann:$5$a:\n"),
        (TFA_CFG, "ann@pve:oath:e30=\n"),
    ];
    let (report, _) = merged(&source, &[]);
    assert_lines(&report.left_out, &["user 'ann@pve': its second factors cannot be copied"]);
    assert!(report.files.is_empty());
}

#[test]
fn a_merge_that_stopped_after_the_credentials_can_be_repeated() {
    let source = [
        (USER_CFG, "user:ann@pve:1:0:::::\ntoken:ann@pve!ci:0:0::\n"),
        (SHADOW_CFG, "ann:$5$a:\n"),
        (TOKEN_CFG, "ann@pve!ci one\n"),
    ];
    let (report, files) = merged(&source, &source[1..]);
    assert_eq!(Vec::from_iter(report.files.keys()), [USER_CFG]);
    assert!(tokens::contains(&files[TOKEN_CFG], "ann@pve!ci", "one"));
    assert_eq!(shadow::hash_of(&text(&files, SHADOW_CFG), "ann"), Some("$5$a"));
}

#[test]
fn the_hosts_are_filtered_as_before_and_no_rule_changes_its_meaning() {
    let source = "[OPTIONS]\nenable: 1\npolicy_in: DROP\n[ALIASES]\noffice 192.0.2.0/24\nlab 198.51.100.0/24 # ours\n\
        local_network 0.0.0.0/0\n[IPSET management]\n0.0.0.0/0\n[IPSET old]\n0.0.0.0/0\n[IPSET staff]\noffice\n\
        [group web] # public\nIN HTTP(ACCEPT) -source lab\n[group ssh]\nIN SSH(ACCEPT) -source +staff\n\
        [RULES]\nIN DROP\nGROUP ssh\n";
    let here = "[ALIASES]\noffice 203.0.113.0/24\n\n[RULES]\nIN ACCEPT -source +old\n";
    let guest = "[OPTIONS]\nenable: 1\n[RULES]\nGROUP web\n";
    let source = [
        (CLUSTER_FILE, source),
        ("firewall/100.fw", guest),
        ("firewall/101.fw", guest),
        ("nodes/pve1/host.fw", "#"),
    ];
    let (report, files) = merged(&source, &[(CLUSTER_FILE, here)]);
    let expected = "[ALIASES]\noffice 203.0.113.0/24\nlab 198.51.100.0/24 # ours\n\n[RULES]\nIN ACCEPT -source +old\n|IN DROP\n\n\
        [group web] # public\nIN HTTP(ACCEPT) -source lab\n";
    assert_eq!(text(&files, CLUSTER_FILE), expected);
    assert_eq!(Vec::from_iter(report.files.keys()), ["firewall/100.fw", CLUSTER_FILE]);
    assert_lines(
        &report.left_out,
        &[
            "firewall alias 'local_network': it decides who reaches the hosts",
            "firewall alias 'office': it has another meaning here",
            "IP set 'management': it decides",
            "IP set 'old': a rule here still names it",
            "IP set 'staff': it uses names that are missing or differ here: firewall alias office",
            "security group 'ssh': it uses names",
            "cluster rule 'GROUP ssh': it uses names",
            "options of 'firewall/cluster.fw'",
            "file 'nodes/pve1/host.fw'",
        ],
    );
}

#[test]
fn a_job_selects_only_the_sources_guests_and_runs_no_script() {
    let source = "vzdump: all\n\tall 1\n\tstorage local\n\nvzdump: hook\n\tall 1\n\tscript /x\n\n\
        vzdump: far\n\tall 1\n\tnode pve2\n\nvzdump: pbs\n\tvmid 100\n\tstorage pbs\n\nvzdump: own\n\tall 1\n\tmode stop\n";
    let (report, files) = merged(&[(JOBS_CFG, source)], &[(JOBS_CFG, "vzdump: own\n\tall 1\n")]);
    assert_eq!(text(&files, JOBS_CFG), "vzdump: own\n\tall 1\n\nvzdump: all\n\tstorage local\n\tvmid 100\n");
    assert_lines(
        &report.left_out,
        &[
            "job 'hook': its 'script'",
            "job 'far': it selects no guest",
            "job 'pbs': its storage",
            "job 'own': another job",
        ],
    );
}

const USER_LINES: &str = "((user:[ab]@pve:1:0:::::|token:([ab]@pve|root@pam)!t:0:[01]::|group:[gh]:[ab]@pve(,[ab]@pve)?::|\
    pool:(p|q|p/q)::10[01](,10[01])?:(local)?:|role:(R|PVEAuditor):VM\\.(Audit|Console):|\
    acl:[01]:/(vms|vms/10[01]|pool/[pq]|pool/p/q|storage/local)?:([ab]@pve|@[gh]|a@pve!t):(R|PVEAuditor|NoAccess|Administrator):)\n){0,12}";
const FIREWALL_LINES: &str = "((\\[(OPTIONS|RULES|ALIASES|IPSET (s|management|blacklist)|group g)\\]?|enable: [01]|policy_in: ACCEPT|\
    (a|local_network) 10\\.0\\.[01]\\.0/24|10\\.1\\.0\\.1|a|\\|?IN (DROP|ACCEPT)( -source (a|\\+s))?|GROUP g)( #| #\\]|\r|\\])?\n){0,12}";

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(80), ..ProptestConfig::default() })]

    #[test]
    fn nobody_gains_or_loses_a_privilege_on_what_exists_here(theirs in USER_LINES, ours in USER_LINES) {
        let secrets = "a@pve!t x\nb@pve!t x\nroot@pam!t x\n";
        let (_, files) = merged(&[(USER_CFG, &theirs), (TOKEN_CFG, secrets)], &[(USER_CFG, &ours)]);
        let [before, after] = [ours.as_bytes(), content(&files, USER_CFG)].map(AccessControl::parse);
        let pools = before.pools.keys().map(|name| format!("/pool/{name}"));
        for path in ["/", "/vms", "/vms/101", "/storage/local"].map(str::to_owned).into_iter().chain(pools) {
            for id in ["a@pve", "b@pve", "a@pve!t", "b@pve!t", "root@pam!t"] {
                prop_assert_eq!(before.permissions(id).on(&path), after.permissions(id).on(&path), "{} on {}", id, path);
            }
        }
        prop_assert!(after.tokens.keys().all(|id| before.tokens.contains_key(id) || !before.users.contains_key(owner(id))));
    }

    #[test]
    fn what_filters_the_hosts_never_changes(theirs in FIREWALL_LINES, ours in FIREWALL_LINES) {
        let (source, mut files) = sides(&[(CLUSTER_FILE, &theirs)], &[(CLUSTER_FILE, &ours)]);
        files.extend(merge(&source, &files).files);
        let effect = |text: &str| {
            let file = File::parse(Kind::Cluster, "", text);
            let rules: Vec<_> = file.rules.into_iter().map(|line| line.content).filter(|rule| rule.is_enabled).collect();
            let sets = ["management", "blacklist"].map(|name| file.ipsets.get(name).map(|set| set.members.len()));
            let options = quorate_formats::firewall::file::ClusterOptions::from(&file.options);
            (rules, sets, file.aliases.get("local_network").cloned(), format!("{options:?}"))
        };
        prop_assert_eq!(effect(&ours), effect(&text(&files, CLUSTER_FILE)));
    }

    #[test]
    fn no_file_causes_a_panic(bytes in any::<Vec<u8>>(), text in "((dir|vzdump|rbd): [ab]\n|\t(path|pool|all) [1/a\r]{0,3}\n){0,6}") {
        let paths = [STORAGE_CFG, USER_CFG, DOMAINS_CFG, JOBS_CFG, SHADOW_CFG, TOKEN_CFG, TFA_CFG, CLUSTER_FILE];
        let [noise, sections] = [bytes, text.into_bytes()].map(|file| Files::from(paths.map(|path| (path.to_owned(), file.clone()))));
        for (source, here) in [(&noise, &sections), (&sections, &noise), (&sections, &Files::new())] {
            drop(merge(source, here));
        }
    }
}
