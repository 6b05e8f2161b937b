//! The file that LXC is given for a container. Source: lxc.container.conf(5).

use std::{fmt::Write as _, path::Path};

use quorate_formats::{
    guest::{
        VmConfig,
        container::{Interface, Root, keys::cpu_limit},
        network,
    },
    syntax::property::Properties,
};
use quorate_types::Vmid;

/// Memory in MiB if the configuration does not say. Source: pct.conf.
pub const MEMORY: u64 = 512;
/// The host's number of an unprivileged container's first user and group. Source: Proxmox VE.
pub const FIRST_ID: u32 = 100_000;
/// How many of them it has.
pub const IDS: u32 = 65_536;

/// The values of `mountoptions` that are passed to LXC. Others, such as `bind`, could reach the host.
const MOUNT_OPTIONS: [&str; 6] = ["discard", "lazytime", "noatime", "nodev", "noexec", "nosuid"];
const MIB: u64 = 1 << 20;
/// The stretch of time for which the kernel limits processors, in microseconds.
const PERIOD: u64 = 100_000;

/// The settings of a container whose file system is in an image.
///
/// # Errors
/// The key that cannot be used, and why.
pub fn settings(vmid: Vmid, config: &VmConfig, image: &Path) -> Result<String, (String, String)> {
    let bad = |key: &str| {
        let key = key.to_owned();
        move |why: String| (key, why)
    };
    if let Some((key, _)) = config.values().find(|(key, _)| is_mount_point(key)) {
        return Err(bad(key)(
            "mount points are not supported: the container would start without their files".to_owned(),
        ));
    }
    let root = Root::of(config).map_err(bad("rootfs"))?;
    let mut lines = Lines::default();
    lines.add("include", "/usr/share/lxc/config/common.conf");
    if config.flag("unprivileged") {
        lines.add("include", "/usr/share/lxc/config/userns.conf");
        if !config.lxc_lines().any(|(key, _)| key == "lxc.idmap") {
            lines.add("idmap", format!("u 0 {FIRST_ID} {IDS}"));
            lines.add("idmap", format!("g 0 {FIRST_ID} {IDS}"));
        }
    }
    lines.add("apparmor.profile", "generated");
    let features = Properties::parse(config.get("features").unwrap_or_default(), None).unwrap_or_default();
    if features.boolean("nesting", false).unwrap_or(false) {
        lines.add("apparmor.allow_nesting", "1");
    }
    lines.add("uts.name", config.get("hostname").map_or_else(|| format!("CT{vmid}"), str::to_owned));
    lines.add("arch", config.get("arch").unwrap_or("amd64"));
    lines.add("tty.max", config.number("tty", 2));
    lines.add("environment", "TERM=linux");
    lines.add("rootfs.path", format!("loop:{}", image.display()));
    let listed = root.option("mountoptions").unwrap_or_default().split(';');
    let options: Vec<&str> = listed
        .filter(|option| MOUNT_OPTIONS.contains(option))
        .chain(root.is_read_only.then_some("ro"))
        .collect();
    if !options.is_empty() {
        lines.add("rootfs.options", options.join(","));
    }
    limits(config, &mut lines);
    let cards = config.values().filter_map(|(key, value)| Some((network::number_of(key)?, value)));
    let mut has_card = false;
    for (number, value) in cards {
        has_card = true;
        let card = Interface::parse(number, value).map_err(bad(&format!("net{number}")))?;
        for (key, value) in card.settings(vmid) {
            lines.add(&format!("net.{number}.{key}"), value);
        }
    }
    if !has_card {
        // Without a word about it the container would have the host's network.
        lines.add("net.0.type", "empty");
    }
    // Last: they win.
    config.lxc_lines().for_each(|(key, value)| lines.add(key.trim_start_matches("lxc."), value));
    Ok(lines.0)
}

