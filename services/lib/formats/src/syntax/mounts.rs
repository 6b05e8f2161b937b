//! The kernel's tables of mounts. Sources: `proc_pid_mountinfo(5)`, fstab(5).

/// A line of `mountinfo`. Its paths and its source need [`unescape`].
#[derive(Debug, PartialEq, Eq)]
pub struct Entry<'a> {
    /// The ID of the mount, which differs between namespaces.
    pub id: &'a str,
    /// `MAJOR:MINOR`. A bind mount has that of its source.
    pub device: &'a str,
    /// The mounted directory of the file system.
    pub root: &'a str,
    /// The mount point.
    pub point: &'a str,
    /// Whether this mount allows writes.
    pub is_writable: bool,
    /// The type of the file system.
    pub kind: &'a str,
    /// The device or the share.
    pub source: &'a str,
}

/// The valid lines of a `mountinfo`. Of several mounts on one directory, the last is on top.
pub fn entries(mountinfo: &str) -> impl DoubleEndedIterator<Item = Entry<'_>> {
    mountinfo.lines().filter_map(|line| {
        let (fields, file_system) = line.split_once(" - ")?;
        let [id, _, device, root, point, options, ..] = fields.split(' ').collect::<Vec<_>>()[..] else {
            return None;
        };
        let mut file_system = file_system.split(' ');
        let (kind, source) = (file_system.next()?, file_system.next().unwrap_or_default());
        Some(Entry { id, device, root, point, is_writable: options.starts_with("rw"), kind, source })
    })
}

/// A field of a mount table or of fstab, without the octal escapes that the kernel writes.
#[must_use]
pub fn unescape(field: &str) -> String {
    field.replace("\\040", " ").replace("\\011", "\t").replace("\\012", "\n").replace("\\134", "\\")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_mountinfo_line_is_parsed() {
        let table = "61 28 0:45 / /tmp/a\\040b/etc/pve rw,nosuid - fuse quorate rw,user_id=0\n61 28 0:45 /";
        let [mount] = &entries(table).collect::<Vec<_>>()[..] else { panic!("one line is valid") };
        assert_eq!((mount.id, mount.device, mount.kind, mount.source), ("61", "0:45", "fuse", "quorate"));
        assert_eq!(unescape(mount.point), "/tmp/a b/etc/pve");
    }

    proptest! {
        #[test]
        fn no_line_makes_the_parser_panic(line in "\\PC{0,60}") {
            let _ = entries(&line).count();
        }

        #[test]
        fn every_path_is_read_back(path in "/[ -~]{0,20}") {
            let escaped = path.replace('\\', "\\134").replace(' ', "\\040");
            let line = format!("1 2 0:3 / {escaped} rw - fuse quorate rw");
            prop_assert_eq!(entries(&line).next().map(|mount| unescape(mount.point)), Some(path));
        }
    }
}
