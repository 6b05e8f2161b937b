//! The file that LXC is given for a container. It uses only keys that LXC 5 to 7 have. Source: lxc.container.conf(5).

use std::{collections::BTreeMap, fmt::Write as _, path::PathBuf};

use quorate_formats::{
    guest::{
        VmConfig,
        container::{Addressing, Interface, Mount, keys},
        keys::KeyError,
        network::veth_name,
    },
    syntax::property::Properties,
};
use quorate_types::Vmid;

use super::{Device, DeviceNode, IdMap, id_map, limits, mknod, setup};

/// Memory in MiB if the configuration does not say. Source: pct.conf.
pub const MEMORY: u64 = 512;

/// The character devices that LXC's `common.conf` allows.
const COMMON_DEVICES: [&str; 10] =
    ["1:3", "1:5", "1:7", "1:8", "1:9", "5:0", "5:1", "5:2", "136:*", "10:229"];

/// What the node has prepared for a start.
#[derive(Debug, Clone, Default)]
pub struct Host {
    /// The directory at which the container's file systems are mounted.
    pub rootfs: PathBuf,
    /// The container's run directory. It has `netN.sh` for each NIC on a bridge, and `seccomp` if there are [`seccomp_rules`].
    pub directory: PathBuf,
    /// The node's controllers are those of cgroup 1, whose keys LXC 7 rejects.
    pub has_cgroup1: bool,
    /// The parent of the container's cgroups, if it is not the root.
    pub cgroup: Option<String>,
    /// The CPUs for `cores`. If there are none, `cores` limits the CPU time instead.
    pub cpus: Vec<usize>,
    /// The MTU of each NIC's bridge, by the NIC's number.
    pub mtus: BTreeMap<u32, u32>,
    /// The container sets its addresses itself, from the files that were written into it.
    pub has_network_files: bool,
    /// The devices of its `devN` lines.
    pub devices: Vec<DeviceNode>,
    /// The socket that serves a container which [`emulates_mknod`].
    pub mknod_socket: PathBuf,
}

/// Validates what [`settings`] needs of a config, whatever the node.
///
/// # Errors
/// [`KeyError`].
pub fn check(vmid: Vmid, config: &VmConfig) -> Result<(), KeyError> {
    settings(vmid, config, &Host::default()).map(drop)
}

/// LXC's configuration of a container.
///
/// # Errors
/// [`KeyError`].
pub fn settings(vmid: Vmid, config: &VmConfig, host: &Host) -> Result<String, KeyError> {
    Mount::all(config)?;
    IdMap::of(config)?;
    Device::all(config)?;
    let mut lines = Lines::default();
    lines.add("include", "/usr/share/lxc/config/common.conf");
    if config.flag("unprivileged") {
        lines.add("include", "/usr/share/lxc/config/userns.conf");
        if !config.lxc_lines().any(|(key, _)| key == "lxc.idmap") {
            id_map::DEFAULT.iter().for_each(|range| lines.add("idmap", range));
        }
    }
    features(config, host, &mut lines);
    devices(config, host, &mut lines);
    lines.add("uts.name", setup::hostname(vmid, config));
    lines.add("arch", config.get("arch").unwrap_or("amd64"));
    terminals(config, &mut lines);
    lines.add("rootfs.path", format!("dir:{}", host.rootfs.display()));
    if let Some(parent) = &host.cgroup {
        lines.add("cgroup.dir", parent);
    }
    for limit in limits::of(config, host.has_cgroup1, &host.cpus) {
        limit.value.iter().for_each(|value| lines.add(&limit.lxc_key(host.has_cgroup1), value));
    }
    let nics = Interface::all(config)?;
    for nic in &nics {
        for (key, value) in nic_settings(vmid, nic, host)? {
            lines.add(&format!("net.{}.{key}", nic.number), value);
        }
    }
    if nics.is_empty() {
        // Without any NIC, the container would have the host's network.
        lines.add("net.0.type", "empty");
    }
    // Last, so that they override.
    config.lxc_lines().for_each(|(key, value)| lines.add(key.trim_start_matches("lxc."), value));
    Ok(lines.0)
}

