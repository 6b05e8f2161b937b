//! `replication.cfg`: the replication jobs. Source: pvesr(1); `mode` is Quorate's own.
//!
//! ```text
//! local: 100-0
//!         target hp2
//!         schedule */5
//!         rate 100
//! ```

use std::{collections::BTreeMap, str::FromStr};

use quorate_types::Vmid;

use crate::{
    jobs::calendar::CalendarEvent,
    settings::{Finding, REPLICATION, Support, excerpt},
    syntax::{
        section::{self, Section, SectionConfig, SectionError},
        text,
    },
};

/// The schedule of a job that has none.
pub const DEFAULT_SCHEDULE: &str = "*/15";
/// The section type of a job.
const KIND: &str = "local";
/// The most digits of a job's number.
const NUMBER_DIGITS: usize = 9;

/// `VMID-NUMBER`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Display)]
#[display("{vmid}-{number}")]
pub struct JobId {
    /// The guest.
    pub vmid: Vmid,
    /// Distinguishes its jobs.
    pub number: u32,
}

/// An invalid job ID.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid replication job ID '{}': expected VMID-NUMBER, such as 100-0", excerpt(.0))]
pub struct JobIdError(String);

/// How a job copies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
#[display("{}", self.as_str())]
pub enum Mode {
    /// It sends ZFS snapshots on a schedule.
    Scheduled,
    /// Every write of the VM goes to both nodes.
    Sync,
}

/// What the guest's owner deletes before it deletes the job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Removal {
    /// Its own replication snapshots and state.
    Local,
    /// Those, and the volumes on the target.
    Full,
}

/// A valid job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Job {
    /// Its ID.
    pub id: JobId,
    /// How it copies.
    pub mode: Mode,
    /// The node with the replica. It lags behind a move of the guest; a record's target takes precedence.
    pub target: String,
    /// The guest's owner when `target` was written.
    pub source: Option<String>,
    /// When a scheduled job runs.
    pub schedule: CalendarEvent,
    /// The same as it is written.
    pub schedule_text: String,
    /// The bandwidth limit. In a synchronous job it limits only resyncs.
    pub bytes_per_second: Option<u64>,
    /// The description, with escapes resolved.
    pub comment: String,
    /// It copies nothing, and HA does not use its replica.
    pub is_disabled: bool,
    /// Set once it is to be deleted.
    pub removal: Option<Removal>,
}

/// A section of type `local`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Definition {
    /// Its name.
    pub name: String,
    /// `None` if the name is not an ID.
    pub id: Option<JobId>,
    /// Its lines, in file order.
    pub settings: Vec<(String, String)>,
    /// The job, or why it cannot run.
    pub job: Result<Job, String>,
}

/// The file. A rewrite keeps comments, unknown keys and invalid jobs.
#[derive(Debug, Clone, Default, PartialEq, Eq, derive_more::Display)]
pub struct Config(SectionConfig);

impl Config {
    /// Reads the file. A missing file is equivalent to an empty one.
    ///
    /// # Errors
    /// [`SectionError`].
    pub fn parse(content: &[u8]) -> Result<Self, SectionError> {
        section::parse(&String::from_utf8_lossy(content)).map(Self)
    }

    /// All jobs, in file order. Of two that exclude each other, the later one is invalid.
    #[must_use]
    pub fn definitions(&self) -> Vec<Definition> {
        let mut accepted: BTreeMap<Vmid, Vec<Job>> = BTreeMap::new();
        let define = |section: &Section| {
            let job = Job::of(section).and_then(|job| {
                let earlier = accepted.entry(job.id.vmid).or_default();
                earlier.iter().try_for_each(|other| job.check_beside(other))?;
                earlier.push(job.clone());
                Ok(job)
            });
            Definition {
                name: section.name.clone(),
                id: id_of(section),
                settings: section.settings.clone(),
                job,
            }
        };
        self.0.iter().filter(|section| section.kind == KIND).map(define).collect()
    }

