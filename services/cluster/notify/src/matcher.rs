//! The rules of a matcher.

use std::ops::Range;

use jiff::{Timestamp, tz::TimeZone};
use quorate_formats::{
    jobs::calendar::CalendarEvent,
    syntax::{section::Section, text},
};
use regex_lite::{Regex, RegexBuilder};

use crate::{
    notification::{LISTS, Notification, SEVERITIES},
    schema::{choice, invalid},
};

/// Bytes of a compiled regular expression.
const REGEX_MAX: usize = 64 << 10;
/// The types in Proxmox VE's table of notification events that have no counterpart here.
const UNSENT_TYPES: [&str; 2] = ["package-updates", "system-mail"];

enum Rule {
    Exact(String, Vec<String>),
    Regex(String, Regex),
    Severity(Vec<String>),
    /// Weekdays from Monday, and minutes of the day.
    Calendar([bool; 7], Range<u16>),
}

pub(crate) struct Matcher {
    rules: Vec<Rule>,
    needs_all: bool,
    is_inverted: bool,
}

impl Matcher {
    pub(crate) fn parse(section: &Section) -> Result<Self, String> {
        let rules = section.entries().filter_map(|(key, value)| {
            let (rule, expected) = match key {
                "match-field" => (
                    field(value),
                    "exact:FIELD=VALUE,... or regex:FIELD=REGEX with a valid regular expression",
                ),
                "match-severity" => (severity(value), "a list of info, notice, warning, error and unknown"),
                "match-calendar" => {
                    (calendar(value), "[WEEKDAYS] START-END within one day, such as 'mon..fri 8:00-17:30'")
                }
                _ => return None,
            };
            Some(rule.ok_or_else(|| invalid(key, value, expected)))
        });
        Ok(Self {
            rules: rules.collect::<Result<_, _>>()?,
            needs_all: choice(section, "mode", &["all", "any"])? == "all",
            is_inverted: section.flag("invert-match", false),
        })
    }

    /// Rejects rules that must all hold, although no notification can meet them together.
    pub(crate) fn check_satisfiable(&self) -> Result<(), String> {
        let is_contradicted = |rule: &Rule| {
            let mut others = self.rules.iter();
            match rule {
                Rule::Severity(names) => !names.iter().any(|name| {
                    others.clone().all(|other| !matches!(other, Rule::Severity(names) if !names.contains(name)))
                }),
                Rule::Exact(field, values) => !values.iter().any(|value| {
                    others.clone().all(
                        |other| !matches!(other, Rule::Exact(name, values) if name == field && !values.contains(value)),
                    )
                }),
                Rule::Calendar(days, minutes) => others.any(|other| {
                    matches!(other, Rule::Calendar(other_days, other)
                        if other.end <= minutes.start || days.iter().zip(other_days).all(|(one, other)| !(one & other)))
                }),
                Rule::Regex(..) => false,
            }
        };
        let (key, remedy) = match self.rules.iter().find(|rule| is_contradicted(rule)) {
            _ if !self.needs_all || self.is_inverted => return Ok(()),
            None => return Ok(()),
            Some(Rule::Severity(_)) => {
                ("match-severity", "list the severities in one rule, as in 'warning,error', or ")
            }
            Some(Rule::Calendar(..)) => ("match-calendar", ""),
            Some(_) => ("match-field", "list the values in one rule, as in 'exact:type=fencing,quorum', or "),
        };
        Err(format!(
            "it can never match, because its '{key}' rules exclude each other; {remedy}set 'mode' to 'any'"
        ))
    }

    /// Reports a rule that waits for a type of notification that only Proxmox VE sends.
    pub(crate) fn check_types(&self) -> Result<(), String> {
        let is_awaited = |kind: &&str| {
            self.rules.iter().any(
                |rule| matches!(rule, Rule::Exact(field, values) if field == "type" && values.iter().any(|it| it == kind)),
            )
        };
        let unsent = UNSENT_TYPES.into_iter().find(is_awaited).filter(|_| !self.is_inverted);
        unsent.map_or(Ok(()), |kind| {
            Err(format!("unlike Proxmox VE, this cluster sends no notification of the type '{kind}'"))
        })
    }

    /// A message about several nodes or jobs matches if it would for any one of them.
    pub(crate) fn matches(&self, notification: &Notification, zone: &TimeZone) -> bool {
        let [hosts, jobs] =
            LISTS.map(|field| notification.fields.get(field).map_or("", String::as_str).split(','));
        hosts.clone().any(|host| jobs.clone().any(|job| self.matches_for([host, job], notification, zone)))
    }

    /// `items` has one item for each of the [`LISTS`].
    fn matches_for(&self, items: [&str; 2], notification: &Notification, zone: &TimeZone) -> bool {
        let value = |field: &str| {
            let item = LISTS.iter().position(|list| *list == field).map(|index| items[index]);
            notification.fields.get(field).map(|whole| item.unwrap_or(whole))
        };
        let holds = |rule: &Rule| match rule {
            Rule::Exact(field, values) => values.iter().any(|it| Some(it.as_str()) == value(field)),
            Rule::Regex(field, regex) => value(field).is_some_and(|it| regex.is_match(it)),
            Rule::Severity(names) => names.contains(&notification.severity),
            Rule::Calendar(days, minutes) => {
                let time = zone
                    .to_datetime(Timestamp::from_second(notification.timestamp as i64).unwrap_or_default());
                days[time.weekday().to_monday_zero_offset() as usize]
                    && minutes.contains(&(time.hour() as u16 * 60 + time.minute() as u16))
            }
        };
        let mut rules = self.rules.iter();
        self.is_inverted
            != if self.needs_all || self.rules.is_empty() { rules.all(holds) } else { rules.any(holds) }
    }
}

fn field(rule: &str) -> Option<Rule> {
    let (left, value) = rule.split_once('=')?;
    let (mode, name) = left.split_once(':').unwrap_or(("exact", left));
    let name = Some(name.trim()).filter(|name| !name.is_empty())?.to_owned();
    match mode {
        "exact" => Some(Rule::Exact(name, value.split(',').map(|item| item.trim().to_owned()).collect())),
        "regex" => Some(Rule::Regex(name, RegexBuilder::new(value).size_limit(REGEX_MAX).build().ok()?)),
        _ => None,
    }
}

fn severity(rule: &str) -> Option<Rule> {
    let names: Vec<String> = text::list(rule).map(str::to_ascii_lowercase).collect();
    (!names.is_empty() && names.iter().all(|name| SEVERITIES.contains(&name.as_str())))
        .then_some(Rule::Severity(names))
}

fn calendar(rule: &str) -> Option<Rule> {
    let (days, times) = rule.split_at(rule.find(|letter: char| letter.is_ascii_digit())?);
    let days: CalendarEvent =
        format!("{} *-* 0:0", days.replace(char::is_whitespace, "").replace('-', "..")).parse().ok()?;
    let minute = |time: &str| {
        let (hour, minute) = time.split_once(':').unwrap_or((time, "0"));
        let (hour, minute) = (hour.parse::<u8>().ok()?, minute.parse::<u8>().ok()?);
        Some(u16::from(hour) * 60 + u16::from(minute)).filter(|total| minute < 60 && *total <= 24 * 60)
    };
    let (start, end) = times.split_once('-')?;
    let minutes = minute(start.trim())?..minute(end.trim())?;
    (!minutes.is_empty())
        .then(|| Rule::Calendar(std::array::from_fn(|day| days.has_day(1, day as u16)), minutes))
}
