//! A daemon that finds data of a newer release exits with a clear error and changes nothing.

#![expect(clippy::unwrap_used, reason = "a helper of a test may fail the test")]

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use config_store_core::{Batch, META_FORMAT, META_KEY, Space, Write};
use configd::rocks::Store;
use quorate_daemon::EXIT_CONFIGURATION;
use tokio::process::Command;

/// A member of a cluster: its configd would replace a damaged store.
const COROSYNC_CONF: &str = "totem {\n  version: 2\n  cluster_name: lab\n  config_version: 1\n}\nnodelist {
  node {\n    name: n1\n    nodeid: 1\n    ring0_addr: 127.0.0.1\n  }
  node {\n    name: n2\n    nodeid: 2\n    ring0_addr: 127.0.0.2\n  }
}\nquorum {\n  provider: corosync_votequorum\n}\n";

fn write(root: &Path, relative: &str, content: &str) {
    let path = root.join(relative);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, content).unwrap();
}

fn node() -> tempfile::TempDir {
    let root = tempfile::tempdir().unwrap();
    write(root.path(), "etc/quorate/node.toml", "name = \"n1\"\nmount = false\n");
    write(root.path(), "etc/corosync/corosync.conf", COROSYNC_CONF);
    root
}

/// All files below a directory.
fn contents(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let below = |path: PathBuf| match path.is_dir() {
        true => contents(&path),
        false => [(path.clone(), fs::read(path).unwrap())].into(),
    };
    fs::read_dir(directory).unwrap().flat_map(|entry| below(entry.unwrap().path())).collect()
}

/// Runs a daemon, which must reject `data` and leave the directory that contains it unchanged.
async fn assert_rejects(program: &str, root: &Path, data: &Path, versions: &str) {
    let before = contents(data.parent().unwrap());
    let mut command = Command::new(program);
    command.arg("--root").arg(root).stdin(Stdio::null()).kill_on_drop(true);
    let output = tokio::time::timeout(Duration::from_secs(60), command.output()).await;
    let output = output.unwrap_or_else(|_| panic!("{program} did not exit")).unwrap();

    let stderr = String::from_utf8_lossy(&output.stderr);
    let expected = format!(
        "{} was written by a newer version of Quorate and was left unchanged: {versions}; install that version",
        data.display()
    );
    assert!(stderr.contains(&expected), "{stderr}");
    assert_eq!(output.status.code(), Some(EXIT_CONFIGURATION.into()), "{stderr}");
    assert!(before == contents(data.parent().unwrap()), "{program} changed files");
}

#[tokio::test]
async fn configd_rejects_a_newer_store_or_history() {
    let store = format!("it has format {}, this release supports up to {META_FORMAT}", META_FORMAT + 1);
    for (space, format, versions) in [
        (Space::Meta, META_FORMAT + 1, store.as_str()),
        (Space::History, 2, "its history has format 2, this release supports up to 1"),
    ] {
        let root = node();
        let path = root.path().join("var/lib/quorate/configd/tree");
        fs::create_dir_all(&path).unwrap();
        let writes = vec![Write { space, key: META_KEY.into(), value: Some(vec![format, 1, 2, 3].into()) }];
        Store::open(&path).unwrap().write(&Batch { id: 1, writes }).unwrap();

        assert_rejects(env!("CARGO_BIN_EXE_configd"), root.path(), &path, versions).await;
    }
}

#[tokio::test]
async fn daemons_reject_newer_state_files() {
    for (program, file) in [
        (env!("CARGO_BIN_EXE_guestd"), "var/lib/quorate/guestd/tasks/100.json"),
        (env!("CARGO_BIN_EXE_guestd"), "run/quorate/guests/100/facts.json"),
        (env!("CARGO_BIN_EXE_guestd"), "run/quorate/guests/101/container.json"),
        (env!("CARGO_BIN_EXE_filterd"), "var/lib/quorate/filterd/accepted.json"),
        (env!("CARGO_BIN_EXE_migrationd"), "var/lib/quorate/migrationd/incoming/m-1.json"),
    ] {
        let root = node();
        write(root.path(), file, r#"{"format_version":2,"later":true}"#);
        let versions = "it has format 2, this release supports up to 1";

        assert_rejects(program, root.path(), &root.path().join(file), versions).await;
    }
}
