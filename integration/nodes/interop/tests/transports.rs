//! One ring of both kinds on every transport: it forms from either side, carries messages of all sizes, loses nodes and
//! packets, is divided and healed.

use anyhow::{Context as _, ensure};
use interop_tests::{
    Kind::{self, Corosync, Quorate},
    Node, PATIENCE, Ring, Timers,
    Wire::{
        self, Knet, KnetActive, KnetOpenssl, KnetPlain, KnetPlainActive, KnetRoundRobin, KnetTwoLinks,
        KnetV6, Udp, UdpV6, Udpu, UdpuV6,
    },
    group::{join_all, same_sequence},
    until,
};
use quorate_proto::membership::v1::{
    Link, ListLinksRequest, membership_service_client::MembershipServiceClient,
};

const ONE_TWO: [Kind; 3] = [Quorate, Corosync, Corosync];
const TWO_ONE: [Kind; 3] = [Corosync, Quorate, Quorate];
const THREE_TWO: [Kind; 5] = [Quorate, Corosync, Quorate, Corosync, Quorate];
const MIXES: [&[Kind]; 3] = [&ONE_TWO, &TWO_ONE, &THREE_TWO];

/// Small, about a packet, about a fragment of knet, many fragments, the largest that corosync's library takes whole.
const SIZES: [(usize, u64); 5] = [(64, 200), (1390, 40), (20_000, 8), (65_536, 4), (1_000_000, 1)];

/// A message of every size from every node, in one order everywhere.
async fn exchange(ring: &Ring, ids: &[u32], group: &str) -> anyhow::Result<()> {
    let nodes: Vec<&Node> = ring.nodes().iter().filter(|node| ids.contains(&node.id())).collect();
    let mut members = join_all(&nodes, group).await?;
    for (size, count) in SIZES {
        for (seed, member) in (0..).step_by(1000).zip(&mut members) {
            member.send(size, seed, count).await?;
        }
    }
    let count: u64 = SIZES.iter().map(|(_, count)| count).sum();
    same_sequence(&mut members, usize::try_from(count)? * nodes.len()).await?;
    Ok(())
}

/// Started one after the other in this order, killed and started again, stopped, paused, divided and healed; then either
/// kind changes the expected votes.
async fn lives(kinds: &[Kind], wire: Wire, order: &[u32]) -> anyhow::Result<()> {
    let Some(mut ring) = Ring::new(kinds, Timers::SHORT.over(wire))? else { return Ok(()) };
    let mut members = Vec::new();
    for id in order {
        ring[*id].start().await?;
        members.push(*id);
        members.sort_unstable();
        let votes = ring.agree(&members).await?;
        assert_eq!(votes.ring.0, members[0], "the member with the lowest id is the representative");
    }
    exchange(&ring, &members, "formed").await?;

    for id in [order[0], order[order.len() - 1]] {
        ring[id].kill()?;
        let rest: Vec<u32> = members.iter().copied().filter(|other| *other != id).collect();
        ring.agree(&rest).await?;
        ring[id].start().await?;
        ring.agree(&members).await?;
    }
    exchange(&ring, &members, "killed").await?;

    // Nodes 1 and 2 are of different kinds in every mix.
    for id in [1, 2] {
        let rest: Vec<u32> = members.iter().copied().filter(|other| *other != id).collect();
        ring[id].stop().await?;
        ring.agree(&rest).await?;
        ring[id].start().await?;
        ring.agree(&members).await?;
        ring[id].pause()?;
        ring.agree(&rest).await?;
        ring[id].resume()?;
        ring.agree(&members).await?;
    }

    ring.separate(&members[..1])?;
    ring.agree(&members[..1]).await?;
    ring.agree(&members[1..]).await?;
    ring.heal()?;
    ring.agree(&members).await?;
    exchange(&ring, &members, "healed").await?;

    let votes = u32::try_from(members.len())?;
    for (id, expected) in [(1, votes + 2), (2, votes + 1)] {
        ring[id].set_expected(expected).await?;
        ring.agree_with_expected(&members, expected).await?;
    }
    Ok(())
}

#[tokio::test]
async fn one_of_ours_starts_a_ring_of_unicast() -> anyhow::Result<()> {
    lives(&ONE_TWO, Udpu, &[1, 2, 3]).await
}

