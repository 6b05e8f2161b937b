//! Merges `storage.cfg`.
//!
//! A storage names directories and devices of this host, or volumes that the source still uses. Each therefore arrives disabled,
//! and the administrator enables it.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
};

use quorate_formats::{
    guest::volume::is_storage_name,
    paths::STORAGE_CFG,
    storage::{
        Storage, StorageConfig, StorageKind,
        edit::{Change, edit},
        is_fixed,
    },
};

use crate::{Files, Merge, OBJECTS_MAX, content, listed, text};

/// The directory and the suffix of the files with a CIFS password and with a Ceph keyring.
const PASSWORD: (&str, &str) = ("priv/storage/", ".pw");
const KEYRING: (&str, &str) = ("priv/ceph/", ".keyring");

pub(crate) fn is_secret(path: &str) -> bool {
    [PASSWORD, KEYRING].iter().any(|(directory, suffix)| {
        path.strip_prefix(directory).and_then(|name| name.strip_suffix(suffix)).is_some_and(is_storage_name)
    })
}

/// Whether two definitions may name the same volumes. Settings cannot prove that they do, because each host resolves a path,
/// a volume group or a server's name by itself.
#[must_use]
pub fn may_be_same_place(one: &Storage, other: &Storage) -> bool {
    // The nodes of a Ceph cluster need no `monhost`.
    let monitors = |storage: &Storage| -> Option<BTreeSet<String>> {
        let list = storage.settings.get("monhost")?;
        Some(quorate_formats::syntax::text::list(list).map(str::to_owned).collect())
    };
    one.kind == other.kind
        && place(one) == place(other)
        && monitors(one).zip(monitors(other)).is_none_or(|(one, other)| !one.is_disjoint(&other))
}

fn place(storage: &Storage) -> BTreeSet<(&str, &str)> {
    // The path of a share is only its mount point.
    let has_server = storage.settings.contains_key("server");
    let fixed = storage.entries().filter(|(key, _)| is_fixed(key) && *key != "base");
    let fixed = fixed.filter(|(key, _)| !(has_server && *key == "path"));
    let has_default_pool = storage.kind() == StorageKind::Rbd && !storage.settings.contains_key("pool");
    let values = fixed.map(|(key, value)| (key, value.trim_end_matches('/')));
    values.chain(has_default_pool.then_some(("pool", "rbd"))).collect()
}

/// What the administrator must ensure while both clusters use a shared storage. Neither sees the other's locks or guests.
#[must_use]
pub fn sharing_rule(storage: &Storage) -> &'static str {
    if storage.kind() == StorageKind::Lvm {
        "only one cluster may create, resize or delete its volumes, or the volume group is corrupted"
    } else {
        "the clusters must use different VMIDs, or one deletes the other's volumes and backups"
    }
}

/// Returns the names of the added storages.
pub(crate) fn merge(merge: &mut Merge<'_>) -> BTreeSet<String> {
    let mut added = BTreeSet::new();
    let parse = |files: &Files, side: &str| {
        StorageConfig::parse(content(files, STORAGE_CFG))
            .map_err(|error| format!("it is invalid {side}: {error}"))
    };
    let (theirs, ours) = match (parse(merge.source, "on the source"), parse(merge.here, "here")) {
        (Ok(theirs), Ok(ours)) => (theirs, ours),
        (Err(cause), _) | (_, Err(cause)) => {
            merge.leave_out("file", STORAGE_CFG, cause);
            return added;
        }
    };
    if merge.exceeds(STORAGE_CFG, theirs.all().len(), OBJECTS_MAX, "storages") {
        return added;
    }
    for storage in theirs.all() {
        let name = &storage.name;
        let twin = ours.all().iter().find(|own| may_be_same_place(own, storage));
        let outcome = match (ours.get(name), twin) {
            (Some(own), _) => compare(own, storage),
            (None, Some(own)) => Err(format!(
                "storage '{}' may have the same volumes here; if it does not, use 'pvesm add'",
                own.name
            )),
            (None, None) => add(merge, storage).inspect(|()| added.extend([name.clone()])),
        };
        if let Err(cause) = outcome {
            merge.leave_out("storage", name, cause);
        }
        if storage.is_shared() && (twin.is_some() || added.contains(name)) {
            let rule = sharing_rule(storage);
            merge
                .result
                .warnings
                .push(format!("the source may also use storage '{name}': while it is enabled here, {rule}"));
        }
    }
    added
}

