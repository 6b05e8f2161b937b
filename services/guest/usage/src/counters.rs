//! The kernel's counters of a guest. Sources: proc(5), and Linux, `Documentation/admin-guide/cgroup-v2.rst` and
//! `cgroup-v1/`. None of these files waits for a storage.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

use guestd_host::scope::{self, CGROUP_ROOT};
use procfs_core::{
    FromRead as _,
    net::InterfaceDeviceStatus,
    process::{Stat, Status},
};
use quorate_types::GuestKind;

/// `USER_HZ`, the unit of CPU times in `/proc`.
const TICKS_PER_SECOND: f64 = 100.0;

/// Received and sent bytes, by interface.
pub(crate) type Interfaces = BTreeMap<String, [u64; 2]>;
/// Pressure stall percentages over 10 s: `some` and `full` of CPU, I/O and memory. NaN where unknown.
pub(crate) type Pressure = [f64; 6];

/// A file of the kernel; empty if it is missing.
pub(crate) fn read(path: impl AsRef<Path>) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

/// The number that follows `key` at the start of a line.
fn number(text: &str, key: &str) -> Option<u64> {
    text.lines().find_map(|line| {
        let rest = line.strip_prefix(key).filter(|rest| rest.starts_with([' ', '\t']))?;
        rest.split_ascii_whitespace().next()?.parse().ok()
    })
}

/// The traffic of all interfaces of this network namespace.
pub(crate) fn interfaces() -> Interfaces {
    parse_interfaces(&read("/proc/net/dev"))
}

fn parse_interfaces(text: &str) -> Interfaces {
    let devices = InterfaceDeviceStatus::from_read(text.as_bytes()).into_iter().flat_map(|table| table.0);
    devices.map(|(name, device)| (name, [device.recv_bytes, device.sent_bytes])).collect()
}

/// The bytes that a guest received and sent, from the host's side of its NICs, whose names start with `prefix`.
pub(crate) fn guest_traffic(interfaces: &Interfaces, prefix: &str) -> [u64; 2] {
    let own = interfaces.range(prefix.to_owned()..).take_while(|(name, _)| name.starts_with(prefix));
    own.fold([0, 0], |[received, sent], (_, [from_guest, to_guest])| [received + to_guest, sent + from_guest])
}

/// Reads the three pressure files; `path` maps `cpu`, `io` and `memory` to them.
pub(crate) fn pressure(path: impl Fn(&str) -> PathBuf) -> Pressure {
    let texts = ["cpu", "io", "memory"].map(|resource| read(path(resource)));
    std::array::from_fn(|index| {
        let prefix = ["some avg10=", "full avg10="][index % 2];
        let line = texts[index / 2].lines().find_map(|line| line.strip_prefix(prefix));
        line.and_then(|line| line.split(' ').next()?.parse().ok()).unwrap_or(f64::NAN)
    })
}

/// The counters of one guest.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Counters {
    pub(crate) cpu_seconds: f64,
    pub(crate) memory_bytes: u64,
    /// Bytes read and written. Unknown for a VM, whose counters come from QMP, and without the `io` controller of cgroup 2.
    pub(crate) disk_io: Option<[u64; 2]>,
    pub(crate) pressure: Pressure,
}

impl Counters {
    /// Those of a QEMU. It has pressure figures only if it has a scope or the cgroup `VMID.PID`.
    pub(crate) fn of_vm(vmid: u32, pid: u32) -> Option<Self> {
        let cgroups = read(format!("/proc/{pid}/cgroup"));
        let scope = scope::stem(GuestKind::Vm, vmid);
        let name = if cgroups.contains(&scope) { scope } else { format!("{vmid}.{pid}") };
        let cgroup = Cgroup { root: Path::new(CGROUP_ROOT), cgroups: &cgroups, name: &name };
        Some(Self {
            cpu_seconds: cpu_ticks(&read(format!("/proc/{pid}/stat")))? as f64 / TICKS_PER_SECOND,
            memory_bytes: Status::from_file(format!("/proc/{pid}/status")).ok()?.vmrss? * 1024,
            disk_io: None,
            pressure: cgroup.pressure(),
        })
    }

