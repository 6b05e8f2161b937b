//! Lists and edits `ha/rules.cfg`. An edit must leave its rule valid, and must not put any rule out of force.

use std::collections::{BTreeMap, BTreeSet};

use ha_core::{File, Files, Sid};
use quorate_formats::{
    ha::{
        groups,
        rules::{self, Demand, PATH, Rule, Rules},
    },
    settings::excerpt,
    syntax::{property, section::Section, text},
};
use quorate_proto::ha::v1::{self as api, SetRuleRequest, Setting};

use crate::{
    edit::{check_digest, invalid, malformed},
    error::{Error, Result},
};

/// The options of both types of rule.
const KEYS: [&str; 6] = ["resources", "nodes", "strict", "affinity", "comment", "disable"];

/// What a rule is checked against.
pub(crate) struct Context {
    /// The resources and groups.
    pub(crate) files: Files,
    /// The cluster's nodes.
    pub(crate) nodes: BTreeSet<String>,
}

impl Context {
    /// The causes that keep rules of this text out of force, by rule.
    fn errors(&self, text: &str) -> BTreeMap<String, Vec<String>> {
        let mut files = self.files.clone();
        files.set(PATH, Some(File { text: text.into(), version: 0 }));
        let mut errors = BTreeMap::<_, Vec<_>>::new();
        for error in ha_core::model::affinity(&files, &self.nodes).errors() {
            errors.entry(error.rule.clone()).or_default().push(error.cause.clone());
        }
        errors
    }

    /// The rules of a text, each with its errors.
    pub(crate) fn list(&self, text: &str) -> Result<Vec<api::Rule>> {
        let file = Rules::parse(text).map_err(malformed(PATH))?;
        let mut errors = self.errors(text);
        let is_on = |value: &str| property::boolean(value) != Some(false);
        let rule = |section: &Section| api::Rule {
            name: section.name.clone(),
            r#type: section.kind.to_ascii_lowercase(),
            settings: crate::grpc::settings(section),
            // The errors of a repeated name go to its first section, which is not in force.
            errors: errors.remove(&section.name).unwrap_or_default(),
            disabled: section.get("disable").is_some_and(is_on),
        };
        Ok(file.sections().iter().map(rule).collect())
    }

