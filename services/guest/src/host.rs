//! What this node can run.

use std::{
    process::Stdio,
    time::{Duration, Instant},
};

use guest_core::Vmid;
use migration_core::host::{is_earlier_release, too_old};
use quorate_proto::guest::v1::GetHostResponse;
use tokio::{process::Command, sync::Mutex};

use crate::{
    container,
    guests::Guests,
    launch::{QEMU, has_kvm},
};

/// How long the program may take to name its version.
const ANSWER: Duration = Duration::from_secs(3);
/// How long a version counts: the package may be upgraded.
const KNOWN: Duration = Duration::from_secs(60);
/// The oldest QEMU that is known to work.
const OLDEST_QEMU: &str = "7.2";

/// The versions of what is installed, asked for now and then.
#[derive(Debug, Default)]
pub(crate) struct Host {
    qemu: Known,
    lxc: Known,
}

/// A version, and when it was asked for.
#[derive(Debug, Default)]
struct Known(Mutex<Option<(Instant, String)>>);

impl Host {
    pub(crate) async fn describe(&self, guests: &Guests) -> GetHostResponse {
        GetHostResponse {
            qemu_version: self.qemu.version(QEMU, version_in).await,
            kvm: has_kvm(),
            processes: guests.running_vmids().into_iter().map(Vmid::get).collect(),
            lxc_version: self.lxc.version("lxc-start", container::version).await,
        }
    }
}

impl Known {
    /// The version that a program names, in the words that `find` understands; empty if it is not there.
    async fn version(&self, program: &str, find: fn(&str) -> Option<String>) -> String {
        let mut known = self.0.lock().await;
        if let Some((_, version)) = known.as_ref().filter(|(at, _)| at.elapsed() < KNOWN) {
            return version.clone();
        }
        let mut command = Command::new(program);
        command.arg("--version").stdin(Stdio::null()).kill_on_drop(true);
        let said = match tokio::time::timeout(ANSWER, command.output()).await {
            Ok(Ok(output)) => find(&String::from_utf8_lossy(&output.stdout)),
            _ => None,
        };
        // What is missing may be installed at any moment.
        *known = said.clone().map(|version| (Instant::now(), version));
        said.unwrap_or_default()
    }
}

/// Why the QEMU that is installed now is too old, at all or for this machine type; `None`: it is not, or nobody knows.
pub(crate) async fn outdated(machine: &str) -> Option<String> {
    let version = Known::default().version(QEMU, version_in).await;
    if version.is_empty() {
        return None;
    }
    let at_all = is_earlier_release(&version, OLDEST_QEMU)
        .then(|| format!("has QEMU {version}, Quorate needs {OLDEST_QEMU} or later"));
    let why = at_all.or_else(|| too_old(&version, machine))?;
    Some(format!("it is too old: this node {why}; upgrade qemu-system-x86"))
}

/// The version in `QEMU emulator version 7.2.22 (Debian ...)`.
fn version_in(said: &str) -> Option<String> {
    let (_, rest) = said.split_once("version ")?;
    rest.split_whitespace().next().map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_version_stands_behind_its_word() {
        let said = "QEMU emulator version 7.2.22 (Debian 1:7.2+dfsg-7)\nCopyright (c) 2003\n";
        assert_eq!(version_in(said), Some("7.2.22".to_owned()));
        assert_eq!(version_in("no such thing"), None);
    }
}
