//! Chooses the disks whose SMART status is polled between two scans. No I/O.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use quorate_proto::system::v1::{HostDisk, SmartHealth};

use super::monitor::is;

/// Rounds follow the checks, which come every 10 s. Those of `pvecm doctor` add few.
const PAUSE_MIN: Duration = Duration::from_secs(5);
/// A poll takes about 4 ms of CPU time, so this many take 0.5% of a core. Further disks take turns.
const ROUND_MAX: usize = 12;

/// The last poll of each disk, by path.
#[derive(Default)]
pub(super) struct Polls(BTreeMap<String, Poll>);

struct Poll {
    started: Instant,
    is_running: bool,
    sectors: Option<u64>,
}

impl Polls {
    /// The disks to poll now. `sectors` tells how much a disk has transferred.
    pub(super) fn start(
        &mut self,
        disks: &[HostDisk],
        sectors: impl Fn(&HostDisk) -> Option<u64>,
        now: Instant,
    ) -> Vec<HostDisk> {
        if self.0.values().any(|poll| now < poll.started + PAUSE_MIN) {
            return Vec::new();
        }
        let capable = disks.iter().filter(|disk| disk.smart.is_some() && !is(disk, SmartHealth::Unsupported));
        let mut due: Vec<_> = capable.map(|disk| (disk, sectors(disk))).collect();
        due.retain(|(disk, sectors)| {
            // A command would restart the standby timer of an unused disk.
            let may_sleep = sectors.is_some() && matches!(disk.r#type.as_str(), "hdd" | "usb");
            self.0
                .get(&disk.path)
                .is_none_or(|last| !(last.is_running || may_sleep && last.sectors == *sectors))
        });
        due.sort_by_key(|(disk, _)| self.0.get(&disk.path).map(|last| last.started));
        due.truncate(ROUND_MAX);
        for &(disk, sectors) in &due {
            self.0.insert(disk.path.clone(), Poll { started: now, is_running: true, sectors });
        }
        due.into_iter().map(|(disk, _)| disk.clone()).collect()
    }

    pub(super) fn finish(&mut self, path: &str) {
        if let Some(poll) = self.0.get_mut(path) {
            poll.is_running = false;
        }
    }

    /// For how long a poll has been waiting for the disk.
    pub(super) fn silence(&self, path: &str, now: Instant) -> Duration {
        self.0.get(path).filter(|poll| poll.is_running).map_or(Duration::ZERO, |poll| now - poll.started)
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::system::v1::Smart;

    use super::*;

    /// The paths in each of three rounds. Disk `h` hangs, and all disks are used before the last round.
    fn rounds(paths: &str, kind: &str) -> [String; 3] {
        let disk = |path: char| HostDisk {
            path: path.into(),
            r#type: kind.into(),
            smart: Some(Smart::default()),
            ..HostDisk::default()
        };
        let (disks, mut polls, start) =
            (Vec::from_iter(paths.chars().map(disk)), Polls::default(), Instant::now());
        [0, 10, 20].map(|seconds| {
            let due = polls.start(&disks, |_| Some(seconds / 20), start + Duration::from_secs(seconds));
            due.iter().filter(|disk| disk.path != "h").for_each(|disk| polls.finish(&disk.path));
            due.into_iter().map(|disk| disk.path).collect()
        })
    }

    #[test]
    fn unused_hard_disks_and_hung_disks_are_left_alone_and_many_disks_take_turns() {
        assert_eq!(rounds("ah", "ssd"), ["ah", "a", "a"]);
        assert_eq!(rounds("a", "hdd"), ["a", "", "a"]);
        assert_eq!(rounds("0123456789abcd", "nvme"), ["0123456789ab", "cd0123456789", "ab0123456789"]);
    }
}
