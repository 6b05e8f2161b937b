//! What the daemons cost while nobody calls: CPU time and resident memory, from /proc.

use std::time::Duration;

use anyhow::Context as _;
use playground::Playground;

pub(crate) const DAEMONS: [&str; 10] = [
    "quorate-node",
    "membershipd",
    "quorumd",
    "configd",
    "clusterd",
    "gatewayd",
    "guestd",
    "migrationd",
    "had",
    "filterd",
];
/// Clock ticks per second of /proc/PID/stat: fixed by Linux for user space.
const TICKS_PER_SECOND: f64 = 100.0;

/// What a process has used.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Usage {
    pub(crate) cpu: Duration,
    pub(crate) resident_mib: f64,
}

pub(crate) async fn run(playground: &Playground, time: Duration) -> anyhow::Result<()> {
    let mut before = Vec::new();
    for node in playground.nodes() {
        for daemon in DAEMONS {
            if let Some(pid) = node.pid(daemon) {
                before.push((node.name().to_owned(), daemon, pid, usage(pid)?));
            }
        }
    }
    tokio::time::sleep(time).await;
    for (node, daemon, pid, before) in before {
        let now = usage(pid)?;
        let cpu = (now.cpu - before.cpu).div_duration_f64(time) * 100.0;
        println!("{node} {daemon}: {cpu:.2} % CPU, {:.1} MiB resident", now.resident_mib);
    }
    Ok(())
}

pub(crate) fn usage(pid: i32) -> anyhow::Result<Usage> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))
        .with_context(|| format!("process {pid} is gone"))?;
    // Fields after the name, which may hold spaces: utime and stime are 12 and 13 from there.
    let fields: Vec<&str> = stat.rsplit_once(')').map_or("", |(_, rest)| rest).split_whitespace().collect();
    let tick =
        |index: usize| fields.get(index).and_then(|field| field.parse::<u64>().ok()).unwrap_or_default();
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let resident = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap_or("0");
    let resident_kib: f64 =
        resident.split_whitespace().next().and_then(|kib| kib.parse().ok()).unwrap_or_default();
    let cpu = Duration::from_secs_f64((tick(11) + tick(12)) as f64 / TICKS_PER_SECOND);
    Ok(Usage { cpu, resident_mib: resident_kib / 1024.0 })
}
