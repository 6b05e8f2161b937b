//! Checks a whole file of `/etc/pve` against its table, for `pvecm doctor`.

use super::{
    CPU_MODELS, DOMAINS, Finding, HA_GROUPS, HA_RESOURCES, HA_RULES, JOBS, REPLICATION, STORAGE,
    SectionSchema, Support, UNREAD,
};
use crate::{
    credentials::shadow,
    datacenter,
    guest::{self, VmConfig},
    jobs,
    paths::{DATACENTER_CFG, GuestPath, LIMITS_CFG, SHADOW_CFG, TOKEN_CFG, USER_CFG},
    replication,
    storage::StorageConfig,
    syntax::{
        section::{self, Section},
        text,
    },
};

/// The files of sections.
pub(super) static SECTION_FILES: [&SectionSchema; 8] =
    [&STORAGE, &HA_RESOURCES, &HA_GROUPS, &HA_RULES, &JOBS, &REPLICATION, &DOMAINS, &CPU_MODELS];

/// The files that are read as one line if they have CR line ends.
const LF_ONLY: [&str; 3] = [LIMITS_CFG, SHADOW_CFG, TOKEN_CFG];

/// The cluster-wide files for [`check_file`]. The readers of `corosync.conf`, the firewall files and `priv/tfa.cfg` report for
/// themselves.
pub fn checked_files() -> impl Iterator<Item = &'static str> {
    let sections = SECTION_FILES.iter().map(|file| file.path);
    let read = [DATACENTER_CFG].into_iter().chain(sections).chain([USER_CFG]).chain(LF_ONLY);
    read.chain(UNREAD.iter().map(|file| file.path))
}

/// The findings of a guest's or a node's config, or of one of the [`checked_files`].
#[must_use]
pub fn check_file(path: &str, content: &[u8]) -> Vec<Finding> {
    if let Some(file) = UNREAD.iter().find(|file| file.path == path) {
        return file.check(&String::from_utf8_lossy(content)).into_iter().collect();
    }
    let line_ends = check_line_ends(path, content);
    if line_ends.as_ref().is_some_and(Finding::is_rejected) && LF_ONLY.contains(&path) {
        return line_ends.into_iter().collect();
    }
    let settings = check_settings(path, content).unwrap_or_else(|error| {
        vec![of_file(
            path,
            Support::Rejected,
            format!("the file cannot be parsed: {}", super::excerpt(&error)),
        )]
    });
    line_ends.into_iter().chain(settings).collect()
}

/// The finding for CR line ends, or for the first CR inside a line.
#[must_use]
pub fn check_line_ends(path: &str, content: &[u8]) -> Option<Finding> {
    if text::has_cr_line_ends(content) {
        let (support, readers) = if LF_ONLY.contains(&path) {
            (Support::Rejected, "the file is read as one line")
        } else {
            (Support::Ignored, "Proxmox VE and the first release read the file as one line")
        };
        return Some(of_file(path, support, format!("{readers}: {}", text::CR_LINE_ENDS)));
    }
    // A guest's own findings name the key, and keep it from starting.
    let index = text::lines(&String::from_utf8_lossy(content)).position(text::has_bare_cr)?;
    let found = Finding::new(&format!("line {}", index + 1), Support::Rejected, text::BARE_CR);
    GuestPath::parse(path).is_none().then_some(found)
}

fn of_file(path: &str, support: Support, reason: String) -> Finding {
    Finding { key: path.to_owned(), support, reason, is_invalid: false }
}

/// The findings of the settings, or the syntax error.
fn check_settings(path: &str, content: &[u8]) -> Result<Vec<Finding>, String> {
    if let Some(GuestPath { kind, .. }) = GuestPath::parse(path) {
        let config = VmConfig::parse(content).map_err(|error| error.to_string())?;
        return Ok(guest::settings::of_next_start(kind, &config));
    }
    let text = String::from_utf8_lossy(content);
    Ok(match (path, SECTION_FILES.iter().find(|schema| schema.path == path)) {
        (DATACENTER_CFG, _) => datacenter::check(&text),
        _ if crate::node_options::is_path(path) => super::NODE.check_lines(&text),
        (SHADOW_CFG, _) => shadow::check(&text),
        _ if path == JOBS.path => jobs::check(&text).map_err(|error| error.to_string())?,
        _ if path == REPLICATION.path => {
            replication::Config::parse(content).map_err(|error| error.to_string())?.check()
        }
        _ if path == STORAGE.path => {
            let config = StorageConfig::parse(content).map_err(|error| error.to_string())?;
            config.all().iter().flat_map(|one| STORAGE.check(&one.kind, &one.name, one.entries())).collect()
        }
        (_, Some(schema)) if path.starts_with("ha/") => {
            // had reports the syntax errors of its files, and the resources and rules that the table rejects.
            let mut sections = section::parse(&text).unwrap_or_default();
            sections.retain(|section| path == HA_GROUPS.path || schema.implements(&section.kind));
            of_sections(schema, &sections)
        }
        (_, Some(schema)) => of_sections(schema, &section::parse(&text).map_err(|error| error.to_string())?),
        (_, None) => Vec::new(),
    })
}

fn of_sections(schema: &SectionSchema, sections: &[Section]) -> Vec<Finding> {
    sections
        .iter()
        .flat_map(|section| schema.check(&section.kind, &section.name, section.entries()))
        .collect()
}
