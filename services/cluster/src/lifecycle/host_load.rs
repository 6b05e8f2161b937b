//! The host's load, memory and uptime, from `/proc`.

use std::fs;

use procfs_core::{FromRead as _, Uptime};
use quorate_daemon::host_memory::HostMemory;
use quorate_proto::gateway::v1::HostLoad;

/// Reads the current values.
#[must_use]
pub(crate) fn load() -> HostLoad {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    parse(&read("/proc/loadavg"), HostMemory::read(), &read("/proc/uptime"))
}

fn parse(loadavg: &str, memory: Option<HostMemory>, uptime: &str) -> HostLoad {
    let memory = memory.unwrap_or_default();
    HostLoad {
        processors: std::thread::available_parallelism().map_or(0, |n| u32::try_from(n.get()).unwrap_or(0)),
        load: loadavg.split(' ').next().and_then(|word| word.parse().ok()).unwrap_or_default(),
        memory_bytes: memory.total_bytes,
        memory_available_bytes: memory.available_bytes,
        uptime_seconds: Uptime::from_read(uptime.as_bytes()).map_or(0, |it| it.uptime_duration().as_secs()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_proc_files_are_parsed() {
        let memory = "MemTotal:       24689740 kB\nMemFree:  1 kB\nMemAvailable:   21474836 kB\n";
        let host =
            parse("1.25 0.80 0.40 2/345 6789\n", HostMemory::parse(memory, ""), "93784.21 180000.00\n");
        assert!((host.load - 1.25).abs() < 1e-9);
        assert_eq!(host.memory_bytes, 24_689_740 * 1024);
        assert_eq!(host.memory_available_bytes, 21_474_836 * 1024);
        assert_eq!(host.uptime_seconds, 93_784);
        assert_eq!(parse("", None, "").memory_bytes, 0);
    }
}
