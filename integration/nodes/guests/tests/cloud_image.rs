//! The tutorial in `docs/guide/cloud-init.md` with the real Linux guest: import, template, clone, cloud-init, UEFI, TPM, the
//! guest agent, and a live migration during which a TCP connection stays open.

use std::{fs, process::Stdio, time::Instant};

use cluster_tests::{Lab, networks};
use guest_tests::{
    agent::{Agent, DEADLINE},
    done,
    linux::{self, Image},
    qm, qm_line, run_ok, setting, status,
};
use playground::Node;
use serde_json::Value;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines},
    process::{Child, ChildStdout, Command},
    time::timeout,
};

use crate::{firmware::has_firmware, linux::shared_storage};

const TUTORIAL: &str = include_str!("../../../../docs/guide/cloud-init.md");
const SSH_KEY: &str =
    "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEB note: it's #1";
/// Serves a single connection, so a reconnect cannot go unnoticed.
const ECHO_SERVER: &str = "setsid busybox nc -l -p 7000 -e /bin/cat </dev/null >/dev/null 2>&1 &
    until ss -ltn | grep -q :7000; do sleep 0.2; done";

/// Gives both nodes a bridge `vmbr0`, joined by a cable and connected to nothing else. The first node is 192.0.2.1 on it.
async fn connect_bridges(first: &Node, second: &Node) {
    let ip = async |node: &Node, line: &str| run_ok(node, "ip", &line.split(' ').collect::<Vec<_>>()).await;
    let namespace = second.pid("guestd").expect("it runs");
    ip(first, &format!("link add cable type veth peer name cable netns {namespace}")).await;
    for (node, number) in [(first, 1), (second, 2)] {
        ip(node, &format!("link add vmbr0 address 02:00:00:00:00:0{number} up type bridge")).await;
        ip(node, "link set cable master vmbr0 up").await;
    }
    ip(first, "address add 192.0.2.1/24 dev vmbr0").await;
}

/// A TCP connection from a node to the guest's echo server.
struct Connection {
    client: Child,
    replies: Lines<BufReader<ChildStdout>>,
    sent: u32,
}

