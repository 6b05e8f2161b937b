//! A real Linux guest on three nodes: boot, cloud-init, the guest agent, live migration, shutdown.

use std::{fs, os::unix::fs::symlink, path::PathBuf, time::Instant};

use cluster_tests::{Lab, cli, wait};
use guest_tests::{
    agent::Agent,
    done,
    linux::{self, Image},
    qm, qm_line, run, status,
};
use serde_json::json;

const STORAGES: &str = "\
dir: local
\tpath /var/lib/vz
\tcontent images,backup

dir: shared
\tpath /mnt/shared
\tcontent images,snippets
\tshared 1
";

const USER_DATA: &str = "\
#cloud-config
hostname: web1
write_files:
  - path: /etc/seeded
    content: from the seed
runcmd:
  - mkfs.ext4 -q /dev/vdb
  - mount /dev/vdb /mnt
";

/// Random data in memory (`/run`), on the shared disk (`/root`) and on the local disk (`/mnt`).
const DATA: &str = "/run/data /root/data /mnt/data";

/// Appends consecutive numbers to a file on each disk, and flushes them, until `/run/stop` exists.
const WRITER: &str = "(
    count=0
    until [ -e /run/stop ]; do
        count=$((count + 1))
        echo $count >>/root/log
        echo $count >>/mnt/log
        sync /root/log /mnt/log
        sleep 0.2
    done
    echo $count >/run/written
) </dev/null >/dev/kmsg 2>&1 & echo $!";