    /// The valid jobs, in file order.
    #[must_use]
    pub fn jobs(&self) -> Vec<Job> {
        self.definitions().into_iter().filter_map(|definition| definition.job.ok()).collect()
    }

    /// Whether a section has this ID, even an invalid one.
    #[must_use]
    pub fn contains(&self, id: JobId) -> bool {
        self.0.iter().any(|section| id_of(section) == Some(id))
    }

    /// Creates or changes a job. An empty value removes its key, and `comment` is given without escapes.
    ///
    /// # Errors
    /// Why the job would be invalid, or would make another one so. Nothing is changed then.
    pub fn set<'a>(
        &mut self,
        id: JobId,
        entries: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> Result<Job, String> {
        let mut next = self.clone();
        let section = next.0.find_or_insert(|it| id_of(it) == Some(id), Section::new(KIND, &id.to_string()));
        for (key, value) in entries {
            match key {
                "comment" => section.set(key, &text::percent_encode(value)),
                _ if value.is_empty() || REPLICATION.keys.knows(key) => section.set(key, value),
                _ => return Err(format!("unknown setting '{}'", excerpt(key))),
            }
        }
        let job = Job::of(section)?;
        let others = self.jobs().into_iter().filter(|other| other.id.vmid == id.vmid && other.id != id);
        others.into_iter().try_for_each(|other| job.check_beside(&other))?;
        // A repeated ID, or an invalid job that the change makes valid, can still displace it.
        let stored = next.definitions().into_iter().rfind(|definition| definition.id == Some(id));
        stored.map_or(Ok(()), |definition| definition.job.map(drop))?;
        *self = next;
        Ok(job)
    }

    /// Removes a job, and returns whether it existed.
    pub fn remove(&mut self, id: JobId) -> bool {
        self.0.remove_matching(|section| id_of(section) == Some(id))
    }

    /// Removes all jobs of a guest, and returns whether it had any.
    pub fn remove_guest(&mut self, vmid: Vmid) -> bool {
        self.0.remove_matching(|section| id_of(section).is_some_and(|id| id.vmid == vmid))
    }

    /// Removes the jobs that Proxmox VE would mistake for scheduled ones, and returns whether there were any.
    pub fn remove_synchronous(&mut self) -> bool {
        self.0.remove_matching(|section| section.get("mode") == Some(Mode::Sync.as_str()))
    }

    /// Writes a job's present nodes, and returns whether they differed. Do that for all jobs of a guest in one write.
    pub fn follow(&mut self, id: JobId, source: &str, target: &str) -> bool {
        let Some(section) = self.0.iter_mut().find(|section| id_of(section) == Some(id)) else {
            return false;
        };
        let differs = section.get("source") != Some(source) || section.get("target") != Some(target);
        section.set("target", target);
        section.set("source", source);
        differs
    }

    /// Renames a node in all jobs, and returns whether any named it.
    pub fn rename_node(&mut self, old: &str, new: &str) -> bool {
        let mut is_changed = false;
        for (key, value) in self.0.iter_mut().flat_map(|section| &mut section.settings) {
            is_changed |= matches!(key.as_str(), "source" | "target") && super::rename(value, old, new);
        }
        is_changed
    }

    /// The findings of the sections, and a rejection for each job that cannot run.
    pub(crate) fn check(&self) -> Vec<Finding> {
        let of_table = |section: &Section| REPLICATION.check(&section.kind, &section.name, section.entries());
        let mut findings: Vec<Finding> = self.0.iter().flat_map(of_table).collect();
        for Definition { name, job, .. } in self.definitions() {
            let finding =
                job.err().map(|why| Finding::new(&format!("{KIND}:{name}"), Support::Rejected, why));
            let is_new = |new: &Finding| !findings.iter().any(|it| it.key == new.key && it.is_rejected());
            if let Some(finding) = finding.filter(is_new) {
                findings.push(finding);
            }
        }
        findings
    }
}

fn id_of(section: &Section) -> Option<JobId> {
    section.name.parse().ok().filter(|_| section.kind == KIND)
}

