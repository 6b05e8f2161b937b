//! Creates, updates and deletes entries. Other sections and comments stay as they are.

use std::collections::BTreeMap;

use quorate_daemon::status::plain;
use quorate_formats::{
    settings::excerpt,
    syntax::{property, section::Section, text},
};
use quorate_types::Reason;
use tonic::{Code, Status};

use crate::{
    config::{Config, Entry, Sources},
    schema::{self, Schema, values},
};

const ENTRIES_MAX: usize = 128;
const VALUES_MAX: usize = 64;
const VALUE_BYTES_MAX: usize = 4 << 10;
const BODY_BYTES_MAX: usize = 24 << 10;
/// The keys that determine who can see a secret, with their defaults. A webhook's service may publish its body or a header.
const DESTINATION: [(&str, &str); 8] = [
    ("server", ""),
    ("port", ""),
    ("mode", "tls"),
    ("username", ""),
    ("url", ""),
    ("method", "post"),
    ("header", ""),
    ("body", ""),
];

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    Create,
    Update,
    Delete,
}

pub(crate) struct Edit {
    pub(crate) action: Action,
    pub(crate) kind: String,
    pub(crate) name: String,
    pub(crate) settings: BTreeMap<String, Vec<String>>,
    /// Whether the caller may read the private file anyway.
    pub(crate) sees_secrets: bool,
}

pub(crate) fn syntax_error(cause: String) -> Status {
    plain(Code::FailedPrecondition, Reason::NotificationsCfgInvalid, format!("{cause}; correct the file"))
}

pub(crate) fn not_found(kind: &str, name: &str) -> Status {
    plain(
        Code::NotFound,
        Reason::NotFound,
        format!("{kind} '{}' does not exist in notifications.cfg", excerpt(name)),
    )
}

impl Edit {
    /// The files after the change.
    pub(crate) fn apply(&self, config: &Config) -> Result<Sources, Status> {
        let Self { kind, name, .. } = self;
        let error = |code, reason, cause: String| {
            plain(code, reason, format!("{} '{}': {cause}", excerpt(kind), excerpt(name)))
        };
        let invalid = |cause| error(Code::InvalidArgument, Reason::InvalidParameters, cause);
        let schema = Schema::of(kind).map_err(invalid)?;
        let (mut public, mut private) = config.sources.sections().map_err(syntax_error)?;
        let is_named = |section: &Section| section.name == *name;
        let old = config.entries.get(name);
        match (self.action, old) {
            (Action::Create, Some(old)) => {
                let cause = format!("a {} entry with this name already exists", excerpt(&old.section.kind));
                return Err(error(Code::AlreadyExists, Reason::AlreadyExists, cause));
            }
            (Action::Create, None) if config.entries.len() >= ENTRIES_MAX => {
                return Err(invalid(format!(
                    "the limit is {ENTRIES_MAX} targets and matchers; delete one first"
                )));
            }
            (Action::Create, None) => schema::check_name(name).map_err(invalid)?,
            (_, Some(old)) if old.section.kind == *kind => {}
            _ => return Err(not_found(kind, name)),
        }
        // Also on creation: a new target must not inherit the secret of one that was deleted by hand.
        private.remove_matching(is_named);
        if let (Action::Delete, Some(old)) = (self.action, old) {
            let uses_it = |entry: &&Entry| values(&entry.section, "target").contains(&name.as_str());
            if let Some(user) = config.entries.values().find(uses_it).filter(|_| !old.is_builtin) {
                let cause =
                    format!("the matcher '{}' uses it; remove it there first", excerpt(&user.section.name));
                return Err(error(Code::FailedPrecondition, Reason::NotificationTargetInUse, cause));
            }
            if !public.remove_matching(is_named) {
                return Err(invalid("a built-in entry cannot be deleted; disable it instead".to_owned()));
            }
        } else {
            let empty = || Section::new(kind, name);
            let section = public.find_or_insert(is_named, old.map_or_else(empty, |old| old.section.clone()));
            let mut secrets = empty();
            secrets.settings = old.map(|old| old.secrets.settings.clone()).unwrap_or_default();
            self.set(schema, section, &mut secrets).map_err(invalid)?;
            if let Some((old, key)) = old.zip(schema.secret).filter(|_| !self.sees_secrets) {
                self.protect(key, old, section, &secrets).map_err(invalid)?;
            }
            private.extend(Some(secrets).filter(|secrets| !secrets.settings.is_empty()));
        }
        let sources =
            Sources { public: public.to_string(), private: private.to_string(), ..config.sources.clone() };
        let new = Config::parse(sources).map_err(invalid)?;
        if let Some(entry) = new.entries.get(name) {
            let only_disables =
                old.is_some() && !entry.is_enabled() && self.settings.keys().all(|key| key == "disable");
            if !only_disables {
                new.validate(entry).map_err(invalid)?;
            }
        }
        Ok(new.sources)
    }

