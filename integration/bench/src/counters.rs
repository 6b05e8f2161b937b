//! The kernel's counters for a set of processes. Unlike rates, they hardly depend on the host. Source: proc(5).

use std::{collections::BTreeMap, fs};

use anyhow::Context as _;

use crate::idle;

/// Sums over the processes, and over their network namespaces.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    cpu_micros: f64,
    /// Voluntary context switches, by thread ID, with the thread's name.
    switches: BTreeMap<u32, (String, f64)>,
    datagrams: f64,
    segments: f64,
}

impl Counters {
    /// The titles of the cells of [`Self::per_operation`].
    pub(crate) const COLUMNS: &str = "CPU, us | context switches | by thread | UDP datagrams | TCP segments";

    pub(crate) fn read(pids: &[i32]) -> anyhow::Result<Self> {
        let (mut counters, mut namespaces) = (Self::default(), BTreeMap::new());
        for pid in pids {
            counters.cpu_micros += idle::usage(*pid)?.cpu.as_secs_f64() * 1e6;
            namespaces.insert(fs::read_link(format!("/proc/{pid}/ns/net"))?, pid);
            for thread in fs::read_dir(format!("/proc/{pid}/task"))? {
                // The thread may have ended.
                let Ok(status) = fs::read_to_string(thread?.path().join("status")) else { continue };
                let field = |name: &'static str| {
                    status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim).context(name)
                };
                let switches = (field("Name:")?.to_owned(), field("voluntary_ctxt_switches:")?.parse()?);
                counters.switches.insert(field("Pid:")?.parse()?, switches);
            }
        }
        for pid in namespaces.values() {
            let table = fs::read_to_string(format!("/proc/{pid}/net/snmp"))?;
            counters.datagrams += snmp(&table, "Udp:", "OutDatagrams").context("no UDP counters")?;
            counters.segments += snmp(&table, "Tcp:", "OutSegs").context("no TCP counters")?;
        }
        Ok(counters)
    }

    /// Adds the increase from `before` to `after`.
    pub(crate) fn add(&mut self, before: &Self, after: Self) {
        self.cpu_micros += after.cpu_micros - before.cpu_micros;
        self.datagrams += after.datagrams - before.datagrams;
        self.segments += after.segments - before.segments;
        for (thread, (name, count)) in after.switches {
            let earlier = before.switches.get(&thread).map_or(0.0, |(_, count)| *count);
            self.switches.entry(thread).or_insert((name, 0.0)).1 += count - earlier;
        }
    }

    /// Table cells with the averages.
    pub(crate) fn per_operation(&self, operations: f64) -> String {
        let mut by_name = BTreeMap::<&str, f64>::new();
        for (name, count) in self.switches.values() {
            *by_name.entry(name).or_default() += count / operations;
        }
        let total: f64 = by_name.values().sum();
        by_name.retain(|_, count| *count >= 0.05);
        let threads: Vec<_> = by_name.iter().map(|(name, count)| format!("{name} {count:.1}")).collect();
        let [cpu, datagrams, segments] =
            [self.cpu_micros, self.datagrams, self.segments].map(|sum| sum / operations);
        format!("{cpu:.0} | {total:.1} | {} | {datagrams:.1} | {segments:.1}", threads.join(", "))
    }
}

/// Each protocol has a line of names and a line of values.
fn snmp(table: &str, protocol: &str, name: &str) -> Option<f64> {
    let mut lines = table.lines().filter(|line| line.starts_with(protocol)).map(str::split_whitespace);
    lines.next()?.zip(lines.next()?).find(|(key, _)| *key == name)?.1.parse().ok()
}