    /// Those of the container whose first process is `init`.
    pub(crate) fn of_container(init: u32) -> Option<Self> {
        let cgroups = read(format!("/proc/{init}/cgroup"));
        Cgroup { root: Path::new(CGROUP_ROOT), cgroups: &cgroups, name: "lxc.payload" }.counters()
    }
}

/// The swap space that the container of this monitor uses, in bytes.
pub(crate) fn container_swap(monitor: u32) -> Option<u64> {
    let cgroups = read(format!("/proc/{}/cgroup", init_of(monitor)?));
    let cgroup = Cgroup { root: Path::new(CGROUP_ROOT), cgroups: &cgroups, name: "lxc.payload" };
    cgroup
        .value("", "memory.swap.current")
        .or_else(|| number(&cgroup.read("memory", "memory.stat")?, "total_swap"))
}

/// The first process of a container, which is the only child of its monitor.
pub(crate) fn init_of(monitor: u32) -> Option<u32> {
    read(format!("/proc/{monitor}/task/{monitor}/children")).split_ascii_whitespace().next()?.parse().ok()
}

/// The bytes read from and written to the loop devices that a process has mounted, since they were created. cgroup 1 counts
/// block I/O only while it is throttled. Source: Linux, `Documentation/block/stat.rst`.
pub(crate) fn loop_device_io(pid: u32) -> [u64; 2] {
    let mounts = read(format!("/proc/{pid}/mountinfo"));
    let devices = mounts.lines().filter_map(|line| line.split(' ').nth(2));
    let devices: BTreeSet<&str> = devices.filter(|device| device.starts_with("7:")).collect();
    let stats: Vec<String> =
        devices.iter().map(|device| read(format!("/sys/dev/block/{device}/stat"))).collect();
    let sectors = |stat: &str, column: usize| stat.split_ascii_whitespace().nth(column)?.parse::<u64>().ok();
    [2, 6].map(|column| stats.iter().filter_map(|stat| sectors(stat, column)).sum::<u64>() * 512)
}

/// `utime` plus `stime` of `/proc/PID/stat`.
fn cpu_ticks(stat: &str) -> Option<u64> {
    Stat::from_read(stat.as_bytes()).ok().map(|stat| stat.utime + stat.stime)
}

/// The cgroup of a guest: in each hierarchy of `/proc/PID/cgroup`, the outermost one whose name starts with `name`.
struct Cgroup<'a> {
    root: &'a Path,
    cgroups: &'a str,
    name: &'a str,
}

