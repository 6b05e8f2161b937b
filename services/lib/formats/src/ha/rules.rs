//! `ha/rules.cfg`: node-affinity and resource-affinity rules. Source: ha-manager(1) of Proxmox VE 9.

use std::collections::{BTreeMap, BTreeSet};

use quorate_types::Vmid;

use crate::{
    paths,
    settings::excerpt,
    syntax::{
        property,
        section::{self, Section, SectionConfig, SectionError},
        text,
    },
};

/// The path of the file.
pub const PATH: &str = paths::HA_RULES;
/// The type of a rule that ties guests to nodes.
pub const NODE_AFFINITY: &str = "node-affinity";
/// The type of a rule that keeps guests together or apart.
pub const RESOURCE_AFFINITY: &str = "resource-affinity";

/// A valid rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rule {
    /// Its name.
    pub name: String,
    /// The VMIDs of its guests.
    pub guests: BTreeSet<u32>,
    /// What it demands.
    pub demand: Demand,
}

/// What a rule demands of its guests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Demand {
    /// They prefer these nodes.
    Nodes {
        /// The nodes with their priorities; the highest is preferred.
        nodes: BTreeMap<String, u32>,
        /// They run on no other node.
        strict: bool,
    },
    /// They run on one node.
    Together,
    /// They run on different nodes.
    Apart,
}

/// Why a rule is not in force although nobody disabled it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("rule '{}' is disabled: {cause}", excerpt(rule))]
pub struct RuleError {
    /// The rule's name.
    pub rule: String,
    /// The cause and its remedy.
    pub cause: String,
}

/// The file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Rules(SectionConfig);

impl Rules {
    /// Reads the file.
    ///
    /// # Errors
    /// [`SectionError`].
    pub fn parse(text: &str) -> Result<Self, SectionError> {
        section::parse(text).map(Self)
    }

    /// The file's text.
    #[must_use]
    pub fn print(&self) -> String {
        self.0.to_string()
    }

    /// All sections, in file order.
    #[must_use]
    pub fn sections(&self) -> &[Section] {
        &self.0
    }

    /// The section of a rule. The last section of a repeated name applies.
    #[must_use]
    pub fn section(&self, name: &str) -> Option<&Section> {
        self.0.iter().rfind(|section| section.name == name)
    }

    /// The section of a rule, for editing. It is created with the type `kind` if it is missing.
    pub fn section_mut(&mut self, kind: &str, name: &str) -> &mut Section {
        self.0.find_or_insert(|section| section.name == name, Section::new(kind, name))
    }

    /// Removes a rule and returns whether it existed.
    pub fn remove(&mut self, name: &str) -> bool {
        self.0.remove_matching(|section| section.name == name)
    }

    /// Takes a guest out of all rules, and removes those that then have too few guests. Returns whether anything changed.
    pub fn remove_guest(&mut self, vmid: u32) -> bool {
        let mut emptied = BTreeSet::new();
        let mut is_changed = false;
        for section in self.0.iter_mut() {
            let list = section.get("resources").unwrap_or_default().to_owned();
            let (removed, rest): (Vec<_>, Vec<_>) = text::list(&list).partition(|id| guest(id) == Some(vmid));
            if removed.is_empty() {
                continue;
            }
            is_changed = true;
            section.set("resources", &rest.join(","));
            if rest.len() < if section.kind.eq_ignore_ascii_case(RESOURCE_AFFINITY) { 2 } else { 1 } {
                emptied.insert((section.name.clone(), section.line()));
            }
        }
        self.0.remove_matching(|section| emptied.contains(&(section.name.clone(), section.line())));
        is_changed
    }