/// systemd runs a getty on each terminal in `container_ttys`, which LXC 5.0 fails to set. Source: systemd-getty-generator(8).
fn terminals(config: &VmConfig, lines: &mut Lines) {
    let count = config.number("tty", 2);
    let has_console = config.get("console").is_none() || config.flag("console");
    lines.add("tty.max", count);
    if !has_console {
        lines.add("console.path", "none");
        // LXC creates the directory of the terminals only for the console.
        lines.add("tty.dir", "");
    }
    lines.add("environment", "TERM=linux");
    // LXC allocates them in the container's devpts, after the console.
    let first = u64::from(has_console);
    let names: Vec<String> = (first..first + count.min(6)).map(|number| format!("pts/{number}")).collect();
    if !names.is_empty() {
        lines.add("environment", format!("container_ttys={}", names.join(" ")));
    }
}

fn feature_list(config: &VmConfig) -> Properties {
    Properties::parse(config.get("features").unwrap_or_default(), None).unwrap_or_default()
}

/// Whether `keyctl()` must fail. Key quotas are per user of the host, which all unprivileged containers share.
fn denies_keyctl(config: &VmConfig) -> bool {
    config.flag("unprivileged") && feature_list(config).boolean("keyctl", false) != Ok(true)
}

/// Whether the host creates device nodes for the container. A privileged one does that itself.
#[must_use]
pub fn emulates_mknod(config: &VmConfig) -> bool {
    config.flag("unprivileged") && feature_list(config).boolean("mknod", false) == Ok(true)
}

/// The lines to add to LXC's default seccomp policy, if any.
#[must_use]
pub fn seccomp_rules(config: &VmConfig) -> Option<String> {
    // ENOSYS, which programs take for a kernel without keyrings.
    let rules = [
        denies_keyctl(config).then_some("keyctl errno 38\n"),
        emulates_mknod(config).then_some(mknod::RULES),
    ];
    Some(rules.into_iter().flatten().collect::<String>()).filter(|rules| !rules.is_empty())
}

fn devices(config: &VmConfig, host: &Host, lines: &mut Lines) {
    let controller = if host.has_cgroup1 { "cgroup.devices" } else { "cgroup2.devices" };
    let (allow, mut has_allow_list) = (format!("{controller}.allow"), !config.flag("unprivileged"));
    // An unprivileged container has no device rules, and under cgroup 2, one that denies `w` would not match `rw`.
    if !has_allow_list && host.devices.iter().any(|node| !node.device.is_writable) {
        lines.add(&format!("{controller}.deny"), "a");
        COMMON_DEVICES.iter().for_each(|number| lines.add(&allow, format!("c {number} rwm")));
        has_allow_list = true;
    }
    for DeviceNode { device, is_block, number: (major, minor), copy } in &host.devices {
        let source = copy.to_string_lossy().replace('\\', "\\134").replace(' ', "\\040");
        let target = device.path.trim_start_matches('/');
        lines.add("mount.entry", format!("{source} {target} none bind,create=file 0 0"));
        if has_allow_list {
            let (kind, access) =
                (if *is_block { 'b' } else { 'c' }, if device.is_writable { "rw" } else { "r" });
            lines.add(&allow, format!("{kind} {major}:{minor} {access}"));
        }
    }
}

fn features(config: &VmConfig, host: &Host, lines: &mut Lines) {
    let features = feature_list(config);
    let is_on = |name| features.boolean(name, false) == Ok(true);
    lines.add("apparmor.profile", "generated");
    if is_on("nesting") {
        lines.add("apparmor.allow_nesting", "1");
    }
    let listed = features.get("mount").filter(|list| keys::is_file_system_list(list));
    let fuse = is_on("fuse").then_some("fuse;fuse.*");
    for file_system in listed.into_iter().chain(fuse).flat_map(|list| list.split(';')) {
        lines.add("apparmor.raw", format!("mount fstype={file_system},"));
    }
    if is_on("fuse") {
        lines.add("mount.entry", "/dev/fuse dev/fuse none bind,create=file 0 0");
    }
    if config.flag("unprivileged") && !is_on("force_rw_sys") {
        lines.add("mount.auto", "sys:mixed");
    }
    if emulates_mknod(config) {
        lines.add("seccomp.notify.proxy", format!("unix:{}", host.mknod_socket.display()));
    }
    if seccomp_rules(config).is_some() {
        lines.add("seccomp.profile", host.directory.join("seccomp").display());
    }
}

