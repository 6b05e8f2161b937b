//! What this node offers to guests, for the placement engine in had.

use std::time::Duration;

use guestd_qemu::{host, launch::QEMU};
use quorate_formats::cpu::Cpu;
use quorate_program::is_installed;
use quorate_proto::usage::v1::{HostFacts, NodeUsage};
use serde_json::Value;
use tokio::task::JoinHandle;

use crate::{counters, node::is_of_guest};

const MIB: u64 = 1 << 20;
/// The host's reserve is this fraction of its RAM, within these bounds.
const RESERVE_DIVISOR: u64 = 16;
const RESERVE_MIN: u64 = 512 * MIB;
const RESERVE_MAX: u64 = 8192 * MIB;
/// The part of the available memory that guests do not get.
const SPARE: u64 = 256 * MIB;
/// More names would not fit into a report.
const INTERFACES_MAX: usize = 1024;
/// How long QEMU may take to list its CPU models.
const PROBE_TIMEOUT: Duration = Duration::from_secs(30);

/// Examines the host. The CPU is examined once.
pub(crate) struct Host {
    /// `guest_memory_mib` of node.toml.
    memory_mib: Option<u32>,
    cpu: Cpu,
    has_kvm: bool,
    unusable_models: Vec<String>,
    probe: Option<JoinHandle<Option<Vec<String>>>>,
}

impl Host {
    pub(crate) fn new(memory_mib: Option<u32>) -> Self {
        let has_kvm = host::kvm_flag().is_some();
        // An emulator runs every model.
        let probe = has_kvm.then(|| tokio::spawn(unusable_models("kvm")));
        Self {
            memory_mib,
            cpu: Cpu::parse(&counters::read("/proc/cpuinfo")),
            has_kvm,
            unusable_models: Vec::new(),
            probe,
        }
    }

    /// The facts as of this sample.
    pub(crate) async fn facts(&mut self, usage: &NodeUsage, booting: bool) -> HostFacts {
        if let Some(probe) = self.probe.take_if(|probe| probe.is_finished()) {
            self.unusable_models = probe.await.ok().flatten().unwrap_or_default();
        }
        let (memory_capacity_bytes, memory_available_bytes) = memory(usage, self.memory_mib);
        let interfaces: Vec<String> =
            counters::interfaces().into_keys().filter(|name| !is_of_guest(name)).collect();
        HostFacts {
            memory_capacity_bytes,
            memory_available_bytes,
            interfaces: if interfaces.len() <= INTERFACES_MAX { interfaces } else { Vec::new() },
            cpu_vendor: self.cpu.vendor.clone(),
            cpu_flags: self.cpu.flags.clone(),
            unusable_cpu_models: self.unusable_models.clone(),
            kvm: self.has_kvm,
            qemu: is_installed(QEMU),
            lxc: is_installed("lxc-start"),
            booting,
        }
    }
}

/// The capacity, and the available memory unless the capacity is configured.
fn memory(usage: &NodeUsage, configured_mib: Option<u32>) -> (u64, Option<u64>) {
    if let Some(mib) = configured_mib {
        return (u64::from(mib) * MIB, None);
    }
    let reserve = (usage.memory_bytes / RESERVE_DIVISOR).clamp(RESERVE_MIN, RESERVE_MAX);
    let available = usage.memory_bytes.saturating_sub(usage.memory_used_bytes);
    (usage.memory_bytes.saturating_sub(reserve), Some(available.saturating_sub(SPARE)))
}

/// The CPU models for which this accelerator lacks a feature. Source: QMP's `query-cpu-definitions`.
async fn unusable_models(accelerator: &str) -> Option<Vec<String>> {
    const SCRIPT: &str =
        r#"{"execute":"qmp_capabilities"}{"execute":"query-cpu-definitions"}{"execute":"quit"}"#;
    let output = host::probe(&["-qmp", "stdio", "-accel", accelerator], SCRIPT, PROBE_TIMEOUT).await?;
    let mut replies =
        serde_json::Deserializer::from_str(&output.stdout).into_iter::<Value>().map_while(Result::ok);
    let reply = replies.find(|reply| reply["return"].is_array())?;
    let is_unusable =
        |model: &&Value| model["unavailable-features"].as_array().is_some_and(|all| !all.is_empty());
    let names =
        reply["return"].as_array()?.iter().filter(is_unusable).filter_map(|model| model["name"].as_str());
    let mut names: Vec<String> = names.map(str::to_owned).collect();
    // A start replaces the client models, which QEMU has dropped.
    let aliases = names.iter().filter(|name| name.starts_with("Icelake-Server"));
    let aliases: Vec<String> = aliases.map(|name| name.replace("Server", "Client")).collect();
    names.extend(aliases);
    Some(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_host_keeps_a_reserve_unless_the_capacity_is_configured() {
        let mib = |total: u64, used: u64, configured| {
            let usage = NodeUsage {
                memory_bytes: total * MIB,
                memory_used_bytes: used * MIB,
                ..NodeUsage::default()
            };
            let (capacity, available) = memory(&usage, configured);
            (capacity / MIB, available.map(|bytes| bytes / MIB))
        };
        assert_eq!(mib(400, 300, None), (0, Some(0)));
        assert_eq!(mib(65_536, 1024, None), (61_440, Some(64_256)));
        assert_eq!(mib(1 << 20, 0, None).0, (1 << 20) - 8192);
        assert_eq!(mib(65_536, 1024, Some(100)), (100, None));
    }

    #[tokio::test]
    async fn qemu_names_the_models_that_it_cannot_provide() {
        if !test_support::skip::has_qemu() {
            return;
        }
        // No emulator has AVX-512.
        let models = unusable_models("tcg").await.expect("QEMU responds");
        let has = |name: &str| models.iter().any(|model| model == name);
        assert!(has("Skylake-Server") && has("Icelake-Client") && !has("qemu64"), "{models:?}");
    }
}