/// For both kinds of control groups: LXC passes over those that the host has not.
fn limits(config: &VmConfig, lines: &mut Lines) {
    let memory = config.number("memory", MEMORY).saturating_mul(MIB);
    lines.add("cgroup2.memory.max", memory);
    lines.add("cgroup.memory.limit_in_bytes", memory);
    lines.add("cgroup2.memory.swap.max", config.number("swap", MEMORY).saturating_mul(MIB));
    let cores = config.get("cores").and_then(cpu_limit);
    let limits = [cores, config.get("cpulimit").and_then(cpu_limit)].into_iter().flatten();
    if let Some(cores) = limits.filter(|cores| *cores > 0.0).reduce(f64::min) {
        let quota = (cores * PERIOD as f64).max(1000.0) as u64;
        lines.add("cgroup2.cpu.max", format!("{quota} {PERIOD}"));
        lines.add("cgroup.cpu.cfs_quota_us", quota);
    }
    if let Some(shares) = config.get("cpuunits").and_then(|shares| shares.parse::<u64>().ok()) {
        lines.add("cgroup2.cpu.weight", shares.clamp(1, 10_000));
        lines.add("cgroup.cpu.shares", shares.max(2));
    }
}

fn is_mount_point(key: &str) -> bool {
    key.strip_prefix("mp").is_some_and(|number| number.parse::<u8>().is_ok())
}

#[derive(Default)]
struct Lines(String);

impl Lines {
    fn add(&mut self, key: &str, value: impl std::fmt::Display) {
        let _ = writeln!(self.0, "lxc.{key} = {value}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(text: &str) -> Result<String, (String, String)> {
        let config = VmConfig::parse(text.as_bytes()).unwrap();
        settings(101.try_into().unwrap(), &config, Path::new("/var/lib/vz/images/101/vm-101-disk-0.raw"))
    }

    const ROOT: &str = "rootfs: local:101/vm-101-disk-0.raw,size=8G\n";

    #[test]
    fn a_configuration_becomes_the_settings_of_lxc_with_those_that_are_lxcs_own() {
        let text = of(&format!(
            "cores: 2\nhostname: web1\nlxc.cap.drop: sys_ptrace\nmemory: 64\nnet0: name=eth0,bridge=vmbr0\n{ROOT}swap: 0\n"
        ));
        let text = text.unwrap();
        for line in [
            "lxc.uts.name = web1",
            "lxc.rootfs.path = loop:/var/lib/vz/images/101/vm-101-disk-0.raw",
            "lxc.cgroup2.memory.max = 67108864",
            "lxc.cgroup2.memory.swap.max = 0",
            "lxc.cgroup2.cpu.max = 200000 100000",
            "lxc.net.0.link = vmbr0",
        ] {
            assert!(text.lines().any(|found| found == line), "{line}\n{text}");
        }
        assert!(text.ends_with("lxc.cap.drop = sys_ptrace\n") && !text.contains("idmap"), "{text}");
    }

    #[test]
    fn a_container_without_a_card_has_not_the_hosts_network() {
        assert!(of(ROOT).unwrap().contains("lxc.net.0.type = empty\n"));
    }

    #[test]
    fn an_unprivileged_container_has_users_of_its_own_unless_it_says_which() {
        let text = of(&format!("{ROOT}unprivileged: 1\n")).unwrap();
        assert!(text.contains("lxc.idmap = u 0 100000 65536\nlxc.idmap = g 0 100000 65536\n"), "{text}");
        let own = of(&format!("lxc.idmap: u 0 200000 65536\n{ROOT}unprivileged: 1\n")).unwrap();
        assert!(own.contains("u 0 200000 65536") && !own.contains("100000 65536\nlxc.idmap"), "{own}");
    }

    #[test]
    fn what_is_missing_is_refused_rather_than_left_out() {
        assert_eq!(of(&format!("mp0: local:101/a.raw,mp=/srv\n{ROOT}")).unwrap_err().0, "mp0");
        assert_eq!(of(&format!("net1: name=eth1,tag=5\n{ROOT}")).unwrap_err().0, "net1");
        assert_eq!(of("memory: 64\n").unwrap_err().0, "rootfs");
    }
}
