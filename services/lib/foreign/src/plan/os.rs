//! The `ostype` for another hypervisor's name of an operating system.

/// Parts of the names of Windows versions. The first match counts. `VMware` named several versions before their release:
/// `windows9` is Windows 10, and `windows2019srvnext` is Server 2022.
const WINDOWS: [(&str, &str); 10] = [
    ("windows11 2019srvnext 2022 2025", "win11"),
    ("windows10 2016 2019", "win10"),
    ("windows8 2012", "win8"),
    ("windows7 2008r2", "win7"),
    ("2008 longhorn", "w2k8"),
    ("vista", "wvista"),
    ("2003 winnet", "w2k3"),
    ("xp", "wxp"),
    ("2000", "w2k"),
    ("win31 win95 win98 winme winnt windows31 windows95 windows98 windowsme windowsnt", "other"),
];
/// Parts of the names of other systems.
const OTHERS: [(&str, &str); 3] = [
    ("solaris", "solaris"),
    ("24xlinux linux24", "l24"),
    (
        "linux ubuntu debian rhel redhat centos fedora suse sles oracle photon coreos gentoo asianux mandriva",
        "l26",
    ),
];

/// The value of `ostype`.
pub(super) fn ostype(name: &str) -> &'static str {
    let name = name.to_ascii_lowercase().replace(|letter: char| !letter.is_ascii_alphanumeric(), "");
    let find = |table: &[(&str, &'static str)]| {
        table.iter().find(|(parts, _)| parts.split(' ').any(|part| name.contains(part))).map(|row| row.1)
    };
    if name.starts_with("win") || name.contains("windows") {
        find(&WINDOWS).unwrap_or("win10")
    } else {
        find(&OTHERS).unwrap_or("other")
    }
}

/// Whether a system of this `ostype` comes with a driver for AHCI.
pub(super) fn has_sata_driver(ostype: &str) -> bool {
    !matches!(ostype, "wxp" | "w2k" | "w2k3" | "l24")
}

/// Whether the name is that of an ARM guest, such as `arm-ubuntu-64` or `Ubuntu_arm64`.
pub(super) fn is_arm(name: &str) -> bool {
    name.starts_with("arm-") || name.ends_with("_arm64")
}
