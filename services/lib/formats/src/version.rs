//! Version numbers of Quorate, QEMU and QEMU's machine types.

/// The major and the minor number at the start of a version.
#[must_use]
pub fn major_minor(version: &str) -> Option<(u32, u32)> {
    let mut parts = version.split(['.', '+']).map(|part| part.parse().ok());
    Some((parts.next()??, parts.next()??))
}

/// Whether `version` is of an earlier release than `than`. The patch level does not count, and an unknown version is not earlier.
#[must_use]
pub fn is_earlier_release(version: &str, than: &str) -> bool {
    major_minor(version).zip(major_minor(than)).is_some_and(|(version, than)| version < than)
}

/// Why a node with this QEMU cannot run a machine type such as `pc-i440fx-7.2`, as a clause that follows the node's name. `None` if
/// it can, or if a version is unknown.
#[must_use]
pub fn too_old(qemu_version: &str, machine: &str) -> Option<String> {
    if qemu_version.is_empty() {
        return Some("has no QEMU; install qemu-system-x86".to_owned());
    }
    let (_, needed) = machine.rsplit_once('-')?;
    is_earlier_release(qemu_version, needed)
        .then(|| format!("has QEMU {qemu_version}, but the machine type '{machine}' needs {needed} or later"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_needs_the_qemu_of_its_version_or_a_later_one() {
        for (qemu, machine) in
            [("7.2.22", "pc-i440fx-7.2"), ("10.0.2", "pc-q35-7.2"), ("7.2.0", "pc"), ("?", "a-1.2")]
        {
            assert_eq!(too_old(qemu, machine), None, "{qemu} {machine}");
        }
        let why = too_old("7.2.22", "pc-i440fx-10.0").expect("it is too old");
        assert!(why.contains("QEMU 7.2.22") && why.contains("10.0 or later"), "{why}");
        assert!(too_old("9.2.0", "pc-q35-10.0+pve1").is_some());
        assert!(too_old("", "pc").is_some());
    }

    #[test]
    fn releases_differ_in_their_first_two_numbers() {
        assert!(is_earlier_release("0.9.3", "0.10.0"));
        for version in ["0.10.0", "1.0.0", ""] {
            assert!(!is_earlier_release(version, "0.10.2"), "{version}");
        }
    }
}
