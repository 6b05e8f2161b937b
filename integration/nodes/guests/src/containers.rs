//! A container that counts, and keeps a journal of its life on its own file system.
//!
//! Its only program is busybox, its first process a script: it writes down that it starts, counts on from where it was, and
//! writes down its end if it is asked to shut down. An unbroken journal proves that one container ran at a time, and that no file
//! was lost.

use std::{
    fs,
    os::unix::fs::{PermissionsExt as _, symlink},
    path::{Path, PathBuf},
    process::Command,
};

use cluster_tests::wait;
use playground::Node;

use crate::{run, run_ok};

/// The template, as `pct create` wants it.
pub const TEMPLATE: &str = "local:vztmpl/counter.tar.gz";

/// A small distribution: see [`install_system`].
pub const SYSTEM: &str = "local:vztmpl/system.tar";

/// If the file `/ballast` exists, its shutdown fills that with 6 MiB.
const INIT: &str = "\
#!/bin/busybox sh
trap '[ ! -e /ballast ] || /bin/busybox dd if=/dev/urandom of=/ballast bs=1M count=6; echo $n >/count; echo \"end $n\" >>/journal; exit 0' PWR
n=$(/bin/busybox cat /count 2>/dev/null)
n=${n:-0}
echo \"start $n\" >>/journal
while :; do
    n=$((n + 1))
    echo $n >/count.new && /bin/busybox mv /count.new /count
    /bin/busybox usleep 50000
done
";

/// Whether containers can be made here: that needs root, LXC, and a busybox that needs no libraries.
#[must_use]
pub fn has_lxc() -> bool {
    let has = |program: &str| Command::new(program).arg("--version").output().is_ok();
    let has_loop = Path::new("/dev/loop-control").exists();
    let is_root = nix::unistd::geteuid().is_root();
    let found = is_root && has("lxc-start") && has("debugfs") && busybox().is_some() && has_loop;
    if !found {
        test_support::skip::not_tested(
            "root, loop devices, lxc and busybox-static are needed: scripts/install-deps system",
        );
    }
    found
}

/// The host's busybox, if it needs no libraries.
#[must_use]
pub fn busybox() -> Option<PathBuf> {
    let paths = ["/bin/busybox", "/usr/bin/busybox"].map(PathBuf::from).into_iter();
    // One that was linked to libraries names its loader near its beginning.
    let is_static = |path: &PathBuf| {
        let program = fs::read(path).unwrap_or_default();
        !program.is_empty() && !program[..program.len().min(4096)].windows(3).any(|bytes| bytes == b"ld-")
    };
    paths.into_iter().find(is_static)
}

/// Puts the template on a node's storage.
pub fn install_template(node: &Node) {
    install(node, "counter.tar.gz", |root| {
        let init = root.join("sbin/init");
        fs::write(&init, INIT).expect("a file");
        fs::set_permissions(&init, fs::Permissions::from_mode(0o755)).expect("it is ours");
    });
}

/// Puts [`SYSTEM`] on a node's storage. Like an early Alpine, it boots with the init, ifup, getty and login of busybox.
pub fn install_system(node: &Node) {
    install(node, "system.tar", |root| {
        let listed = Command::new(root.join("bin/busybox")).arg("--list").output().expect("busybox runs");
        for name in String::from_utf8_lossy(&listed.stdout).lines().filter(|name| *name != "busybox") {
            let directory = if matches!(name, "getty" | "ifup" | "init") { "sbin" } else { "bin" };
            symlink("/bin/busybox", root.join(directory).join(name)).expect("a link");
        }
        for directory in
            ["etc/ssh", "etc/network/if-pre-up.d", "etc/network/if-up.d", "root", "run", "var/run"]
        {
            fs::create_dir_all(root.join(directory)).expect("a directory");
        }
        for (path, text) in [
            ("etc/os-release", "ID=alpine\nVERSION_ID=3.12.0\n"),
            ("etc/inittab", "::sysinit:/sbin/ifup -a -f\n"),
            ("etc/passwd", "root:x:0:0::/root:/bin/sh\nweb:x:33:33::/:/bin/sh\n"),
            ("etc/group", "root:x:0:\nweb:x:33:\n"),
            ("etc/shadow", "root::0:0:99999:7:::\n"),
            ("etc/machine-id", "0123456789abcdef0123456789abcdef\n"),
            ("etc/ssh/ssh_host_ed25519_key.pub", "of the template\n"),
        ] {
            fs::write(root.join(path), text).expect("a file");
        }
    });
}

fn install(node: &Node, name: &str, fill: impl FnOnce(&Path)) {
    let root = tempfile::tempdir().expect("a directory");
    fs::set_permissions(root.path(), fs::Permissions::from_mode(0o755)).expect("it is ours");
    for directory in ["bin", "sbin", "dev", "proc", "sys", "tmp"] {
        fs::create_dir(root.path().join(directory)).expect("a directory");
    }
    fs::copy(busybox().expect("asked for before"), root.path().join("bin/busybox")).expect("a copy");
    fill(root.path());
    let templates = node.root().as_path().join("var/lib/vz/template/cache");
    fs::create_dir_all(&templates).expect("a directory");
    let mut tar = Command::new("tar");
    tar.arg("-caf").arg(templates.join(name)).arg("-C").arg(root.path()).arg(".");
    assert!(tar.status().expect("tar is there").success());
}