#[tokio::test]
async fn two_of_ours_join_a_ring_of_unicast() -> anyhow::Result<()> {
    lives(&TWO_ONE, Udpu, &[1, 2, 3]).await
}

#[tokio::test]
#[ignore = "long: a minute; every run has this transport with three nodes"]
async fn long_three_of_ours_and_two_of_theirs_share_a_ring_of_unicast() -> anyhow::Result<()> {
    lives(&THREE_TWO, Udpu, &[4, 1, 2, 5, 3]).await
}

#[tokio::test]
async fn one_of_ours_starts_a_ring_of_multicast() -> anyhow::Result<()> {
    lives(&ONE_TWO, Udp, &[1, 2, 3]).await
}

#[tokio::test]
async fn two_of_ours_join_a_ring_of_multicast() -> anyhow::Result<()> {
    lives(&TWO_ONE, Udp, &[1, 2, 3]).await
}

#[tokio::test]
async fn one_of_ours_starts_a_ring_of_knet_in_clear() -> anyhow::Result<()> {
    lives(&ONE_TWO, KnetPlain, &[1, 2, 3]).await
}

#[tokio::test]
async fn two_of_ours_join_a_ring_of_knet_in_clear() -> anyhow::Result<()> {
    lives(&TWO_ONE, KnetPlain, &[1, 2, 3]).await
}

#[tokio::test]
#[ignore = "long: a minute; every run has this transport with three nodes"]
async fn long_three_of_ours_and_two_of_theirs_share_a_ring_of_multicast() -> anyhow::Result<()> {
    lives(&THREE_TWO, Udp, &[4, 1, 2, 5, 3]).await
}

#[tokio::test]
#[ignore = "long: a minute; every run has this transport with three nodes"]
async fn long_three_of_ours_and_two_of_theirs_share_a_ring_of_knet_in_clear() -> anyhow::Result<()> {
    lives(&THREE_TWO, KnetPlain, &[1, 4, 2, 5, 3]).await
}

#[tokio::test]
async fn one_of_ours_starts_an_encrypted_ring() -> anyhow::Result<()> {
    lives(&ONE_TWO, Knet, &[1, 2, 3]).await
}

#[tokio::test]
async fn one_of_ours_joins_an_encrypted_ring_and_represents_it() -> anyhow::Result<()> {
    lives(&ONE_TWO, Knet, &[2, 3, 1]).await
}

#[tokio::test]
async fn two_of_ours_join_an_encrypted_ring() -> anyhow::Result<()> {
    lives(&TWO_ONE, Knet, &[1, 2, 3]).await
}

#[tokio::test]
async fn three_of_ours_and_two_of_theirs_share_an_encrypted_ring() -> anyhow::Result<()> {
    lives(&THREE_TWO, Knet, &[2, 1, 4, 3, 5]).await
}

#[tokio::test]
async fn theirs_may_encrypt_with_openssl() -> anyhow::Result<()> {
    let Some(ring) = Ring::formed(&ONE_TWO, Timers::SHORT.over(KnetOpenssl)).await? else { return Ok(()) };
    exchange(&ring, &[1, 2, 3], "openssl").await
}

#[tokio::test]
async fn both_kinds_use_two_links_at_once() -> anyhow::Result<()> {
    lives(&THREE_TWO, KnetActive, &[1, 2, 3, 4, 5]).await
}

#[tokio::test]
async fn both_kinds_use_two_links_in_turns() -> anyhow::Result<()> {
    lives(&TWO_ONE, KnetRoundRobin, &[1, 2, 3]).await
}

#[tokio::test]
async fn both_kinds_share_a_ring_with_ipv6_addresses() -> anyhow::Result<()> {
    lives(&TWO_ONE, UdpuV6, &[2, 3, 1]).await
}

#[tokio::test]
async fn both_kinds_share_a_ring_of_ipv6_multicast() -> anyhow::Result<()> {
    lives(&TWO_ONE, UdpV6, &[1, 2, 3]).await
}

#[tokio::test]
async fn both_kinds_share_an_encrypted_ring_with_ipv6_addresses_on_two_links() -> anyhow::Result<()> {
    lives(&TWO_ONE, KnetV6, &[1, 2, 3]).await
}

