//! Whatever the source's files are, a merge gives no privilege on what exists here, and enables no storage and no host rule.

use quorate_config_merge::{Files, merge, text};
use quorate_formats::{
    access::AccessControl,
    firewall::{
        CLUSTER_FILE,
        file::{File, Kind},
    },
    paths::{JOBS_CFG, SHADOW_CFG, STORAGE_CFG, TFA_CFG, TOKEN_CFG, USER_CFG},
    storage::StorageConfig,
};

/// Each file of the source, with its content in the seed.
const SOURCE: [(&str, &str); 9] = [
    (
        USER_CFG,
        "user:a@pve:1:0:::::\ntoken:a@pve!t:0:1::\ngroup:g:a@pve::\npool:p::100:s:\nacl:1:/pool/p:@g:Administrator:\n",
    ),
    (SHADOW_CFG, "a:$5$x:\n"),
    (TOKEN_CFG, "a@pve!t x\n"),
    (TFA_CFG, r#"{"users":{"a@pve":{"totp":[{"id":"1"}]}}}"#),
    (STORAGE_CFG, "nfs: s\n\tserver nas\n\texport /s\n"),
    (JOBS_CFG, "vzdump: j\n\tall 1\n"),
    (
        CLUSTER_FILE,
        "[ALIASES]\na 10.0.0.1\n[IPSET s]\na\n[group g]\nIN ACCEPT -source +s\n[RULES]\nGROUP g\n",
    ),
    ("firewall/100.fw", "[RULES]\nGROUP g\n"),
    ("nodes/pve1/qemu-server/100.conf", ""),
];
const USERS: &str = "user:admin@pve:1:0:::::\ngroup:admins:admin@pve::\nacl:1:/:@admins:Administrator:\n";

/// The input is the source's files, separated by NUL bytes.
pub fn check(input: &[u8]) {
    let contents = input.split(|byte| *byte == 0);
    let source: Files =
        SOURCE.iter().zip(contents).map(|((path, _), file)| ((*path).to_owned(), file.to_vec())).collect();
    let mut files =
        Files::from([(USER_CFG.to_owned(), USERS.into()), ("nodes/a/lxc/101.conf".to_owned(), Vec::new())]);
    files.extend(merge(&source, &files).files);
    let [before, after] = [USERS.as_bytes(), &files[USER_CFG]].map(AccessControl::parse);
    for id in after.users.keys().chain(after.tokens.keys()) {
        for path in ["/", "/vms/101", "/storage/local", "/access/groups/admins"] {
            assert_eq!(before.permissions(id).on(path), after.permissions(id).on(path), "{id} on {path}");
        }
    }
    let storages = StorageConfig::parse(text(&files, STORAGE_CFG).as_bytes()).expect("it stays valid");
    assert!(
        storages
            .all()
            .iter()
            .all(|storage| storage.name == "local" || storage.flag("disable", false) == Ok(true))
    );
    let firewall = File::parse(Kind::Cluster, "", &text(&files, CLUSTER_FILE));
    assert!(
        firewall.rules.iter().all(|line| !line.content.is_enabled)
            && !firewall.ipsets.contains_key("management")
    );
}

/// One object of each kind.
#[must_use]
pub fn seed() -> Vec<u8> {
    SOURCE.map(|(_, content)| content).join("\0").into_bytes()
}