fn compare(own: &Storage, theirs: &Storage) -> Result<(), String> {
    if !may_be_same_place(own, theirs) {
        return Err("another storage has this name here".to_owned());
    }
    let keys = own.settings.keys().chain(theirs.settings.keys()).filter(|key| *key != "disable");
    let keys: Vec<_> = keys.filter(|key| own.settings.get(*key) != theirs.settings.get(*key)).collect();
    if keys.is_empty() { Ok(()) } else { Err(format!("it exists here, and keeps its own {}", listed(keys))) }
}

/// Whether `HOST` or `HOST:PORT` names the host that uses it.
fn is_loopback(server: &str) -> bool {
    let address = server.parse::<SocketAddr>().map(|socket| socket.ip());
    match address.or_else(|_| server.trim_matches(['[', ']']).parse::<IpAddr>()) {
        Ok(address) => address.to_canonical().is_loopback(),
        Err(_) => server.split(['.', ':']).next().is_some_and(|name| name.eq_ignore_ascii_case("localhost")),
    }
}

/// Adds a storage with the validation of `pvesm add`.
fn add(merge: &mut Merge<'_>, storage: &Storage) -> Result<(), String> {
    let (name, kind) = (&storage.name, storage.kind());
    storage.validate()?;
    if kind == StorageKind::Rbd && !storage.settings.contains_key("monhost") {
        return Err("Ceph runs on the source's nodes; add it with 'pvesm add rbd', --monhost and --keyring"
            .to_owned());
    }
    let servers = storage.entries().filter(|(key, _)| matches!(*key, "server" | "monhost"));
    if servers.flat_map(|(_, list)| quorate_formats::syntax::text::list(list)).any(is_loopback) {
        return Err(
            "its server has a loopback address, which is another host here; use 'pvesm add'".to_owned()
        );
    }
    let mut settings = storage.settings.clone();
    settings.insert("disable".to_owned(), "1".to_owned());
    let secret =
        |(directory, suffix): (&str, &str)| text(merge.source, &format!("{directory}{name}{suffix}"));
    let secret = match kind {
        StorageKind::Cifs => {
            let file = secret(PASSWORD);
            file.lines()
                .find_map(|line| line.strip_prefix("password="))
                .map(|word| ("password", word.to_owned()))
        }
        StorageKind::Rbd => Some(("keyring", secret(KEYRING).into_owned())),
        _ => None,
    };
    settings.extend(secret.map(|(key, value)| (key.to_owned(), value)));
    let settings = Vec::from_iter(settings);
    let edited = edit(merge.current(STORAGE_CFG), name, Change::Add(&storage.kind, &settings))
        .map_err(|error| error.to_string())?;
    // A secret that a removed storage has left here must not be sent to a server of the source's choice.
    for (directory, suffix) in [PASSWORD, KEYRING] {
        let path = format!("{directory}{name}{suffix}");
        let is_brought = |own: &[u8]| {
            edited
                .secrets
                .iter()
                .any(|(file, new)| *file == path && new.as_deref().map(str::as_bytes) == Some(own))
        };
        if merge.here.get(&path).is_some_and(|own| !is_brought(own)) {
            return Err(format!("another secret for this name exists here; delete {path}"));
        }
    }
    for (path, secret) in edited.secrets {
        if let Some(secret) = secret {
            merge.write(&path, secret);
        }
    }
    merge.write(STORAGE_CFG, edited.text);
    merge
        .result
        .warnings
        .extend(edited.warnings.iter().map(|warning| format!("storage '{name}': {warning}")));
    let shown = place(storage).into_iter().chain(storage.entries().filter(|(key, _)| *key == "nodes"));
    let shown = listed(shown.map(|(key, value)| format!("{key} {value}")));
    let remark = format!(" ({}: {shown}), disabled until 'pvesm set {name} --disable 0'", storage.kind);
    merge.add("storage", name, &remark);
    Ok(())
}
