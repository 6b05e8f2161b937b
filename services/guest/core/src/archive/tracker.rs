//! Whether each cluster of a disk has come, and none twice.
//!
//! Clusters mostly come in their order: stretches of them are kept, so that what a disk claims to be costs nothing.

use std::collections::BTreeMap;

use super::{ArchiveError, extent::Cluster, header::Device};

/// The clusters of one disk that have come.
#[derive(Debug)]
pub struct ClusterTracker {
    device: Device,
    /// First cluster of a stretch, and the one behind it.
    stretches: BTreeMap<u64, u64>,
}

impl ClusterTracker {
    /// None yet.
    #[must_use]
    pub fn new(device: Device) -> Self {
        Self { device, stretches: BTreeMap::new() }
    }

    /// Takes note of a cluster.
    ///
    /// # Errors
    /// [`ArchiveError`] if it came before, or lies behind the disk's end.
    pub fn note(&mut self, cluster: &Cluster) -> Result<(), ArchiveError> {
        let number = u64::from(cluster.number);
        if number >= self.device.clusters() {
            return Err(ArchiveError::Malformed("a cluster is beyond the end of its disk"));
        }
        let before = self.stretches.range(..=number).next_back().map(|(begin, end)| (*begin, *end));
        if before.is_some_and(|(_, end)| end > number) {
            return Err(ArchiveError::Twice { device: self.device.name.clone(), number: cluster.number });
        }
        let begin = before.filter(|(_, end)| *end == number).map_or(number, |(begin, _)| begin);
        let end = self.stretches.remove(&(number + 1)).unwrap_or(number + 1);
        self.stretches.insert(begin, end);
        Ok(())
    }

    /// Whether all have come.
    ///
    /// # Errors
    /// [`ArchiveError::Missing`].
    pub fn check_complete(&self) -> Result<(), ArchiveError> {
        let there = self.stretches.iter().map(|(begin, end)| end - begin).sum();
        let needed = self.device.clusters();
        let missing = || ArchiveError::Missing { device: self.device.name.clone(), there, needed };
        if there == needed { Ok(()) } else { Err(missing()) }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn seen(clusters: u64) -> ClusterTracker {
        ClusterTracker::new(Device { id: 1, name: "drive-virtio0".into(), bytes: clusters << 16 })
    }

    fn cluster(number: u32) -> Cluster {
        Cluster { device: 1, number, mask: 0 }
    }

    #[test]
    fn a_cluster_that_comes_twice_or_not_at_all_is_told() {
        let mut seen = seen(3);
        seen.note(&cluster(2)).unwrap();
        seen.note(&cluster(0)).unwrap();
        assert!(matches!(seen.note(&cluster(2)), Err(ArchiveError::Twice { number: 2, .. })));
        assert!(matches!(seen.check_complete(), Err(ArchiveError::Missing { there: 2, needed: 3, .. })));
        assert!(matches!(seen.note(&cluster(3)), Err(ArchiveError::Malformed(_))));
        seen.note(&cluster(1)).unwrap();
        assert_eq!((seen.check_complete(), seen.stretches.len()), (Ok(()), 1));
    }

    proptest! {
        #[test]
        fn any_order_is_complete_when_all_have_come(order in Just((0..40_u32).collect::<Vec<_>>()).prop_shuffle()) {
            let mut seen = seen(40);
            for (index, number) in order.iter().enumerate() {
                prop_assert!(seen.check_complete().is_err(), "after {} of 40", index);
                seen.note(&cluster(*number)).unwrap();
                prop_assert!(seen.note(&cluster(*number)).is_err());
            }
            prop_assert!(seen.check_complete().is_ok());
        }
    }
}
