//! An experiment: how often a ring over knet is formed anew when a tenth of the packets is lost and the pings are the
//! default ones, with corosync alone, both kinds, and ours alone. `integration/testing.md` has the command.

use std::{env, time::Duration};

use anyhow::Context as _;
use interop_tests::{
    Kind::{self, Corosync, Quorate},
    Node, Ring, Timers,
    Wire::Knet,
};
use quorate_proto::membership::v1::{GetStatusRequest, membership_service_client::MembershipServiceClient};

const MIXES: [(&str, [Kind; 4]); 3] = [
    ("corosync alone", [Corosync; 4]),
    ("mixed", [Quorate, Corosync, Corosync, Quorate]),
    ("Quorate alone", [Quorate; 4]),
];
/// How long each ring loses packets, unless `INTEROP_SECONDS` says otherwise.
const SECONDS: u64 = 120;

/// Rings that a node has installed since its start.
async fn installed(node: &Node) -> anyhow::Result<u64> {
    match node.kind() {
        Corosync => {
            let said =
                node.run("corosync-cmapctl", &["-m", "stats", "-g", "stats.srp.operational_entered"])?;
            let count = said.split_once(" = ").and_then(|(_, count)| count.trim().parse::<u64>().ok());
            count.with_context(|| format!("corosync-cmapctl: {said}"))
        }
        Quorate => {
            let mut client = MembershipServiceClient::new(node.channel("membershipd"));
            let status = client.get_status(GetStatusRequest {}).await?.into_inner();
            status.counters.get("operational_entered").copied().context("no count of rings")
        }
    }
}

#[tokio::test]
#[ignore = "a measurement of six minutes"]
async fn new_rings_at_ten_percent_of_loss_with_default_pings() -> anyhow::Result<()> {
    let seconds =
        env::var("INTEROP_SECONDS").map_or(Ok(SECONDS), |text| text.parse()).context("INTEROP_SECONDS")?;
    // The token is sent again as often as in the tests of loss: only the pings differ from those.
    let setup = Timers { pings: None, ..Timers::LOSSY }.over(Knet);
    for (name, kinds) in MIXES {
        let Some(mut ring) = Ring::formed(&kinds, setup).await? else { return Ok(()) };
        let mut counts = Vec::new();
        for node in ring.nodes() {
            counts.push(installed(node).await?);
        }

        ring.lose(10)?;
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        ring.lose(0)?;

        ring.agree(&[1, 2, 3, 4]).await?;
        for (node, count) in ring.nodes().iter().zip(&mut counts) {
            *count = installed(node).await? - *count;
        }
        println!("{name}: new rings at each node after {seconds} s of loss: {counts:?}");
    }
    Ok(())
}
