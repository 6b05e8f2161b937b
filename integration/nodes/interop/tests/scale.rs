//! Rings of thirty-two nodes, and how well a loss is noticed. The mixed one and the measurements are too much for every run:
//! `services/membership/README.md` has the commands and what was measured.

use std::{
    sync::{Arc, Weak},
    thread,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use interop_tests::{
    Kind::{self, Corosync, Quorate},
    PATIENCE, Ring, Timers, Votes,
    Wire::Knet,
};
use quorate_proto::quorum::v1::{WatchRequest, quorum_service_client::QuorumServiceClient};
use test_support::host::Reservation;

const NODES: u32 = 32;

/// Nodes that lose their power at once: a representative, neighbours, the last; a majority stays.
const FEW: [u32; 6] = [1, 2, 9, 17, 18, 32];
/// Half of all: nobody is quorate any more.
const HALF: std::ops::RangeInclusive<u32> = 1..=16;

async fn lives(mut ring: Ring) -> anyhow::Result<()> {
    let all: Vec<u32> = (1..=NODES).collect();
    let begun = Instant::now();
    for id in &all {
        ring[*id].start().await?;
    }
    println!("{NODES} nodes started after {:.1} s", begun.elapsed().as_secs_f64());
    let begun = Instant::now();
    let votes = ring.agree(&all).await?;
    println!("one quorate ring {:.1} s after the last start", begun.elapsed().as_secs_f64());
    assert!(votes.quorate);

    for (lost, quorate) in [(FEW.to_vec(), true), (HALF.collect(), false), (vec![16, 20], true)] {
        let rest: Vec<u32> = all.iter().copied().filter(|id| !lost.contains(id)).collect();
        let begun = Instant::now();
        for id in &lost {
            ring[*id].kill()?;
        }
        let votes = ring.agree(&rest).await?;
        println!("{} killed: the others agree after {:.1} s", lost.len(), begun.elapsed().as_secs_f64());
        assert_eq!(votes.quorate, quorate);

        let begun = Instant::now();
        for id in &lost {
            ring[*id].start().await?;
        }
        ring.agree(&all).await?;
        println!("{} started again: all agree after {:.1} s", lost.len(), begun.elapsed().as_secs_f64());
    }
    Ok(())
}

#[tokio::test]
async fn thirty_two_of_ours_form_a_quorate_ring_and_survive_kills() -> anyhow::Result<()> {
    let _alone = Reservation::exclusive();
    let Some(ring) = Ring::created(NODES).await? else { return Ok(()) };
    lives(ring).await
}

#[tokio::test]
#[ignore = "long: 48 processes for some minutes"]
async fn long_sixteen_of_ours_and_sixteen_of_theirs_form_a_quorate_ring_and_survive_kills()
-> anyhow::Result<()> {
    let kinds: Vec<Kind> = (0..NODES).map(|index| if index % 2 == 0 { Quorate } else { Corosync }).collect();
    let Some(ring) = Ring::new(&kinds, Timers::PATIENT.over(Knet))? else { return Ok(()) };
    lives(ring).await
}

/// From SIGKILL until the last of the others has told its watchers that they are quorate without the victim.
async fn time_of_loss(ring: &mut Ring, victim: u32, rest: &[u32]) -> anyhow::Result<Duration> {
    // Asking again and again would take the time of the nodes that are measured.
    let mut watches = Vec::new();
    for id in rest {
        let mut client = QuorumServiceClient::new(ring[*id].channel("quorumd"));
        watches.push(client.watch(WatchRequest {}).await?.into_inner());
    }
    let begun = Instant::now();
    ring[victim].kill()?;
    for watch in &mut watches {
        loop {
            let told = watch.message().await?.and_then(|told| told.status);
            let votes = Votes::of(&told.context("quorumd ended the watch")?);
            if votes.quorate && votes.members.keys().eq(rest) {
                break;
            }
        }
    }
    Ok(begun.elapsed())
}

#[tokio::test]
#[ignore = "a measurement, for an idle machine"]
async fn time_from_sigkill_to_the_next_quorate_membership() -> anyhow::Result<()> {
    for (nodes, wanted_seconds) in [(3, 1), (NODES, 3)] {
        let Some(mut ring) = Ring::created(nodes).await? else { return Ok(()) };
        let all: Vec<u32> = (1..=nodes).collect();
        for id in &all {
            ring[*id].start().await?;
        }
        let mut times = Vec::new();
        for victim in [1, 2, nodes / 2 + 1, nodes, 1] {
            ring.agree(&all).await?;
            let rest: Vec<u32> = all.iter().copied().filter(|id| *id != victim).collect();
            let time = tokio::time::timeout(PATIENCE, time_of_loss(&mut ring, victim, &rest)).await;
            times.push(time.with_context(|| format!("no membership without node {victim}"))??.as_millis());
            ring.agree(&rest).await?;
            ring[victim].start().await?;
        }
        times.sort_unstable();
        println!("{nodes} nodes: {times:?} ms");
        anyhow::ensure!(times.iter().all(|time| *time < wanted_seconds * 1000), "too slow at {nodes} nodes");
    }
    Ok(())
}

/// Keeps every core busy twice over, until the result is dropped.
fn full_load() -> anyhow::Result<Arc<()>> {
    let alive = Arc::new(());
    for _ in 0..2 * thread::available_parallelism()?.get() {
        let wanted = Arc::downgrade(&alive);
        thread::spawn(move || while Weak::strong_count(&wanted) > 0 {});
    }
    Ok(alive)
}

#[tokio::test]
#[ignore = "ten minutes of all cores"]
async fn long_no_false_alarm_in_ten_minutes_under_full_load() -> anyhow::Result<()> {
    const ALL: [u32; 3] = [1, 2, 3];
    let Some(mut ring) = Ring::created(3).await? else { return Ok(()) };
    for id in ALL {
        ring[id].start().await?;
    }
    let before = ring.agree(&ALL).await?.ring;

    let load = full_load()?;
    // The time that passes is what is tested.
    tokio::time::sleep(Duration::from_secs(600)).await;
    drop(load);

    assert_eq!(ring.agree(&ALL).await?.ring, before, "there was a new ring");
    Ok(())
}
