//! The resources that idle nodes use, without their guests. Source: proc(5).

use std::{
    collections::BTreeMap,
    fmt, fs,
    time::{Duration, Instant},
};

use playground::Node;

/// Averages per node.
pub(super) struct Idle {
    /// Percent of a core, by daemon.
    cpu: BTreeMap<&'static str, f64>,
    pub(super) memory_mib: f64,
    /// Per second: bytes to disk, and bytes and packets sent.
    rates: [f64; 3],
}

fn daemons(node: &Node) -> impl Iterator<Item = (&'static str, i32)> {
    let names = quorate_node::DAEMONS.into_iter().chain([quorate_node::NAME]);
    names.map(|name| (name, node.pid(name).unwrap_or_else(|| panic!("{name} is down on {}", node.name()))))
}

/// A number in a file, by its position after the text `label`.
fn number(path: &str, label: &str, position: usize) -> f64 {
    let text = fs::read_to_string(path).expect(path);
    let word = text.split_once(label).and_then(|(_, rest)| rest.split_whitespace().nth(position));
    word.and_then(|word| word.parse().ok()).expect(label)
}

/// Anonymous memory, and each mapped file once: what the node would use on a host of its own.
fn memory_kib(node: &Node) -> u64 {
    let (mut anonymous, mut files) = (0, BTreeMap::<String, u64>::new());
    for (_, pid) in daemons(node) {
        let (mut mapping, mut resident) = (String::new(), 0_u64);
        for line in fs::read_to_string(format!("/proc/{pid}/smaps")).expect("smaps").lines() {
            match line.split_whitespace().collect::<Vec<_>>()[..] {
                ["Rss:", kib, _] => resident = kib.parse().expect("a number"),
                ["Anonymous:", kib, _] => {
                    let kib: u64 = kib.parse().expect("a number");
                    anonymous += kib;
                    let shared = files.entry(mapping.clone()).or_default();
                    *shared = resident.saturating_sub(kib).max(*shared);
                }
                [range, _, offset, _, inode, ..] if range.contains('-') => {
                    mapping = format!("{inode}+{offset}")
                }
                _ => {}
            }
        }
    }
    anonymous + files.values().sum::<u64>()
}

impl Idle {
    /// Traffic is that of the loopback interface, so nothing else may use it.
    pub(super) async fn measure(nodes: &[&Node], time: Duration) -> Self {
        let processes: Vec<_> = nodes.iter().flat_map(|node| daemons(node)).collect();
        let sample = || {
            let (mut ticks, mut written) = (BTreeMap::<&'static str, f64>::new(), 0.0);
            for (name, pid) in &processes {
                // User and system time of the process and its children, in hundredths of a second.
                *ticks.entry(*name).or_default() +=
                    (11..15).map(|at| number(&format!("/proc/{pid}/stat"), ")", at)).sum::<f64>();
                written += number(&format!("/proc/{pid}/io"), "write_bytes:", 0);
            }
            (ticks, [written, number("/proc/net/dev", " lo:", 0), number("/proc/net/dev", " lo:", 1)])
        };
        let (began, before) = (Instant::now(), sample());
        tokio::time::sleep(time).await;
        let (node_seconds, after) = (began.elapsed().as_secs_f64() * nodes.len() as f64, sample());
        Self {
            cpu: after
                .0
                .iter()
                .map(|(name, ticks)| (*name, (ticks - before.0[name]) / node_seconds))
                .collect(),
            memory_mib: nodes.iter().copied().map(memory_kib).sum::<u64>() as f64
                / 1024.0
                / nodes.len() as f64,
            rates: [0, 1, 2].map(|at| (after.1[at] - before.1[at]) / node_seconds),
        }
    }

    pub(super) fn cpu_percent(&self) -> f64 {
        self.cpu.values().sum()
    }
}

impl fmt::Display for Idle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [written, sent, packets] = self.rates;
        write!(f, "{:.2} % of a core {:.2?}, {:.0} MiB, ", self.cpu_percent(), self.cpu, self.memory_mib)?;
        write!(f, "{written:.0} B/s to disk, {sent:.0} B/s sent in {packets:.0} packets/s")
    }
}
