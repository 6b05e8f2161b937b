//! From the catalog to a running VM and container, with a mirror on loopback in place of the distributions' servers.

use std::{fs, process::Stdio, time::Duration};

use cluster_tests::{Lab, cli, networks, wait};
use guest_tests::{
    containers::{self, has_lxc, install_template, pct, sh},
    counted, create, has_qemu, qm_line, run, run_ok, run_refused,
};
use playground::Node;
use tokio::process::{Child, Command};

use crate::pvesm::{serve, shell};

const DEBIAN: [&str; 2] =
    ["debian-12-standard_latest_amd64.tar.zst", "debian-13-standard_latest_amd64.tar.zst"];
const LXC: &str = "https://images.linuxcontainers.org/images";
const TEMPLATE: &str = "devuan-5.0-standard_latest_amd64.tar.zst";
const IMAGE: &str = "debian-13-cloud_latest_amd64.qcow2";
const INDEX: &str = "images.linuxcontainers.org/meta/1.0/index-system";
const BUILDS: &str = "images.linuxcontainers.org/images/devuan/daedalus/amd64/default";
const UBUNTU: &str = "cloud-images.ubuntu.com/releases/24.04/release";
const CLOUD: &str = "cloud.debian.org/images/cloud/trixie/latest";

async fn pveam(node: &Node, line: &str) -> String {
    run_ok(node, "pveam", &line.split(' ').collect::<Vec<_>>()).await
}

async fn rejected(node: &Node, line: &str, reason: &str, cause: &str) {
    let error = run_refused(node, "pveam", &line.split(' ').collect::<Vec<_>>(), reason).await;
    assert!(error.contains(cause), "{error}");
}

