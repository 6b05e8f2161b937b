//! `/etc/vzdump.conf`: a node's defaults for the options of its backups, as `key: value` lines. Source: vzdump(1).

use std::collections::BTreeSet;

use quorate_formats::{
    jobs::{COPY_TO, retention::KEEP_ALL},
    settings::{JOBS, Support, excerpt},
    syntax::{
        key_value::{self, Line},
        section::Section,
    },
};

/// The only key that may be repeated. Its defaults add to those of a backup.
pub const EXCLUDE_PATH: &str = "exclude-path";
/// The keys that name the destination.
pub const DESTINATION_KEYS: [&str; 2] = ["storage", "dumpdir"];
/// The keys that only a job has.
pub const JOB_KEYS: [&str; 10] =
    ["schedule", "enabled", "repeat-missed", "comment", "all", "vmid", "exclude", "pool", "node", "lockwait"];
const RETENTION_KEYS: [&str; 2] = ["prune-backups", "maxfiles"];
/// Further options of present and earlier versions of vzdump, which have no effect in the file.
const UNUSED_KEYS: [&str; 5] = ["size", "stop", "stdout", "job-id", COPY_TO];

/// The content of the file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Defaults {
    /// The valid settings.
    pub settings: Section,
    /// The known keys that have no effect.
    pub unused: BTreeSet<String>,
    /// Why lines were skipped.
    pub faults: Vec<String>,
}

impl Defaults {
    /// Reads the file. The last line of a repeated key applies.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        let mut defaults = Self::default();
        for (number, line) in (1..).zip(key_value::lines(text)) {
            let added = match line {
                Line::Blank | Line::Comment(_) => Ok(()),
                Line::Invalid(_) | Line::Entry { value: "", .. } => Err("expected 'key: value'".to_owned()),
                Line::Entry { key, value } => defaults.add(key, value),
            };
            defaults.faults.extend(added.err().map(|cause| format!("line {number} is skipped: {cause}")));
        }
        if defaults.settings.get("storage").is_some() && defaults.settings.get("dumpdir").is_some() {
            defaults.settings.set("dumpdir", "");
            defaults.unused.insert("dumpdir".to_owned());
        }
        defaults
    }

    fn add(&mut self, key: &str, value: &str) -> Result<(), String> {
        match JOBS.keys.row(key, value).map(|row| row.support) {
            _ if JOB_KEYS.contains(&key) || UNUSED_KEYS.contains(&key) => {
                self.unused.extend([key.to_owned()])
            }
            _ if key == EXCLUDE_PATH => {
                let paths = words(value).ok_or("a quote is not closed")?;
                self.settings.settings.extend(paths.into_iter().map(|path| (key.to_owned(), path)));
            }
            Some(Support::Implemented | Support::Ignored) => self.settings.set(key, value),
            _ if JOBS.keys.knows(key) => {
                return Err(format!("invalid value '{}' for '{key}'", excerpt(value)));
            }
            _ => return Err(format!("unknown key '{}'", excerpt(key))),
        }
        Ok(())
    }

    /// Adds the defaults that a backup's own settings leave open, except for the [retention](Self::retention). Returns their keys.
    pub fn complete(&self, own: &mut Section) -> BTreeSet<String> {
        let has = |keys: &[&str]| keys.iter().any(|key| own.get(key).is_some());
        let is_open = |key: &str| match key {
            EXCLUDE_PATH => true,
            _ if DESTINATION_KEYS.contains(&key) => !has(&DESTINATION_KEYS),
            _ => !RETENTION_KEYS.contains(&key) && !has(&[key]),
        };
        let mut added: Vec<_> =
            self.settings.settings.iter().filter(|(key, _)| is_open(key)).cloned().collect();
        let keys = added.iter().map(|(key, _)| key.clone()).collect();
        // The faulty line may have been meant as `remove: 0`.
        if !self.faults.is_empty() && !has(&RETENTION_KEYS) {
            added.push(("prune-backups".to_owned(), KEEP_ALL.to_owned()));
        }
        own.settings.extend(added);
        keys
    }

    /// The policy for backups that have none, and whose storage has none.
    #[must_use]
    pub fn retention(&self) -> Option<String> {
        let older_form = || Some(format!("keep-last={}", self.settings.get("maxfiles")?));
        self.settings.get("prune-backups").map(str::to_owned).or_else(older_form)
    }
}

