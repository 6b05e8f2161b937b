//! The host's available memory: the one figure for placement, migration, ballooning and usage.
//!
//! `MemAvailable` of proc(5) omits the ZFS ARC, which shrinks on demand down to its `c_min`.

use std::{fs, io};

const MEMINFO: &str = "/proc/meminfo";
/// Exists while the module `zfs` is loaded.
const ARCSTATS: &str = "/proc/spl/kstat/zfs/arcstats";

/// The memory of the host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HostMemory {
    /// All usable RAM.
    pub total_bytes: u64,
    /// The part that is free, or held by caches which can shrink.
    pub available_bytes: u64,
}

impl HostMemory {
    /// Reads the current values; `None`, with a log message, if the kernel does not provide them.
    #[must_use]
    pub fn read() -> Option<Self> {
        let read = |path: &str| {
            fs::read_to_string(path).unwrap_or_else(|error| {
                if path != ARCSTATS || error.kind() != io::ErrorKind::NotFound {
                    tracing::warn!(path, %error, "cannot read the host's memory usage");
                }
                String::new()
            })
        };
        Self::parse(&read(MEMINFO), &read(ARCSTATS))
    }

    /// Parses `/proc/meminfo` and ZFS's `arcstats`, which is empty without ZFS.
    #[must_use]
    pub fn parse(meminfo: &str, arcstats: &str) -> Option<Self> {
        let bytes = |name| column(meminfo, name, 1)?.checked_mul(1024);
        let arc = column(arcstats, "size", 2).zip(column(arcstats, "c_min", 2));
        let reclaimable = arc.map_or(0, |(size, least)| size.saturating_sub(least));
        let total_bytes = bytes("MemTotal:")?;
        let available_bytes = bytes("MemAvailable:")?.saturating_add(reclaimable).min(total_bytes);
        Some(Self { total_bytes, available_bytes })
    }
}

/// A number of the row whose first word is `name`.
fn column(table: &str, name: &str, index: usize) -> Option<u64> {
    let row = table.lines().find(|row| row.split_whitespace().next() == Some(name))?;
    row.split_whitespace().nth(index)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_arc_above_its_minimum_is_available() {
        let available = |arcstats| {
            HostMemory::parse("MemTotal:  64 kB\nMemAvailable:  1 kB\n", arcstats).unwrap().available_bytes
        };
        assert_eq!(available(""), 1024);
        assert_eq!(
            available("name  type data\nc  4  9\nc_min  4  2000\ndata_size  4  7\nsize  4  32000\n"),
            31_024
        );
        assert_eq!(available("c_min  4  2000\nsize  4  100\n"), 1024);
        assert_eq!(HostMemory::parse("", ""), None);
    }

    proptest! {
        #[test]
        fn no_more_than_the_total_is_available(total: u32, free: u32, size: u64, least: u64) {
            let meminfo = format!("MemTotal: {total} kB\nMemAvailable: {free} kB\n");
            let memory = HostMemory::parse(&meminfo, &format!("c_min 4 {least}\nsize 4 {size}\n")).unwrap();
            prop_assert!(memory.available_bytes <= memory.total_bytes);
        }
    }
}