/// The CPUs for a config's `cores`: those of `available` that occur least often in `taken`.
#[must_use]
pub fn choose_cpus(config: &VmConfig, available: &[usize], taken: &[usize]) -> Vec<usize> {
    let mut cpus = available.to_vec();
    cpus.sort_by_cached_key(|cpu| taken.iter().filter(|one| *one == cpu).count());
    cpus.truncate(usize::try_from(config.number("cores", 0)).unwrap_or(usize::MAX));
    cpus.sort_unstable();
    cpus
}

/// The settings below `lxc.net.N.`. A script attaches the NIC, because LXC recreates it when the container reboots itself.
fn nic_settings(vmid: Vmid, nic: &Interface, host: &Host) -> Result<Vec<(&'static str, String)>, KeyError> {
    let key = format!("net{}", nic.number);
    let mut settings = vec![
        ("type", "veth".to_owned()),
        ("veth.pair", veth_name(vmid, nic.number)),
        ("name", nic.name().to_owned()),
    ];
    settings.extend(nic.address().map(|address| ("hwaddr", address.to_owned())));
    let (own, of_bridge) =
        (nic.get("mtu").and_then(|mtu| mtu.parse::<u32>().ok()), host.mtus.get(&nic.number));
    if let Some((own, of_bridge)) = own.zip(of_bridge).filter(|(own, of_bridge)| own > *of_bridge) {
        return Err(KeyError::new(&key, format!("'mtu={own}' exceeds the bridge's MTU of {of_bridge}")));
    }
    settings.extend(own.or(of_bridge.copied()).map(|mtu| ("mtu", mtu.to_string())));
    if nic.bridge().is_some() {
        let script = host.directory.join(format!("{key}.sh"));
        settings.push(("script.up", format!("sh {}", shell_word(&script.to_string_lossy()))));
    }
    let is_up = !nic.flag("link_down");
    settings.extend(is_up.then(|| ("flags", "up".to_owned())));
    // The container's own tools fail on an address that is already there.
    if host.has_network_files && !nic.flag("host-managed") {
        return Ok(settings);
    }
    let keys = [("ipv4.address", "ipv4.gateway"), ("ipv6.address", "ipv6.gateway")];
    for (addressing, (address_key, gateway_key)) in nic.addressing().into_iter().zip(keys) {
        if let Some(Addressing::Static { address, prefix, gateway }) = addressing {
            settings.push((address_key, format!("{address}/{prefix}")));
            settings.extend(gateway.filter(|_| is_up).map(|gateway| (gateway_key, gateway.to_string())));
        }
    }
    Ok(settings)
}

/// Quotes a text as one word of a shell command.
#[must_use]
pub fn shell_word(text: &str) -> String {
    // Quoting fails only for a NUL.
    shlex::Quoter::new().allow_nul(true).quote(text).unwrap_or_default().into_owned()
}

#[derive(Default)]
struct Lines(String);

