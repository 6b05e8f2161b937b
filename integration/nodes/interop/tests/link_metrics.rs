//! What a node tells a monitoring, and its log, of the network that its ring runs on.

use std::{fs, time::Duration};

use interop_tests::{
    Kind::{Corosync, Quorate},
    Node, PATIENCE, Ring, Timers,
    Wire::{Knet, KnetPlain, KnetTwoLinks, Udp, Udpu},
    until,
};

/// With a tenth lost each way 19 % of them stay without an answer, give or take 2.3.
const PINGS: f64 = 300.0;
/// Ten times what they take.
const PINGS_TAKE: Duration = Duration::from_secs(300);

/// Figures of one link to node 2, at one moment.
async fn figures<const N: usize>(node: &Node, link: u8, names: [&str; N]) -> Result<[f64; N], String> {
    let page = node.metrics().await.map_err(|error| error.to_string())?;
    let labels = format!("peer=\"2\",link=\"{link}\"}}");
    let mut values = [0.0; N];
    for (value, name) in values.iter_mut().zip(names) {
        let name = format!("membership_link_{name}{{");
        let found = page.iter().find(|(sample, _)| sample.starts_with(&name) && sample.ends_with(&labels));
        *value = *found.ok_or(format!("no {name}{labels}"))?.1;
    }
    Ok(values)
}

#[tokio::test]
async fn the_metrics_of_a_link_show_its_mtu_its_loss_and_its_round_trips() -> anyhow::Result<()> {
    let Some(mut ring) = Ring::new(&[Quorate, Corosync], Timers::LOSSY.over(KnetTwoLinks))? else {
        return Ok(());
    };
    for id in [1, 2] {
        assert_eq!(ring[id].run("ip", &["link", "set", "eth1", "mtu", "1400"])?, "");
        ring[id].start().await?;
    }
    ring.agree(&[1, 2]).await?;
    let ours = &ring[1];
    for (link, mtu) in [(0, 1500.0), (1, 1400.0)] {
        until("the MTU, less a block of the cipher at most", PATIENCE, || async {
            let [found] = figures(ours, link, ["mtu_bytes"]).await?;
            if (mtu - 16.0..=mtu).contains(&found) { Ok(()) } else { Err(format!("{found} on link {link}")) }
        })
        .await?;
    }
    let counts = ["pings", "pongs", "rx_packets_total"];
    let before = figures(ours, 0, counts).await.map_err(anyhow::Error::msg)?;

    ring.lose(10)?;

    let [pings, pongs, received] = until("enough pings", PINGS_TAKE, || async {
        let now = figures(ours, 0, counts).await?;
        let since = [0, 1, 2].map(|at| now[at] - before[at]);
        if since[0] >= PINGS { Ok(since) } else { Err(format!("{since:?}")) }
    })
    .await?;
    assert!((0.07..0.32).contains(&(1.0 - pongs / pings)), "{pongs} of {pings}");
    assert!(received > pongs, "{received}");
    let times =
        ["round_trip_seconds_sum", "round_trip_seconds_count", "latency_max_seconds", "jitter_seconds"];
    let [sum, count, longest, jitter] = figures(ours, 0, times).await.map_err(anyhow::Error::msg)?;
    assert!(count >= pongs, "{count} times of {pongs} answers");
    for usual in [sum / count, jitter] {
        assert!(
            0.0 < usual && usual < longest && longest < sum,
            "{usual} s, {longest} s at most, {sum} s in all"
        );
    }
    Ok(())
}

#[tokio::test]
async fn our_nodes_use_aead_with_each_other_and_knets_format_with_corosync() -> anyhow::Result<()> {
    let Some(ring) = Ring::formed(&[Quorate, Quorate, Corosync], Timers::SHORT.over(Knet)).await? else {
        return Ok(());
    };
    until("the formats of both links", PATIENCE, || async {
        let page = ring[1].metrics().await.map_err(|error| error.to_string())?;
        let values = |name: &str| -> Vec<f64> {
            page.iter().filter(|(sample, _)| sample.contains(name)).map(|(_, value)| *value).collect()
        };
        let found = ["link_connected{", "link_aead{", "not_authentic", "replayed", "legacy_format"]
            .map(values)
            .concat();
        if found == [1.0, 1.0, 1.0, 0.0, 0.0, 0.0, 0.0] { Ok(()) } else { Err(format!("{found:?}")) }
    })
    .await
}

#[tokio::test]
async fn a_ring_in_clear_is_warned_of_and_no_other() -> anyhow::Result<()> {
    for wire in [Udpu, Udp, KnetPlain, Knet] {
        let Some(ring) = Ring::formed(&[Quorate], Timers::SHORT.over(wire)).await? else { return Ok(()) };

        let log = fs::read_to_string(ring[1].log("membershipd"))?;

        let warns =
            |line: &str| line.contains("WARN") && line.contains("neither authenticated nor encrypted");
        assert_eq!(log.lines().any(warns), wire != Knet, "{wire:?}: {log}");
    }
    Ok(())
}