    /// The valid rules that are enabled, in file order, and an error for each other rule that was not disabled on purpose.
    #[must_use]
    pub fn enabled(&self) -> (Vec<Rule>, Vec<RuleError>) {
        let last: BTreeMap<&str, usize> =
            self.0.iter().enumerate().map(|(index, section)| (section.name.as_str(), index)).collect();
        let (mut rules, mut errors) = (Vec::new(), Vec::new());
        for (index, section) in self.0.iter().enumerate() {
            let result = match section.get("disable") {
                // Proxmox VE looks only at the key's presence.
                Some(value) if property::boolean(value) == Some(false) => {
                    Err("the key 'disable' disables it whatever its value; remove that line".to_owned())
                }
                Some(_) => continue,
                None if last[section.name.as_str()] != index => Err(format!(
                    "the section in line {} is replaced by a later one of the same name; rename one of them",
                    section.line()
                )),
                None => validate(section),
            };
            match result {
                Ok(rule) => rules.push(rule),
                Err(cause) => errors.push(RuleError { rule: section.name.clone(), cause }),
            }
        }
        (rules, errors)
    }
}

/// Whether a new rule may have this name: a letter, then letters, digits, `-` and `_`.
#[must_use]
pub fn is_name(name: &str) -> bool {
    name.len() <= 128
        && name.starts_with(|letter: char| letter.is_ascii_alphabetic())
        && name.chars().all(|letter| letter.is_ascii_alphanumeric() || matches!(letter, '-' | '_'))
}

/// Validates a section, disabled or not.
///
/// # Errors
/// The cause and its remedy.
pub fn validate(section: &Section) -> Result<Rule, String> {
    let kind = section.kind.to_ascii_lowercase();
    let keys: &[&str] = match kind.as_str() {
        NODE_AFFINITY => &["resources", "nodes", "strict", "comment", "disable"],
        RESOURCE_AFFINITY => &["resources", "affinity", "comment", "disable"],
        _ => {
            return Err(format!(
                "unknown type '{}'; expected {NODE_AFFINITY} or {RESOURCE_AFFINITY}",
                excerpt(&section.kind)
            ));
        }
    };
    // A mistyped `strict` or a second list must not leave a weaker rule in force.
    for (key, value) in section.entries() {
        if !keys.contains(&key) {
            return Err(format!("unknown option '{}'; expected {}", excerpt(key), keys.join(", ")));
        }
        if key != "comment" && section.get(key) != Some(value) {
            return Err(format!("the option '{key}' has several values; keep one line"));
        }
    }
    let required = |key: &str| {
        let value = section.get(key).filter(|value| text::list(value).next().is_some());
        value.ok_or_else(|| format!("the option '{key}' is missing"))
    };
    let invalid = |key: &str, value: &str, expected: &str| {
        format!("{key}: invalid value '{}'; expected {expected}", excerpt(value))
    };
    let guests = text::list(required("resources")?)
        .map(|id| guest(id).ok_or_else(|| invalid("resources", id, "vm:VMID or ct:VMID")))
        .collect::<Result<_, _>>()?;
    let demand = if kind == NODE_AFFINITY {
        let nodes = text::list(required("nodes")?)
            .map(|word| node(word).ok_or_else(|| invalid("nodes", word, "NODE or NODE:PRIORITY")))
            .collect::<Result<_, _>>()?;
        let strict = section.get("strict").unwrap_or("0");
        let strict = property::boolean(strict).ok_or_else(|| invalid("strict", strict, "0 or 1"))?;
        Demand::Nodes { nodes, strict }
    } else {
        match required("affinity")? {
            "positive" => Demand::Together,
            "negative" => Demand::Apart,
            other => return Err(invalid("affinity", other, "positive or negative")),
        }
    };
    Ok(Rule { name: section.name.clone(), guests, demand })
}

/// The VMID in `vm:100`, `ct:100` or `100`.
#[must_use]
pub fn guest(id: &str) -> Option<u32> {
    let number = id.strip_prefix("vm:").or_else(|| id.strip_prefix("ct:")).unwrap_or(id);
    number.parse::<Vmid>().ok().map(Vmid::get)
}

