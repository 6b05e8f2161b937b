//! A cluster of corosync's is moved over one node at a time, as `docs/guide/from-proxmox.md` tells.

use std::{fs, thread};

use interop_tests::{
    Kind::{Corosync, Quorate},
    Node, PATIENCE, Ring, Timers,
    Wire::Knet,
    until,
};
use serde_json::Value;

/// Waits until `pvecm` says this, as an answer or as a refusal.
async fn says(node: &Node, arguments: &[&str], wanted: Result<&str, &str>) -> anyhow::Result<()> {
    until(&format!("pvecm {arguments:?} on node {} says {wanted:?}", node.id()), PATIENCE, || async {
        match (node.pvecm(arguments).map_err(|error| error.to_string()), wanted) {
            (Ok(said), Ok(wanted)) | (Err(said), Err(wanted)) if said.contains(wanted) => Ok(()),
            (said, _) => Err(format!("{said:?}")),
        }
    })
    .await
}

fn refusal(node: &Node, arguments: &[&str]) -> String {
    node.pvecm(arguments).expect_err("it is refused").to_string()
}

/// Waits until `pvecm doctor` finds nothing but how busy the machine of the test is.
async fn is_well(node: &Node) -> anyhow::Result<()> {
    let of_the_machine = ["LATENCY_HIGH", "DISK_SLOW", "DISK_FULL"];
    until("nothing is wrong", PATIENCE, || async {
        let output = node.pvecm_output(&["doctor", "-o", "json"]).map_err(|error| error.to_string())?;
        let said: Value = serde_json::from_slice(&output.stdout).map_err(|_| format!("{output:?}"))?;
        let findings = said["findings"].as_array().ok_or(said.to_string())?;
        let is_well = findings.iter().all(|found| of_the_machine.iter().any(|id| found["id"] == *id));
        if is_well { Ok(()) } else { Err(said.to_string()) }
    })
    .await
}

#[tokio::test]
async fn nodes_that_adopt_at_once_get_one_ca_and_take_no_other_afterwards() -> anyhow::Result<()> {
    for is_conf_in_the_tree in [false, true] {
        let Some(mut ring) = Ring::new(&[Quorate; 3], Timers::PATIENT.over(Knet))? else { return Ok(()) };
        for id in 1..=3 {
            ring[id].start_for_pvecm().await?;
        }
        ring.agree(&[1, 2, 3]).await?;
        let conf = ring[1].root().corosync_conf().display().to_string();
        says(&ring[1], &["cfg", "mkdir", "priv"], Ok("")).await?;
        ring[1].pvecm(&["cfg", "put", "priv/pve-root-ca.key", &conf])?;
        assert!(refusal(&ring[1], &["adopt"]).contains("error[CA_INCOMPLETE]"));
        ring[1].pvecm(&["cfg", "rm", "priv/pve-root-ca.key"])?;
        if is_conf_in_the_tree {
            says(&ring[1], &["cfg", "put", "corosync.conf", &conf], Ok("corosync.conf")).await?;
        }

        thread::scope(|scope| {
            let adopting: Vec<_> =
                ring.nodes().iter().map(|node| scope.spawn(|| node.pvecm(&["adopt"]))).collect();
            adopting.into_iter().try_for_each(|node| node.join().expect("no panic").map(drop))
        })?;

        // The doctor calls every other node, with this one's certificate.
        for node in ring.nodes() {
            says(node, &["status"], Ok("Config Version:   2")).await?;
            is_well(node).await?;
        }
        let other = ring[2].root().state_dir("gatewayd").join("node.pem").display().to_string();
        ring[1].pvecm(&["cfg", "put", "pve-root-ca.pem", &other])?;
        says(&ring[1], &["adopt"], Err("not the one this node trusts")).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_ring_of_corosync_becomes_a_cluster_that_loses_and_gains_nodes() -> anyhow::Result<()> {
    let kinds = [Corosync, Corosync, Corosync, Quorate];
    let Some(mut ring) = Ring::new(&kinds, Timers::PATIENT.over(Knet))? else { return Ok(()) };
    let (three, _) = ring.conf().split_once("  node {\n    name: node4\n").expect("it is listed");
    let (_, rest) = ring.conf().split_once("  }\n}\nquorum").expect("the list ends");
    ring.write_conf(&format!("{three}}}\nquorum{rest}"))?;
    for id in 1..=3 {
        ring[id].start().await?;
    }
    ring.agree_with_expected(&[1, 2, 3], 3).await?;
    let put = ["cfg", "put", "moved", "/etc/hosts"];

    // One of three: the ring is quorate, and the tree has too few copies for a write.
    ring[1].move_over().await?;
    ring.agree_with_expected(&[1, 2, 3], 3).await?;
    says(&ring[1], &["status"], Ok("Quorate:          Yes")).await?;
    says(&ring[1], &put, Err("error[NOT_QUORATE]")).await?;

    // Two of three.
    ring[2].move_over().await?;
    ring.agree_with_expected(&[1, 2, 3], 3).await?;
    says(&ring[1], &put, Ok("moved")).await?;
    says(&ring[2], &["cfg", "get", "moved"], Ok("node3")).await?;
    assert!(refusal(&ring[1], &["adopt"]).contains("error[NODE_RUNS_COROSYNC]"));
    assert!(refusal(&ring[1], &["token", "create"]).contains("pvecm adopt"));

    // All three: the ring goes on as it is while they adopt it.
    ring[3].move_over().await?;
    let moved = ring.agree_with_expected(&[1, 2, 3], 3).await?;
    for (id, then) in [
        (2, "remaining nodes: node1, node3"),
        (1, "remaining nodes: node3"),
        (3, "all nodes are adopted"),
        (3, "all nodes are adopted"),
    ] {
        says(&ring[id], &["adopt"], Ok(then)).await?;
    }
    for id in 1..=3 {
        says(&ring[id], &["status"], Ok("Config Version:   2")).await?;
        is_well(&ring[id]).await?;
    }
    assert_eq!(ring.agree_with_expected(&[1, 2, 3], 3).await?.ring, moved.ring);

    // It is a cluster like any other.
    for file in [ring[4].root().corosync_conf(), ring[4].root().authkey()] {
        fs::remove_file(file)?;
    }
    ring[4].start_for_pvecm().await?;
    let token = ring[3].pvecm(&["token", "create"])?;
    ring[4].pvecm(&["add", "10.77.0.3", "--token", token.trim()])?;
    ring.agree(&[1, 2, 3, 4]).await?;
    says(&ring[4], &["cfg", "get", "moved"], Ok("node3")).await?;
    ring[1].stop().await?;
    ring.agree(&[2, 3, 4]).await?;
    ring[2].pvecm(&["delnode", "node1"])?;
    ring.agree_with_expected(&[2, 3, 4], 3).await?;
    Ok(())
}
