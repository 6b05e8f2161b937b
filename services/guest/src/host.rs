//! What this node can run.

use std::{
    fs,
    path::Path,
    process::Stdio,
    time::{Duration, Instant},
};

use quorate_formats::version::{is_earlier_release, too_old};
use quorate_proto::guest::v1::GetHostResponse;
use quorate_types::Vmid;
use tokio::{process::Command, sync::Mutex};

use crate::{container, guests::Guests, qemu::launch::QEMU};

/// How long the program may take to name its version.
const VERSION_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a version counts: the package may be upgraded.
const CACHE_TTL: Duration = Duration::from_secs(60);
/// The oldest QEMU that is known to work.
const OLDEST_QEMU: &str = "7.2";

/// The versions of what is installed, asked for now and then.
#[derive(Debug, Default)]
pub(crate) struct Host {
    qemu: CachedVersion,
    lxc: CachedVersion,
}

/// A version, and when it was asked for.
#[derive(Debug, Default)]
struct CachedVersion(Mutex<Option<(Instant, String)>>);

impl Host {
    pub(crate) async fn describe(&self, guests: &Guests) -> GetHostResponse {
        GetHostResponse {
            qemu_version: self.qemu.version(QEMU, parse_qemu_version).await,
            kvm: has_kvm(),
            processes: guests.running_vmids().into_iter().map(Vmid::get).collect(),
            lxc_version: self.lxc.version("lxc-start", container::version).await,
        }
    }
}

impl CachedVersion {
    /// The version that a program names, in the words that `find` understands; empty if it is not there.
    async fn version(&self, program: &str, find: fn(&str) -> Option<String>) -> String {
        let mut cached = self.0.lock().await;
        if let Some((_, version)) = cached.as_ref().filter(|(at, _)| at.elapsed() < CACHE_TTL) {
            return version.clone();
        }
        let mut command = Command::new(program);
        command.arg("--version").stdin(Stdio::null()).kill_on_drop(true);
        let output = match tokio::time::timeout(VERSION_TIMEOUT, command.output()).await {
            Ok(Ok(output)) => find(&String::from_utf8_lossy(&output.stdout)),
            _ => None,
        };
        // What is missing may be installed at any moment.
        *cached = output.clone().map(|version| (Instant::now(), version));
        output.unwrap_or_default()
    }
}

/// Whether the host's processors can virtualise and KVM is there. Opening the device proves nothing: it opens where no guest
/// runs.
pub(crate) fn has_kvm() -> bool {
    let processors = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let flags = processors.lines().find(|line| line.starts_with("flags")).unwrap_or_default();
    Path::new("/dev/kvm").exists() && flags.split_whitespace().any(|flag| flag == "vmx" || flag == "svm")
}

/// Why the QEMU that is installed now is too old, at all or for this machine type; `None`: it is not, or nobody knows.
pub(crate) async fn check_qemu_version(machine_type: &str) -> Option<String> {
    let version = CachedVersion::default().version(QEMU, parse_qemu_version).await;
    if version.is_empty() {
        return None;
    }
    let at_all = is_earlier_release(&version, OLDEST_QEMU)
        .then(|| format!("has QEMU {version}, Quorate needs {OLDEST_QEMU} or later"));
    let why = at_all.or_else(|| too_old(&version, machine_type))?;
    Some(format!("QEMU is too old: this node {why}; upgrade qemu-system-x86"))
}

/// The version in `QEMU emulator version 7.2.22 (Debian ...)`.
fn parse_qemu_version(output: &str) -> Option<String> {
    let (_, rest) = output.split_once("version ")?;
    rest.split_whitespace().next().map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_qemu_version_is_parsed_from_its_banner() {
        let output = "QEMU emulator version 7.2.22 (Debian 1:7.2+dfsg-7)\nCopyright (c) 2003\n";
        assert_eq!(parse_qemu_version(output), Some("7.2.22".to_owned()));
        assert_eq!(parse_qemu_version("no such thing"), None);
    }
}