impl Lines {
    /// LXC ends a line at a CR, too.
    fn add(&mut self, key: &str, value: impl std::fmt::Display) {
        let line = format!("lxc.{key} = {value}").replace(['\n', '\r'], " ");
        let _ = writeln!(self.0, "{line}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROOT: &str = "rootfs: local:101/vm-101-disk-0.raw,size=8G\n";

    fn parse(text: &str) -> VmConfig {
        VmConfig::parse(format!("{ROOT}{text}").as_bytes()).unwrap()
    }

    fn of(text: &str, host: &Host) -> Result<String, KeyError> {
        settings(101.try_into().unwrap(), &parse(text), host)
    }

    #[test]
    fn limits_use_only_the_keys_of_the_nodes_cgroup_version() {
        let config = "cores: 2\ncpulimit: 0.5\nlxc.cap.drop: sys_ptrace\nmemory: 64\nswap: 0\n";
        let host = Host { cpus: vec![1, 3], ..Host::default() };
        let text = of(config, &host).unwrap();
        let expected = "lxc.cgroup2.memory.max = 67108864\nlxc.cgroup2.memory.high = 66584576\nlxc.cgroup2.memory.swap.max = 0\n\
            lxc.cgroup2.cpu.max = 50000 100000\nlxc.cgroup2.cpuset.cpus = 1,3\nlxc.net.0.type = empty\nlxc.cap.drop = sys_ptrace\n";
        assert!(
            text.ends_with(expected) && !text.contains("lxc.cgroup.") && !text.contains("idmap"),
            "{text}"
        );
        let text = of(config, &Host { has_cgroup1: true, ..host }).unwrap();
        assert!(text.contains("lxc.cgroup.cpuset.cpus = 1,3\n") && !text.contains("cgroup2"), "{text}");
    }

    #[test]
    fn systemd_learns_the_terminals_that_follow_the_console() {
        let of = |text| of(text, &Host::default()).unwrap();
        assert!(of("").contains("lxc.environment = container_ttys=pts/1 pts/2\n"));
        assert!(of("console: 0\ntty: 1\n").contains("lxc.environment = container_ttys=pts/0\n"));
        assert!(!of("tty: 0\n").contains("container_ttys"));
    }

    #[test]
    fn cores_are_the_least_used_cpus() {
        assert_eq!(choose_cpus(&parse("cores: 2\n"), &[0, 1, 2, 3], &[0, 0, 1, 2, 2]), [1, 3]);
        assert_eq!(choose_cpus(&parse("cores: 8\n"), &[0, 1], &[]), [0, 1]);
        assert_eq!(choose_cpus(&parse(""), &[0, 1], &[]), [0; 0]);
    }

    #[test]
    fn lxc_sets_an_address_only_if_the_container_does_not() {
        let nic = "net0: name=eth0,bridge=vmbr0,ip=10.0.0.5/24,gw=10.0.0.1";
        let host = Host { directory: "/run/it's".into(), mtus: [(0, 9000)].into(), ..Host::default() };
        let text = of(nic, &host).unwrap();
        let expected = "lxc.net.0.mtu = 9000\nlxc.net.0.script.up = sh \"/run/it's/net0.sh\"\nlxc.net.0.flags = up\n\
            lxc.net.0.ipv4.address = 10.0.0.5/24\nlxc.net.0.ipv4.gateway = 10.0.0.1\n";
        assert!(text.ends_with(expected), "{text}");
        let down = of(&format!("{nic},link_down=1"), &host).unwrap();
        assert!(!["script", "flags", "gateway"].iter().any(|word| down.contains(word)), "{down}");
        assert!(of(&format!("{nic},mtu=9001"), &host).unwrap_err().reason.contains("exceeds"));
        let host = Host { has_network_files: true, ..host };
        assert!(!of(nic, &host).unwrap().contains("ipv4"));
        assert!(of(&format!("{nic},host-managed=1"), &host).unwrap().contains("ipv4"));
    }

    #[test]
    fn an_unprivileged_container_has_users_of_its_own_unless_it_says_which() {
        let text = of("unprivileged: 1\n", &Host::default()).unwrap();
        assert!(text.contains("lxc.idmap = u 0 100000 65536\nlxc.idmap = g 0 100000 65536\n"), "{text}");
        assert!(text.contains("sys:mixed") && text.contains("seccomp"), "{text}");
        let own = "features: keyctl=1,force_rw_sys=1\nlxc.idmap: u 0 200000 9\nlxc.idmap: g 0 200000 9\nunprivileged: 1\n";
        let own = of(own, &Host::default()).unwrap();
        assert!(!["100000", "sys:mixed", "seccomp"].iter().any(|word| own.contains(word)), "{own}");
    }

    #[test]
    fn an_invalid_value_is_an_error_or_stays_on_its_line() {
        for (line, key) in [("mp0: local:101/a.raw\n", "mp0"), ("net1: name=eth1,tag=5\n", "net1")] {
            assert_eq!(of(line, &Host::default()).unwrap_err().key, key);
        }
        let text = of("arch: a\rlxc.hook.start = b\nfeatures: mount=a -> /\n", &Host::default()).unwrap();
        assert!(!text.contains('\r') && !text.contains("apparmor.raw"), "{text}");
    }
}
