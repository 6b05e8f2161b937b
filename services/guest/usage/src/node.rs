//! The usage and hardware of the host. Source: proc(5).

use std::{collections::BTreeSet, fs, path::Path, sync::LazyLock};

use procfs_core::{FromRead as _, LoadAverage, Meminfo, Uptime};
use quorate_daemon::host_memory::HostMemory;
use quorate_proto::usage::v1::{GetNodeStatusResponse, NodeUsage};

use crate::counters::{self, Interfaces, Pressure, read};

/// The UEFI variable: four bytes of attributes, then the value.
const SECURE_BOOT: &str = "/sys/firmware/efi/efivars/SecureBoot-8be4df61-93ca-11d2-aa0d-00e098032b8c";

/// One sample of the host.
#[derive(Debug, Clone)]
pub(crate) struct NodeSample {
    pub(crate) usage: NodeUsage,
    pub(crate) pressure: Pressure,
    ticks: CpuTicks,
}

/// CPU time of all CPUs since boot.
#[derive(Debug, Clone, Copy, Default)]
struct CpuTicks {
    busy: u64,
    io_wait: u64,
    total: u64,
}

impl CpuTicks {
    fn parse(stat: &str) -> Self {
        // The columns after the eighth, the time of guests, are also counted as user time.
        let columns = stat.split_ascii_whitespace().skip(1).take(8);
        let columns: Vec<u64> = columns.map_while(|column| column.parse().ok()).collect();
        let [_, _, _, idle, io_wait, ..] = columns[..] else { return Self::default() };
        let total: u64 = columns.iter().sum();
        Self { busy: total - idle - io_wait, io_wait, total }
    }

    /// The busy and the waiting share of the time since `before`.
    fn shares_since(self, before: Self) -> [f64; 2] {
        let total = self.total.saturating_sub(before.total).max(1) as f64;
        let share = |now: u64, before: u64| (now.saturating_sub(before) as f64 / total).min(1.0);
        [share(self.busy, before.busy), share(self.io_wait, before.io_wait)]
    }
}

impl NodeSample {
    /// Samples the host. CPU shares are those since `previous`, or since boot.
    pub(crate) fn take(root: &Path, interfaces: &Interfaces, previous: Option<&Self>) -> Self {
        let stat = read("/proc/stat");
        let ticks = CpuTicks::parse(&stat);
        let [cpu, io_wait] = ticks.shares_since(previous.map(|previous| previous.ticks).unwrap_or_default());
        let [memory_free_bytes, swap_bytes, swap_free_bytes] = Meminfo::from_file("/proc/meminfo")
            .map_or([0; 3], |it| [it.mem_free, it.swap_total, it.swap_free]);
        let [root_bytes, root_used_bytes, root_available_bytes] = space(root).unwrap_or_default();
        let physical = interfaces.iter().filter(|(name, _)| is_physical(name));
        let [network_in_bytes, network_out_bytes] =
            physical.fold([0, 0], |sum, (_, traffic)| [sum[0] + traffic[0], sum[1] + traffic[1]]);
        let memory = HostMemory::read().unwrap_or_default();
        let usage = NodeUsage {
            cpus: stat.lines().skip(1).take_while(|line| line.starts_with("cpu")).count().max(1) as u32,
            cpu,
            io_wait,
            load_averages: load_averages(&read("/proc/loadavg")),
            memory_bytes: memory.total_bytes,
            memory_used_bytes: memory.total_bytes - memory.available_bytes,
            memory_free_bytes,
            swap_bytes,
            swap_used_bytes: swap_bytes.saturating_sub(swap_free_bytes),
            root_bytes,
            root_used_bytes,
            root_available_bytes,
            network_in_bytes,
            network_out_bytes,
            uptime_seconds: Uptime::from_file("/proc/uptime").map_or(0, |it| it.uptime_duration().as_secs()),
        };
        Self { usage, pressure: counters::pressure(|name| Path::new("/proc/pressure").join(name)), ticks }
    }
}

/// Rounded to the kernel's two decimals, which an `f32` lacks.
fn load_averages(text: &str) -> Vec<f64> {
    let loads =
        LoadAverage::from_read(text.as_bytes()).into_iter().flat_map(|it| [it.one, it.five, it.fifteen]);
    loads.map(|load| (f64::from(load) * 100.0).round() / 100.0).collect()
}

