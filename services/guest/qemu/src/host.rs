//! The installed QEMU, and what the kernel offers it.

use std::{
    fs,
    io::{self, Write as _},
    path::Path,
    time::Duration,
};

use guestd_host::program::Program;
use quorate_formats::version::{is_earlier_release, too_old};
use quorate_program::Output;

use crate::launch::QEMU;

/// How long QEMU may take to test a CPU model.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// The oldest QEMU that is known to work.
const OLDEST_QEMU: &str = "7.2";

static QEMU_PROGRAM: Program = Program::new(QEMU, parse_qemu_version);

/// The flags of the host's CPU; none unless it is an x86.
pub fn cpu_flags() -> Vec<String> {
    let processors = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let line = processors.lines().find_map(|line| line.strip_prefix("flags")?.split_once(':'));
    line.unwrap_or_default().1.split_whitespace().map(str::to_owned).collect()
}

/// The CPU flag `vmx` or `svm`, if the host has one and `/dev/kvm`. Opening the device proves nothing: it opens where no guest runs.
pub fn kvm_flag() -> Option<&'static str> {
    let flags = cpu_flags();
    let found = ["vmx", "svm"].into_iter().find(|wanted| flags.iter().any(|flag| flag == wanted));
    found.filter(|_| Path::new("/dev/kvm").exists())
}

/// The width of the physical addresses of the host's CPU.
pub(crate) fn address_bits() -> Option<u32> {
    let processors = fs::read_to_string("/proc/cpuinfo").ok()?;
    let (_, sizes) =
        processors.lines().find_map(|line| line.strip_prefix("address sizes")?.split_once(':'))?;
    sizes.split_whitespace().next()?.parse().ok()
}

/// Whether the kernel can move a virtio NIC's packets without QEMU.
pub(crate) fn has_vhost() -> bool {
    Path::new("/dev/vhost-net").exists()
}

/// The version of the installed QEMU.
pub async fn qemu_version() -> Option<String> {
    QEMU_PROGRAM.version().await
}

/// Runs a QEMU without a guest, whose monitor reads `script`. `None` if it does not start or does not finish.
pub async fn probe(options: &[&str], script: &str, deadline: Duration) -> Option<Output> {
    // The pipe stays open until QEMU has exited, because it drops the pending commands of a closed monitor.
    let (input, mut monitor) = io::pipe().ok()?;
    monitor.write_all(script.as_bytes()).ok()?;
    let mut qemu = quorate_program::Program::new(QEMU, "qemu-system-x86").deadline(deadline);
    qemu.command().args("-S -nodefaults -no-user-config -display none -m 16".split(' ')).stdin(input);
    qemu.args(options).output().await.ok()
}

/// Why QEMU rejects a value of `-cpu` on this node. `None` if it accepts it, or does not finish; the start then decides.
pub async fn probe_cpu(cpu: &str) -> Option<String> {
    let accelerator = if kvm_flag().is_some() { "kvm" } else { "tcg" };
    let output =
        probe(&["-monitor", "stdio", "-accel", accelerator, "-cpu", cpu], "quit\n", PROBE_TIMEOUT).await?;
    let lines: Vec<&str> =
        output.stderr.lines().map(|line| line.trim_start_matches(QEMU).trim_start_matches(": ")).collect();
    (!output.status.success()).then(|| lines.join("; "))
}

/// Whether the installed QEMU lists its CPU models without this one. If it cannot list them, the start decides.
pub async fn lacks_cpu_model(model: &str) -> bool {
    let Some(output) = probe(&["-cpu", "help"], "", PROBE_TIMEOUT).await else { return false };
    // Older releases put `x86` in front of each name. The CPU flags follow the models, after a blank line.
    let lines = output.stdout.lines().take_while(|line| !line.is_empty());
    let names: Vec<&str> =
        lines.filter_map(|line| line.split_whitespace().find(|word| *word != "x86")).collect();
    names.contains(&"qemu64") && !names.contains(&model)
}

/// Why the QEMU that is installed now is too old, at all or for this machine type; `None`: it is not, or nobody knows.
pub(crate) async fn check_qemu_version(machine_type: &str) -> Option<String> {
    let version = qemu_version().await?;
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

    #[tokio::test]
    async fn qemu_knows_its_cpu_models_and_their_versions() {
        if !test_support::skip::has_qemu() {
            return;
        }
        for (model, is_unknown) in
            [("Haswell", false), ("EPYC-v2", false), ("haswell", true), ("3dnow", true)]
        {
            assert_eq!(lacks_cpu_model(model).await, is_unknown, "{model}");
        }
    }

    #[tokio::test]
    async fn qemu_names_the_features_of_a_cpu_model_that_this_node_lacks() {
        if !test_support::skip::has_qemu() {
            return;
        }
        assert_eq!(probe_cpu("kvm64").await, None);
        // Only Xeon Phi had this feature, and no emulator has it.
        let problem = probe_cpu("kvm64,+avx512er,enforce=on").await.expect("QEMU rejects it");
        assert!(problem.contains("avx512er"), "{problem}");
    }

    #[test]
    fn the_qemu_version_is_parsed_from_its_banner() {
        let output = "QEMU emulator version 7.2.22 (Debian 1:7.2+dfsg-7)\nCopyright (c) 2003\n";
        assert_eq!(parse_qemu_version(output), Some("7.2.22".to_owned()));
        assert_eq!(parse_qemu_version("no such thing"), None);
    }
}
