//! The time of `pvecm doctor`, with all nodes and with one that has lost power.

use std::time::{Duration, Instant};

use anyhow::ensure;
use playground::{Node, Playground};

use crate::report::median;

/// The longest acceptable run with a node down.
const LIMIT: Duration = Duration::from_secs(2);

pub(crate) async fn run(playground: &Playground, rounds: u32) -> anyhow::Result<()> {
    let [first, second, third] = playground.nodes() else { anyhow::bail!("three nodes are needed") };
    measure(first, rounds, false)?;
    // A host without power does not even refuse connections.
    playground.partition(&format!("{},{}/{}", first.name(), second.name(), third.name()).parse()?)?;
    third.kill(None).await?;
    let longest = measure(first, rounds, true)?;
    ensure!(longest <= LIMIT, "doctor took {longest:?} with a node down; the limit is {LIMIT:?}");
    Ok(())
}

/// Prints the times, and returns the longest.
fn measure(node: &Node, rounds: u32, is_one_down: bool) -> anyhow::Result<Duration> {
    let mut times = Vec::new();
    for _ in 0..rounds {
        let begun = Instant::now();
        let output = node.command("pvecm").arg("doctor").output()?;
        times.push(begun.elapsed());
        let report = String::from_utf8_lossy(&output.stdout);
        ensure!(
            report.contains(node.name()) && report.contains("NODE_UNREACHABLE") == is_one_down,
            "{output:?}"
        );
    }
    let longest = times.iter().copied().max().unwrap_or_default();
    let typical = median(times.iter().map(|time| time.as_secs_f64() * 1e3).collect());
    let what = if is_one_down { "a node down" } else { "all nodes" };
    println!("pvecm doctor with {what}: median {typical:.0} ms, longest {} ms", longest.as_millis());
    Ok(longest)
}
