//! A configd that is killed while the kernel keeps one of its threads waiting for a request of its own mount.

use std::{
    fs,
    process::{Child, Command, Stdio},
    time::Duration,
};

use cluster_tests::{Lab, mount, wait};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use playground::Node;

/// Whether the thread that invalidates the kernel's cache is in an uninterruptible wait.
fn is_blocked(pid: i32) -> bool {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).expect("configd exists");
    threads
        .flatten()
        .filter_map(|thread| fs::read_to_string(thread.path().join("stat")).ok())
        .any(|stat| stat.contains("(mount-notices) D"))
}

/// Stops configd at a moment when that thread waits for a writer. Returns the writers, which exit at their first error.
async fn block(node: &Node) -> Vec<Child> {
    let directory = mount::of(node).await.join("busy");
    fs::create_dir_all(&directory).expect("writable");
    let writer = |_| {
        let mut command = Command::new("sh");
        command.args(["-c", "while : > $$ && mv $$ $$.moved; do :; done"]).current_dir(&directory);
        command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("a shell")
    };
    let writers = (0..4).map(writer).collect();
    let pid = node.pid("configd").expect("it runs");
    wait::until("an invalidation to wait for a request", async || {
        kill(Pid::from_raw(pid), Signal::SIGSTOP).expect("it runs");
        tokio::time::sleep(Duration::from_millis(200)).await;
        if is_blocked(pid) {
            return Ok(());
        }
        kill(Pid::from_raw(pid), Signal::SIGCONT).expect("it runs");
        Err("it is idle".to_owned())
    })
    .await;
    writers
}

async fn all_fail(mut writers: Vec<Child>) {
    wait::until("the writers to fail", async || {
        writers.retain_mut(|writer| writer.try_wait().expect("a child").is_none());
        if writers.is_empty() { Ok(()) } else { Err(format!("{} still wait", writers.len())) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_configd_that_cannot_exit_is_released_and_replaced() {
    if !mount::possible() {
        return;
    }
    let lab = Lab::nodes(1).await;
    let node = lab.node(1);
    let kept = mount::of(node).await.join("kept");
    mount::overwrite(&kept, b"content").expect("writable");

    for victim in [Some("configd"), None] {
        let writers = block(node).await;
        node.kill(victim).await.expect("it runs");
        if victim.is_none() {
            node.start().await.expect("the node starts");
        }

        all_fail(writers).await;
        mount::of(node).await;
        mount::has(&kept, "content").await;
    }

    // As under systemd, no successor starts: the watcher alone releases configd.
    let pid = node.pid("configd").expect("it runs").to_string();
    let supervisor = Pid::from_raw(node.pid(quorate_node::NAME).expect("it runs"));
    let mut command = node.command("configd");
    let mut watcher =
        command.args(["--watch", &pid]).arg(node.root().as_path()).spawn().expect("it is built");
    let writers = block(node).await;
    kill(supervisor, Signal::SIGSTOP).expect("it runs");
    node.kill(Some("configd")).await.expect("it runs");
    all_fail(writers).await;
    assert!(watcher.wait().expect("a child").success());
    kill(supervisor, Signal::SIGCONT).expect("it runs");
    mount::of(node).await;
    mount::has(&kept, "content").await;
}
