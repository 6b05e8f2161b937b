//! OVAs and OVF descriptors, with a real node, tar, qemu-img and QEMU.

use std::{
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::Command,
};

use cluster_tests::{Lab, cli};
use guest_tests::{counted, create, done, has_qemu, qm, qm_line, refused, run_ok, run_refused, setting};
use playground::{Node, counter::MACHINE};
use serde_json::{Value, json};

/// The files that other programs wrote.
const SAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../services/lib/foreign/tests/data/ovf");

/// A node whose storage `local` takes imports, and a directory with the samples.
async fn node_with_samples() -> (Lab, PathBuf) {
    let lab = Lab::nodes(1).await;
    cli::put(lab.node(1), "storage.cfg", "dir: local\n\tpath /var/lib/vz\n\tcontent images,import\n").await;
    let directory = lab.node(1).root().as_path().join("samples");
    shell(lab.node(1).root().as_path(), &format!("cp -r '{SAMPLES}' samples"));
    (lab, directory)
}

fn shell(directory: &Path, script: &str) {
    let output = Command::new("sh").args(["-ec", script]).current_dir(directory).output().expect("sh runs");
    assert!(output.status.success(), "{script}: {output:?}");
}

fn file(directory: &Path, name: &str) -> String {
    directory.join(name).display().to_string()
}

