//! The sections of `jobs.cfg` that synchronize a directory realm on a schedule.
//!
//! ```text
//! realm-sync: corp-nightly
//!         realm corp
//!         schedule 02:30
//!         remove-vanished acl;entry
//! ```

use super::calendar::CalendarEvent;
use crate::{
    settings::{REALM_SYNC, excerpt},
    syntax::{property, section::Section},
};

/// The section type.
pub const KIND: &str = "realm-sync";

/// A valid job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SyncJob {
    /// The name of the realm.
    pub realm: String,
    /// When it runs.
    pub schedule: CalendarEvent,
    /// Whether it is to run.
    pub is_enabled: bool,
    /// Its keys of [`REALM_SYNC`], which override the realm's `sync-defaults-options`.
    pub options: Vec<(String, String)>,
}

impl SyncJob {
    /// Reads a section of the type [`KIND`].
    ///
    /// # Errors
    /// Why the job cannot run. An unknown key is an error, because it may be a misspelled limit of what the job removes.
    pub fn of(section: &Section) -> Result<Self, String> {
        let mut options = Vec::new();
        for (key, value) in section.entries() {
            match (key, REALM_SYNC.rows.iter().find(|row| row.has_name(key))) {
                ("enabled", _) if !value.is_empty() && property::boolean(value).is_none() => {
                    return Err(format!("invalid enabled '{}': expected 0 or 1", excerpt(value)));
                }
                ("realm" | "schedule" | "enabled" | "comment", _) => {}
                (_, Some(row)) if row.values.matches(value) => {
                    options.push((key.to_owned(), value.to_owned()))
                }
                (_, Some(row)) => {
                    return Err(format!("invalid {key} '{}': expected {}", excerpt(value), row.values));
                }
                (_, None) => return Err(format!("unknown key '{}'", excerpt(key))),
            }
        }
        let schedule = section.get("schedule").ok_or("'schedule' is missing")?;
        Ok(Self {
            realm: section.get("realm").ok_or("'realm' is missing")?.to_owned(),
            schedule: schedule
                .parse()
                .map_err(|error| format!("invalid schedule '{}': {error}", excerpt(schedule)))?,
            is_enabled: section.flag("enabled", true),
            options,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::syntax::section;

    #[test]
    fn a_job_needs_a_realm_and_a_schedule_and_has_only_known_keys() {
        let job = |lines: &str| {
            let file = section::parse(&format!("realm-sync: a\n\t{}\n", lines.replace(',', "\n\t"))).unwrap();
            SyncJob::of(file.iter().next().unwrap())
        };
        let valid = job("realm corp,schedule daily,comment a,remove-vanished acl;entry").unwrap();
        assert_eq!(valid.options, [("remove-vanished".to_owned(), "acl;entry".to_owned())]);
        assert!(valid.is_enabled && !job("realm corp,schedule daily,enabled 0").unwrap().is_enabled);
        for (lines, cause) in [
            ("schedule daily", "'realm' is missing"),
            ("realm corp,schedule often", "invalid schedule"),
            ("realm corp,schedule daily,scope all", "invalid scope"),
            ("realm corp,schedule daily,scpoe users", "unknown key 'scpoe'"),
        ] {
            assert!(job(lines).unwrap_err().starts_with(cause), "{lines}");
        }
    }
}