/// Runs a shell script in a container, which must succeed; gives its standard output.
pub async fn sh(node: &Node, vmid: &str, script: &str) -> String {
    pct(node, &["exec", vmid, "--", "sh", "-ec", script]).await
}

/// Makes a container that counts, off.
pub async fn create(node: &Node, vmid: &str, more: &[&str]) {
    install_template(node);
    let arguments =
        ["create", vmid, TEMPLATE, "--rootfs", "local:0.016", "--memory", "32", "--hostname", "counter"];
    let arguments: Vec<&str> = arguments.into_iter().chain(more.iter().copied()).collect();
    pct(node, &arguments).await;
}

/// Copies an unused image as a power loss leaves it: marked as mounted, with the file `/last` only in its journal.
#[must_use]
pub fn crashed_copy(image: &Path) -> PathBuf {
    let script =
        r#"mount -o loop "$0" "$1"; echo written >"$1/last"; sync "$1/last" "$1"; cp "$0" "$2"; umount "$1""#;
    let (copy, point) = (image.with_extension("crashed"), tempfile::tempdir().expect("a directory"));
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-ec", script]).arg(image).arg(point.path()).arg(&copy);
    assert!(command.status().expect("unshare runs").success());
    copy
}

/// Runs `pct`, which must succeed; gives its standard output.
pub async fn pct(node: &Node, arguments: &[&str]) -> String {
    run_ok(node, "pct", arguments).await
}

/// Runs `pct`, which must refuse with this reason; gives its standard error.
pub async fn refused(node: &Node, arguments: &[&str], reason: &str) -> String {
    crate::run_refused(node, "pct", arguments, reason).await
}

/// Waits until `pct status` says this word.
pub async fn status_is(node: &Node, vmid: &str, word: &str) {
    wait::until(&format!("container {vmid} is {word}"), async || {
        let said = run(node, "pct", &["status", vmid]).await;
        let seen = if said.ok { said.out } else { said.err };
        if seen.starts_with(&format!("status: {word}\n")) { Ok(()) } else { Err(seen) }
    })
    .await;
}

/// The process of a container's monitor, 0 if it is off.
pub async fn monitor(node: &Node, vmid: &str) -> i32 {
    let out = pct(node, &["status", vmid, "--verbose"]).await;
    let pid = out.lines().find_map(|line| line.strip_prefix("pid: "));
    pid.and_then(|pid| pid.parse().ok()).expect("a number")
}

/// The first process of a container that runs.
pub async fn first_process(node: &Node, vmid: &str) -> i32 {
    let monitor = monitor(node, vmid).await;
    let children = fs::read_to_string(format!("/proc/{monitor}/task/{monitor}/children")).unwrap_or_default();
    children.split_whitespace().next().and_then(|pid| pid.parse().ok()).expect("a monitor has a child")
}

/// The image with a container's files.
#[must_use]
pub fn image(node: &Node, vmid: &str) -> PathBuf {
    node.root().as_path().join(format!("var/lib/vz/images/{vmid}/vm-{vmid}-disk-0.raw"))
}

/// A file of a container that is off.
#[must_use]
pub fn file(node: &Node, vmid: &str, path: &str) -> String {
    let mut debugfs = Command::new("debugfs");
    let output = debugfs.args(["-R", &format!("cat {path}")]).arg(image(node, vmid)).output();
    String::from_utf8_lossy(&output.expect("debugfs is there").stdout).into_owned()
}

/// Waits until a container that runs has counted further; gives the number.
pub async fn counted(node: &Node, vmid: &str, more: u32) -> u32 {
    let count = format!("/proc/{}/root/count", first_process(node, vmid).await);
    let read = || fs::read_to_string(&count).ok().and_then(|text| text.trim().parse::<u32>().ok());
    let before = read().unwrap_or_default();
    wait::until(&format!("container {vmid} counts"), async || {
        read().filter(|count| *count >= before + more).ok_or_else(|| format!("{:?}, was {before}", read()))
    })
    .await
}

/// The journal of a container that was shut down must say that it ran one time after the other, and went on each time from where
/// it had stopped: so it never ran twice at a time, and no file was lost. Gives how often it ran.
pub fn lives(node: &Node, vmid: &str) -> usize {
    let (journal, count) = (file(node, vmid, "/journal"), file(node, vmid, "/count"));
    let (mut lives, mut last, mut has_ended) = (0, 0, true);
    for line in journal.lines() {
        let (word, number) = line.split_once(' ').expect("a word and a number");
        let number: u32 = number.parse().expect("a number");
        assert!(if has_ended { number == last } else { number >= last }, "it has lost count: {journal}");
        has_ended = word == "end";
        lives += usize::from(!has_ended);
        last = number;
    }
    assert!(
        has_ended && count.trim() == last.to_string(),
        "it was not shut down, or lost a file: {journal}{count}"
    );
    lives
}