    fn set(&self, schema: &Schema, section: &mut Section, secrets: &mut Section) -> Result<(), String> {
        if self.settings.is_empty() && self.action == Action::Update {
            return Err("expected at least one setting to change or delete".to_owned());
        }
        for (key, given) in &self.settings {
            let is_secret = schema.secret == Some(key.as_str());
            let mut lines = Vec::new();
            for value in given.iter().filter(|value| !value.is_empty()) {
                let limit = if key == "body" { BODY_BYTES_MAX } else { VALUE_BYTES_MAX };
                if value.len() > limit || value.contains(char::is_control) {
                    return Err(format!(
                        "invalid {}: expected one line of at most {limit} bytes",
                        excerpt(key)
                    ));
                } else if is_secret && value.trim() != value {
                    return Err(format!("invalid {key}: it cannot start or end with a blank"));
                } else if key == "secret" && is_reference(value) {
                    let is_same = |line: &&str| property::find(line, "name") == property::find(value, "name");
                    let stored = values(secrets, key).into_iter().find(is_same);
                    lines.push(
                        stored
                            .ok_or("invalid secret: expected name=NAME,value=BASE64 for a new one")?
                            .to_owned(),
                    );
                } else if schema::is_list(key) {
                    lines.extend(text::list(value).map(str::to_owned));
                } else if !value.trim().is_empty() {
                    lines.push(value.trim().to_owned());
                }
            }
            // An unknown key can be deleted.
            if !is_secret && (!lines.is_empty() || section.get(key).is_none()) {
                schema.check_key(key)?;
            }
            if lines.len() > VALUES_MAX {
                return Err(format!("'{key}' takes at most {VALUES_MAX} values"));
            }
            let file = if is_secret { &mut *secrets } else { &mut *section };
            if values(file, key) != lines {
                file.set(key, "");
                file.settings.extend(lines.into_iter().map(|line| (key.clone(), line)));
            }
        }
        Ok(())
    }

    /// Rejects a change that would send a stored secret elsewhere. It compares no secrets, which would confirm a guess.
    fn protect(&self, key: &str, old: &Entry, section: &Section, secrets: &Section) -> Result<(), String> {
        let (before, after) = (values(&old.secrets, key).len(), values(secrets, key).len());
        let kept = self.settings.get(key).map_or(before, |given| {
            given.iter().filter(|value| key == "secret" && !value.is_empty() && is_reference(value)).count()
        });
        let differs = |(key, default): &(&str, &str)| {
            let [old, new] = [&old.section, section]
                .map(|it| Some(values(it, key).join("\n")).filter(|it| !it.is_empty() && it != default));
            old != new
        };
        // One secret of a webhook may be the host that receives the others.
        let other_secret = (kept != before || kept != after).then_some(key);
        match DESTINATION.into_iter().find(differs).map(|(key, _)| key).or(other_secret) {
            Some(changed) if kept > 0 => {
                let which = if key == "secret" { "every" } else { "the" };
                Err(format!(
                    "a change of '{changed}' could disclose a stored {key}; enter {which} {key} again"
                ))
            }
            _ => Ok(()),
        }
    }
}

/// Whether a `secret` stands for its stored value.
fn is_reference(secret: &str) -> bool {
    property::parts(secret).all(|part| part.key == Some("name"))
}
