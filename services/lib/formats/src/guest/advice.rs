//! Warnings about valid settings that work badly on some hosts.

use super::{VmConfig, state_disk::EFI};
use crate::syntax::property;

/// A warning with its remedy. It changes neither an exit code nor the exit status of a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
#[display("{problem}; {remedy}")]
pub struct Advice {
    /// The key, and what goes wrong.
    pub problem: &'static str,
    /// What to do about it.
    pub remedy: &'static str,
}

/// For a VM that [wants KVM](wants_kvm) on a node without it.
pub const KVM_MISSING: Advice = Advice {
    problem: "kvm: this node has no KVM, so the CPU is emulated and slow",
    remedy: "enable VT-x or AMD-V in the firmware and load kvm_intel or kvm_amd, or set 'kvm: 0'",
};

/// For a VM that [needs the 2 MiB firmware](needs_2m_firmware).
pub const EFI_TYPE_OBSOLETE: Advice = Advice {
    problem: "efidisk0: without efitype=4m, the VM cannot start on Debian 13, which has no 2 MiB build of OVMF",
    remedy: "replace the disk with 'qm set VMID --efidisk0 STORAGE:1,efitype=4m', which resets its UEFI boot entries",
};

/// For a container that runs systemd and [is denied its mounts](denies_nested_mounts).
pub const NESTING_NEEDED: Advice = Advice {
    problem: "features: without nesting=1, AppArmor denies mounts that systemd needs, so journald, logind and the console login may fail",
    remedy: "run 'pct set VMID --features nesting=1', which weakens the isolation of a privileged container",
};

/// Whether a warning is an [`Advice`].
#[must_use]
pub fn is_advice(warning: &str) -> bool {
    [KVM_MISSING, EFI_TYPE_OBSOLETE, NESTING_NEEDED].iter().any(|advice| warning.starts_with(advice.problem))
}

/// Whether a VM uses KVM where there is one.
#[must_use]
pub fn wants_kvm(config: &VmConfig) -> bool {
    config.get("kvm").and_then(property::boolean) != Some(false)
}

/// Whether a VM boots the 2 MiB build of OVMF.
#[must_use]
pub fn needs_2m_firmware(config: &VmConfig) -> bool {
    config.get("bios") == Some("ovmf")
        && config.get(EFI).is_some_and(|disk| property::find(disk, "efitype") != Some("4m"))
}

/// Whether a container gets LXC's generated AppArmor profile without the rules for nesting.
#[must_use]
pub fn denies_nested_mounts(config: &VmConfig) -> bool {
    let raw =
        |wanted: &str| config.lxc_lines().filter(|(key, _)| *key == wanted).last().map(|(_, value)| value);
    let nesting = config.get("features").and_then(|features| property::find(features, "nesting"));
    nesting.and_then(property::boolean) != Some(true)
        && raw("lxc.apparmor.allow_nesting") != Some("1")
        && raw("lxc.apparmor.profile").is_none_or(|profile| profile == "generated")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_remedy_ends_its_warning() {
        let parse = |text: &str| VmConfig::parse(text.as_bytes()).unwrap();
        assert_eq!(["", "kvm: 1", "kvm: 0"].map(|text| wants_kvm(&parse(text))), [true, true, false]);
        let disks = ["efidisk0: s:1/a.raw", "efidisk0: s:1/a.raw,efitype=4m", ""];
        assert_eq!(
            disks.map(|disk| needs_2m_firmware(&parse(&format!("bios: ovmf\n{disk}")))),
            [true, false, false]
        );
        let containers =
            ["", "features: nesting=0", "features: fuse=1,nesting=1", "lxc.apparmor.profile: unconfined"];
        assert_eq!(containers.map(|text| denies_nested_mounts(&parse(text))), [true, true, false, false]);
    }
}