/// Fails unless the ring's port is bound to the node's address on link 0, and to no other.
fn is_bound_to_its_address(node: &Node) -> anyhow::Result<()> {
    let sockets = node.run("ss", &["-Huan"])?;
    let bound: Vec<&str> = sockets.split_whitespace().filter(|word| word.ends_with(":5405")).collect();
    let own = format!("10.77.0.{}:5405", node.id());
    ensure!(!bound.is_empty() && bound.iter().all(|address| *address == own), "not at {own}: {sockets}");
    Ok(())
}

#[tokio::test]
async fn both_kinds_put_the_nodelist_before_bindnetaddr_and_say_so() -> anyhow::Result<()> {
    let Some(mut ring) = Ring::new(&[Quorate, Corosync], Timers::SHORT.over(Knet))? else { return Ok(()) };
    // The nodes have addresses in this network, too.
    let interface = "totem {\n  interface {\n    ringnumber: 0\n    bindnetaddr: 10.77.1.0\n  }\n";
    ring.write_conf(&ring.conf().replace("totem {\n", interface))?;
    for id in [1, 2] {
        ring[id].start().await?;
    }
    ring.agree(&[1, 2]).await?;
    for (id, program) in [(1, "membershipd"), (2, "corosync")] {
        is_bound_to_its_address(&ring[id])?;
        let log = std::fs::read_to_string(ring[id].log(program))?;
        ensure!(log.contains("bindnetaddr"), "{program} does not warn: {log}");
    }
    Ok(())
}

/// Scenario 24: corosync bound to the loopback address then, which split the cluster.
#[tokio::test]
async fn a_node_whose_interface_is_down_keeps_its_address_and_is_not_quorate() -> anyhow::Result<()> {
    for wire in [Udpu, Knet] {
        let Some(mut ring) = Ring::formed(&ONE_TWO, Timers::SHORT.over(wire)).await? else { return Ok(()) };
        ring[1].set_links(false)?;
        assert!(ring.agree(&[2, 3]).await?.quorate);
        assert!(!ring.agree(&[1]).await?.quorate);
        is_bound_to_its_address(&ring[1])?;
        ring[1].set_links(true)?;
        ring.agree(&[1, 2, 3]).await?;
    }
    Ok(())
}

async fn links(node: &Node) -> anyhow::Result<Vec<Link>> {
    let mut client = MembershipServiceClient::new(node.channel("membershipd"));
    Ok(client.list_links(ListLinksRequest {}).await?.into_inner().links)
}

/// Waits until a node of ours shows a link to all others as up, or as down.
async fn shows_link(node: &Node, link: u32, up: bool) -> anyhow::Result<()> {
    let what = format!("node {} shows link {link} as {}", node.id(), if up { "up" } else { "down" });
    until(&what, PATIENCE, || async {
        let links = links(node).await.map_err(|error| error.to_string())?;
        let as_wanted = links.iter().filter(|of| of.link == link).all(|of| of.connected == up);
        if as_wanted { Ok(()) } else { Err(format!("{links:#?}")) }
    })
    .await
}

/// Waits until corosync shows a link of every other node as connected, or as not.
async fn corosync_shows_link(node: &Node, link: u32, up: bool) -> anyhow::Result<()> {
    let what =
        format!("corosync of node {} shows link {link} as {}", node.id(), if up { "up" } else { "down" });
    until(&what, PATIENCE, || async {
        let shown = node.run("corosync-cmapctl", &["-m", "stats"]).map_err(|error| error.to_string())?;
        let own = format!("stats.knet.node{}.", node.id());
        let of_link =
            |line: &&str| line.contains(&format!(".link{link}.connected")) && !line.starts_with(&own);
        let wanted = if up { "= 1" } else { "= 0" };
        let lines: Vec<&str> = shown.lines().filter(of_link).collect();
        if !lines.is_empty() && lines.iter().all(|line| line.ends_with(wanted)) { Ok(()) } else { Err(shown) }
    })
    .await
}