fn node(word: &str) -> Option<(String, u32)> {
    let (name, priority) = word.split_once(':').unwrap_or((word, "0"));
    let is_valid = |letter: char| letter.is_ascii_alphanumeric() || matches!(letter, '-' | '_' | '.');
    let is_name = (1..=253).contains(&name.len()) && name.chars().all(is_valid);
    Some((is_name.then(|| name.to_owned())?, priority.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use proptest::{prelude::*, test_runner::RngSeed};

    use super::*;

    const CLEAN: &str = "node-affinity: db\n\tnodes n1:2,n2\n\tresources ct:101,vm:100\n\tstrict 1\n\n\
                         resource-affinity: web\n\taffinity negative\n\tresources vm:200,vm:201\n";

    fn enabled(text: &str) -> (Vec<Rule>, Vec<RuleError>) {
        Rules::parse(text).unwrap().enabled()
    }

    #[test]
    fn a_file_gives_the_same_rules_however_it_is_typed() {
        let nodes = BTreeMap::from([("n1".to_owned(), 2), ("n2".to_owned(), 0)]);
        let expected = vec![
            Rule {
                name: "db".into(),
                guests: [100, 101].into(),
                demand: Demand::Nodes { nodes, strict: true },
            },
            Rule { name: "web".into(), guests: [200, 201].into(), demand: Demand::Apart },
        ];
        for text in [
            CLEAN.to_owned(),
            format!("\u{feff}# rules\n{}", CLEAN.replace('\n', " \r\n")),
            CLEAN.replace('\t', "    ").replace(',', ", ").replace("\n\n", "\n"),
            CLEAN.replace("strict 1", "strict").replace("node-affinity", "Node-Affinity").replace("vm:", ""),
        ] {
            assert_eq!(enabled(&text), (expected.clone(), vec![]), "{text}");
        }
    }

    #[test]
    fn an_invalid_rule_is_named_and_the_others_stay() {
        for (old, new, cause) in [
            ("strict 1", "stirct 1", "unknown option 'stirct'"),
            ("strict 1", "strict maybe", "strict: invalid value 'maybe'"),
            ("strict 1", "nodes n3", "'nodes' has several values"),
            ("strict 1", "disable 0", "remove that line"),
            ("n1:2", "n1:high", "nodes: invalid value 'n1:high'"),
            ("ct:101", "lxc:101", "resources: invalid value 'lxc:101'"),
            ("\tnodes n1:2,n2\n", "", "'nodes' is missing"),
            ("node-affinity", "node-afinity", "unknown type"),
        ] {
            let (rules, errors) = enabled(&CLEAN.replace(old, new));
            assert_eq!((rules.len(), errors.len(), errors[0].rule.as_str()), (1, 1, "db"), "{new}");
            assert!(errors[0].cause.contains(cause), "{}", errors[0]);
        }
        let (rules, errors) = enabled(&CLEAN.replace("db", "web"));
        assert!(rules[0].demand == Demand::Apart && errors[0].cause.contains("line 1 is replaced"));
        let (rules, errors) = enabled(&CLEAN.replace("strict 1", "disable"));
        assert_eq!((rules.len(), errors.len()), (1, 0));
    }

    #[test]
    fn a_rule_goes_with_the_last_guest_that_it_needs() {
        let mut rules = Rules::parse(CLEAN).unwrap();
        assert!(!rules.remove_guest(999) && rules.remove_guest(101) && rules.remove_guest(200));
        assert_eq!(rules.print(), "node-affinity: db\n\tnodes n1:2,n2\n\tresources vm:100\n\tstrict 1\n");
        assert!(rules.remove_guest(100));
        assert_eq!(rules.print(), "");
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(29), failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn every_section_is_in_force_or_reported(at in 0..CLEAN.len(), noise in "[ -~\t\n]{0,6}") {
            let text = format!("{}{noise}{}", &CLEAN[..at], &CLEAN[at..]);
            if let Ok(file) = Rules::parse(&text) {
                let (rules, errors) = file.enabled();
                prop_assert_eq!(rules.len() + errors.len(), file.sections().len());
                prop_assert_eq!(enabled(&file.print()).0, rules);
            }
        }
    }
}
