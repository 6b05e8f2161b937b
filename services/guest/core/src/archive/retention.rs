//! The retention policy for backups: `keep-last=3,keep-daily=7`.
//!
//! Each option keeps the newest archive of so many hours, days, weeks, months or years. The options apply from the shortest
//! period to the longest, and an archive that one keeps also covers its period for the later ones.

use std::{collections::BTreeSet, str::FromStr};

use quorate_formats::jobs::retention::KeepCounts;
pub use quorate_formats::jobs::retention::RetentionError;

use super::name::Timestamp;

/// The number of archives to keep for each period.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Retention {
    counts: [usize; 6],
}

impl FromStr for Retention {
    type Err = RetentionError;

    fn from_str(text: &str) -> Result<Self, RetentionError> {
        text.parse::<KeepCounts>().map(Self::from)
    }
}

impl From<KeepCounts> for Retention {
    fn from(KeepCounts(counts): KeepCounts) -> Self {
        Self { counts }
    }
}

impl Retention {
    /// The indexes of the archives to prune; none if the policy is empty.
    #[must_use]
    pub fn superfluous(&self, archives: &[Timestamp]) -> Vec<usize> {
        if self.counts == [0; 6] {
            return Vec::new();
        }
        let mut newest_first: Vec<usize> = (0..archives.len()).collect();
        newest_first.sort_by_key(|index| std::cmp::Reverse(archives[*index]));
        let mut kept = BTreeSet::new();
        for (option, count) in self.counts.iter().enumerate() {
            let time = |index: &usize| time(option, archives[*index], *index);
            let covered: BTreeSet<i64> = kept.iter().map(time).collect();
            let mut new = BTreeSet::new();
            for index in &newest_first {
                if new.len() == *count {
                    break;
                }
                if !kept.contains(index) && !covered.contains(&time(index)) && new.insert(time(index)) {
                    kept.insert(*index);
                }
            }
        }
        (0..archives.len()).filter(|index| !kept.contains(index)).collect()
    }
}

/// A number that archives of the same hour, day, week, month or year have in common; for `keep-last` none have.
fn time(option: usize, moment: Timestamp, index: usize) -> i64 {
    let (year, month) = (i64::from(moment.year), i64::from(moment.month));
    let day = days(year, month, i64::from(moment.day));
    match option {
        0 => i64::try_from(index).unwrap_or(i64::MAX),
        1 => day * 24 + i64::from(moment.hour),
        2 => day,
        // Weeks begin with Monday; day 0 was a Thursday.
        3 => (day + 3).div_euclid(7),
        4 => year * 12 + month,
        _ => year,
    }
}

