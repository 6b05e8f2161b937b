//! `qm disk restore`, from a repository and from an archive.

use cluster_tests::Lab;
use guest_tests::{create, done, qm_line, refused, run, setting};

use super::fixture::{MIB, Model, Vault, content, has_tools, image, newest, ok};

#[tokio::test(flavor = "multi_thread")]
async fn one_disk_is_restored_beside_the_present_ones_and_overwrites_nothing() {
    if !has_tools() {
        return;
    }
    let lab = Lab::cluster(1).await;
    let node = lab.node(1);
    let _vault = Vault::in_directory(node).await;
    create(node, "100", &[]).await;
    let mut model = Model::attach(node, "qcow2").await;
    ok(node, "vzdump 100 --storage vault").await;
    let (stored, first) = (newest(node).await, model.0.clone());
    model.write_offline(node, (MIB, MIB), 1).await;
    ok(node, "vzdump 100 --storage local").await;
    let listed = ok(node, "pvesm list local --content backup").await;
    let archive = listed.split_whitespace().find(|word| word.starts_with("local:")).unwrap();
    let second = model.0.clone();

    done(node, &["start", "100"]).await;
    model.write(node, (2 * MIB, MIB), 2).await;
    let restore = |backup, disk, target| ["disk", "restore", "100", backup, disk, "--target-disk", target];
    refused(node, &restore(stored.as_str(), "scsi0", "scsi0"), "FIELD_INVALID").await;
    assert!(refused(node, &restore(archive, "scsi7", "scsi1"), "FIELD_INVALID").await.contains("scsi0"));
    qm_line(node, &format!("disk restore 100 {stored} scsi0")).await;
    let route = "pvesh create /nodes/hp1/qemu/100/restore_disk";
    ok(node, &format!("{route} --archive {archive} --disk scsi0 --target-disk scsi1")).await;
    done(node, &["stop", "100"]).await;
    for (key, expected) in [("unused0", &first), ("scsi1", &second), ("scsi0", &model.0)] {
        assert!(content(&image(node, "100", key).await).await == *expected, "{key}");
    }

    // A damaged archive leaves no volume behind.
    qm_line(node, "create 101").await;
    let path = ok(node, &format!("pvesm path {archive}")).await;
    let bytes = std::fs::read(path.trim()).unwrap();
    std::fs::write(path.trim(), &bytes[..bytes.len() - 8]).unwrap();
    let said = run(node, "qm", &["disk", "restore", "101", archive, "scsi0"]).await;
    assert!(!said.ok && setting(node, "101", "unused0").await.is_empty(), "{said:?}");
    assert!(!ok(node, "pvesm list local --vmid 101").await.contains("vm-101"));
    qm_line(node, &format!("disk restore 101 {stored} scsi0 --storage local --target-disk virtio3")).await;
    assert!(content(&image(node, "101", "virtio3").await).await == first);
}