/// Splits at blanks that are neither quoted nor escaped; `None` if a quote stays open.
fn words(text: &str) -> Option<Vec<String>> {
    let (mut words, mut word, mut quote) = (Vec::new(), String::new(), None);
    let mut letters = text.chars().peekable();
    while let Some(letter) = letters.next() {
        match (quote, letter) {
            (None, '\\') => word.push(letters.next_if_eq(&' ').unwrap_or(letter)),
            (None, '"' | '\'') => quote = Some(letter),
            (None, ' ' | '\t') => words.push(std::mem::take(&mut word)),
            (Some(open), _) if open == letter => quote = None,
            _ => word.push(letter),
        }
    }
    words.push(word);
    words.retain(|word| !word.is_empty());
    quote.is_none().then_some(words)
}

#[cfg(test)]
mod tests {
    use proptest::{prelude::*, test_runner::RngSeed};
    use quorate_formats::jobs::BackupOptions;

    use super::*;

    fn completed(file: &str, own: &[(&str, &str)]) -> Section {
        let mut section = Section::default();
        own.iter().for_each(|(key, value)| section.set(key, value));
        Defaults::parse(file).complete(&mut section);
        section
    }

    fn options(file: &str, own: &[(&str, &str)]) -> BackupOptions {
        BackupOptions::of(&completed(file, own)).unwrap()
    }

    #[test]
    fn the_settings_of_a_backup_override_the_file() {
        let file = "\u{feff}storage: a\r\n#mode: stop\r\n\r\n storage : nas \r\ncompress:zstd\r\nsize: 1024";
        let defaults = options(file, &[]);
        assert_eq!([defaults.storage, defaults.compress, defaults.prune_backups], ["nas", "zstd", ""]);
        let own = options(file, &[("dumpdir", "/usb"), ("compress", "0")]);
        assert_eq!([own.storage, own.directory, own.compress], ["", "/usb", "0"]);
    }

    #[test]
    fn excluded_paths_add_up() {
        let section = completed("exclude-path: /a \"/b c\"\nexclude-path: /d\\ e", &[(EXCLUDE_PATH, "/f g")]);
        assert_eq!(Vec::from_iter(section.entries().map(|(_, path)| path)), ["/f g", "/a", "/b c", "/d e"]);
    }

    #[test]
    fn a_faulty_line_suspends_the_policies_of_the_storage_and_the_file() {
        for file in ["remov: 0", "remove: O", "remove 0", "remove:", "maxfiles: -1", "exclude-path: '/a"] {
            assert_eq!(Defaults::parse(file).faults.len(), 1, "{file}");
            assert_eq!(options(file, &[]).prune_backups, KEEP_ALL, "{file}");
            assert_eq!(options(file, &[("maxfiles", "3")]).prune_backups, "keep-last=3", "{file}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(48), ..ProptestConfig::default() })]

        #[test]
        fn no_file_replaces_a_policy_except_to_keep_everything(
            file in "((remove|maxfiles|prune-backups|storage|dumpdir|exclude-path|\\PC{0,3}):? ?([01]|keep-last=1|/a|\\PC{0,6})\r?\n){0,5}"
        ) {
            prop_assert!(["", KEEP_ALL].contains(&&*options(&file, &[]).prune_backups));
            prop_assert!(["keep-last=9", KEEP_ALL].contains(&&*options(&file, &[("maxfiles", "9")]).prune_backups));
            prop_assert_eq!(options(&file, &[("remove", "0")]).prune_backups, KEEP_ALL);
        }
    }
}