/// Days since 1 January 1970. Years are counted from March on: the day that may be missing is then their last.
fn days(year: i64, month: i64, day: i64) -> i64 {
    let (year, month) = if month > 2 { (year, month - 3) } else { (year - 1, month + 9) };
    let before = 365 * year + year / 4 - year / 100 + year / 400;
    before + (153 * month + 2) / 5 + day - 1 - 719_468
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use quorate_formats::jobs::retention::OPTIONS;

    use super::*;

    fn at(day: u8, hour: u8) -> Timestamp {
        Timestamp { year: 2026, month: 12, day, hour, minute: 0, second: 0 }
    }

    fn goes(options: &str, archives: &[Timestamp]) -> Vec<usize> {
        options.parse::<Retention>().unwrap().superfluous(archives)
    }

    #[test]
    fn the_newest_stay_and_one_of_each_day_before_them() {
        let archives = [at(14, 1), at(15, 1), at(15, 23), at(16, 1), at(17, 1), at(17, 2)];
        assert_eq!(goes("keep-last=2", &archives), [0, 1, 2, 3]);
        // The last one stands for its day; then one of each of two more days.
        assert_eq!(goes("keep-last=1,keep-daily=2", &archives), [0, 1, 4]);
        assert_eq!(goes("keep-weekly=1", &archives), [0, 1, 2, 3, 4]);
        assert_eq!(goes("keep-all=1", &archives), [0; 0]);
        assert_eq!(goes("", &archives), [0; 0]);
    }

    #[test]
    fn weeks_begin_with_monday_also_over_the_end_of_a_year() {
        let day = |year, month, day| Timestamp { year, month, day, ..at(1, 0) };
        // Thursday and Friday of one week in two years; 13 December 2026 is a Sunday.
        assert_eq!(goes("keep-weekly=9", &[day(2026, 12, 31), day(2027, 1, 1)]), [0]);
        assert_eq!(goes("keep-weekly=9", &[at(13, 0), at(14, 0)]), [0; 0]);
        assert_eq!(days(1970, 1, 1), 0);
        assert_eq!(days(2024, 3, 1) - days(2024, 2, 28), 2);
    }

    #[test]
    fn an_invalid_option_is_named() {
        let error = |text: &str| text.parse::<Retention>().unwrap_err().to_string();
        assert!(error("keep-lats=3").starts_with("invalid option 'keep-lats=3'"));
        assert!(error("keep-all=1,keep-last=1").contains("keep-all"));
        assert!(error("keep-last=x").contains("keep-last=x"));
    }

    /// Distinct times within three years, dense enough to share hours, days and weeks.
    fn history() -> impl Strategy<Value = Vec<Timestamp>> {
        let time = (2025_u16..2028, prop::sample::select(vec![1_u8, 2, 12]), 1_u8..29, 0_u8..2, 0_u8..2);
        let time = time.prop_map(|(year, month, day, hour, minute)| Timestamp {
            year,
            month,
            day,
            hour,
            minute,
            second: 0,
        });
        prop::collection::btree_set(time, 1..60)
            .prop_flat_map(|times| Just(Vec::from_iter(times)).prop_shuffle())
    }

    fn kept(counts: [usize; 6], archives: &[Timestamp]) -> BTreeSet<Timestamp> {
        let gone = Retention { counts }.superfluous(archives);
        (0..archives.len()).filter(|index| !gone.contains(index)).map(|index| archives[index]).collect()
    }

    proptest! {
        #[test]
        fn pruning_is_bounded_idempotent_and_independent_of_the_order(counts in any::<[u8; 6]>(), archives in history()) {
            let counts = counts.map(|count| usize::from(count % 4));
            prop_assume!(counts != [0; 6]);
            let stays = kept(counts, &archives);
            prop_assert!(stays.len() <= counts.iter().sum::<usize>());
            let mut sorted = archives.clone();
            sorted.sort();
            prop_assert!(sorted.iter().rev().take(counts[0].max(1)).all(|newest| stays.contains(newest)));
            prop_assert_eq!(&kept(counts, &sorted), &stays);
            prop_assert_eq!(&kept(counts, &Vec::from_iter(stays.iter().copied())), &stays);
        }

        #[test]
        fn one_option_keeps_the_newest_archive_of_the_newest_periods(option in 1_usize..6, count in 1_usize..9, archives in history()) {
            let period = |time: &Timestamp| {
                let [month, day] = [time.month, time.day].map(|number| i8::try_from(number).unwrap());
                let year = i16::try_from(time.year).unwrap();
                let week = jiff::civil::date(year, month, day).iso_week_date();
                let hour = time.hour;
                [(year, month, day, hour), (year, month, day, 0), (week.year(), week.week(), 0, 0), (year, month, 0, 0), (year, 0, 0, 0)]
                    [option - 1]
            };
            let sorted = BTreeSet::from_iter(archives.iter().copied());
            let newest: std::collections::BTreeMap<_, _> = sorted.iter().map(|time| (period(time), *time)).collect();
            let mut counts = [0; 6];
            counts[option] = count;
            prop_assert_eq!(kept(counts, &archives), newest.into_values().rev().take(count).collect::<BTreeSet<_>>());
        }

        #[test]
        fn the_newest_always_stays(count in 1_usize..4, days in prop::collection::vec((1_u8..28, 0_u8..24), 1..12), option in 0_usize..6) {
            let archives: Vec<Timestamp> = days.into_iter().map(|(day, hour)| at(day, hour)).collect();
            let gone = goes(&format!("{}={count}", OPTIONS[option]), &archives);
            let newest = archives.iter().max().unwrap();
            let stays = |index: &usize| !gone.contains(index);
            prop_assert!((0..archives.len()).filter(stays).any(|index| archives[index] == *newest));
            prop_assert!(archives.len() - gone.len() <= count);
        }
    }
}
