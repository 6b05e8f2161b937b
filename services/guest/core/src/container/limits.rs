//! A container's limits as the files of its cgroups. Sources: Linux, `Documentation/admin-guide/cgroup-v2.rst` and `cgroup-v1/`.

use quorate_formats::guest::{VmConfig, container::keys};

use super::MEMORY;

const MIB: u64 = 1 << 20;
/// The period of the kernel's CPU limit, in microseconds.
const PERIOD: u64 = 100_000;
/// A lowered memory limit leaves at least this share of itself free, in percent, because the use varies.
const HEADROOM_PERCENT: u64 = 10;

/// The keys that set limits.
pub const KEYS: [&str; 5] = ["cores", "cpulimit", "cpuunits", "memory", "swap"];

/// One file of a cgroup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Limit {
    /// Its name, which begins with that of its controller.
    pub file: &'static str,
    /// The keys that determine it.
    pub keys: &'static [&'static str],
    /// Its content; `None` for the kernel's default.
    pub value: Option<String>,
    /// The content that restores that default.
    default: &'static str,
}

impl Limit {
    /// Its key in LXC's configuration, after `lxc.`.
    #[must_use]
    pub fn lxc_key(&self, has_cgroup1: bool) -> String {
        format!("{}.{}", if has_cgroup1 { "cgroup" } else { "cgroup2" }, self.file)
    }

    /// The content for a running container. `available` are all CPUs, since a cgroup with processes must list some.
    #[must_use]
    pub fn content(&self, available: &[usize]) -> String {
        let default = if self.default.is_empty() { cpu_list(available) } else { self.default.to_owned() };
        self.value.clone().unwrap_or(default)
    }
}

fn cpu_list(cpus: &[usize]) -> String {
    cpus.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

/// The limits of a container that is bound to `cpus`. If there are none, `cores` limits the CPU time instead.
#[must_use]
pub fn of(config: &VmConfig, has_cgroup1: bool, cpus: &[usize]) -> Vec<Limit> {
    let bytes = |key| config.number(key, MEMORY).saturating_mul(MIB);
    let memory = bytes("memory");
    let cores = config.get("cores").filter(|_| cpus.is_empty());
    let shares = [cores, config.get("cpulimit")].into_iter().flatten().filter_map(keys::cpu_limit);
    let share = shares.filter(|share| *share > 0.0).reduce(f64::min);
    let quota = share.map(|share| (share * PERIOD as f64).max(1000.0) as u64);
    let weight = config.get("cpuunits").and_then(|weight| weight.parse::<u64>().ok());
    let text = |number: u64| number.to_string();
    let limit = |file, keys, value, default| Limit { file, keys, value, default };
    let cpus = limit("cpuset.cpus", &["cores"][..], (!cpus.is_empty()).then(|| cpu_list(cpus)), "");
    if has_cgroup1 {
        return vec![
            limit("memory.limit_in_bytes", &["memory"], Some(text(memory)), "-1"),
            limit("cpu.cfs_quota_us", &["cores", "cpulimit"], quota.map(text), "-1"),
            limit("cpu.shares", &["cpuunits"], weight.map(|weight| text(weight.max(2))), "1024"),
            cpus,
        ];
    }
    vec![
        limit("memory.max", &["memory"], Some(text(memory)), "max"),
        // Reclaim starts before the limit, at which processes are killed.
        limit("memory.high", &["memory"], Some(text(memory - (memory / 128).min(128 * MIB))), "max"),
        limit("memory.swap.max", &["swap"], Some(text(bytes("swap"))), "max"),
        limit("cpu.max", &["cores", "cpulimit"], quota.map(|quota| format!("{quota} {PERIOD}")), "max"),
        limit("cpu.weight", &["cpuunits"], weight.map(|weight| text(weight.clamp(1, 10_000))), "100"),
        cpus,
    ]
}

/// Rejects a memory limit under which the kernel would have to kill processes. `used` is the cgroup's charge in bytes, and `stat`
/// its `memory.stat`. The cache of files does not count, because the kernel drops it.
///
/// # Errors
/// The reason.
pub fn check_memory(limit: u64, used: u64, stat: &str) -> Result<(), String> {
    let field =
        |name: &str| stat.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok());
    // In cgroup 1, only the totals include the cgroups below.
    let cache = ["active_file", "inactive_file", "slab_reclaimable"]
        .map(|name| field(&format!("total_{name}")).or_else(|| field(name)).unwrap_or(0_u64));
    let needed = used.saturating_sub(cache.iter().sum());
    let least = needed.saturating_mul(100) / (100 - HEADROOM_PERCENT);
    if limit >= least {
        return Ok(());
    }
    Err(format!(
        "its processes use {} MiB, and would be killed; set at least {} MiB, or free memory and set it again",
        needed.div_ceil(MIB),
        least.div_ceil(MIB)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_must_leave_room_for_the_processes_but_not_for_the_cache() {
        let cached = format!("anon 1\nactive_file {0}\ninactive_file {0}\n", 100 * MIB);
        let cgroup1 = format!("active_file 0\ntotal_active_file {}\n", 200 * MIB);
        for stat in [&cached, &cgroup1] {
            assert_eq!(check_memory(100 * MIB, 290 * MIB, stat), Ok(()));
            let reason = check_memory(99 * MIB, 290 * MIB, stat).unwrap_err();
            assert!(reason.contains("use 90 MiB") && reason.contains("at least 100 MiB"), "{reason}");
        }
    }

    #[test]
    fn a_deleted_limit_returns_to_the_kernels_default() {
        let contents = |has_cgroup1| -> Vec<String> {
            let limits = of(&VmConfig::default(), has_cgroup1, &[]).into_iter();
            limits.filter(|limit| limit.value.is_none()).map(|limit| limit.content(&[0, 2])).collect()
        };
        assert_eq!(contents(true), ["-1", "1024", "0,2"]);
        assert_eq!(contents(false), ["max", "100", "0,2"]);
    }
}
