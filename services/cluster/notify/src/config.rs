//! Reads the configuration, and routes notifications. An invalid entry does not affect the others.

use std::collections::{BTreeMap, BTreeSet};

use jiff::tz::TimeZone;
use quorate_daemon::findings::{Finding, warning};
use quorate_formats::{
    settings::excerpt,
    syntax::section::{self, Section, SectionConfig},
};
use quorate_types::Reason;
use serde::{Deserialize, Serialize};

use crate::{
    matcher::Matcher,
    notification::Notification,
    schema::{self, MATCHER, PRIVATE_PATH, PUBLIC_PATH, Schema, values},
    target::{Target, mail},
};

/// A section of the same name replaces each.
const BUILTIN: &str = "\
sendmail: mail-to-root
\tmailto-user root@pam
\tcomment Mail to the address of root@pam

matcher: default-matcher
\tmode all
\ttarget mail-to-root
\tcomment All notifications go to mail-to-root
";

/// Everything that delivery needs from the config store. It holds secrets, so it is not `Debug`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Sources {
    pub(crate) public: String,
    pub(crate) private: String,
    /// By user ID; empty for a user without an address.
    pub(crate) emails: BTreeMap<String, String>,
    pub(crate) email_from: Option<String>,
    pub(crate) http_proxy: Option<String>,
}

impl Sources {
    /// The public and the private file. An error omits the line's text, which may be a secret.
    pub(crate) fn sections(&self) -> Result<(SectionConfig, SectionConfig), String> {
        let parse = |path: &str, text: &str| {
            section::parse(text).map_err(|error| {
                format!("/etc/pve/{path}, line {}: expected 'TYPE: NAME' or an indented setting", error.line)
            })
        };
        Ok((parse(PUBLIC_PATH, &self.public)?, parse(PRIVATE_PATH, &self.private)?))
    }
}

pub(crate) enum Parsed {
    Target(Box<Target>),
    Matcher(Matcher),
}

/// A target or matcher.
pub(crate) struct Entry {
    pub(crate) section: Section,
    /// Its section of the private file, or an empty one.
    pub(crate) secrets: Section,
    pub(crate) is_builtin: bool,
    /// Number of sections with its name in the public file. The last one applies.
    pub(crate) definitions: usize,
    pub(crate) parsed: Result<Parsed, String>,
}

impl Entry {
    pub(crate) fn is_enabled(&self) -> bool {
        !self.section.flag("disable", false)
    }

    pub(crate) fn as_target(&self) -> Result<&Target, String> {
        match self.parsed.as_ref()? {
            Parsed::Target(target) => Ok(target),
            Parsed::Matcher(_) => Err("it is a matcher".to_owned()),
        }
    }
}

fn parse_entry(section: &Section, secrets: &Section, sources: &Sources) -> Result<Parsed, String> {
    let schema = Schema::of(&section.kind)?;
    schema::check_name(&section.name)?;
    schema::check_values(schema, section)?;
    schema::check_values(schema, secrets)?;
    Ok(if section.kind == MATCHER {
        Parsed::Matcher(Matcher::parse(section)?)
    } else {
        Parsed::Target(Box::new(Target::parse(section, secrets, sources)?))
    })
}

pub(crate) struct Config {
    pub(crate) sources: Sources,
    pub(crate) entries: BTreeMap<String, Entry>,
}

impl Config {
    /// Fails only on a syntax error.
    pub(crate) fn parse(sources: Sources) -> Result<Self, String> {
        let (public, private) = sources.sections()?;
        let private: BTreeMap<_, _> = private.iter().map(|it| ((&it.kind, &it.name), it)).collect();
        let builtin = section::parse(BUILTIN).expect("the built-in entries are valid");
        let mut entries = BTreeMap::<String, Entry>::new();
        for (index, section) in builtin.iter().chain(public.iter()).enumerate() {
            let Section { kind, name, .. } = section;
            let secrets =
                private.get(&(kind, name)).map_or_else(|| Section::new(kind, name), |it| (*it).clone());
            let entry = Entry {
                parsed: parse_entry(section, &secrets, &sources),
                section: section.clone(),
                secrets,
                is_builtin: builtin.iter().any(|it| it.name == *name),
                definitions: entries.get(name).map_or(0, |it| it.definitions)
                    + usize::from(index >= builtin.len()),
            };
            entries.insert(name.clone(), entry);
        }
        Ok(Self { sources, entries })
    }

