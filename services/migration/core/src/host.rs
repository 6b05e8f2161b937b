//! Whether a node can run a process that runs elsewhere.

use quorate_formats::version::major_minor;
pub use quorate_formats::version::{is_earlier_release, too_old};

/// How the flags begin that name instructions which a guest may use. The other flags of /proc/cpuinfo tell of the host's power
/// management, kernel and microcode, and differ between nodes that can take each other's guests. Source: Linux, cpufeatures.h.
const INSTRUCTIONS: &str = "3dnow abm adx aes amx avx bmi clflushopt clwb clzero cx16 f16c fma fsgsbase gfni movbe movdir \
                            pcid pclmulqdq pdpe1gb pku pni popcnt rdpid rdrand rdseed rdtscp rtm serialize sha smap smep sse \
                            ssse3 umip vaes vpclmulqdq xop xsave";

/// A node's processor, as far as a guest with `cpu: host` depends on it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Processor {
    /// Its maker, such as `GenuineIntel`; empty: nobody knows.
    pub vendor: String,
    /// Extensions of its instruction set.
    pub flags: Vec<String>,
}

impl Processor {
    /// The first one in the text of /proc/cpuinfo.
    #[must_use]
    pub fn parse(cpuinfo: &str) -> Self {
        let value = |key: &str| {
            let mut lines = cpuinfo.lines().filter_map(|line| line.split_once(':'));
            lines.find(|(found, _)| found.trim() == key).map_or("", |(_, value)| value.trim())
        };
        // `rtm_always_abort` says that an instruction is gone.
        let counts = |flag: &&str| {
            !flag.starts_with("rtm_") && INSTRUCTIONS.split_whitespace().any(|name| flag.starts_with(name))
        };
        let flags = value("flags").split_whitespace().filter(counts).map(str::to_owned).collect();
        Self { vendor: value("vendor_id").to_owned(), flags }
    }

    /// Why a guest that has seen another processor cannot go on with this one; `None`: it can, or nobody knows.
    #[must_use]
    pub fn cannot_replace(&self, seen: &Self) -> Option<String> {
        if self.vendor.is_empty() || seen.vendor.is_empty() {
            return None;
        }
        if self.vendor != seen.vendor {
            return Some(format!(
                "has a processor of {}, the guest uses one of {}",
                self.vendor, seen.vendor
            ));
        }
        let missing = seen.flags.iter().filter(|flag| !self.flags.contains(flag));
        let missing: Vec<&str> = missing.map(String::as_str).collect();
        (!missing.is_empty())
            .then(|| format!("has a processor without {}, which the guest may use", missing.join(", ")))
    }
}

/// Whether memory may go over several connections. Only of QEMU 10 is it known that a target never completes when one of them
/// has broken; the machine type tells that both processes are as new, whatever was installed since they started.
#[must_use]
pub fn takes_multifd(machine: &str) -> bool {
    machine.rsplit_once('-').and_then(|(_, version)| major_minor(version)) >= Some((10, 0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_processor_is_replaced_by_one_of_its_maker_that_has_all_its_instructions() {
        let of = |vendor: &str, flags: &str| {
            Processor::parse(&format!("vendor_id\t: {vendor}\nflags\t\t: {flags}\n"))
        };
        let (old, new) = (of("GenuineIntel", "sse2 pti"), of("GenuineIntel", "sse2 avx2 hwp"));
        assert_eq!(new.cannot_replace(&old), None);
        assert!(old.cannot_replace(&new).unwrap().contains("without avx2, which"));
        assert!(of("AuthenticAMD", "sse2").cannot_replace(&old).unwrap().contains("AuthenticAMD"));
        assert_eq!(old.cannot_replace(&Processor::default()), None);
    }

    #[test]
    fn only_a_machine_that_needs_qemu_10_gets_several_connections() {
        let machines = ["pc-q35-10.0", "pc-i440fx-11.1", "pc-q35-9.2", "pc"];
        assert_eq!(machines.map(takes_multifd), [true, true, false, false]);
    }
}