/// Publishes the counting guests in the node's root directory, laid out as on the real servers.
async fn publish(node: &Node) {
    install_template(node);
    create(node, "100", &[]).await;
    let script = format!(
        "mkdir -p $(dirname {INDEX}) {BUILDS}/20260101_05:24 {CLOUD} {UBUNTU}
         echo 'devuan;daedalus;amd64;default;20260101_05:24;/images/devuan/daedalus/amd64/default/20260101_05:24/' >{INDEX}
         zcat var/lib/vz/template/cache/counter.tar.gz | xz -0 >{BUILDS}/20260101_05:24/rootfs.tar.xz
         qemu-img convert -O qcow2 var/lib/vz/images/100/vm-100-disk-0.raw {CLOUD}/debian-13-generic-amd64.qcow2
         cp {BUILDS}/*/rootfs.tar.xz {UBUNTU}/ubuntu-24.04-server-cloudimg-amd64-root.tar.xz
         (cd {UBUNTU} && sha256sum --binary *.xz >SHA256SUMS)
         rm var/lib/vz/template/cache/counter.tar.gz
         (cd {BUILDS}/* && sha256sum *.xz >SHA256SUMS); cd {CLOUD}; sha512sum *.qcow2 >SHA512SUMS"
    );
    shell(node, &script).await;
    let url = serve(node.root().as_path().to_owned()).await;
    cli::put(node, "datacenter.cfg", &format!("catalog_mirror: {url}\n")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn guests_are_created_from_verified_images_of_the_catalog() {
    if !has_qemu() || !has_lxc() {
        return;
    }
    let lab = Lab::cluster(1).await;
    let node = lab.node(1);
    publish(node).await;

    let version = run_ok(node, "pveversion", &[]).await;
    assert!(version.starts_with("pve-manager/9.") && version.contains("/quorate-"), "{version}");
    assert!(run_ok(node, "pveversion", &["-v"]).await.contains("\nquorate: "));
    assert!(run_ok(node, "pvesm", &["status", "-content", "rootdir"]).await.contains("\nlocal "));
    let ubuntu = [22, 24, 26].map(|year| format!("ubuntu-{year}.04-standard_latest_amd64.tar.zst"));
    let row = |name: &str| format!("system          {name}\n");
    let available = [DEBIAN[0], DEBIAN[1], TEMPLATE, &ubuntu[0], &ubuntu[1], &ubuntu[2]].map(row).concat();

    // By default, only the distributions' own servers are used.
    assert_eq!(pveam(node, "update").await, "update successful\n");
    assert_eq!(pveam(node, "available").await, available.replace(&row(TEMPLATE), ""));
    rejected(node, &format!("download local {TEMPLATE}"), "FIELD_INVALID", LXC).await;
    rejected(node, &format!("download local {}", DEBIAN[1]), "TRANSFER_FAILED", "deb.debian.org").await;
    rejected(node, "download local debian-13-standard_13.1-2_amd64.tar.zst", "FIELD_INVALID", DEBIAN[1])
        .await;

    run_ok(node, "pvesh", &["set", "/cluster/options", "--template_servers", LXC]).await;
    assert!(pveam(node, "available").await.contains(" alpine-3.22-default_"));
    assert_eq!(pveam(node, "update").await, "update successful\n");
    assert_eq!(pveam(node, "available -section system").await, available);

    // The server has replaced its build since the update.
    shell(node, &format!("mv {BUILDS}/* {BUILDS}/20260102_05:24; sed -i s/20260101/20260102/g {INDEX}"))
        .await;
    let (download, volume) = (format!("download local {TEMPLATE}"), format!("local:vztmpl/{TEMPLATE}"));
    assert!(pveam(node, &download).await.contains("published sha256 checksum"));
    assert!(pveam(node, &download).await.starts_with("kept "));
    assert!(pveam(node, "list local").await.contains(&format!("\n{volume} ")));
    assert!(pveam(node, &format!("download local {IMAGE}")).await.contains("published sha512 checksum"));

    // A failed download leaves the stored file alone, and a failed update the list.
    for (damage, name, reason, cause) in [
        (format!("cd {BUILDS}/*; echo | xz >rootfs.tar.xz"), TEMPLATE, "CHECKSUM_MISMATCH", "sha256"),
        (format!("truncate -s 20 {BUILDS}/*/*.xz"), TEMPLATE, "TRANSFER_FAILED", "xz cannot decompress"),
        (format!("echo '<html>' >{INDEX}"), TEMPLATE, "TRANSFER_FAILED", "lists no template"),
        (format!("truncate -s 2M {INDEX}"), TEMPLATE, "TRANSFER_FAILED", "larger than 1 MiB"),
        (format!("truncate -s +512 {CLOUD}/*.qcow2"), IMAGE, "CHECKSUM_MISMATCH", "sha512"),
        (format!(": >{CLOUD}/SHA512SUMS"), IMAGE, "TRANSFER_FAILED", "no SHA-256 or SHA-512 checksum"),
        (format!("rm {CLOUD}/SHA512SUMS"), IMAGE, "TRANSFER_FAILED", "404"),
    ] {
        shell(node, &damage).await;
        rejected(node, &format!("download local {name} --overwrite"), reason, cause).await;
    }
    rejected(node, "update", "TRANSFER_FAILED", "check catalog_mirror").await;
    assert_eq!(pveam(node, "available").await, available);
    // A distribution's own template does not depend on that list.
    assert!(
        pveam(node, &format!("download local {}", ubuntu[1])).await.contains("published sha256 checksum")
    );
    pveam(node, &format!("remove local:vztmpl/{}", ubuntu[1])).await;

    pct(node, &["create", "101", &volume, "--rootfs", "local:0.016", "--start"]).await;
    qm_line(node, "set 100 --delete virtio0").await;
    qm_line(node, &format!("set 100 --virtio0 local:0,import-from=local:import/{IMAGE}")).await;
    assert!(!run(node, "pveam", &["remove", "local:100/vm-100-disk-0.raw"]).await.ok);
    pveam(node, &format!("remove {volume}")).await;
    pveam(node, &format!("remove local:import/{IMAGE}")).await;
    assert_eq!(shell(node, "find var/lib/vz/import var/lib/vz/template -type f").await, "");
    qm_line(node, "start 100").await;
    counted(node, "100", 1).await;
    containers::counted(node, "101", 1).await;
}

fn spawn(node: &Node, program: &str, line: &str) -> Child {
    let mut command = Command::from(node.command(program));
    command.args(line.split(' ')).stdout(Stdio::null()).stderr(Stdio::null());
    command.kill_on_drop(true).spawn().expect("it is installed")
}

/// The names of the processes that build from this mirror.
fn builders(mirror: &str) -> String {
    let processes = fs::read_dir("/proc").expect("it is mounted").flatten().map(|entry| entry.path());
    let found = processes
        .filter(|path| fs::read_to_string(path.join("environ")).is_ok_and(|all| all.contains(mirror)));
    found.filter_map(|path| fs::read_to_string(path.join("comm")).ok()).collect()
}