async fn assert_same_disk(node: &Node, vmid: &str, key: &str, image: &Path) {
    let line = setting(node, vmid, key).await;
    let volume = line.split([':', ',']).nth(1).expect("a volume");
    shell(
        node.root().as_path(),
        &format!("qemu-img compare -q var/lib/vz/images/{volume} '{}'", image.display()),
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_appliance_is_uploaded_and_imported_and_boots() {
    if !has_qemu() {
        return;
    }
    let (lab, samples) = node_with_samples().await;
    let node = lab.node(1);

    // The export of VirtualBox, unchanged: beside its descriptor, and in an archive.
    shell(&samples, "tar --format=ustar -cf ubuntu.ova ubuntu.2.0.ovf ubuntu.2.0-disk1.vmdk ubuntu.2.0.mf");
    let said = qm(node, &["importovf", "200", &file(&samples, "ubuntu.2.0.ovf"), "local", "--dryrun"]).await;
    assert!(said.out.contains("memory: 512\n") && said.out.contains("net0: e1000,link_down=1\n"), "{said:?}");
    assert!(said.err.contains("'sound' is not imported") && said.err.contains("has no bridge"), "{said:?}");
    run_ok(node, "pvesm", &["upload", "local", &file(&samples, "ubuntu.ova")]).await;
    qm_line(node, "import 200 local:import/ubuntu.ova --storage local --format qcow2 --bridge NAT=vmbr7")
        .await;
    assert_eq!(setting(node, "200", "sata0").await, "local:200/vm-200-disk-0.qcow2,size=8G");
    assert!(setting(node, "200", "net0").await.ends_with(",bridge=vmbr7"));

    // A guest that counts, in a compressed disk whose name needs escaping.
    create(node, "100", &[]).await;
    let original = node.root().as_path().join("var/lib/vz/images/100/vm-100-disk-0.raw");
    let script = format!(
        "qemu-img convert -f raw -O vmdk -o subformat=streamOptimized '{}' 'a, b.vmdk'
         sed 's/input.vmdk/a,%20b.vmdk/' v0.9.ovf >erp.ovf
         sha256sum --tag erp.ovf 'a, b.vmdk' >erp.mf
         tar --format=pax -cf erp.ova erp.ovf erp.mf 'a, b.vmdk'",
        original.display()
    );
    shell(&samples, &script);
    for (vmid, name) in [("201", "erp.ova"), ("202", "erp.ovf")] {
        qm_line(node, &format!("importovf {vmid} {} local", file(&samples, name))).await;
        assert_eq!(setting(node, vmid, "memory").await, "8192");
        assert_same_disk(node, vmid, "sata0", &original).await;
    }
    let small = MACHINE.as_chunks::<2>().0.iter().filter(|[key, _]| *key != "--virtio0").flatten().copied();
    done(node, &["set", "201"].into_iter().chain(small).collect::<Vec<_>>()).await;
    qm_line(node, "start 201").await;
    counted(node, "201", 2).await;
    qm_line(node, "stop 201").await;

    // The calls of Proxmox VE's import wizard.
    run_ok(node, "pvesm", &["upload", "local", &file(&samples, "erp.ova")]).await;
    let path = format!("/nodes/{}/storage/local/import-metadata", node.name());
    let found =
        run_ok(node, "pvesh", &["get", &path, "--volume", "import/erp.ova", "--output-format", "json"]).await;
    let found: Value = serde_json::from_str(&found).expect("JSON");
    let source = "local:import/erp.ova/a%2C%20b.vmdk";
    assert_eq!(found["disks"], json!({ "sata0": { "volid": source, "size": 1 << 30 } }));
    assert_eq!(
        (&found["net"], &found["create-args"]["memory"]),
        (&json!({ "net0": { "model": "pcnet" } }), &json!("8192"))
    );
    let (path, disk) = (format!("/nodes/{}/qemu", node.name()), format!("local:0,import-from={source}"));
    run_ok(node, "pvesh", &["create", &path, "--vmid", "203", "--scsi0", &disk]).await;
    assert_same_disk(node, "203", "scsi0", &original).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bad_package_is_rejected_and_leaves_nothing_behind() {
    if !has_qemu() {
        return;
    }
    let (lab, samples) = node_with_samples().await;
    let node = lab.node(1);
    fs::write(samples.join("private.txt"), [7; 4096]).expect("written");
    symlink("private.txt", samples.join("link.raw")).expect("a link");
    shell(
        &samples,
        r#"pack() { sed "s|input.vmdk|$2|" vmware.ovf >$1.ovf; name=$1; shift; tar -cf $name.ova $name.ovf "$@"; }
        qemu-img create -q -f vmdk -o subformat=monolithicFlat text.vmdk 1M
        qemu-img create -q -f qcow2 -b "$PWD/private.txt" -F raw backed.qcow2
        qemu-img create -q -f raw disk.raw 1M
        pack text text.vmdk text-flat.vmdk
        pack backed backed.qcow2
        pack link link.raw
        pack private private.txt
        pack path "$PWD/disk.raw" 2>/dev/null
        cp link.ova inner.img && pack nested inner.img
        pack damaged disk.raw
        head -c 100000 damaged.ova >cut.ova
        sha1sum --tag damaged.ovf disk.raw >damaged.mf
        printf x | dd of=disk.raw bs=1 seek=1048575 conv=notrunc status=none
        pack damaged disk.raw damaged.mf
        echo >>ubuntu.2.0.ovf"#,
    );
    for (name, reason, cause) in [
        ("text.ova", "IMAGE_UNSAFE", "vmdk descriptor"),
        ("text.ovf", "IMAGE_UNSAFE", "vmdk descriptor"),
        ("backed.ova", "IMAGE_UNSAFE", "a backing file"),
        ("link.ova", "DESCRIPTOR_INVALID", "is a link"),
        ("link.ovf", "DESCRIPTOR_INVALID", "is a link"),
        ("private.ovf", "DESCRIPTOR_INVALID", "extension of a disk image"),
        ("path.ovf", "DESCRIPTOR_INVALID", "not the plain name"),
        ("nested.ova", "VOLUME_FAILED", "tar or OVA"),
        ("cut.ova", "DESCRIPTOR_INVALID", "is incomplete"),
        ("damaged.ova", "DESCRIPTOR_INVALID", "'disk.raw' does not have the manifest's sha1"),
        ("damaged.ovf", "DESCRIPTOR_INVALID", "'disk.raw' does not have the manifest's sha1"),
        ("ubuntu.2.0.ovf", "DESCRIPTOR_INVALID", "'ubuntu.2.0.ovf' does not have the manifest's sha256"),
        ("vmware.ovf", "DESCRIPTOR_INVALID", "'input.vmdk' is missing"),
    ] {
        let said = qm(node, &["importovf", "200", &file(&samples, name), "local"]).await;
        assert!(
            !said.ok && said.err.contains(&format!("error[{reason}]")) && said.err.contains(cause),
            "{said:?}"
        );
    }
    let other = format!("local:0,import-from={}/private.txt", file(&samples, "backed.ovf"));
    refused(node, &["create", "200", "--sata0", &other], "DESCRIPTOR_INVALID").await;
    let descriptor = format!("local:0,import-from={}", file(&samples, "vmware.ovf"));
    let said = qm(node, &["create", "200", "--sata0", &descriptor]).await;
    assert!(!said.ok && said.err.contains("is not a disk image"), "{said:?}");
    for (name, reason) in [("text.ova", "IMAGE_UNSAFE"), ("cut.ova", "DESCRIPTOR_INVALID")] {
        let error = run_refused(node, "pvesm", &["upload", "local", &file(&samples, name)], reason).await;
        assert!(error.contains(&format!("local:import/{name}")), "{error}");
    }
    refused(node, &["status", "200"], "GUEST_UNKNOWN").await;
    shell(node.root().as_path(), r#"test -z "$(find var/lib/vz/images var/lib/vz/import -type f)""#);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_option_for_the_cpus_replaces_the_whole_topology() {
    let (lab, samples) = node_with_samples().await;
    shell(&samples, "sed 's/VirtualQuantity>2</VirtualQuantity>6</' vmware.ovf >six.ovf; touch input.vmdk");
    for (options, expected) in [
        ("--memory 64", "cores: 2, sockets: 3"),
        ("--cores 4", "cores: 4"),
        ("--sockets 4", "sockets: 4"),
        ("--smp 4", "smp: 4"),
        ("--cores 4 --sockets 2", "cores: 4, sockets: 2"),
    ] {
        let descriptor = file(&samples, "six.ovf");
        let words = ["importovf", "200", &descriptor, "local", "--dryrun"];
        let config = done(lab.node(1), &Vec::from_iter(words.into_iter().chain(options.split(' ')))).await;
        let is_topology =
            |line: &&str| ["cores:", "sockets:", "smp:"].iter().any(|key| line.starts_with(key));
        assert_eq!(Vec::from_iter(config.lines().filter(is_topology)).join(", "), expected, "{options}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disk_gets_the_capacity_in_its_descriptor_and_is_never_cut() {
    if !has_qemu() {
        return;
    }
    let (lab, samples) = node_with_samples().await;
    let node = lab.node(1);
    fs::write(samples.join("disk.raw"), vec![7; 2 << 20]).expect("written");
    for (vmid, capacity, format, size) in
        [("200", 8 << 20, "raw", "8M"), ("201", (8 << 20) - 1, "qcow2", "8M"), ("202", 1 << 20, "raw", "2M")]
    {
        shell(
            &samples,
            &format!("sed 's/input.vmdk/disk.raw/; s/1073741824/{capacity}/' v0.9.ovf >sized.ovf"),
        );
        qm_line(node, &format!("importovf {vmid} {} local --format {format}", file(&samples, "sized.ovf")))
            .await;
        let expected = format!("local:{vmid}/vm-{vmid}-disk-0.{format},size={size}");
        assert_eq!(setting(node, vmid, "sata0").await, expected);
        // The comparison requires zeroes beyond the end of the smaller image.
        assert_same_disk(node, vmid, "sata0", &samples.join("disk.raw")).await;
    }
}
