//! What can be seen of a migration, from where, and the limits that it keeps to.

use std::{fs::OpenOptions, os::unix::fs::FileExt as _};

use cluster_tests::{Lab, wait};
use guest_tests::{counted, create, done, has_qemu, refused, status};
use playground::{Node, shell};
use test_support::host::Reservation;

const MIB: usize = 1 << 20;
/// The data of the guest whose migrations are measured. Each takes longer than the window of the reported rate.
const DATA_MIB: usize = 48;

/// A guest, off, whose only disk has so many MiB that are no holes.
async fn guest_with_data(node: &Node, vmid: &str, mib: usize) {
    create(node, vmid, &[]).await;
    let disk = node.root().as_path().join(format!("var/lib/vz/images/{vmid}/vm-{vmid}-disk-0.raw"));
    let file = OpenOptions::new().write(true).open(disk).expect("the disk was made");
    file.write_all_at(&vec![0x5a; mib * MIB], MIB as u64).expect("the disk can be written");
}

/// The numbers of this name in what `-o json` printed, one document per line.
fn numbers(out: &str, name: &str) -> Vec<f64> {
    let key = format!("\"{name}\":");
    let values = out.lines().filter_map(|line| line.split_once(&key)).map(|(_, rest)| rest);
    values.filter_map(|rest| rest.split([',', '}']).next()?.parse().ok()).collect()
}

/// Migrates the guest from the first node to the second, and swaps them. The last reported rate must be within 5% of `kib`
/// per second, and the whole migration must not be faster than that.
async fn limited(nodes: &mut [&Node; 2], kib: f64, more: &[&str]) {
    let out = done(nodes[0], &[&["migrate", "-o", "json", "100", nodes[1].name()], more].concat()).await;
    nodes.reverse();
    let rate = numbers(&out, "bytes_per_second").last().copied().unwrap_or_default() / 1024.0;
    assert!((0.95..=1.05).contains(&(rate / kib)), "{rate} KiB/s instead of {kib}: {out}");
    let seconds = numbers(&out, "duration_ms")[0] / 1000.0;
    assert!((DATA_MIB * 1024) as f64 / seconds <= 1.05 * kib, "faster than {kib} KiB/s: {out}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_limit_holds_for_all_that_is_sent_wherever_it_is_set() {
    if !has_qemu() {
        return;
    }
    let _alone = Reservation::exclusive();
    let lab = Lab::cluster(2).await;
    let first = lab.node(1);
    let mut nodes = [first, lab.node(2)];
    guest_with_data(first, "100", DATA_MIB).await;
    limited(&mut nodes, 8192.0, &["--bwlimit", "8192"]).await;

    let put = ["cfg", "put", "datacenter.cfg"];
    let said = shell::run(first, &put, "bwlimit: default=1,migration=9216\n").await;
    assert_eq!(said.code, Some(0), "{}", said.err);
    lab.settled(&lab.all()).await;
    limited(&mut nodes, 9216.0, &[]).await;

    let storages = "dir: local\n\tpath /var/lib/vz\n\tcontent images\n\tbwlimit migration=6144\n";
    let said = shell::run(first, &["cfg", "put", "storage.cfg"], storages).await;
    assert_eq!(said.code, Some(0), "{}", said.err);
    lab.settled(&lab.all()).await;
    done(nodes[0], &["start", "100"]).await;
    counted(nodes[0], "100", 5).await;
    limited(&mut nodes, 6144.0, &["--online", "--with-local-disks"]).await;
    counted(nodes[0], "100", 5).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_migration_is_followed_from_any_node_also_after_its_daemon_was_out_of_reach() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(3).await;
    let (first, second, third) = (lab.node(1), lab.node(2), lab.node(3));
    refused(third, &["migrate-watch", "100"], "MIGRATION_UNKNOWN").await;
    guest_with_data(first, "100", 24).await;

    // The copy takes 16 s, in which the watch must begin.
    let arguments = ["migrate", "100", "hp2", "--bwlimit", "1536"];
    let strike = async {
        wait::until("the disk is on its way", async || {
            let listed = done(third, &["migrations"]).await;
            if listed.contains("preparing") { Ok(()) } else { Err(listed) }
        })
        .await;
        // Whoever began it has heard of it by then, and looks for it.
        let copy = second.root().as_path().join("var/lib/vz/images/100/vm-100-disk-0.raw");
        wait::until("the copy has begun", async || {
            // The file itself is there before anybody is told.
            let bytes = copy.metadata().map_or(0, |file| std::os::unix::fs::MetadataExt::blocks(&file) * 512);
            if bytes >= 2 << 20 { Ok(()) } else { Err(format!("{bytes} bytes in {}", copy.display())) }
        })
        .await;
        let watched = tokio::spawn({
            let third = third.clone();
            async move { done(&third, &["migrate-watch", "100"]).await }
        });
        // The connection of who began it is cut; the migration does not need it.
        first.kill(Some("gatewayd")).await.expect("it ran");
        watched.await.expect("followed")
    };
    let (begun, watched) = tokio::join!(done(first, &arguments), strike);
    for said in [&begun, &watched] {
        assert!(said.contains("migration finished in"), "{said}");
    }
    // By default the data takes the cluster network, encrypted.
    assert!(begun.contains(&format!("sending data to hp2 at {}:600", second.address())), "{begun}");
    assert!(begun.contains(" (secure)"), "{begun}");
    assert!(watched.contains("MiB/s"), "{watched}");
    assert_eq!(status(second, "100").await, "stopped");
}