/// Waits until corosync has measured a link so often that it gives it up in time for the token: for nine seconds after
/// a link came up it is more patient.
async fn trusts_link(node: &Node, link: u32) -> anyhow::Result<()> {
    const SAMPLES: u32 = 12;
    let own = format!("stats.knet.node{}.", node.id());
    until(&format!("{SAMPLES} measurements of link {link}"), PATIENCE, || async {
        let shown = node.run("corosync-cmapctl", &["-m", "stats"]).map_err(|error| error.to_string())?;
        let name = format!(".link{link}.latency_samples");
        let of_link: Vec<&str> =
            shown.lines().filter(|line| line.contains(&name) && !line.starts_with(&own)).collect();
        let samples = |line: &str| line.rsplit(' ').next().and_then(|value| value.parse::<u32>().ok());
        let enough = |line: &&str| samples(line).is_some_and(|samples| samples >= SAMPLES);
        if !of_link.is_empty() && of_link.iter().all(enough) { Ok(()) } else { Err(of_link.join("\n")) }
    })
    .await
}

#[tokio::test]
async fn a_link_that_fails_is_replaced_by_the_other_and_shown_by_both_kinds() -> anyhow::Result<()> {
    for kinds in MIXES {
        each_link_fails(kinds, KnetTwoLinks).await?;
    }
    Ok(())
}

#[tokio::test]
async fn either_of_two_active_links_in_clear_may_fail() -> anyhow::Result<()> {
    for kinds in MIXES {
        each_link_fails(kinds, KnetPlainActive).await?;
    }
    Ok(())
}

/// Waits until every node shows a link as up, or as down.
async fn all_show_link(ring: &Ring, link: u32, up: bool) -> anyhow::Result<()> {
    for node in ring.nodes() {
        match node.kind() {
            Quorate => shows_link(node, link, up).await?,
            Corosync => corosync_shows_link(node, link, up).await?,
        }
    }
    Ok(())
}

/// One link after the other fails and comes back; the ring stays as it is.
async fn each_link_fails(kinds: &[Kind], wire: Wire) -> anyhow::Result<()> {
    let Some(mut ring) = Ring::formed(kinds, Timers::PATIENT.over(wire)).await? else {
        return Ok(());
    };
    let all: Vec<u32> = ring.nodes().iter().map(Node::id).collect();
    for link in [0, 1] {
        all_show_link(&ring, link, true).await?;
        for theirs in ring.nodes().iter().filter(|node| node.kind() == Corosync) {
            trusts_link(theirs, link).await?;
        }
    }

    let whole = ring.agree(&all).await?.ring;
    for link in [0, 1] {
        for node in ring.nodes() {
            node.set_link(link, false)?;
        }
        all_show_link(&ring, link, false).await?;
        exchange(&ring, &all, &format!("without{link}")).await?;
        ensure!(
            ring.agree(&all).await?.ring == whole,
            "the loss of link {link} changed the ring of {kinds:?}"
        );
        for node in ring.nodes() {
            node.set_link(link, true)?;
        }
        // All have it back before they lose the other one.
        all_show_link(&ring, link, true).await?;
    }
    Ok(())
}

/// Packets get lost below knet's fragments, too. In each mix all nodes send these messages at a time, so many times over.
async fn lossy(wire: Wire, percent: u32, sizes: &[(usize, u64)], rounds: u64) -> anyhow::Result<()> {
    for kinds in MIXES {
        let Some(ring) = Ring::formed(kinds, Timers::LOSSY.over(wire)).await? else { return Ok(()) };
        loses_no_message(ring, percent, sizes, rounds)
            .await
            .with_context(|| format!("{kinds:?} over {wire:?}"))?;
    }
    Ok(())
}

async fn loses_no_message(
    mut ring: Ring,
    percent: u32,
    sizes: &[(usize, u64)],
    rounds: u64,
) -> anyhow::Result<()> {
    ring.lose(percent)?;
    let nodes: Vec<&Node> = ring.nodes().iter().collect();
    let mut members = join_all(&nodes, "lossy").await?;
    let mut count = 0;
    for round in 0..rounds {
        for (size, each) in sizes {
            for (seed, member) in (100_000 * round..).step_by(1000).zip(&mut members) {
                member.send(*size, seed, *each).await?;
            }
            count += usize::try_from(*each)? * members.len();
        }
        same_sequence(&mut members, count).await?;
    }
    let all: Vec<u32> = ring.nodes().iter().map(Node::id).collect();
    ring.agree(&all).await?;
    Ok(())
}

