//! A host's CPU, from the text of /proc/cpuinfo.

/// Prefixes of the flags that name instruction set extensions. The other flags in /proc/cpuinfo describe power management,
/// kernel and microcode, and may differ between compatible nodes. Source: Linux, cpufeatures.h.
const INSTRUCTIONS: &str = "3dnow abm adx aes amx avx bmi clflushopt clwb clzero cx16 f16c fma fsgsbase gfni movbe movdir \
                            pcid pclmulqdq pdpe1gb pku pni popcnt rdpid rdrand rdseed rdtscp rtm serialize sha smap smep sse \
                            ssse3 umip vaes vpclmulqdq xop xsave";

/// The properties of a host CPU that a guest with `cpu: host` depends on.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Cpu {
    /// The vendor, such as `GenuineIntel`; empty if unknown.
    pub vendor: String,
    /// Extensions of its instruction set.
    pub flags: Vec<String>,
}

impl Cpu {
    /// Parses the first CPU in /proc/cpuinfo.
    #[must_use]
    pub fn parse(cpuinfo: &str) -> Self {
        let value = |key: &str| {
            let mut lines = cpuinfo.lines().filter_map(|line| line.split_once(':'));
            lines.find(|(found, _)| found.trim() == key).map_or("", |(_, value)| value.trim())
        };
        // `rtm_always_abort` says that an instruction is gone.
        let is_instruction_set = |flag: &&str| {
            !flag.starts_with("rtm_") && INSTRUCTIONS.split_whitespace().any(|name| flag.starts_with(name))
        };
        let flags = value("flags").split_whitespace().filter(is_instruction_set).map(str::to_owned).collect();
        Self { vendor: value("vendor_id").to_owned(), flags }
    }

    /// Why a guest that started on `source` cannot continue on this CPU; `None` if it can, or if either CPU is unknown.
    #[must_use]
    pub fn incompatibility_with(&self, source: &Self) -> Option<String> {
        if self.vendor.is_empty() || source.vendor.is_empty() {
            return None;
        }
        if self.vendor != source.vendor {
            return Some(format!("has a {} CPU, but the guest runs on {}", self.vendor, source.vendor));
        }
        let missing = source.flags.iter().filter(|flag| !self.flags.contains(flag));
        let missing: Vec<&str> = missing.map(String::as_str).collect();
        (!missing.is_empty())
            .then(|| format!("has a CPU without {}, which the guest may use", missing.join(", ")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_processor_is_replaced_by_one_of_its_maker_that_has_all_its_instructions() {
        let of =
            |vendor: &str, flags: &str| Cpu::parse(&format!("vendor_id\t: {vendor}\nflags\t\t: {flags}\n"));
        let (old, new) = (of("GenuineIntel", "sse2 pti"), of("GenuineIntel", "sse2 avx2 hwp"));
        assert_eq!(new.incompatibility_with(&old), None);
        assert!(old.incompatibility_with(&new).unwrap().contains("without avx2, which"));
        assert!(of("AuthenticAMD", "sse2").incompatibility_with(&old).unwrap().contains("AuthenticAMD"));
        assert_eq!(old.incompatibility_with(&Cpu::default()), None);
    }
}