async fn succeeds(node: &Node, script: &str) {
    wait::until(script, async || {
        let said = run(node, "sh", &["-c", script]).await;
        if said.ok { Ok(()) } else { Err(format!("{said:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "copies Debian's packages from the host's apt sources, and builds for minutes"]
async fn long_debian_is_built_from_verified_packages_and_boots() {
    if !has_lxc() || !networks::possible() {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let files = directory.path().to_str().unwrap();
    for suite in ["bookworm", "trixie"] {
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/linux/mirror");
        let copied = Command::new(script).args([suite, files]).output().await.unwrap();
        if copied.status.code() == Some(77) {
            test_support::skip::not_tested(String::from_utf8_lossy(&copied.stderr));
            return;
        }
        assert!(copied.status.success(), "{copied:?}");
    }
    let lab = Lab::cluster_apart(1).await;
    let node = lab.node(1);
    let script = format!(
        "ip link add vmbr0 type bridge; ip address add 10.0.0.1/24 dev vmbr0; ip link set vmbr0 up
         ssh-keygen -q -t ed25519 -N '' -f {files}/key"
    );
    shell(node, &script).await;
    let _server = spawn(node, "python3", &format!("-m http.server 8099 -b 127.0.0.1 -d {files}"));
    let secret = format!("secret-{}-of-the-mirror", std::process::id());
    let mirror = format!("http://me:{secret}@127.0.0.1:8099");
    cli::put(node, "datacenter.cfg", &format!("catalog_mirror: {mirror}\n")).await;
    succeeds(node, &format!("curl -sf --noproxy 127.0.0.1 {mirror}")).await;

    let download = format!("download local {}", DEBIAN[1]);
    for (file, damage, cause) in [
        ("debian-security/dists/trixie-security/InRelease", "s/^Label: D/Label: d/", "not signed"),
        ("debian/pool/main/b/base-files/*_13*", "1s/arch/ARCH/", "Hash Sum mismatch"),
    ] {
        let file = shell(node, &format!("ls {files}/deb.debian.org/{file}")).await;
        shell(node, &format!("sed -i.good '{damage}' {file}")).await;
        rejected(node, &download, "TRANSFER_FAILED", cause).await;
        fs::rename(format!("{file}.good"), file).unwrap();
    }
    for is_crash in [false, true] {
        let mut caller = spawn(node, "pveam", &download);
        let installs = async || builders(&mirror).contains("dpkg-deb\n").then_some(()).ok_or("no dpkg-deb");
        wait::within("the build unpacks", Duration::from_secs(300), installs).await;
        if is_crash {
            node.kill(Some("guestd")).await.unwrap();
        }
        caller.kill().await.unwrap();
        let ended = async || builders(&mirror).is_empty().then_some(()).ok_or_else(|| builders(&mirror));
        wait::within("the build ends", Duration::from_secs(10), ended).await;
        succeeds(node, "pveam list local && ! find $QUORATE_ROOT/var/lib/vz/template -type f | grep .").await;
        shell(node, "! grep '^template ' /proc/mounts").await;
    }

    for (name, version) in DEBIAN.into_iter().zip([12, 13]) {
        let download = format!("download local {name}");
        let (one, other) = tokio::join!(pveam(node, &download), pveam(node, &download));
        let both = one + &other;
        assert!(both.contains("signed checksums") && both.contains("kept "), "{both}");
        let file = format!("var/lib/vz/template/cache/{name}");
        let identity =
            format!("tar -xOf {file} ./etc/machine-id ./etc/resolv.conf; ! tar -tf {file} | grep ssh_host_");
        assert_eq!(shell(node, &identity).await, "");
        shell(node, &format!("! zstd -dc {file} | grep -r {secret} - var/lib/quorate/tasks")).await;

        let vmid = format!("1{version}");
        let create = format!(
            "create {vmid} local:vztmpl/{name} --rootfs local:1 --unprivileged 1 --features nesting=1 --start \
             --net0 name=eth0,bridge=vmbr0,ip=10.0.0.{version}/24 --ssh-public-keys {files}/key.pub"
        );
        pct(node, &create.split(' ').collect::<Vec<_>>()).await;
        let ssh =
            format!("ssh -F none -i {files}/key -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null");
        succeeds(
            node,
            &format!("{ssh} -o BatchMode=yes root@10.0.0.{version} grep ^{version} /etc/debian_version"),
        )
        .await;
        let state = sh(node, &vmid, "systemctl is-system-running --wait || systemctl --failed --plain").await;
        assert_eq!(state.trim(), "running");
        pct(node, &["shutdown", &vmid]).await;
    }
}
