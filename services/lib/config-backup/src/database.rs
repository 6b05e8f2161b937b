//! Reading and writing the database of a Proxmox node: `/var/lib/pve-cluster/config.db`.
//!
//! pmxcfs's database has one table `tree` of inode, parent, version, writer, mtime, type (8 a file, 4 a
//! directory), name and data; inode 0 holds the tree's own version and is at the same time the parent of what is at the
//! top.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::OpenOptions,
    io,
    os::unix::fs::OpenOptionsExt as _,
    path::Path,
};

use bytes::Bytes;
use rusqlite::{Connection, OpenFlags};

use crate::{
    BYTES_MAX, ENTRIES_MAX, Entry, FILE_MAX, Node, Snapshot,
    paths::{path_problem, vmid},
};

const ROOT: i64 = 0;
/// An inode number is the version that created it, and an empty store has version 1.
const FIRST_INODE: i64 = 2;
const TYPE_DIRECTORY: i64 = 4;
const TYPE_FILE: i64 = 8;

/// A failure to read a database.
#[derive(Debug, thiserror::Error)]
pub enum DatabaseError {
    /// SQLite cannot read the file, or the table is missing.
    #[error("not a readable pmxcfs database")]
    Sqlite(#[from] rusqlite::Error),
    /// The database exceeds the limits of a snapshot.
    #[error("the database exceeds the limit of {ENTRIES_MAX} entries or {BYTES_MAX} bytes")]
    TooLarge,
    /// The rows do not form a valid directory tree; one sentence per problem.
    #[error("the database is inconsistent: {}", .0.join("; "))]
    Inconsistent(Vec<String>),
}

struct Row {
    parent: i64,
    version: i64,
    mtime: i64,
    kind: i64,
    name: String,
    data: Vec<u8>,
}

/// Reads a database, including its write-ahead log if that is next to it.
///
/// # Errors
/// [`DatabaseError`].
pub fn read(path: &Path) -> Result<Snapshot, DatabaseError> {
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    snapshot(&rows(&Connection::open_with_flags(path, flags)?)?)
}

fn rows(database: &Connection) -> Result<BTreeMap<i64, Row>, DatabaseError> {
    let select = "SELECT inode, parent, version, mtime, type, name, data FROM tree WHERE inode != 0";
    let mut statement = database.prepare(select)?;
    let mut found = statement.query(())?;
    let (mut rows, mut bytes) = (BTreeMap::new(), 0);
    while let Some(row) = found.next()? {
        let data: Option<Vec<u8>> = row.get(6)?;
        let data = data.unwrap_or_default();
        bytes += data.len();
        let parsed = Row {
            parent: row.get(1)?,
            version: row.get(2)?,
            mtime: row.get(3)?,
            kind: row.get(4)?,
            name: row.get(5)?,
            data,
        };
        rows.insert(row.get(0)?, parsed);
        if bytes > BYTES_MAX || rows.len() > ENTRIES_MAX {
            return Err(DatabaseError::TooLarge);
        }
    }
    Ok(rows)
}

fn snapshot(rows: &BTreeMap<i64, Row>) -> Result<Snapshot, DatabaseError> {
    let mut problems = Vec::new();
    let mut snapshot = Snapshot::new();
    let mut guests: BTreeMap<u32, String> = BTreeMap::new();
    for (inode, row) in rows {
        let parsed = path_of(*inode, rows).and_then(|path| Ok((node(&path, row)?, path)));
        let (node, path) = match parsed {
            Ok(parsed) => parsed,
            Err(problem) => {
                problems.push(problem);
                continue;
            }
        };
        if let Some(vmid) = vmid(&path).filter(|_| matches!(node, Node::File(_)))
            && let Some(other) = guests.insert(vmid, path.clone())
        {
            problems.push(format!("VMID {vmid} is used by '{other}' and '{path}'"));
        }
        let version = row.version.try_into().unwrap_or_default();
        let entry = Entry { node, version, modified: row.mtime.try_into().unwrap_or_default() };
        if snapshot.insert(path.clone(), entry).is_some() {
            problems.push(format!("'{path}' appears twice"));
        }
    }
    if problems.is_empty() { Ok(snapshot) } else { Err(DatabaseError::Inconsistent(problems)) }
}

fn path_of(inode: i64, rows: &BTreeMap<i64, Row>) -> Result<String, String> {
    let (mut names, mut seen, mut at) = (Vec::new(), BTreeSet::new(), inode);
    while at != ROOT {
        let row = rows
            .get(&at)
            .ok_or_else(|| format!("entry {inode} has no parent directory ({at} is missing)"))?;
        if !seen.insert(at) {
            return Err(format!("entry {inode} is its own ancestor"));
        }
        if at != inode && row.kind != TYPE_DIRECTORY {
            return Err(format!("entry {inode} is below '{}', which is not a directory", row.name));
        }
        if row.name.contains('/') {
            return Err(format!("entry {at} has the invalid name '{}'", row.name));
        }
        names.push(row.name.as_str());
        at = row.parent;
    }
    names.reverse();
    let path = names.join("/");
    match path_problem(&path) {
        Some(problem) => Err(format!("entry {inode}, '{path}': {problem}")),
        None => Ok(path),
    }
}

fn node(path: &str, row: &Row) -> Result<Node, String> {
    match row.kind {
        TYPE_DIRECTORY => Ok(Node::Directory),
        TYPE_FILE if row.data.len() > FILE_MAX => Err(format!("'{path}' exceeds 4 MiB")),
        TYPE_FILE => Ok(Node::File(Bytes::copy_from_slice(&row.data))),
        other => Err(format!("'{path}' has the unknown type {other}")),
    }
}

/// Writes a snapshot with the store version `version` to a new file with mode 0600.
///
/// # Errors
/// If the file exists or cannot be written. No partial file is left.
pub fn write(path: &Path, version: u64, snapshot: &Snapshot) -> io::Result<()> {
    // SQLite treats some relative names specially: `:memory:`, `file:x`.
    let path = std::path::absolute(path)?;
    OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path)?;
    let written = fill(&path, version, snapshot).map_err(io::Error::other);
    if written.is_err() {
        let _ = std::fs::remove_file(&path);
    }
    written
}

