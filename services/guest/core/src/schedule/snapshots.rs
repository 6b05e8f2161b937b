//! The snapshots of a job: their names, and those that it prunes.
//!
//! A job recognizes its own snapshots by their name and their description together. Both are in the guest's configuration, so
//! they follow the guest to other nodes and survive the loss of the job's record.

use jiff::tz::TimeZone;
use quorate_formats::{guest::VmConfig, jobs::retention::KeepCounts};

use crate::archive::{name::Timestamp, retention::Retention};

/// The time in a name.
const STAMP: &str = "%Y%m%d-%H%M%S";

fn local(time: i64, zone: &TimeZone) -> jiff::civil::DateTime {
    zone.to_datetime(jiff::Timestamp::from_second(time).unwrap_or_default())
}

/// The name of a snapshot that `job` takes at `time`, such as `hourly-20270108-140000`.
#[must_use]
pub fn name(job: &str, time: i64, zone: &TimeZone) -> String {
    format!("{job}-{}", local(time, zone).strftime(STAMP))
}

/// The description of the snapshots of `job`.
#[must_use]
pub fn description(job: &str) -> String {
    format!("Taken and pruned by snapshot job {job}")
}

/// The snapshots of `job` that its retention does not keep, oldest first. `newest` has just been taken, and stays even if a
/// wrong clock makes it look old.
#[must_use]
pub fn superfluous(
    config: &VmConfig,
    job: &str,
    keep: KeepCounts,
    newest: &str,
    zone: &TimeZone,
) -> Vec<String> {
    let (prefix, mark) = (format!("{job}-"), description(job));
    let mut own: Vec<(i64, String)> = config
        .snapshots()
        .filter_map(|(name, snapshot)| {
            jiff::civil::DateTime::strptime(STAMP, name.strip_prefix(&prefix)?).ok()?;
            // An unfinished snapshot must not displace a complete one.
            let is_own = snapshot.get("description")?.trim() == mark && snapshot.get("snapstate").is_none();
            Some((snapshot.get("snaptime").filter(|_| is_own)?.parse().ok()?, name.to_owned()))
        })
        .collect();
    own.sort();
    let wall_clock = |(time, _): &(i64, String)| {
        let time = local(*time, zone);
        let [month, day, hour, minute, second] =
            [time.month(), time.day(), time.hour(), time.minute(), time.second()].map(i8::unsigned_abs);
        Timestamp { year: time.year().unsigned_abs(), month, day, hour, minute, second }
    };
    let pruned = Retention::from(keep).superfluous(&own.iter().map(wall_clock).collect::<Vec<_>>());
    pruned.into_iter().map(|index| own[index].1.clone()).filter(|name| name != newest).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pruned(policy: &str, newest: i64, others: &[(&str, &str, &str)]) -> Vec<String> {
        let mut config = VmConfig::parse(b"memory: 16\n").unwrap();
        let own = [3600, 7200, 90_000].map(|time| (name("a", time, &TimeZone::UTC), time.to_string()));
        let mark = description("a");
        let own = own.iter().map(|(name, time)| (name.as_str(), mark.as_str(), time.as_str()));
        for (name, description, time) in own.chain(others.iter().copied()) {
            let mut snapshot = config.without_sections();
            snapshot.set("description", description);
            snapshot.set("snaptime", time);
            config.set_snapshot(name, &snapshot);
        }
        superfluous(&config, "a", policy.parse().unwrap(), &name("a", newest, &TimeZone::UTC), &TimeZone::UTC)
    }

    #[test]
    fn a_job_neither_prunes_nor_counts_the_snapshots_of_others() {
        let others = [
            ("a-19700101-000001", "by hand", "1"),
            ("a-19700109-000001", "", "999999"),
            ("a-before-upgrade", &*description("a"), "2"),
            ("a-b-19700101-000003", &*description("a-b"), "3"),
        ];
        assert_eq!(pruned("keep-last=1", 90_000, &others), ["a-19700101-010000", "a-19700101-020000"]);
        assert_eq!(pruned("keep-daily=2", 90_000, &others), ["a-19700101-010000"]);
        assert!(pruned("keep-all=1", 90_000, &others).is_empty());
    }

    #[test]
    fn the_new_snapshot_stays_after_the_clock_was_set_back() {
        assert_eq!(pruned("keep-last=1", 3600, &[]), ["a-19700101-020000"]);
    }
}
