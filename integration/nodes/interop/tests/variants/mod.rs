//! Every corosync.conf that corosync starts with works here, unless it is unsafe; then the error names the line and the fix.
//!
//! Node 1 runs Quorate and node 2 corosync. `VARIANT=N` replays one seed of a long test.

mod generate;

use std::ops::Range;

use anyhow::{Context as _, bail, ensure};
use generate::{Variant, variant};
use interop_tests::{
    Kind::{Corosync, Quorate},
    PATIENCE, Ring, Timers, until,
};
use quorate_proto::{
    membership::v1::{GetStatusRequest, ReloadRequest, membership_service_client::MembershipServiceClient},
    quorum::v1::{self as quorum, quorum_service_client::QuorumServiceClient},
};

/// For each unsafe choice: the fix, and the text on the line that the error must name.
const FIXES: &[(&str, &str)] = &[
    ("set 'secauth: on'", "totem"),
    ("set 'secauth: on'", "secauth"),
    ("is not one of on, off, yes, no", "secauth"),
    ("set one or remove the line", "secauth"),
    ("each node needs its own", "node"),
    ("each node needs its own", "_addr"),
    ("add 'provider: corosync_votequorum'", "quorum"),
    ("give each node its own number", "node"),
    ("knet supports IDs up to 65535", "node"),
];

fn names_line_and_fix(message: &str, variant: &Variant) -> bool {
    let text = String::from_utf8_lossy(&variant.content);
    let line_at = |rest: &str| {
        let number: usize = rest.split(|it: char| !it.is_ascii_digit()).next()?.parse().ok()?;
        text.lines().nth(number.checked_sub(1)?)
    };
    let named: Vec<&str> = message.split("line ").skip(1).filter_map(line_at).collect();
    FIXES.iter().any(|(fix, key)| message.contains(fix) && named.iter().any(|line| line.contains(key)))
}

/// Three nodes, so that the third one's names resolve. It never starts.
fn ring() -> anyhow::Result<Option<Ring>> {
    Ring::new(&[Quorate, Corosync, Corosync], Timers::SHORT)
}

/// Gives the file to both nodes, and returns whether it passes corosync's configuration test.
fn corosync_accepts(ring: &Ring, variant: &Variant) -> anyhow::Result<bool> {
    ring.nodes().iter().try_for_each(|node| node.write_conf(&variant.content))?;
    Ok(ring[2].run("sh", &["-c", "corosync -t >/dev/null 2>&1 && echo accepted"])? == "accepted\n")
}

fn describe(seed: u64, variant: &Variant) -> String {
    let text = String::from_utf8_lossy(&variant.content);
    let lines: String = text.lines().zip(1..).map(|(text, line)| format!("{line:3} {text}\n")).collect();
    format!("variant {seed}:\n{lines}")
}

async fn compare_verdicts(seeds: Range<u64>) -> anyhow::Result<()> {
    let Some(mut ring) = ring()? else { return Ok(()) };
    ring[1].start_daemon("membershipd").await?;
    let mut membershipd = MembershipServiceClient::new(ring[1].channel("membershipd"));
    ring[1].start_daemon("quorumd").await?;
    let mut quorumd = QuorumServiceClient::new(ring[1].channel("quorumd"));
    let (mut accepted, mut rejected, mut wrong) = (0, 0, Vec::new());
    for seed in seeds.clone() {
        let variant = variant(seed);
        if !corosync_accepts(&ring, &variant)? {
            continue;
        }
        match membershipd.reload(ReloadRequest {}).await {
            Ok(_) if variant.is_unsafe => wrong.push((seed, "an unsafe file was accepted".to_owned())),
            Ok(_) => match quorumd.reload(quorum::ReloadRequest {}).await {
                Ok(_) => accepted += 1,
                Err(error) => wrong.push((seed, format!("quorumd: {}", error.message()))),
            },
            Err(error) if variant.is_unsafe && names_line_and_fix(error.message(), &variant) => rejected += 1,
            Err(error) => wrong.push((seed, error.message().to_owned())),
        }
    }
    if let Some(&(first, _)) = wrong.first() {
        let all: String = wrong.iter().map(|(seed, why)| format!("variant {seed}: {why}\n")).collect();
        bail!("{all}{}", describe(first, &variant(first)));
    }
    let count = seeds.count();
    println!("of {count} variants, both accept {accepted}, and only corosync accepts {rejected} unsafe ones");
    ensure!(count == 1 || accepted > count / 4 && rejected > 0, "too few variants pass 'corosync -t'");
    Ok(())
}

/// Both nodes form one ring, count the same votes and have the expected token timeouts.
async fn form_ring(ring: &mut Ring, variant: &Variant) -> anyhow::Result<()> {
    ring[1].start().await?;
    ring[2].start().await?;
    let ring = &*ring;
    until("both nodes count the same votes", PATIENCE, || async {
        let ours = ring[1].votes().await.map_err(|error| error.to_string())?;
        let theirs = ring[2].votes().await.map_err(|error| error.to_string())?;
        if ours == theirs && ours.members.len() == 2 { Ok(()) } else { Err(format!("{ours:?}\n{theirs:?}")) }
    })
    .await?;
    let mut membershipd = MembershipServiceClient::new(ring[1].channel("membershipd"));
    let status = membershipd.get_status(GetStatusRequest {}).await?.into_inner();
    let token = status.token_timeout.context("no token timeout")?;
    let ours = token.seconds * 1000 + i64::from(token.nanos) / 1_000_000;
    let expected = format!("(u32) = {}\n", ours - variant.longer_token);
    let theirs = ring[2].run("corosync-cmapctl", &["-g", "runtime.config.totem.token"])?;
    ensure!(theirs.ends_with(&expected), "corosync has {theirs}, Quorate {ours}");
    Ok(())
}

/// Forms a ring with each of the first `count` safe variants that corosync accepts.
async fn form_rings(seeds: Range<u64>, mut count: usize) -> anyhow::Result<()> {
    for (seed, variant) in seeds.map(|seed| (seed, variant(seed))).filter(|(_, variant)| !variant.is_unsafe) {
        let Some(mut ring) = ring()? else { return Ok(()) };
        if corosync_accepts(&ring, &variant)? {
            form_ring(&mut ring, &variant).await.with_context(|| describe(seed, &variant))?;
            count -= 1;
        }
        if count == 0 {
            break;
        }
    }
    ensure!(count == 0, "too few variants pass 'corosync -t'");
    Ok(())
}

fn replayed() -> Option<Range<u64>> {
    let seed: u64 = std::env::var("VARIANT").ok()?.parse().ok()?;
    Some(seed..seed + 1)
}

#[tokio::test]
async fn what_corosync_accepts_is_accepted_unless_it_is_unsafe() -> anyhow::Result<()> {
    compare_verdicts(0..80).await
}

#[tokio::test]
async fn both_kinds_of_node_form_a_ring_from_a_variant() -> anyhow::Result<()> {
    form_rings(0..80, 2).await
}

#[tokio::test]
#[ignore = "long: 1000 variants"]
async fn long_verdicts() -> anyhow::Result<()> {
    compare_verdicts(replayed().unwrap_or(0..1000)).await
}

#[tokio::test]
#[ignore = "long: 60 rings"]
async fn long_rings() -> anyhow::Result<()> {
    match replayed() {
        Some(seed) => form_rings(seed, 1).await,
        None => form_rings(80..1000, 60).await,
    }
}
