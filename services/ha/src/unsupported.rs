//! Entries of the HA files that are not in force. Each is named, so that nobody relies on it.

use std::{collections::BTreeSet, sync::Arc};

use ha_core::Files;
use quorate_formats::{
    ha::{Sid, resources},
    paths::HA_RULES,
    settings::{self, SectionSchema},
    syntax::section::{self, Section},
};

use crate::validation::ConfigErrors;

/// The key in [`ConfigErrors`] for entries of `resources.cfg`; the path itself is for its syntax errors.
const RESOURCES: &str = "ha/resources.cfg, entries";
/// Entries that one message names. The rest are counted.
const NAMED_MAX: usize = 100;
/// Characters of one name.
const NAME_MAX: usize = 80;

/// Updates the message about such entries of `resources.cfg`, and logs it if it has changed.
pub(crate) fn report(files: &Files, config_errors: &mut ConfigErrors) {
    let known = config_errors.remove(RESOURCES);
    let Some(message) = of_resources(files.text(resources::PATH)) else { return };
    if known.as_ref() != Some(&message) {
        tracing::warn!("{message}");
    }
    config_errors.insert(RESOURCES, message);
}

/// The rules that are invalid or contradict others.
#[derive(Default)]
pub(crate) struct RuleErrors {
    files: Files,
    nodes: BTreeSet<String>,
    /// One message for each rule.
    pub(crate) messages: Arc<Vec<String>>,
}

impl RuleErrors {
    /// Updates the messages, and logs and returns the new ones. Cheap if the inputs are unchanged.
    pub(crate) fn update(&mut self, files: &Files, nodes: &BTreeSet<String>) -> Vec<String> {
        // Without nodes, corosync.conf has not been read yet.
        if nodes.is_empty() || (files.has_same_rules(&self.files) && *nodes == self.nodes) {
            return Vec::new();
        }
        (self.files, self.nodes) = (files.clone(), nodes.clone());
        let affinity = ha_core::model::affinity(files, nodes);
        let errors = affinity.errors();
        let mut messages: Vec<String> =
            errors.iter().take(NAMED_MAX).map(|error| format!("{HA_RULES}: {error}")).collect();
        if let more @ 1.. = errors.len().saturating_sub(NAMED_MAX) {
            messages.push(format!(
                "{HA_RULES}: {more} more rules are disabled; 'ha-manager rules list' names them"
            ));
        }
        let new: Vec<String> =
            messages.iter().filter(|message| !self.messages.contains(message)).cloned().collect();
        for message in &new {
            tracing::warn!("{message}");
        }
        self.messages = Arc::new(messages);
        new
    }
}

fn of_resources(text: &str) -> Option<String> {
    let invalid_id = |section: &Section| {
        section.name.parse::<Sid>().is_err().then_some("expected 'vm: VMID' or 'ct: VMID'")
    };
    message(&settings::HA_RESOURCES, &section::parse(text).ok()?, invalid_id)
}

/// Names the sections whose type is not implemented or that are `invalid`, followed by each distinct cause.
fn message(
    schema: &SectionSchema,
    sections: &[Section],
    invalid: impl Fn(&Section) -> Option<&'static str>,
) -> Option<String> {
    let cause = |section: &Section| {
        schema
            .unsupported(&section.kind, section.entries())
            .map(|(_, note)| note)
            .or_else(|| invalid(section))
    };
    let names = names(sections.iter().filter(|section| cause(section).is_some()))?;
    let causes: BTreeSet<&str> = sections.iter().filter_map(cause).collect();
    let causes = causes.into_iter().collect::<Vec<_>>().join("; ");
    Some(format!("{}: not applied: {names}. {causes}", schema.path))
}

/// `ct:100, ct:101`; `None` if there is no section.
fn names<'a>(mut sections: impl Iterator<Item = &'a Section>) -> Option<String> {
    let name = |section: &Section| {
        let name = format!("{}:{}", section.kind, section.name);
        name.chars().take(NAME_MAX).flat_map(char::escape_debug).collect()
    };
    let mut names: Vec<String> = sections.by_ref().take(NAMED_MAX).map(name).collect();
    let more = sections.count();
    names.extend((more > 0).then(|| format!("and {more} more")));
    (!names.is_empty()).then(|| names.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_resource_that_is_not_managed_is_named() {
        assert_eq!(of_resources("vm: 100\n\tstate started\n"), None);
        let message = of_resources("ct: db\n\tstate started\n\nct: 101\n\nvm: web\n\nVM: 102\n").unwrap();
        assert!(message.starts_with("ha/resources.cfg: not applied: ct:db, vm:web, VM:102. "), "{message}");
        assert!(of_resources(&"fa: 100\n".repeat(50_000)).unwrap().contains("fa:100, and 49900 more. "));
    }

    #[test]
    fn a_rule_that_is_not_in_force_is_logged_once_and_named_until_it_is_corrected() {
        let rules =
            "resource-affinity: apart\n\tresources vm:100,vm:101\n\taffinity negative\n\ncolocation: x\n";
        let files =
            Files::from_iter([(HA_RULES.to_owned(), ha_core::File { text: rules.into(), version: 1 })]);
        let nodes = |count| (1..=count).map(|number| format!("hp{number}")).collect();
        let mut errors = RuleErrors::default();
        assert_eq!([0, 1, 1].map(|count| errors.update(&files, &nodes(count)).len()), [0, 2, 0]);
        assert!(
            errors.messages[1].starts_with("ha/rules.cfg: rule 'apart' is disabled: "),
            "{:?}",
            errors.messages
        );
        assert!(errors.update(&files, &nodes(2)).is_empty());
        assert!(matches!(&errors.messages[..], [only] if only.contains("unknown type 'colocation'")));
    }
}