    /// The text with a rule added or changed.
    pub(crate) fn set(&self, text: &str, request: &SetRuleRequest) -> Result<String> {
        let SetRuleRequest { name, r#type: kind, settings, add, digest } = request;
        check_digest(PATH, text, digest)?;
        let mut file = Rules::parse(text).map_err(malformed(PATH))?;
        let old = file.section(name).cloned();
        match (&old, add) {
            (Some(_), true) => return Err(Error::RuleExists(excerpt(name))),
            (None, false) => return Err(Error::UnknownRule(excerpt(name))),
            (Some(old), false) if !kind.is_empty() && !old.kind.eq_ignore_ascii_case(kind) => {
                let (name, kind) = (excerpt(name), excerpt(&old.kind));
                return Err(invalid(format!(
                    "HA rule '{name}' has the type {kind}, which cannot be changed"
                )));
            }
            (None, true) if !rules::is_name(name) => {
                let name = excerpt(name);
                return Err(invalid(format!(
                    "invalid rule name '{name}': expected a letter, then letters, digits, '-' and '_'"
                )));
            }
            _ => {}
        }
        let section = file.section_mut(&kind.to_ascii_lowercase(), name);
        for Setting { key, value } in settings {
            let value = self.canonical(key, value)?;
            if value.is_empty() && section.get(key).is_none() && !KEYS.contains(&key.as_str()) {
                return Err(invalid(format!(
                    "unknown option '{}'; expected {}",
                    excerpt(key),
                    KEYS.join(", ")
                )));
            }
            // Removing the key first also removes its repeated lines.
            if section.entries().filter(|(found, _)| found == key).count() > 1 {
                section.set(key, "");
            }
            section.set(key, &value);
        }
        // Disabling always works, so that an invalid rule can be set aside.
        let only_disables =
            !add && section.get("disable").is_some() && settings.iter().all(|one| one.key == "disable");
        if !only_disables {
            let rule = rules::validate(section)
                .map_err(|cause| invalid(format!("HA rule '{}': {cause}", excerpt(name))))?;
            self.check_references(&rule, old.as_ref())?;
        }
        let is_disabled = section.get("disable").is_some();
        let new = file.print();
        let before = self.errors(text);
        let mut after = self.errors(&new);
        let own = after.remove(name);
        let broken = own.or_else(|| {
            after.into_iter().find(|(rule, _)| !before.contains_key(rule)).map(|(_, causes)| causes)
        });
        match broken.filter(|_| !is_disabled) {
            Some(causes) => Err(Error::RuleConflict { rule: excerpt(name), cause: causes.join("; ") }),
            None => Ok(new),
        }
    }

    /// A value as it is stored: lists without blanks, resources with their kind, and no `disable 0`, which would disable.
    fn canonical(&self, key: &str, value: &str) -> Result<String> {
        let wrong = |expected: &str| {
            invalid(format!("{}: invalid value '{}'; expected {expected}", excerpt(key), excerpt(value)))
        };
        Ok(match key {
            _ if value.is_empty() => String::new(),
            _ if value.contains(['\n', '\r']) => return Err(wrong("one line")),
            "strict" | "disable" => match (property::boolean(value).ok_or_else(|| wrong("0 or 1"))?, key) {
                (true, _) => "1".to_owned(),
                (false, "strict") => "0".to_owned(),
                (false, _) => String::new(),
            },
            "nodes" => text::list(value).collect::<Vec<_>>().join(","),
            "resources" => {
                let listed = |id: &str| {
                    let named = id.parse::<Sid>();
                    let known = named.as_ref().ok().and_then(|sid| self.files.resources().get_key_value(sid));
                    known
                        .map_or(named.clone(), |(sid, _)| Sid::parse_as(id, sid.kind()))
                        .map_err(|error| Error::InvalidSid { text: excerpt(id), error })
                };
                let sids = text::list(value).map(listed).collect::<Result<BTreeSet<Sid>>>()?;
                sids.iter().map(Sid::to_string).collect::<Vec<_>>().join(",")
            }
            _ => value.to_owned(),
        })
    }

    /// Rejects resources and nodes that do not exist, unless the rule already named them.
    fn check_references(&self, rule: &Rule, old: Option<&Section>) -> Result<()> {
        let old = |key| old.and_then(|old| old.get(key)).unwrap_or_default();
        let known: BTreeSet<u32> = text::list(old("resources")).filter_map(rules::guest).collect();
        for sid in rule.guests.difference(&known).filter_map(|vmid| vmid.to_string().parse::<Sid>().ok()) {
            if !self.files.resources().contains_key(&sid) {
                return Err(Error::UnknownResource(sid));
            }
        }
        let Demand::Nodes { nodes, .. } = &rule.demand else { return Ok(()) };
        let known = groups::nodes(old("nodes"));
        match nodes.keys().find(|node| !self.nodes.contains(*node) && !known.contains_key(*node)) {
            Some(node) => Err(Error::UnknownNode(node.clone())),
            None => Ok(()),
        }
    }
}

/// The text without a rule.
pub(crate) fn remove(text: &str, name: &str, digest: &str) -> Result<String> {
    check_digest(PATH, text, digest)?;
    let mut file = Rules::parse(text).map_err(malformed(PATH))?;
    if file.remove(name) { Ok(file.print()) } else { Err(Error::UnknownRule(excerpt(name))) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const APART: &str = "resource-affinity: apart\n\taffinity negative\n\tresources vm:100,ct:101\n";

    fn context() -> Context {
        let resources = File { text: "vm: 100\n\nct: 101\n".into(), version: 1 };
        let files = Files::from_iter([("ha/resources.cfg".to_owned(), resources)]);
        Context { files, nodes: ["hp1", "hp2"].map(str::to_owned).into() }
    }

    /// `line` is `add|set TYPE NAME KEY=VALUE...`. An error is its reason.
    fn set(text: &str, line: &str) -> Result<String, String> {
        let words: Vec<&str> = line.split(' ').collect();
        let pairs = words[3..].iter().map(|word| word.split_once('=').unwrap());
        let settings = pairs.map(|(key, value)| Setting { key: key.into(), value: value.into() }).collect();
        let (add, r#type, name) = (words[0] == "add", words[1].into(), words[2].into());
        let result =
            context().set(text, &SetRuleRequest { name, r#type, settings, add, digest: String::new() });
        result.map_err(|error| quorate_daemon::status::reason(&error.into()).unwrap().reason)
    }

    #[test]
    fn a_rule_is_stored_as_proxmox_ve_reads_it() {
        let added = set("", "add resource-affinity apart affinity=negative resources=101;100 disable=0");
        assert_eq!(added.unwrap(), APART);
        let disabled = set(APART, "set  apart disable=yes").unwrap();
        assert!(context().list(&disabled).unwrap()[0].disabled);
        assert_eq!(set(&disabled, "set resource-affinity apart disable=0").unwrap(), APART);
        assert_eq!(remove(APART, "apart", "").unwrap(), "");
        assert!(matches!(remove(APART, "apart", "0"), Err(Error::Changed(_))));
    }

    #[test]
    fn an_edit_that_would_not_be_in_force_is_rejected() {
        for (line, reason) in [
            ("add resource-affinity apart", "HA_RULE_EXISTS"),
            ("set node-affinity other", "HA_RULE_UNKNOWN"),
            ("set node-affinity apart", "HA_SETTING_INVALID"),
            ("set  apart nodes=hp1", "HA_SETTING_INVALID"),
            ("set  apart resources=", "HA_SETTING_INVALID"),
            ("set  apart stirct=", "HA_SETTING_INVALID"),
            ("set  apart comment=a\n\tdisable", "HA_SETTING_INVALID"),
            ("set  apart resources=vm:100,vm:101", "SID_INVALID"),
            ("set  apart resources=100,102", "HA_RESOURCE_UNKNOWN"),
            ("set  apart resources=100", "HA_RULE_CONFLICT"),
            ("add  x resources=100 nodes=hp1", "HA_SETTING_INVALID"),
            ("add node-affinity a:b resources=100 nodes=hp1", "HA_SETTING_INVALID"),
            ("add node-affinity x resources=100 nodes=hp3", "NODE_UNKNOWN"),
            ("add node-affinity x resources=100,101 nodes=hp1", "HA_RULE_CONFLICT"),
            ("add resource-affinity x resources=100,101 affinity=positive", "HA_RULE_CONFLICT"),
        ] {
            assert_eq!(set(APART, line), Err(reason.to_owned()), "{line}");
        }
    }

    #[test]
    fn a_conflict_in_the_file_is_listed_and_can_be_resolved() {
        let text = format!("{APART}\n{}", APART.replace("apart", "together").replace("negative", "positive"));
        let errors = |text: &str| {
            context().list(text).unwrap().iter().map(|rule| rule.errors.len()).collect::<Vec<_>>()
        };
        assert_eq!(errors(&text), [1, 1]);
        assert_eq!(errors(&set(&text, "set  together disable=1").unwrap()), [0, 0]);
        assert!(
            set(&text, "add node-affinity x resources=100 nodes=hp1").is_ok(),
            "other rules can still be added"
        );
    }
}
