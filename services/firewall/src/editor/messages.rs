//! Converts edits and sections between the API and the core.

use firewall_core::edit::{Edit, Entry, Operation, Section, SectionKind, list_digest};
use quorate_proto::firewall::v1::{self as api, edit::Operation as Wire};

use crate::error::Error;

const fn kind(kind: SectionKind) -> api::SectionKind {
    match kind {
        SectionKind::Options => api::SectionKind::Options,
        SectionKind::Rules => api::SectionKind::Rules,
        SectionKind::Aliases => api::SectionKind::Aliases,
        SectionKind::IpSet => api::SectionKind::IpSet,
        SectionKind::Group => api::SectionKind::Group,
    }
}

pub(super) fn edit(edit: api::Edit) -> Result<Edit, Error> {
    let unknown = |field| Error::Field { field, reason: "missing, or unknown to this release".to_owned() };
    Ok(Edit {
        operation: match edit.operation() {
            Wire::Unspecified => return Err(unknown("operation")),
            Wire::Add => Operation::Add,
            Wire::Update => Operation::Update,
            Wire::Move => Operation::Move(edit.target as usize),
            Wire::Delete => Operation::Delete,
            Wire::SetOptions => Operation::SetOptions,
            Wire::CreateSection => Operation::CreateSection,
            Wire::UpdateSection => Operation::UpdateSection,
            Wire::DeleteSection => Operation::DeleteSection,
            Wire::PurgeSection => Operation::PurgeSection,
        },
        kind: SectionKind::ALL
            .into_iter()
            .find(|it| kind(*it) == edit.kind())
            .ok_or_else(|| unknown("kind"))?,
        name: edit.name,
        position: edit.position.map(|position| position as usize),
        key: edit.key,
        fields: edit.fields.into_iter().collect(),
        digest: edit.digest,
    })
}

pub(super) fn sections(sections: Vec<Section>) -> Vec<api::Section> {
    let list_digests = SectionKind::ALL.map(|kind| list_digest(&sections, kind));
    let entry = |entry: Entry| api::Entry {
        line: u32::try_from(entry.index + 1).unwrap_or(u32::MAX),
        text: entry.text,
        fields: entry.fields.into_iter().collect(),
    };
    let section = |section: Section| api::Section {
        kind: kind(section.kind).into(),
        digest: section.digest(),
        list_digest: list_digests[section.kind as usize].clone(),
        name: section.name,
        comment: section.comment,
        entries: section.entries.into_iter().map(entry).collect(),
    };
    sections.into_iter().map(section).collect()
}

/// The names that the sections define; `cluster` if they are those of `cluster.fw`.
pub(super) fn references(sections: &[Section], cluster: bool) -> Vec<api::Reference> {
    let mut all = Vec::new();
    for section in sections {
        let kind = kind(section.kind).into();
        for (name, comment) in section.names() {
            all.push(api::Reference { kind, name: name.to_owned(), comment: comment.to_owned(), cluster });
        }
    }
    all
}