/// Parses `rate`, which is in MB/s, into bytes per second.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the range is checked")]
pub(crate) fn parse_rate(text: &str) -> Option<u64> {
    let megabytes = text.parse::<f64>().ok().filter(|rate| (0.001..=1e9).contains(rate))?;
    Some((megabytes * 1e6).round() as u64)
}

impl Job {
    fn of(section: &Section) -> Result<Self, String> {
        let id = section.name.parse::<JobId>().map_err(|error| error.to_string())?;
        let findings = REPLICATION.check(KIND, &section.name, section.entries());
        if let Some(rejected) = findings.into_iter().find(Finding::is_rejected) {
            return Err(rejected.reason);
        }
        let schedule_text = section.get("schedule").unwrap_or(DEFAULT_SCHEDULE).to_owned();
        let schedule = schedule_text
            .parse()
            .map_err(|error| format!("invalid schedule '{}': {error}", excerpt(&schedule_text)))?;
        Ok(Self {
            id,
            mode: if section.get("mode") == Some(Mode::Sync.as_str()) { Mode::Sync } else { Mode::Scheduled },
            target: section.get("target").ok_or("'target' is missing")?.to_owned(),
            source: section.get("source").map(str::to_owned),
            schedule,
            schedule_text,
            bytes_per_second: section.get("rate").and_then(parse_rate),
            comment: text::percent_decode(section.get("comment").unwrap_or_default()),
            is_disabled: section.flag("disable", false),
            removal: section
                .get("remove_job")
                .map(|value| if value == "full" { Removal::Full } else { Removal::Local }),
        })
    }

    /// Checks that one guest may have both jobs.
    fn check_beside(&self, other: &Self) -> Result<(), String> {
        let Self { id, target, .. } = other;
        if self.id == *id {
            Err("the ID is already used by another job".to_owned())
        } else if self.mode == Mode::Sync || other.mode == Mode::Sync {
            Err(format!("a synchronous job must be its guest's only job, but there is also job {id}"))
        } else if self.target == *target {
            Err(format!("job {id} already replicates the guest to node '{target}'"))
        } else {
            Ok(())
        }
    }

    /// Whether it is neither disabled nor being deleted.
    #[must_use]
    pub fn is_active(&self) -> bool {
        !self.is_disabled && self.removal.is_none()
    }

    /// The target of a job that has no record yet. It is reversed if the guest has moved to it; `None` if that leaves no node.
    #[must_use]
    pub fn target_from(&self, owner: &str) -> Option<&str> {
        [Some(self.target.as_str()), self.source.as_deref()].into_iter().flatten().find(|node| *node != owner)
    }
}

impl JobId {
    /// The name of the job's snapshot at this time, as Proxmox VE names it.
    #[must_use]
    pub fn snapshot(self, unix_time: u64) -> String {
        format!("__replicate_{self}_{unix_time}__")
    }

    /// The inverse of [`Self::snapshot`]; `None` for any other snapshot.
    #[must_use]
    pub fn of_snapshot(name: &str) -> Option<(Self, u64)> {
        let (id, time) = name.strip_prefix("__replicate_")?.strip_suffix("__")?.split_once('_')?;
        let (id, time): (Self, u64) = (id.parse().ok()?, time.parse().ok()?);
        (id.snapshot(time) == name).then_some((id, time))
    }
}

impl FromStr for JobId {
    type Err = JobIdError;

    fn from_str(text: &str) -> Result<Self, JobIdError> {
        let parse = || {
            let (vmid, number) = text.split_once('-')?;
            let is_plain = number.len() <= NUMBER_DIGITS && number.bytes().all(|byte| byte.is_ascii_digit());
            is_plain.then_some(Self { vmid: vmid.parse().ok()?, number: number.parse().ok()? })
        };
        parse().ok_or_else(|| JobIdError(text.to_owned()))
    }
}

impl Mode {
    /// The value in the file.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Scheduled => "scheduled",
            Self::Sync => "sync",
        }
    }
}