    pub(crate) fn target(&self, name: &str) -> Option<&Entry> {
        self.entries.get(name).filter(|entry| entry.section.kind != MATCHER)
    }

    /// Whether messages are queued for this target. Those for an invalid one wait for its repair.
    pub(crate) fn accepts(&self, name: &str) -> bool {
        self.target(name)
            .is_some_and(|entry| entry.is_enabled() && !entry.as_target().is_ok_and(Target::lacks_recipients))
    }

    /// The targets of a notification.
    pub(crate) fn route(&self, notification: &Notification, zone: &TimeZone) -> BTreeSet<&str> {
        let matching = self.entries.values().filter(|entry| {
            entry.is_enabled()
                && matches!(&entry.parsed, Ok(Parsed::Matcher(it)) if it.matches(notification, zone))
        });
        matching
            .flat_map(|entry| values(&entry.section, "target"))
            .filter(|name| self.accepts(name))
            .collect()
    }

    /// Checks an entry's values, and that a matcher can match and its targets exist.
    pub(crate) fn validate(&self, entry: &Entry) -> Result<(), String> {
        if let Parsed::Matcher(matcher) = entry.parsed.as_ref()? {
            matcher.check_satisfiable()?;
        }
        let missing = values(&entry.section, "target").into_iter().find(|name| self.target(name).is_none());
        missing.map_or(Ok(()), |name| Err(format!("the target '{}' does not exist", excerpt(name))))
    }

    /// Like [`Self::validate`], and also reports faults that leave the entry usable.
    pub(crate) fn lint(&self, entry: &Entry) -> Result<(), String> {
        let schema = Schema::of(&entry.section.kind)?;
        // Proxmox VE may write these two, and ignores them.
        let mut keys = entry.section.entries().filter(|(key, _)| !["origin", "filter"].contains(key));
        keys.try_for_each(|(key, _)| schema.check_key(key))?;
        if entry.secrets.entries().any(|(key, _)| Some(key) != schema.secret) {
            return Err(format!("its section in {PRIVATE_PATH} has an unknown key"));
        }
        self.validate(entry)?;
        if let Ok(Parsed::Matcher(matcher)) = &entry.parsed {
            matcher.check_types()?;
        }
        if entry.definitions > 1 {
            return Err("several sections have this name, and only the last one is used".to_owned());
        }
        // A new cluster has no address for root.
        let is_unset = |user: &str| self.sources.emails.get(user).is_none_or(String::is_empty);
        let mut users = values(&entry.section, "mailto-user");
        users.retain(|user| !(entry.is_builtin && *user == "root@pam" && is_unset(user)));
        users.into_iter().try_for_each(|user| mail::of_user(user, &self.sources).map(drop))
    }

    pub(crate) fn findings(&self) -> Vec<Finding> {
        let finding = |entry: &Entry| {
            let (kind, name) = (excerpt(&entry.section.kind), excerpt(&entry.section.name));
            let reason = format!("{kind} '{name}' in {PUBLIC_PATH}: {}", self.lint(entry).err()?);
            let object = format!("{}:{name}", if kind == MATCHER { MATCHER } else { "target" });
            Some(warning(
                Reason::NotificationsCfgInvalid,
                "",
                &object,
                reason,
                "correct, disable or delete the entry",
            ))
        };
        self.entries.values().filter(|entry| entry.is_enabled()).filter_map(finding).collect()
    }
}
