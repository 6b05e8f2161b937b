//! The controllers of cgroup 2.

use std::{fs, os::unix::process::ExitStatusExt as _, process::Command};

use kernel_tests::{require_vm, sh, try_sh, wait_until};

#[test]
fn a_process_that_exceeds_its_memory_limit_is_killed() {
    require_vm();
    sh(
        "cd /sys/fs/cgroup; echo +memory >cgroup.subtree_control; mkdir limited; echo 16M >limited/memory.max",
    );
    let allocate = |size: &str| {
        try_sh(&format!(
            "echo $$ >/sys/fs/cgroup/limited/cgroup.procs; exec dd if=/dev/zero of=/dev/null bs={size} count=1"
        ))
    };
    allocate("4M").expect("4 MiB fit");
    let failure = allocate("64M").expect_err("64 MiB do not fit");
    assert!(failure.contains("SIGKILL"), "{failure}");
    assert_eq!(sh("grep -w oom_kill /sys/fs/cgroup/limited/memory.events"), "oom_kill 1");
}

#[test]
fn a_frozen_cgroup_can_be_killed() {
    require_vm();
    let write = |file: &str, value: &str| fs::write(format!("/sys/fs/cgroup/frozen/{file}"), value).unwrap();
    fs::create_dir("/sys/fs/cgroup/frozen").unwrap();
    let mut child = Command::new("sleep").arg("600").spawn().unwrap();
    write("cgroup.procs", &child.id().to_string());
    write("cgroup.freeze", "1");
    wait_until("the cgroup is frozen", || try_sh("grep -x 'frozen 1' /sys/fs/cgroup/frozen/cgroup.events"));
    write("cgroup.kill", "1");
    assert_eq!(child.wait().unwrap().signal(), Some(9));
}
