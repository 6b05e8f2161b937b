//! From the catalog to a running VM and container, with a mirror on loopback in place of the distributions' servers.

use cluster_tests::{Lab, cli};
use guest_tests::{
    containers::{self, has_lxc, install_template, pct},
    counted, create, has_qemu, qm_line, run, run_ok, run_refused,
};
use playground::Node;

use crate::pvesm::{serve, shell};

const TEMPLATE: &str = "debian-13-standard_latest_amd64.tar.zst";
const IMAGE: &str = "debian-13-cloud_latest_amd64.qcow2";
const INDEX: &str = "images.linuxcontainers.org/meta/1.0/index-system";
const BUILDS: &str = "images.linuxcontainers.org/images/debian/trixie/amd64/default";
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
         echo 'debian;trixie;amd64;default;20260101_05:24;/images/debian/trixie/amd64/default/20260101_05:24/' >{INDEX}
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
    assert!(pveam(node, "available").await.contains(" debian-12-standard_"));
    assert_eq!(pveam(node, "update").await, "update successful\n");
    let ubuntu = [22, 24, 26].map(|year| format!("ubuntu-{year}.04-standard_latest_amd64.tar.zst"));
    let available = [TEMPLATE, &ubuntu[0], &ubuntu[1], &ubuntu[2]]
        .map(|name| format!("system          {name}\n"))
        .concat();
    assert_eq!(pveam(node, "available -section system").await, available);
    rejected(node, "download local debian-13-standard_13.1-2_amd64.tar.zst", "FIELD_INVALID", TEMPLATE).await;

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
    qm_line(node, &format!("set 100 --virtio0 local:0,import-from=local:import/{IMAGE}")).await;
    assert!(!run(node, "pveam", &["remove", "local:100/vm-100-disk-0.raw"]).await.ok);
    pveam(node, &format!("remove {volume}")).await;
    pveam(node, &format!("remove local:import/{IMAGE}")).await;
    assert_eq!(shell(node, "find var/lib/vz/import var/lib/vz/template -type f").await, "");
    qm_line(node, "start 100").await;
    counted(node, "100", 1).await;
    containers::counted(node, "101", 1).await;
}