/// Defines the storage `shared` as one directory that all nodes see, and returns that directory.
pub(crate) async fn shared_storage(lab: &Lab) -> PathBuf {
    let directory = lab.playground().dir().join("hp1/mnt/shared");
    fs::create_dir_all(&directory).expect("the node's root is writable");
    for node in &lab.all()[1..] {
        let mnt = node.root().as_path().join("mnt");
        fs::create_dir_all(&mnt).expect("the node's root is writable");
        symlink(&directory, mnt.join("shared")).expect("the node's root is writable");
    }
    cli::put(lab.node(1), "storage.cfg", STORAGES).await;
    directory
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: minutes without KVM; `cloud_image` boots the same guest in every run"]
async fn long_debian_boots_with_cloud_init_and_live_migrates_with_its_data() {
    let Some(image) = Image::get().await else { return };
    let lab = Lab::cluster(3).await;
    let (first, second, third) = (lab.node(1), lab.node(2), lab.node(3));
    let shared = shared_storage(&lab).await;
    image.instantiate(&shared, "100").await;
    fs::create_dir(shared.join("snippets")).unwrap();
    fs::write(shared.join("snippets/user.yaml"), USER_DATA).unwrap();

    // The VM has no NIC, and so no route out of this machine.
    let create = "create 100 --name web1 --memory 256 --kvm 0 --agent 1 --ostype l26 --scsihw virtio-scsi-pci \
        --virtio0 shared:100/vm-100-disk-0.qcow2,backup=0 --virtio1 local:0.03,iothread=1,serial=data \
        --ide2 shared:cloudinit --citype configdrive2 --cicustom user=shared:snippets/user.yaml \
        --boot order=virtio0 --balloon 240 --shares 0 --args";
    done(first, &create.split_whitespace().chain([linux::ARGS]).collect::<Vec<_>>()).await;
    let started = Instant::now();
    done(first, &["start", "100"]).await;

    let mut agent = Agent::connect(first, "100").await;
    let source = linux::wait_for_cloud_init(&mut agent).await;
    println!("booted in {:.0?}", started.elapsed());
    assert!(source.starts_with("DataSourceConfigDrive"), "{source}");
    assert_eq!(agent.call("guest-get-osinfo", json!({})).await["id"], "debian");
    assert_eq!(agent.call("guest-get-host-name", json!({})).await["host-name"], "web1");
    assert_eq!(agent.sh("cat /etc/seeded").await, "from the seed");
    assert_eq!(agent.sh("findmnt -no SOURCE /; findmnt -no SOURCE /mnt").await, "/dev/vda1\n/dev/vdb");

    assert_eq!(agent.sh("cat /sys/block/vdb/serial").await, "data");
    assert!(agent.sh("readlink /sys/block/vda").await.contains("/0000:00:0a.0/"));

    let identity = "cat /proc/sys/kernel/random/boot_id";
    let boot_id = agent.sh(identity).await;
    let fill = format!("for file in {DATA}; do head -c 4M /dev/urandom >$file; done; md5sum {DATA}");
    let checksums = agent.sh(&fill).await;
    let writer = agent.sh(WRITER).await;

    for (source, target) in [(first, second), (second, third)] {
        let migrate = ["migrate", "100", target.name(), "--online", "--with-local-disks"];
        println!("{}", done(source, &migrate).await);
        assert_eq!(status(target, "100").await, "running");
        assert!(!done(source, &["list"]).await.contains("web1"));

        agent = Agent::connect(target, "100").await;
        assert_eq!(agent.sh(identity).await, boot_id, "the guest rebooted");
        let reread = format!("sync; echo 3 >/proc/sys/vm/drop_caches; md5sum {DATA}");
        assert_eq!(agent.sh(&reread).await, checksums, "on {}", target.name());
    }

    // The writer ran through both migrations, and each disk has every number that it wrote.
    agent
        .sh(&format!("kill -0 {writer}; touch /run/stop; while [ -d /proc/{writer} ]; do sleep 0.2; done"))
        .await;
    let written: u32 =
        agent.sh("sync; echo 3 >/proc/sys/vm/drop_caches; cat /run/written").await.parse().unwrap();
    assert!(written > 1);
    let numbers: Vec<String> = (1..=written).map(|number| number.to_string()).collect();
    for log in ["/root/log", "/mnt/log"] {
        assert_eq!(agent.sh(&format!("cat {log}")).await, numbers.join("\n"), "{log}");
    }

    // Hot plug. The NIC has neither a carrier nor a route out of this machine.
    qm_line(third, "set 100 --virtio2 local:0.001,serial=hot --net0 virtio,link_down=1").await;
    agent.sh("until [ -e /sys/block/vdc/serial ] && [ -e /sys/bus/pci/devices/0000:00:12.0/virtio*/net ]; do sleep 1; done").await;
    assert_eq!(agent.sh("cat /sys/block/vdc/serial").await, "hot");
    qm_line(third, "set 100 --delete virtio2,net0").await;
    wait::until("the guest has released both", async || match qm_line(third, "pending 100").await {
        lines if lines.contains("\ndel ") => Err(lines),
        _ => Ok(()),
    })
    .await;
    assert_eq!(agent.sh("ls /sys/block | grep vd").await, "vda\nvdb");

    // Without acpid, only the agent can shut the guest down.
    agent.sh("systemctl stop acpid").await;
    // The agent runs shutdown(8), which needs D-Bus, and the image has none.
    let script = r"printf '#!/bin/sh\nexec systemctl --no-block poweroff\n' >/sbin/shutdown";
    agent.sh(&format!("rm /sbin/shutdown; {script}; chmod +x /sbin/shutdown")).await;
    drop(agent);

    // On a busy host the emulated agent may miss guestd's short deadline.
    let guest = async |line: &str| -> serde_json::Value {
        let words: Vec<&str> = line.split(' ').collect();
        let out = wait::until(line, async || match qm(third, &words).await {
            said if said.ok => Ok(said.out),
            said => Err(said.err),
        });
        serde_json::from_str(&out.await).expect("JSON")
    };
    assert_eq!(guest("guest cmd 100 get-host-name").await["host-name"], "web1");
    let ran = guest("--timeout 5m guest exec 100 -- cat /etc/seeded").await;
    assert_eq!((&ran["exitcode"], &ran["out-data"]), (&json!(0), &json!("from the seed")));
    wait::until("the balloon has inflated", async || {
        match qm_line(third, "monitor 100 info balloon").await {
            info if info.contains("actual=240") => Ok(()),
            info => Err(info),
        }
    })
    .await;

    let said = run(third, "vzdump", &["100", "--storage", "local"]).await;
    assert!(said.ok && format!("{}{}", said.out, said.err).contains("froze the file systems"), "{said:?}");
    assert_eq!(guest("agent 100 fsfreeze-status").await, "thawed");

    done(third, &["shutdown", "100", "--timeout", "10m"]).await;
    assert_eq!(status(third, "100").await, "stopped");
}
