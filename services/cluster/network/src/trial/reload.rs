//! Runs `ifreload` on a configuration that is not installed.
//!
//! It has no option for another file, so it gets a mount namespace in which a copy covers `/etc/network/interfaces`.

use std::{
    fmt::Write as _,
    fs::{self, File},
    io::{self, Write as _},
    process::{Command, ExitStatus},
};

use network_core::{Config, Kind, PATH};
use nix::{
    sys::signal::{Signal, killpg},
    unistd::Pid,
};
use quorate_program::Program;

use super::{
    POLL_INTERVAL, Trial,
    repair::{ports, setting},
};
use crate::{below, kernel::Snapshot, managers};

/// The script's arguments are pairs of a copy and its mount point, and the program.
const SCRIPT: &str = r#"while [ $# -gt 1 ]; do mount -n --bind "$1" "$2"; shift 2; done; exec "$1" -a"#;
/// The exit status while another ifupdown2 runs.
const BUSY: i32 = 89;
const CONDONE: &str = "bridge-ports-condone-regex";
const LINES_MAX: usize = 5;

/// Changes the network `from` one configuration `to` another. Call [`kill`] after dropping the future.
pub(super) async fn reload(
    trial: &Trial,
    from: &Config,
    to: &Config,
    before: &Snapshot,
    warnings: &mut Vec<String>,
) -> Result<(), String> {
    let (status, output) = loop {
        match run(trial, from, to, before).await.map_err(|error| format!("cannot run ifreload: {error}"))? {
            (status, _) if status.code() == Some(BUSY) => tokio::time::sleep(POLL_INTERVAL * 10).await,
            result => break result,
        }
    };
    let _ = io::stderr().write_all(output.as_bytes());
    warnings.extend(messages(&output, "warning: ").map(|line| format!("ifreload: {line}")));
    let mut errors: Vec<String> =
        ["error: ", "mount: ", "unshare: "].iter().flat_map(|prefix| messages(&output, prefix)).collect();
    if errors.is_empty() && !status.success() {
        errors.push(status.to_string());
    }
    if errors.is_empty() { Ok(()) } else { Err(format!("ifreload failed: {}", errors.join("; "))) }
}

/// Kills an unfinished ifreload and its hooks, also those of an earlier process of this trial.
pub(super) fn kill(trial: &Trial) {
    let path = trial.directory.join("ifreload.pid");
    let Some(pid) = fs::read_to_string(&path).ok().and_then(|pid| pid.trim().parse::<i32>().ok()) else {
        return;
    };
    // Another process may have got this ID since, so its command line is checked.
    if fs::read(format!("/proc/{pid}/cmdline"))
        .is_ok_and(|line| String::from_utf8_lossy(&line).contains("ifreload"))
    {
        let _ = killpg(Pid::from_raw(pid), Signal::SIGKILL);
    }
    let _ = fs::remove_file(path);
}

async fn run(
    trial: &Trial,
    from: &Config,
    to: &Config,
    before: &Snapshot,
) -> io::Result<(ExitStatus, String)> {
    let root = &trial.root;
    fs::create_dir_all(below(root, "run/network"))?;
    // ifupdown2 writes there, but the iproute2 of Debian 13 no longer creates it. ifreload reports a failure.
    let _ = fs::create_dir_all(below(root, "etc/iproute2/rt_tables.d"));
    let (pid, log) = (trial.directory.join("ifreload.pid"), trial.write_bytes("ifreload.log", b"")?);
    let mut command = Command::new("unshare");
    command.args(["--mount", "--propagation", "slave", "sh", "-ec", SCRIPT, "sh"]);
    let sourced = to
        .sourced()
        .filter(|(_, text)| text.lines().any(|line| replacement(line).is_some()))
        .map(|(path, text)| (path, adapted(text)));
    for (number, (path, text)) in
        sourced.chain([(PATH, adapted(to.text()) + &additions(from, to, before))]).enumerate()
    {
        command.arg(trial.write_bytes(&format!("copy-{number}"), text.as_bytes())?).arg(below(root, path));
    }
    command.arg(managers::program(root, "ifreload").ok_or(io::ErrorKind::NotFound)?);
    command.env("PYTHONUTF8", "1");
    let ifreload = Program::in_callers_locale(command).log_to(File::options().append(true).open(&log)?);
    let started = ifreload.detached().start().map_err(io::Error::other)?;
    let recorded = fs::write(&pid, started.id().to_string());
    if recorded.is_err() {
        killpg(Pid::from_raw(started.id()), Signal::SIGKILL)?;
    }
    let status = started.output().await.map_err(io::Error::other)?.status;
    recorded.and(fs::remove_file(pid))?;
    Ok((status, String::from_utf8_lossy(&fs::read(log)?).into_owned()))
}

/// Stanzas that ifupdown2 merges with those of the file.
fn additions(from: &Config, to: &Config, before: &Snapshot) -> String {
    let (mut text, former) = (String::new(), from.interfaces());
    for interface in to.interfaces() {
        let name = &interface.name;
        // A reload skips `allow-hotplug`.
        let is_used =
            before.links.get(name).is_some_and(|link| link.is_up() && link.addresses().next().is_some());
        if is_used {
            let _ = write!(text, "\nauto {name}");
        }
        if is_used || interface.kind == Kind::Bridge {
            // The family must be one that the interface has: DHCP runs for each.
            let has_only_dhcp6 =
                setting(&interface, "method") != "dhcp" && setting(&interface, "method6") == "dhcp";
            let _ = writeln!(text, "\niface {name} {}", if has_only_dhcp6 { "inet6" } else { "inet" });
        }
        if interface.kind == Kind::Bridge {
            // A reload removes all ports that the file does not list, such as those of guests. Only listed ones may leave.
            let listed = former.iter().filter(|other| other.name == *name).flat_map(ports);
            // ifupdown2 reads a backslash as a space.
            let escape = |port: &str| port.replace('.', "[.]");
            let listed =
                listed.filter(|port| port.chars().all(|it| it.is_ascii_alphanumeric() || "._-".contains(it)));
            let _ = writeln!(text, "\t{CONDONE} (?!({})$)", listed.map(escape).collect::<Vec<_>>().join("|"));
        }
    }
    text
}

/// The replacement for a line that a reload must not see.
fn replacement(line: &str) -> Option<String> {
    match line.split_whitespace().collect::<Vec<_>>()[..] {
        // Only the first such option of a bridge counts.
        [key, ..] if key.replace('_', "-") == CONDONE => Some(String::new()),
        // Debian's installer writes this. ifupdown2 reports an error, and waits for DHCPv6 if IPv4 uses DHCP.
        ["iface", name, "inet6", "auto"] => Some(format!("iface {name} inet manual")),
        _ => None,
    }
}

/// Applies the replacements to a file, and preserves its line numbers.
fn adapted(text: &str) -> String {
    text.lines().map(|line| replacement(line).unwrap_or_else(|| line.to_owned()) + "\n").collect()
}

/// The lines with this prefix, without the commands of hooks, which may contain secrets.
fn messages<'a>(output: &'a str, prefix: &'a str) -> impl Iterator<Item = String> + 'a {
    let lines = output.lines().filter_map(move |line| line.strip_prefix(prefix));
    // ifupdown2 configures bridges through netlink.
    lines.filter(|line| !line.contains("brctl: missing")).take(LINES_MAX).map(|line| {
        match line.split_once(" cmd '") {
            Some((hook, _)) if hook.ends_with("up") || hook.ends_with("down") => {
                format!("{hook} command failed")
            }
            _ => line.chars().take(300).collect(),
        }
    })
}
