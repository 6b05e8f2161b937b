//! Finds guest configs in a listing of the config store.

use quorate_formats::paths::GuestPath;
use quorate_proto::config::v1::{Entry, EntryKind};

/// The guests among `entries`, formatted as `100 (n1)`.
#[must_use]
pub(super) fn of(entries: &[Entry]) -> Vec<String> {
    entries.iter().filter_map(guest).map(|guest| format!("{} ({})", guest.vmid, guest.node)).collect()
}

/// The first guest config, relative to its node's directory: `lxc/100.conf`.
#[must_use]
pub(super) fn first_file(entries: &[Entry]) -> Option<String> {
    let first = entries.iter().find_map(guest)?;
    Some(format!("{}/{}.conf", first.kind.folder(), first.vmid))
}

fn guest(entry: &Entry) -> Option<GuestPath<'_>> {
    GuestPath::parse(&entry.path).filter(|_| entry.kind() == EntryKind::File)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(path: &str) -> Entry {
        Entry { path: path.into(), kind: EntryKind::File.into(), ..Entry::default() }
    }

    #[test]
    fn machines_and_containers_are_guests_and_nothing_else_is() {
        let entries = [
            entry("nodes/n1/qemu-server/100.conf"),
            entry("nodes/n2/lxc/101.conf"),
            entry("nodes/n1/qemu-server/readme.txt"),
            entry("nodes/n1/pve-ssl.pem"),
            entry("qemu-server/102.conf"),
        ];
        assert_eq!(of(&entries), ["100 (n1)", "101 (n2)"]);
        assert_eq!(first_file(&entries[1..]).as_deref(), Some("lxc/101.conf"));
    }
}