#[tokio::test]
async fn one_percent_of_loss_on_an_encrypted_ring_loses_no_message() -> anyhow::Result<()> {
    lossy(Knet, 1, &[(100, 60), (3000, 20), (20_000, 2)], 3).await
}

/// A packet of 64 KB has 47 fragments, of which each must arrive: one in 140 does. So what is packed together stays small.
#[tokio::test]
async fn ten_percent_of_loss_on_an_encrypted_ring_lose_no_message() -> anyhow::Result<()> {
    lossy(Knet, 10, &[(100, 4), (1200, 2)], 10).await
}

#[tokio::test]
async fn one_percent_of_loss_loses_no_message_on_any_transport_in_clear() -> anyhow::Result<()> {
    for wire in [Udpu, Udp, KnetPlain] {
        lossy(wire, 1, &[(100, 60), (3000, 20), (20_000, 2)], 1).await?;
    }
    Ok(())
}

#[tokio::test]
#[ignore = "long: over a minute; every run has 1 % on these transports"]
async fn long_ten_percent_of_loss_lose_no_message_on_any_transport_in_clear() -> anyhow::Result<()> {
    lossy(Udpu, 10, &[(100, 4), (20_000, 2)], 3).await?;
    lossy(Udp, 10, &[(100, 4), (20_000, 2)], 3).await?;
    lossy(KnetPlain, 10, &[(100, 4), (1200, 2)], 3).await
}

/// Gives a node a chain of nftables with these rules, at the hook `input` or `output`.
fn filter(node: &Node, hook: &str, rules: &[&str]) -> anyhow::Result<()> {
    let rules = rules.join("; ");
    let table = format!("table ip {hook}s {{ chain c {{ type filter hook {hook} priority 0; {rules}; }}; }}");
    let said = node.run("nft", &[&table])?;
    ensure!(said.is_empty(), "nft {table}: {said}");
    Ok(())
}

#[tokio::test]
async fn both_kinds_have_eight_links_and_go_on_with_the_last() -> anyhow::Result<()> {
    let Some(mut ring) = Ring::new(&TWO_ONE, Timers::PATIENT.over(KnetTwoLinks))? else { return Ok(()) };
    let mut conf = ring.conf().to_owned();
    for (node, link) in ring.nodes().iter().flat_map(|node| (2..8).map(move |link| (node, link))) {
        let (address, id) = (format!("10.77.{link}.{}", node.id()), format!("    nodeid: {}\n", node.id()));
        node.run("ip", &["addr", "add", &format!("{address}/24"), "dev", "eth1"])?;
        conf = conf.replace(&id, &format!("{id}    ring{link}_addr: {address}\n"));
    }
    ring.write_conf(&conf)?;
    for id in [1, 2, 3] {
        ring[id].start().await?;
    }
    ring.agree(&[1, 2, 3]).await?;
    ensure!(links(&ring[2]).await?.len() == 2 * 8);
    for link in 0..8 {
        all_show_link(&ring, link, true).await?;
    }

    for node in ring.nodes() {
        filter(node, "input", &["ip saddr 10.77.0.0-10.77.6.255 drop"])?;
    }

    for link in 0..8 {
        all_show_link(&ring, link, link == 7).await?;
    }
    ring.agree(&[1, 2, 3]).await?;
    exchange(&ring, &[1, 2, 3], "last").await
}

/// So they do not wait behind a migration in the queues of their host.
#[tokio::test]
async fn all_our_packets_leave_with_priority() -> anyhow::Result<()> {
    for wire in [Knet, Udpu, Udp] {
        let Some(ring) = Ring::formed(&TWO_ONE, Timers::PATIENT.over(wire)).await? else { return Ok(()) };
        filter(
            &ring[2],
            "output",
            &["udp dport 5405 meta priority 0:6 counter accept", "udp dport 5405 counter"],
        )?;

        exchange(&ring, &[1, 2, 3], "first").await?;

        let counted = ring[2].run("nft", &["list", "ruleset"])?;
        let none: Vec<bool> = counted.split("packets ").skip(1).map(|rest| rest.starts_with("0 ")).collect();
        ensure!(none == [false, true], "{wire:?}: {counted}");
    }
    Ok(())
}
