//! The times of a calendar event, in Unix seconds.
//!
//! When the clock is set forward, a skipped time occurs at the change. When it is set back, a repeated time occurs once.

use jiff::{
    Timestamp,
    civil::{Date, DateTime},
    tz::{AmbiguousOffset, TimeZone},
};

use super::calendar::{CalendarEvent, YEARS};

/// The first time of `event` after `time`; `None` if it has no more.
#[must_use]
pub fn next_after(event: &CalendarEvent, time: i64, local: &TimeZone) -> Option<i64> {
    let zone = if event.is_utc() { TimeZone::UTC } else { local.clone() };
    let mut from = zone.to_datetime(Timestamp::new(time.max(-1), 0).ok()?);
    // Repeats only within an hour that occurs twice.
    loop {
        from = next_civil(event, from)?;
        let found = resolve(&zone, from)?.as_second();
        if found > time {
            return Some(found);
        }
    }
}

/// The first date and time of `event` after `after`.
fn next_civil(event: &CalendarEvent, after: DateTime) -> Option<DateTime> {
    let wide = |number: i8| u16::from(number.unsigned_abs());
    // Second 60 matches nothing, so the search goes on with the next minute.
    let (mut date, mut from) =
        (after.date(), [wide(after.hour()), wide(after.minute()), wide(after.second()) + 1]);
    while date.year().unsigned_abs() <= *YEARS.end() {
        if !event.has_month(date.year().unsigned_abs(), wide(date.month())) {
            date = date.last_of_month();
        } else if event.has_day(wide(date.day()), wide(date.weekday().to_monday_zero_offset()))
            && let Some(time) = event.first_time(from)
        {
            return at(date, time);
        }
        (date, from) = (date.tomorrow().ok()?, [0; 3]);
    }
    None
}

fn at(date: Date, [hour, minute, second]: [u16; 3]) -> Option<DateTime> {
    Some(date.at(hour.try_into().ok()?, minute.try_into().ok()?, second.try_into().ok()?, 0))
}

fn resolve(zone: &TimeZone, time: DateTime) -> Option<Timestamp> {
    let ambiguous = zone.to_ambiguous_timestamp(time);
    let is_skipped = matches!(ambiguous.offset(), AmbiguousOffset::Gap { .. });
    let earlier = ambiguous.earlier().ok()?;
    if is_skipped { zone.following(earlier).next().map(|change| change.timestamp()) } else { Some(earlier) }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn berlin() -> TimeZone {
        TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap()
    }

    /// The next events, in UTC.
    fn events(schedule: &str, after: &str, count: usize) -> String {
        let (event, after) = (schedule.parse().unwrap(), after.parse::<Timestamp>().unwrap().as_second());
        let times = std::iter::successors(Some(after), |time| next_after(&event, *time, &berlin()));
        let show = |time| Timestamp::new(time, 0).unwrap().strftime("%Y-%m-%d %H:%M").to_string();
        times.skip(1).take(count).map(show).collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn all_parts_must_match() {
        for (schedule, expected) in [
            ("mon..fri 21:00", "2027-01-01 20:00, 2027-01-04 20:00"),
            ("sat *-1..7 15:00 UTC", "2027-01-02 15:00, 2027-02-06 15:00"),
            ("*/45", "2027-01-01 00:45, 2027-01-01 01:00"),
            ("2-29 UTC", "2028-02-29 00:00, 2032-02-29 00:00"),
            ("2027-3-1 12:00", "2027-03-01 11:00"),
            ("2026-3-1", ""),
        ] {
            assert_eq!(events(schedule, "2027-01-01T00:00:00Z", 2), expected, "{schedule}");
        }
    }

    #[test]
    fn a_daily_job_runs_once_on_the_days_when_the_clock_changes() {
        assert_eq!(events("2:30", "2027-03-27T12:00:00Z", 2), "2027-03-28 01:00, 2027-03-29 00:30");
        assert_eq!(events("2:30", "2027-10-30T12:00:00Z", 2), "2027-10-31 00:30, 2027-11-01 01:30");
        assert_eq!(events("2:30", "2027-10-31T01:10:00Z", 1), "2027-11-01 01:30");
    }

    proptest! {
        /// Compares with a search through every minute.
        #[test]
        fn the_next_event_is_the_first_minute_that_matches(
            schedule in "(mon |sat\\.\\.tue )?(\\*-\\*/[1-3] )?(\\*|[0-9]|[0-9]/[1-9]):(\\*/[1-9]0|[0-5][0-9])",
            time in 1_800_000_000_i64..1_900_000_000,
        ) {
            let event: CalendarEvent = schedule.parse().unwrap();
            let matches = |time: &i64| {
                let civil = TimeZone::UTC.to_datetime(Timestamp::new(*time, 0).unwrap());
                let [day, weekday, hour, minute] =
                    [civil.day(), civil.weekday().to_monday_zero_offset(), civil.hour(), civil.minute()]
                        .map(|number| u16::try_from(number).unwrap());
                event.has_day(day, weekday) && event.first_time([hour, minute, 0]) == Some([hour, minute, 0])
            };
            let found = next_after(&event, time, &TimeZone::UTC).unwrap();
            prop_assert_eq!((time / 60 + 1..).map(|minute| minute * 60).find(matches), Some(found));
        }

        /// Nodes that look at different times agree on the events, also around a change of the clock.
        #[test]
        fn the_next_event_does_not_depend_on_when_it_is_computed(
            schedule in "(\\*|[1-3]|2,3):(\\*/20|[0-5]0)",
            change in prop::sample::select(vec![1_806_195_600_i64, 1_824_944_400]),
            before in -7200_i64..7200,
            fraction in 0_i64..100,
        ) {
            let (event, time) = (schedule.parse().unwrap(), change - before);
            let next = next_after(&event, time, &berlin()).unwrap();
            prop_assert!(next > time);
            prop_assert_eq!(next_after(&event, time + (next - time) * fraction / 100, &berlin()), Some(next));
        }
    }
}