fn fill(
    path: &Path,
    version: u64,
    snapshot: &Snapshot,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let mut database = Connection::open(path)?;
    let transaction = database.transaction()?;
    let numbers = ["parent", "version", "writer", "mtime", "type"]
        .map(|name| format!("{name} INTEGER NOT NULL CHECK(typeof({name}) = 'integer')"))
        .join(", ");
    let columns = format!("inode INTEGER PRIMARY KEY NOT NULL, {numbers}, name TEXT NOT NULL, data BLOB");
    transaction.execute(&format!("CREATE TABLE tree ({columns})"), ())?;
    let mut insert = transaction.prepare("INSERT INTO tree VALUES (?1, ?2, ?3, 0, ?4, ?5, ?6, ?7)")?;
    let mut directories = BTreeMap::from([("", ROOT)]);
    let (mut version, mut newest) = (i64::try_from(version)?, 0_i64);
    // Path order puts each directory before its entries.
    for (inode, (path, entry)) in (FIRST_INODE..).zip(snapshot) {
        let (above, name) = path.rsplit_once('/').unwrap_or(("", path.as_str()));
        let parent = *directories.get(above).ok_or_else(|| format!("'{path}' has no parent directory"))?;
        let (kind, data) = match &entry.node {
            Node::File(content) => (TYPE_FILE, Some(&content[..])),
            Node::Directory => {
                directories.insert(path.as_str(), inode);
                (TYPE_DIRECTORY, None)
            }
        };
        let (changed, mtime) = (i64::try_from(entry.version)?, i64::try_from(entry.modified)?);
        insert.execute((inode, parent, changed, mtime, kind, name, data))?;
        // pmxcfs uses the next version as the next inode number, which must be free.
        version = version.max(inode);
        newest = newest.max(mtime);
    }
    insert.execute((ROOT, ROOT, version, newest, TYPE_FILE, "__version__", None::<&[u8]>))?;
    drop(insert);
    transaction.commit()?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use proptest::{prelude::*, sample::Index};

    use super::*;

    type TestRow<'a> = (i64, i64, i64, &'a str, Option<&'a [u8]>);

    fn database(path: &Path, rows: &[TestRow<'_>]) {
        let database = Connection::open(path).unwrap();
        database.pragma_update(None, "synchronous", "OFF").unwrap();
        let table = "CREATE TABLE tree (inode INTEGER PRIMARY KEY NOT NULL, parent INTEGER NOT NULL, version INTEGER NOT NULL, writer INTEGER NOT NULL, mtime INTEGER NOT NULL, type INTEGER NOT NULL, name TEXT NOT NULL, data BLOB)";
        database.execute(table, ()).unwrap();
        for (inode, parent, kind, name, data) in rows {
            let row = (inode, parent, 9, 1, 1_700_000_000, kind, name, data);
            let insert = "INSERT INTO tree VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8)";
            database.execute(insert, row).unwrap();
        }
    }

    fn imported(rows: &[TestRow<'_>]) -> Result<Snapshot, String> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config.db");
        database(&path, rows);
        read(&path).map_err(|error| error.to_string())
    }

    const VERSION: TestRow<'static> = (0, 0, 8, "__version__", None);

    #[test]
    fn files_and_directories_come_with_their_paths_whatever_their_order() {
        let snapshot = imported(&[
            VERSION,
            (2, 5, 8, "100.conf", Some(b"name: web\n")),
            (3, 0, 4, "nodes", None),
            (4, 3, 4, "hp1", None),
            (5, 4, 4, "qemu-server", None),
            (6, 0, 8, "user.cfg", None),
        ]);
        let snapshot = snapshot.unwrap();
        let paths: Vec<&str> = snapshot.keys().map(String::as_str).collect();
        let expected =
            ["nodes", "nodes/hp1", "nodes/hp1/qemu-server", "nodes/hp1/qemu-server/100.conf", "user.cfg"];
        assert_eq!(paths, expected);
        let guest = &snapshot["nodes/hp1/qemu-server/100.conf"];
        assert_eq!(guest.node, Node::File(Bytes::from_static(b"name: web\n")));
        assert_eq!((guest.version, guest.modified), (9, 1_700_000_000));
        assert_eq!(snapshot["user.cfg"].node, Node::File(Bytes::new()));
    }

    #[test]
    fn every_problem_is_reported() {
        let message = imported(&[
            VERSION,
            (2, 0, 4, "nodes", None),
            (3, 2, 4, "a", None),
            (4, 3, 4, "lxc", None),
            (5, 3, 4, "qemu-server", None),
            (6, 4, 8, "100.conf", Some(b"x")),
            (7, 5, 8, "100.conf", Some(b"x")),
            (8, 99, 8, "orphan", None),
            (9, 10, 4, "one", None),
            (10, 9, 4, "other", None),
            (11, 0, 8, "..", None),
            (12, 0, 10, "link", None),
            (13, 6, 8, "below-a-file", None),
            (14, 0, 4, "nodes", None),
        ]);
        let message = message.unwrap_err();
        for part in [
            "VMID 100 is used by 'nodes/a/lxc/100.conf' and 'nodes/a/qemu-server/100.conf'",
            "entry 8 has no parent directory (99 is missing)",
            "entry 9 is its own ancestor",
            "entry 11, '..'",
            "'link' has the unknown type 10",
            "entry 13 is below '100.conf', which is not a directory",
            "'nodes' appears twice",
        ] {
            assert!(message.contains(part), "{part}: {message}");
        }
    }

    #[test]
    fn another_database_and_no_database_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x");
        assert!(matches!(read(&path), Err(DatabaseError::Sqlite(_))), "there is none, and none is made");
        assert!(!path.exists());
        std::fs::write(
            &path,
            "no database at all, but longer than a header of one hundred bytes, which it is not",
        )
        .unwrap();
        assert!(matches!(read(&path), Err(DatabaseError::Sqlite(_))));
    }

    fn tree() -> Snapshot {
        let entries = [
            ("a", Node::Directory),
            ("a-b", Node::File(Bytes::new())),
            ("a/empty", Node::Directory),
            ("a/it's ä", Node::File(Bytes::from_static(b"\0\xff\n"))),
        ];
        let numbered = (2_u64..).zip(entries);
        numbered
            .map(|(version, (path, node))| {
                (path.to_owned(), Entry { node, version, modified: 100 + version })
            })
            .collect()
    }

    #[test]
    fn what_is_exported_is_imported_as_it_was_and_the_next_inode_is_free() {
        for (version, stored) in [(40, 40), (1, 5)] {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("config.db");
            write(&path, version, &tree()).unwrap();
            assert_eq!(read(&path).unwrap(), tree());
            assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o600);
            let database = Connection::open(&path).unwrap();
            let select = "SELECT version FROM tree WHERE inode = 0 AND name = '__version__' AND type = 8";
            assert_eq!(database.query_row(select, (), |row| row.get::<_, i64>(0)).unwrap(), stored);
        }
    }

    #[test]
    fn an_export_leaves_no_part_of_a_database_and_replaces_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config.db");
        let mut orphans = tree();
        orphans.remove("a");
        assert!(write(&path, 9, &orphans).is_err());
        assert!(!path.exists());
        std::fs::write(&path, "precious").unwrap();
        assert_eq!(write(&path, 9, &tree()).unwrap_err().kind(), io::ErrorKind::AlreadyExists);
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "precious");
    }

    fn is_a_tree(snapshot: &Snapshot) -> bool {
        let is_directory = |path: &str| snapshot.get(path).is_some_and(|entry| entry.node == Node::Directory);
        snapshot.keys().all(|path| {
            path_problem(path).is_none()
                && path.rsplit_once('/').is_none_or(|(parent, _)| is_directory(parent))
        })
    }

    proptest! {
        #[test]
        fn any_rows_make_a_tree_or_are_refused(
            rows in prop::collection::vec(
                (0..3_i64, prop::sample::select(vec![4_i64, 4, 4, 8, 8, 10]), "[a-c]|[a./\\x00]{0,2}"),
                0..5,
            ),
        ) {
            let parsed: Vec<TestRow<'_>> = (1_i64..)
                .zip(&rows)
                .map(|(inode, (parent, kind, name))| (inode, *parent, *kind, name.as_str(), None))
                .collect();
            if let Ok(snapshot) = imported(&parsed) {
                prop_assert!(is_a_tree(&snapshot));
                prop_assert_eq!(snapshot.len(), rows.len());
            }
        }

        #[test]
        fn a_damaged_database_makes_a_tree_or_is_refused(
            damage in prop::collection::vec(any::<(Index, u8)>(), 1..4),
        ) {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("config.db");
            database(&path, &[VERSION, (2, 0, 4, "nodes", None), (3, 2, 8, "a", Some(b"content"))]);
            let mut bytes = std::fs::read(&path).unwrap();
            // Most of a page is empty, and never read.
            let used: Vec<usize> = (0..bytes.len()).filter(|at| bytes[*at] != 0).collect();
            for (at, byte) in damage {
                bytes[*at.get(&used)] = byte;
            }
            std::fs::write(&path, bytes).unwrap();
            if let Ok(snapshot) = read(&path) {
                prop_assert!(is_a_tree(&snapshot));
            }
        }
    }
}