/// Whether an interface is a NIC, by the names that the kernel and udev give them, or by its device.
pub(crate) fn is_physical(name: &str) -> bool {
    let is_named = ["en", "eth", "ib"].iter().any(|prefix| name.starts_with(prefix)) && !name.contains('.');
    is_named || (!is_of_guest(name) && Path::new("/sys/class/net").join(name).join("device").exists())
}

/// Whether an interface is the host's side of a guest's NIC, such as `tap100i0`.
pub(crate) fn is_of_guest(name: &str) -> bool {
    let numbers =
        name.strip_prefix("tap").or(name.strip_prefix("veth")).and_then(|rest| rest.split_once('i'));
    numbers.is_some_and(|(vmid, nic)| vmid.parse::<u32>().is_ok() && nic.parse::<u32>().is_ok())
}

/// Total, used and available bytes of a file system. Blocks while it hangs.
pub(crate) fn space(path: &Path) -> Option<[u64; 3]> {
    let stat = nix::sys::statvfs::statvfs(path).ok()?;
    let blocks = [stat.blocks(), stat.blocks().saturating_sub(stat.blocks_free()), stat.blocks_available()];
    Some(blocks.map(|blocks| blocks.saturating_mul(stat.fragment_size())))
}

/// Adds the host's hardware and versions to its usage.
pub(crate) fn status(usage: NodeUsage) -> GetNodeStatusResponse {
    // Each read is a call into the firmware.
    static IS_SECURE: LazyLock<bool> =
        LazyLock::new(|| fs::read(SECURE_BOOT).is_ok_and(|bytes| bytes.get(4) == Some(&1)));
    let cpuinfo = read("/proc/cpuinfo");
    let values = |key: &str| -> Vec<&str> {
        let pairs = cpuinfo.lines().filter_map(|line| line.split_once(':'));
        pairs.filter(|(name, _)| name.trim() == key).map(|(_, value)| value.trim()).collect()
    };
    let sockets = values("physical id");
    let cores = sockets.iter().zip(values("core id")).collect::<BTreeSet<_>>().len() as u32;
    GetNodeStatusResponse {
        cpu_model: values("model name").first().copied().unwrap_or("unknown").to_owned(),
        cpu_sockets: sockets.iter().collect::<BTreeSet<_>>().len().max(1) as u32,
        cpu_cores: if cores == 0 { usage.cpus } else { cores },
        kernel_release: read("/proc/sys/kernel/osrelease").trim().to_owned(),
        kernel_version: read("/proc/sys/kernel/version").trim().to_owned(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        machine: std::env::consts::ARCH.to_owned(),
        efi: Path::new("/sys/firmware/efi").exists(),
        secure_boot: *IS_SECURE,
        usage: Some(usage),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_averages_keep_their_digits() {
        assert_eq!(load_averages("0.07 1.10 123.45 2/345 6789\n"), [0.07, 1.1, 123.45]);
    }

    #[test]
    fn the_time_of_guests_is_not_counted_twice_and_waiting_is_not_busy() {
        let before = CpuTicks::parse("cpu  100 0 100 700 100 0 0 0 50 0\ncpu0 1 2 3 4 5\n");
        let after = CpuTicks::parse("cpu  140 0 110 725 125 0 0 0 90 0\ncpu0 1 2 3 4 5\n");
        assert_eq!(after.shares_since(before), [0.5, 0.25]);
        assert_eq!(after.shares_since(after), [0.0, 0.0]);
    }

    #[test]
    fn the_first_sample_has_every_size() {
        let usage = NodeSample::take(Path::new("/"), &Interfaces::new(), None).usage;
        assert!(usage.cpus > 0 && usage.cpu > 0.0 && usage.root_bytes > 0, "{usage:?}");
        assert!((1..=usage.memory_bytes).contains(&usage.memory_used_bytes), "{usage:?}");
        assert_eq!(usage.load_averages.len(), 3);
        assert!(usage.memory_free_bytes > 0 && usage.uptime_seconds > 0, "{usage:?}");
    }
}
