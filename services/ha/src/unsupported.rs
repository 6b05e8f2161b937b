//! Entries of the HA files that the support table does not implement. Each is named, so that nobody relies on it.

use std::collections::BTreeSet;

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

/// Updates the message of each file with such entries, and logs it if it has changed.
pub(crate) fn report(files: &Files, config_errors: &mut ConfigErrors) {
    for (key, message) in
        [(RESOURCES, of_resources(files.text(resources::PATH))), (HA_RULES, of_rules(files.text(HA_RULES)))]
    {
        let known = config_errors.remove(key);
        let Some(message) = message else { continue };
        if known.as_ref() != Some(&message) {
            tracing::warn!("{message}");
        }
        config_errors.insert(key, message);
    }
}

fn of_resources(text: &str) -> Option<String> {
    let invalid_id =
        |section: &Section| section.name.parse::<Sid>().is_err().then_some("expected 'vm: VMID'");
    message(&settings::HA_RESOURCES, &section::parse(text).ok()?, invalid_id)
}

fn of_rules(text: &str) -> Option<String> {
    match section::parse(text) {
        Ok(sections) => message(&settings::HA_RULES, &sections, |_| None),
        Err(error) => {
            Some(format!("{HA_RULES}: not applied: the whole file (line {} is invalid)", error.line))
        }
    }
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
        let message = of_resources("ct: 100\n\tstate started\n\nvm: 101\n\nvm: web\n\nVM: 102\n").unwrap();
        assert!(message.starts_with("ha/resources.cfg: not applied: ct:100, vm:web, VM:102. "), "{message}");
        assert!(of_resources(&"ct: 100\n".repeat(50_000)).unwrap().contains("ct:100, and 49900 more. "));
    }

    #[test]
    fn the_cause_is_the_note_of_the_support_table() {
        let expected =
            "ha/resources.cfg: not applied: ct:100, ct:101. HA does not start or recover containers";
        assert_eq!(of_resources("ct: 100\n\tdisable 1\n\nct: 101\n").unwrap(), expected);
        for row in settings::HA_RULES.types {
            assert!(of_rules(&format!("{}: a\n", row.names)).unwrap().ends_with(row.note));
        }
    }

    #[test]
    fn every_enabled_rule_is_named() {
        for text in ["", "# none\n", "node-affinity: off\n\tdisable\n", "node-affinity: off\n\tdisable 1\n"] {
            assert_eq!(of_rules(text), None, "{text}");
        }
        let message =
            of_rules("\u{feff}node-affinity: there\r\n\tdisable 0\r\n\r\nresource-affinity: apart\r\n")
                .unwrap();
        assert!(
            message.starts_with("ha/rules.cfg: not applied: node-affinity:there, resource-affinity:apart. "),
            "{message}"
        );
        assert!(of_rules("nonsense\n").unwrap().contains("the whole file (line 1 is invalid)"));
    }
}
