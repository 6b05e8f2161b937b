//! The resources that idle nodes use, without their guests. Source: proc(5).

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, fs,
    os::unix::fs::FileExt as _,
    time::{Duration, Instant},
};

use playground::Node;

const PAGE_BYTES: u64 = 4096;
/// The bits "present" and "file page" of an entry in `pagemap`.
const RESIDENT_FILE_PAGE: u64 = 1 << 63 | 1 << 61;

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

/// Anonymous memory, and each resident page of a mapped file once: what the node would use on a host of its own.
fn memory_kib(node: &Node) -> u64 {
    let (mut anonymous, mut file_pages) = (0, BTreeSet::new());
    for (_, pid) in daemons(node) {
        anonymous += number(&format!("/proc/{pid}/smaps_rollup"), "Anonymous:", 0) as u64;
        let pagemap = fs::File::open(format!("/proc/{pid}/pagemap")).expect("pagemap");
        for line in fs::read_to_string(format!("/proc/{pid}/maps")).expect("maps").lines() {
            let [range, _, offset, _, inode, ..] = line.split_whitespace().collect::<Vec<_>>()[..] else {
                continue;
            };
            let inode: u64 = inode.parse().expect("an inode");
            let page = |address| u64::from_str_radix(address, 16).expect("a number") / PAGE_BYTES;
            let (start, end) = range.split_once('-').expect("a range");
            if inode == 0 {
                continue;
            }
            let mut entries = vec![0; 8 * (page(end) - page(start)) as usize];
            pagemap.read_exact_at(&mut entries, 8 * page(start)).expect("the entries");
            for (index, entry) in (page(offset)..).zip(entries.as_chunks().0) {
                if u64::from_ne_bytes(*entry) & RESIDENT_FILE_PAGE == RESIDENT_FILE_PAGE {
                    file_pages.insert((inode, index));
                }
            }
        }
    }
    anonymous + file_pages.len() as u64 * PAGE_BYTES / 1024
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
