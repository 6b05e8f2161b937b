//! The daemons that share one executable still are programs of their own.

use std::{fs, path::Path, process::Command, time::Duration};

const SHARED: &str = env!("CARGO_BIN_EXE_quorate-daemons");

#[test]
fn each_launcher_runs_its_daemon() {
    for name in ["filterd", "guestd", "had", "migrationd", "quorumd"] {
        let output = Command::new(Path::new(SHARED).with_file_name(name)).arg("--version").output().unwrap();
        let version = String::from_utf8(output.stdout).unwrap();
        assert!(version.starts_with(&format!("{name} {}", env!("CARGO_PKG_VERSION"))), "{version}");
    }
}

#[tokio::test]
async fn the_process_has_the_name_and_the_path_of_the_daemon() {
    let (root, program) =
        (tempfile::tempdir().unwrap(), fs::canonicalize(env!("CARGO_BIN_EXE_quorumd")).unwrap());
    fs::create_dir_all(root.path().join("etc/quorate")).unwrap();
    fs::write(root.path().join("etc/quorate/node.toml"), "name = 'hp1'\n").unwrap();
    let mut command = tokio::process::Command::new(&program);
    let child = command.arg("--root").arg(root.path()).kill_on_drop(true).spawn().unwrap();
    let socket = quorate_daemon::Root::new(root.path()).socket("quorumd");
    let has_socket = async || socket.exists().then_some(()).ok_or("no socket");
    test_support::wait::poll("quorumd to start", Duration::from_secs(60), has_socket).await.unwrap();

    let read = |file| fs::read_to_string(format!("/proc/{}/{file}", child.id().unwrap())).unwrap();
    assert_eq!(read("comm"), "quorumd\n");
    assert_eq!(read("cmdline"), format!("{}\0--root\0{}\0", program.display(), root.path().display()));
}

#[test]
fn a_launcher_without_the_executable_names_it() {
    // On the same file system, for the hard link.
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    fs::hard_link(env!("CARGO_BIN_EXE_had"), directory.path().join("had")).unwrap();
    let output = Command::new(directory.path().join("had")).output().unwrap();

    assert_eq!(output.status.code(), Some(127));
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("had needs quorate-daemons in the same directory")
    );
}

#[test]
fn the_executable_itself_starts_no_daemon() {
    let output = Command::new(SHARED).output().unwrap();

    assert_eq!(output.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&output.stderr).contains("run one of those programs"));
}