impl Cgroup<'_> {
    /// Its directory in the hierarchy of a cgroup 1 controller, or in the unified one for an empty `controller`.
    fn directory(&self, controller: &str) -> Option<PathBuf> {
        let path = self.cgroups.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
            controllers.split(',').any(|one| one == controller).then_some(path)
        })?;
        let is_hybrid = controller.is_empty() && self.cgroups.lines().count() > 1;
        let unified = self.root.join("unified");
        let mut directory = if is_hybrid && unified.exists() { unified } else { self.root.join(controller) };
        for component in path.split('/').filter(|component| !component.is_empty()) {
            directory.push(component);
            if component.starts_with(self.name) {
                return Some(directory);
            }
        }
        None
    }

    fn read(&self, controller: &str, file: &str) -> Option<String> {
        fs::read_to_string(self.directory(controller)?.join(file)).ok()
    }

    fn value(&self, controller: &str, file: &str) -> Option<u64> {
        self.read(controller, file)?.trim().parse().ok()
    }

    fn pressure(&self) -> Pressure {
        let Some(directory) = self.directory("") else { return [f64::NAN; 6] };
        pressure(|resource| directory.join(format!("{resource}.pressure")))
    }

    fn counters(&self) -> Option<Counters> {
        let microseconds = self.read("", "cpu.stat").and_then(|stat| number(&stat, "usage_usec"));
        let microseconds = microseconds.or_else(|| Some(self.value("cpuacct", "cpuacct.usage")? / 1000))?;
        let memory = self.memory("", "memory.current", "");
        let memory = memory.or_else(|| self.memory("memory", "memory.usage_in_bytes", "total_"));
        Some(Counters {
            cpu_seconds: microseconds as f64 / 1e6,
            memory_bytes: memory.unwrap_or(0),
            disk_io: self.disk_io(),
            pressure: self.pressure(),
        })
    }

    fn memory(&self, controller: &str, file: &str, prefix: &str) -> Option<u64> {
        let (used, stat) = (self.value(controller, file)?, self.read(controller, "memory.stat")?);
        let cache = |key: &str| number(&stat, &format!("{prefix}{key}")).unwrap_or(0);
        Some(used.saturating_sub(cache("active_file") + cache("inactive_file")))
    }

    fn disk_io(&self) -> Option<[u64; 2]> {
        let (text, keys) = (self.read("", "io.stat")?, [" rbytes=", " wbytes="]);
        let value = |line: &str, key: &str| line.split_once(key)?.1.split(' ').next()?.parse::<u64>().ok();
        Some(keys.map(|key| text.lines().filter_map(|line| value(line, key)).sum()))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn counters(cgroups: &str, files: &[(&str, &str)]) -> Option<Counters> {
        let root = tempfile::tempdir().unwrap();
        for (path, text) in files {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        Cgroup { root: root.path(), cgroups, name: "lxc.payload" }.counters()
    }

    #[test]
    fn a_container_is_counted_at_its_outermost_cgroup() {
        let files = [
            ("lxc.payload.101/cpu.stat", "usage_usec 2500000\nuser_usec 7\n"),
            ("lxc.payload.101/memory.current", "1000\n"),
            ("lxc.payload.101/memory.stat", "inactive_file 100\nactive_file_x 9\nactive_file 200\n"),
            ("lxc.payload.101/io.stat", "7:0 rbytes=1 wbytes=20 rios=5\n7:1 rbytes=2 wbytes=30 rios=5\n"),
            ("lxc.payload.101/io.pressure", "some avg10=1.50 avg60=9.00\nfull avg10=0.25 avg60=9.00\n"),
        ];
        let found = counters("0::/lxc.payload.101/lxc.payload.7/init.scope\n", &files).unwrap();
        assert_eq!((found.cpu_seconds, found.memory_bytes, found.disk_io), (2.5, 700, Some([3, 50])));
        assert_eq!(found.pressure[2..4], [1.5, 0.25]);
        assert!(found.pressure[0].is_nan());
        assert_eq!(
            counters("0::/\n", &[("cpu.stat", "usage_usec 1\n")]),
            None,
            "the host is not a container"
        );
    }

    #[test]
    fn cgroup_1_has_other_files() {
        let files = [
            ("cpuacct/lxc.payload.101/cpuacct.usage", "3000000000\n"),
            ("memory/a/lxc.payload.101/memory.usage_in_bytes", "1000\n"),
            ("memory/a/lxc.payload.101/memory.stat", "active_file 1\ntotal_active_file 400\n"),
        ];
        let cgroups =
            "4:memory:/a/lxc.payload.101\n3:cpu,cpuacct:/lxc.payload.101\n2:blkio:/lxc.payload.101\n0::/\n";
        let found = counters(cgroups, &files).unwrap();
        assert_eq!((found.cpu_seconds, found.memory_bytes, found.disk_io), (3.0, 600, None));
    }

    #[test]
    fn a_guest_receives_what_its_taps_send() {
        let row = |(name, received, sent)| format!("{name}: {received} 0 0 0 0 0 0 0 {sent} 0 0 0 0 0 0 0\n");
        let rows = [("tap100i0", 1, 20), ("tap100i1", 2, 30), ("tap1000i0", 900, 900)].map(row).concat();
        assert_eq!(
            guest_traffic(&parse_interfaces(&format!("Inter-|\n face |\n{rows}")), "tap100i"),
            [50, 3]
        );
    }

    proptest! {
        #[test]
        fn the_name_of_a_program_does_not_shift_its_times(name in "[a-z) (0-9]{0,15}", user: u32, system: u32) {
            let stat = format!("7 ({name}) S 1 7 7 0 -1 4 5 6 7 8 {user} {system}{}", " 0".repeat(37));
            prop_assert_eq!(cpu_ticks(&stat), Some(u64::from(user) + u64::from(system)));
        }
    }
}