impl Connection {
    fn open(node: &Node) -> Self {
        let mut command = Command::from(node.command("busybox"));
        command.args(["nc", "192.0.2.5", "7000"]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut client = command.kill_on_drop(true).spawn().expect("busybox runs");
        let replies = BufReader::new(client.stdout.take().expect("a pipe")).lines();
        Self { client, replies, sent: 0 }
    }

    async fn echo(&mut self) {
        self.sent += 1;
        let input = self.client.stdin.as_mut().expect("a pipe");
        input.write_all(format!("{}\n", self.sent).as_bytes()).await.expect("the connection is open");
        let reply = timeout(DEADLINE, self.replies.next_line()).await.expect("the guest responds");
        assert_eq!(reply.expect("text"), Some(self.sent.to_string()), "the connection was closed");
    }
}

/// Runs a `qm guest cmd` that lists interfaces, and checks the address. On a busy host, the emulated agent may miss a deadline.
async fn check_address(node: &Node, command: &str) {
    let words: Vec<&str> = command.split(' ').collect();
    let interfaces: Value = cluster_tests::wait::within(command, DEADLINE, async || {
        let said = qm(node, &words).await;
        assert!(said.ok || said.err.contains("does not respond"), "{said:?}");
        if said.ok { Ok(serde_json::from_str(&said.out).expect("JSON")) } else { Err(said.err) }
    })
    .await;
    let nic = interfaces.as_array().expect("a list").iter().find(|one| one["name"] == "eth0");
    let nic = nic.unwrap_or_else(|| panic!("no eth0: {interfaces}"));
    assert_eq!(nic["ip-addresses"][0]["ip-address"], "192.0.2.5", "{nic}");
    let mac = nic["hardware-address"].as_str().expect("an address").to_uppercase();
    assert!(setting(node, "100", "net0").await.contains(&mac), "{nic}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cloud_image_is_cloned_configured_and_live_migrated_with_an_open_connection() {
    if !has_firmware() || !networks::possible() {
        return;
    }
    let Some(image) = Image::get().await else { return };
    let lab = Lab::cluster_apart(2).await;
    let (first, second) = (lab.node(1), lab.node(2));
    shared_storage(&lab).await;
    connect_bridges(first, second).await;
    let key_file = first.root().as_path().join("id_ed25519.pub");
    fs::write(&key_file, format!("{SSH_KEY}\n")).unwrap();
    let tutorial = TUTORIAL
        .replace("/root/debian.qcow2", image.path().to_str().unwrap())
        .replace("/root/.ssh/id_ed25519.pub", key_file.to_str().unwrap());
    let commands: Vec<&str> = tutorial.lines().filter_map(|line| line.strip_prefix("qm ")).collect();
    let [provisioning @ .., start, addresses, migrate] = &commands[..] else { panic!("{commands:?}") };

    for command in provisioning {
        qm_line(first, command).await;
    }
    assert!(setting(first, "100", "scsi0").await.starts_with("shared:9000/base-9000-"));
    assert_eq!(setting(first, "100", "scsi1").await, "local:100/vm-100-cloudinit.qcow2,media=cdrom");
    let log = "-set chardev.serial0.logfile=serial.log";
    done(first, &["set", "100", "--memory", "320", "--kvm", "0", "--cipassword", "a: 'b' ", "--args", log])
        .await;
    let started = Instant::now();
    qm_line(first, start).await;

    let mut agent = Agent::connect(first, "100").await;
    let source = linux::wait_for_cloud_init(&mut agent).await;
    println!("booted in {:.0?}", started.elapsed());
    assert!(source.starts_with("DataSourceNoCloud"), "{source}");
    assert_eq!(
        agent.sh("hostname -f; cat /home/admin/.ssh/authorized_keys").await,
        format!("web1.example.org\n{SSH_KEY}")
    );
    assert!(agent.sh("ip route").await.contains("default via 192.0.2.1 dev eth0"));
    let verify = r#"perl -e '$h = (getpwnam "admin")[1]; print crypt("a: \x27b\x27 ", $h) eq $h'"#;
    assert_eq!(agent.sh(verify).await, "1", "the password is wrong");
    assert_eq!(
        agent.sh("cat /sys/firmware/efi/fw_platform_size /sys/class/tpm/tpm0/tpm_version_major").await,
        "64\n2"
    );
    // The firmware has measured the boot loader into this register.
    let register = agent.sh("cat /sys/class/tpm/tpm0/pcr-sha256/4").await;
    assert!(register.len() == 64 && register.bytes().any(|digit| digit != b'0'), "{register}");
    let state = "echo 3 >/proc/sys/vm/drop_caches; md5sum /dev/sr0
        cat /proc/sys/kernel/random/boot_id /sys/class/tpm/tpm0/pcr-sha256/4";
    let before = agent.sh(state).await;
    agent.sh(ECHO_SERVER).await;
    drop(agent);
    check_address(first, addresses).await;

    let mut connection = Connection::open(first);
    connection.echo().await;
    let is_migrated = std::cell::Cell::new(false);
    let migration = async {
        println!("{}", qm_line(first, migrate).await);
        is_migrated.set(true);
    };
    let traffic = async {
        let mut pace = tokio::time::interval(std::time::Duration::from_millis(100));
        while !is_migrated.get() {
            pace.tick().await;
            connection.echo().await;
        }
    };
    tokio::join!(migration, traffic);
    connection.echo().await;
    println!("{} round trips", connection.sent);

    assert_eq!(status(second, "100").await, "running");
    check_address(second, addresses).await;
    let mut agent = Agent::connect(second, "100").await;
    assert_eq!(agent.sh(state).await, before, "the CD, the boot ID and the TPM's register");

    qm_line(second, "set 100 --ciuser operator").await;
    qm_line(second, "cloudinit update 100").await;
    // The drive reports an open tray first.
    let read = "until mount -r /dev/sr0 /mnt 2>/dev/null; do sleep 1; done; grep ^user: /mnt/user-data";
    assert_eq!(agent.sh(read).await, "user: operator");
    connection.echo().await;
}
