//! The config file of a VM or a container.
//!
//! The file has `#` lines, which are the description, then `key: value` lines, then sections. `[PENDING]` holds the changes for
//! the next start; snapshots and `[special:...]` sections are kept verbatim. Unknown keys and malformed lines are kept too,
//! since other tools may use them. Lines between a malformed section header and the next valid one are kept and have no effect.
//!
//! The writer's order is: description, sorted keys, malformed lines, pending changes, other sections.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use crate::syntax::{
    key_value::{self, Line},
    property,
    text::{self, BOM, percent_decode, percent_encode},
};

/// Key of a pending removal.
const DELETE: &str = "delete";
/// Key under which the description is set and shown.
pub const DESCRIPTION: &str = "description";

/// An invalid config file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// A section is repeated.
    #[error("line {line}: duplicate section [{section}]")]
    DuplicateSection {
        /// The line number, from 1.
        line: usize,
        /// The section.
        section: String,
    },
    /// The file is not UTF-8.
    #[error("the file is not valid UTF-8")]
    NoText,
}

/// The config lock of a guest whose volumes are being reverted to a snapshot, as in Proxmox VE.
pub const ROLLBACK_LOCK: &str = "rollback";

/// The config of a VM or a container.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VmConfig {
    description: String,
    values: BTreeMap<String, String>,
    unparsed: Vec<String>,
    /// Malformed section headers, each followed by its lines.
    malformed_sections: Vec<String>,
    pending: BTreeMap<String, String>,
    pending_delete: BTreeSet<String>,
    /// Malformed lines under `[PENDING]`. They stay there and never take effect.
    pending_unparsed: Vec<String>,
    sections: Vec<Section>,
    /// Positions in `sections`, by name.
    index: BTreeMap<String, usize>,
}

/// A section that is kept verbatim.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Section {
    name: String,
    lines: Vec<String>,
}

/// The part of the file that the parser is in.
enum Place {
    Current,
    Pending,
    Section,
    Malformed,
}

impl VmConfig {
    /// Reads a file.
    ///
    /// # Errors
    /// [`ConfigError`].
    pub fn parse(bytes: &[u8]) -> Result<Self, ConfigError> {
        let text = std::str::from_utf8(bytes).map_err(|_| ConfigError::NoText)?;
        let mut config = Self::default();
        let mut place = Place::Current;
        let mut pending_seen = false;
        for (index, line) in text::lines(text).enumerate() {
            if let Some(name) = section(line) {
                let twice = || ConfigError::DuplicateSection { line: index + 1, section: name.to_owned() };
                place = if name.eq_ignore_ascii_case("pending") {
                    if std::mem::replace(&mut pending_seen, true) {
                        return Err(twice());
                    }
                    Place::Pending
                } else {
                    if config.index.insert(name.to_owned(), config.sections.len()).is_some() {
                        return Err(twice());
                    }
                    config.sections.push(Section { name: name.to_owned(), lines: Vec::new() });
                    Place::Section
                };
                continue;
            }
            if clean(line).starts_with('[') {
                place = Place::Malformed;
            }
            config.add(&place, line);
        }
        for Section { lines, .. } in &mut config.sections {
            let end = lines.iter().rposition(|line| !line.is_empty()).map_or(0, |last| last + 1);
            lines.truncate(end);
        }
        Ok(config)
    }

    fn add(&mut self, place: &Place, line: &str) {
        let line = line.trim_end();
        if let Place::Section = place {
            let section = self.sections.last_mut().expect("the place is a section after one was begun");
            return section.lines.push(line.to_owned());
        }
        let line = clean(line);
        if line.is_empty() {
            return;
        }
        if let Place::Malformed = place {
            return self.malformed_sections.push(line.to_owned());
        }
        let is_pending = matches!(place, Place::Pending);
        match (line.strip_prefix('#').filter(|_| !hides_setting(line)), entry(line)) {
            (Some(text), _) if !is_pending => {
                if !self.description.is_empty() {
                    self.description.push('\n');
                }
                self.description.push_str(&percent_decode(text));
            }
            (None, Some((key, value))) if is_pending && key == DELETE => {
                for word in value.split(',').map(str::trim).filter(|word| !word.is_empty()) {
                    if is_key(word) {
                        self.pending_delete.insert(word.to_owned());
                    } else {
                        self.pending_unparsed.push(format!("{DELETE}: {word}"));
                    }
                }
            }
            (None, Some((key, value))) => {
                let values = if is_pending { &mut self.pending } else { &mut self.values };
                values.insert(key.to_owned(), value.to_owned());
            }
            _ if !is_pending => self.unparsed.push(line.to_owned()),
            (None, None) => self.pending_unparsed.push(line.to_owned()),
            (Some(_), _) => {}
        }
    }

    /// The current value of a key.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&str> {
        if key == DESCRIPTION {
            return Some(self.description.as_str()).filter(|text| !text.is_empty());
        }
        self.values.get(key).map(String::as_str)
    }

    /// A value as a number; `default` if it is missing or invalid.
    #[must_use]
    pub fn number(&self, key: &str, default: u64) -> u64 {
        self.get(key).and_then(|value| value.parse().ok()).unwrap_or(default)
    }

    /// A value as a boolean; false if it is missing or invalid.
    #[must_use]
    pub fn flag(&self, key: &str) -> bool {
        self.get(key).and_then(property::boolean).unwrap_or(false)
    }

    /// The lock; `None` if there is none.
    #[must_use]
    pub fn lock(&self) -> Option<&str> {
        self.get("lock").filter(|lock| !lock.is_empty())
    }

    /// The current keys and values, including the description.
    #[must_use]
    pub fn entries(&self) -> BTreeMap<String, String> {
        let mut entries = self.values.clone();
        if !self.description.is_empty() {
            entries.insert(DESCRIPTION.to_owned(), self.description.clone());
        }
        entries
    }

    /// The current keys and values, without the description.
    pub fn values(&self) -> impl Iterator<Item = (&str, &str)> {
        self.values.iter().map(|(key, value)| (key.as_str(), value.as_str()))
    }

    /// The raw LXC lines (`lxc.KEY: VALUE` or `lxc.KEY = VALUE`) as key and value, in file order.
    pub fn lxc_lines(&self) -> impl Iterator<Item = (&str, &str)> {
        self.unparsed.iter().filter_map(|line| lxc_entry(line))
    }

    /// The lines before the first section that are not `key: value`, including those of LXC.
    pub fn unparsed_lines(&self) -> impl Iterator<Item = &str> {
        self.unparsed.iter().map(String::as_str)
    }

    /// The lines under `[PENDING]` that are not `key: value`, and each entry of its `delete` list that is not a key.
    pub fn unparsed_pending_lines(&self) -> impl Iterator<Item = &str> {
        self.pending_unparsed.iter().map(String::as_str)
    }

    /// The first malformed section header.
    #[must_use]
    pub fn malformed_header(&self) -> Option<&str> {
        self.malformed_sections.first().map(String::as_str)
    }

    /// Sets a value immediately and discards a pending change of it.
    pub fn set(&mut self, key: &str, value: &str) {
        self.forget_pending(key);
        if key == DESCRIPTION {
            value.trim_matches(['\n', '\r', ' ']).clone_into(&mut self.description);
        } else {
            self.values.insert(key.to_owned(), value.trim().to_owned());
        }
    }

    /// Replaces the value in effect, if there is one, and keeps a pending change of it.
    pub fn update(&mut self, key: &str, value: &str) {
        if let Some(present) = self.values.get_mut(key) {
            value.trim().clone_into(present);
        }
    }

    /// Removes a value immediately and discards a pending change of it.
    pub fn remove(&mut self, key: &str) -> Option<String> {
        self.forget_pending(key);
        if key == DESCRIPTION {
            return Some(std::mem::take(&mut self.description)).filter(|text| !text.is_empty());
        }
        self.values.remove(key)
    }

    /// Sets a value at the next start.
    pub fn set_pending(&mut self, key: &str, value: &str) {
        self.forget_pending(key);
        if self.get(key) != Some(value.trim()) {
            self.pending.insert(key.to_owned(), value.trim().to_owned());
        }
    }

    /// Removes a value at the next start.
    pub fn remove_pending(&mut self, key: &str) {
        self.forget_pending(key);
        if self.get(key).is_some() {
            self.pending_delete.insert(key.to_owned());
        }
    }

    fn forget_pending(&mut self, key: &str) {
        self.pending.remove(key);
        self.pending_delete.remove(key);
    }

    /// The keys with a pending change.
    #[must_use]
    pub fn pending_keys(&self) -> Vec<String> {
        self.pending.keys().cloned().chain(self.pending_delete.iter().cloned()).collect()
    }

    /// A config of the pending values alone.
    #[must_use]
    pub fn pending(&self) -> Self {
        Self { values: self.pending.clone(), ..Self::default() }
    }

    /// Applies the pending changes and returns whether there were any.
    pub fn apply_pending(&mut self) -> bool {
        let any = !self.pending.is_empty() || !self.pending_delete.is_empty();
        for key in std::mem::take(&mut self.pending_delete) {
            self.remove(&key);
        }
        for (key, value) in std::mem::take(&mut self.pending) {
            self.set(&key, &value);
        }
        any
    }

    /// Applies the pending changes, except the values that `stays` selects, and returns whether it applied any.
    pub fn apply_pending_except(&mut self, stays: impl Fn(&str, &str) -> bool) -> bool {
        let (kept, applied): (BTreeMap<_, _>, _) = std::mem::take(&mut self.pending)
            .into_iter()
            .partition(|(key, value)| !self.pending_delete.contains(key) && stays(key, value));
        self.pending = applied;
        let any = self.apply_pending();
        self.pending = kept;
        any
    }

    /// A copy without pending changes, snapshots and other sections.
    #[must_use]
    pub fn without_sections(&self) -> Self {
        let (description, values) = (self.description.clone(), self.values.clone());
        let (unparsed, malformed_sections) = (self.unparsed.clone(), self.malformed_sections.clone());
        Self { description, values, unparsed, malformed_sections, ..Self::default() }
    }

    /// The config stored in a snapshot.
    #[must_use]
    pub fn snapshot(&self, name: &str) -> Option<Self> {
        let section = self.sections.get(*self.index.get(name)?)?;
        let mut config = Self::default();
        section.lines.iter().for_each(|line| config.add(&Place::Current, line));
        Some(config)
    }

    /// The snapshots with their configs, in file order.
    pub fn snapshots(&self) -> impl Iterator<Item = (&str, Self)> {
        let names = self.section_names().filter(|name| !name.contains(':'));
        names.filter_map(|name| Some((name, self.snapshot(name)?)))
    }

    /// Adds or replaces a snapshot.
    pub fn set_snapshot(&mut self, name: &str, config: &Self) {
        let own = Self { malformed_sections: Vec::new(), ..config.without_sections() };
        let lines = own.to_string().lines().map(str::to_owned).collect();
        let position = *self.index.entry(name.to_owned()).or_insert(self.sections.len());
        match self.sections.get_mut(position) {
            Some(section) => section.lines = lines,
            None => self.sections.push(Section { name: name.to_owned(), lines }),
        }
    }

    /// Removes a snapshot.
    pub fn remove_snapshot(&mut self, name: &str) {
        let Some(removed) = self.index.remove(name) else { return };
        self.sections.remove(removed);
        self.index.values_mut().filter(|position| **position > removed).for_each(|position| *position -= 1);
    }

    /// The result of a rollback to `then`. The snapshots are kept.
    #[must_use]
    pub fn back_to(&self, then: &Self) -> Self {
        let (sections, index) = (self.sections.clone(), self.index.clone());
        Self {
            sections,
            index,
            malformed_sections: self.malformed_sections.clone(),
            ..then.without_sections()
        }
    }

    /// Names of the snapshots and other sections that are kept.
    pub fn section_names(&self) -> impl Iterator<Item = &str> {
        self.sections.iter().map(|section| section.name.as_str())
    }
}

impl fmt::Display for VmConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.description.is_empty() {
            for line in self.description.split('\n') {
                writeln!(f, "#{}", percent_encode(line))?;
            }
        }
        for (key, value) in &self.values {
            writeln!(f, "{}", key_value::entry(key, value))?;
        }
        for line in self.unparsed.iter().chain(&self.malformed_sections) {
            writeln!(f, "{line}")?;
        }
        if !(self.pending.is_empty() && self.pending_delete.is_empty() && self.pending_unparsed.is_empty()) {
            writeln!(f, "\n[PENDING]")?;
            if !self.pending_delete.is_empty() {
                let keys: Vec<&str> = self.pending_delete.iter().map(String::as_str).collect();
                writeln!(f, "{}", key_value::entry(DELETE, keys.join(",")))?;
            }
            for (key, value) in &self.pending {
                writeln!(f, "{}", key_value::entry(key, value))?;
            }
            self.pending_unparsed.iter().try_for_each(|line| writeln!(f, "{line}"))?;
        }
        for Section { name, lines } in &self.sections {
            writeln!(f, "\n[{name}]")?;
            lines.iter().try_for_each(|line| writeln!(f, "{line}"))?;
        }
        Ok(())
    }
}

/// A line without blanks and byte order marks at its start, and without blanks at its end.
fn clean(line: &str) -> &str {
    line.trim_start_matches(|letter: char| letter.is_whitespace() || letter == BOM).trim_end()
}

/// Whether a setting or a header follows a CR inside a line. Such a comment is kept as a malformed line, so that it is reported.
fn hides_setting(line: &str) -> bool {
    let mut parts = line.split('\r').skip(1).map(clean);
    parts.any(|part| entry(part).is_some() || lxc_entry(part).is_some() || section(part).is_some())
}

/// Key and value of a raw LXC line. The value may contain either separator.
pub(crate) fn lxc_entry(line: &str) -> Option<(&str, &str)> {
    let (key, value) = line.split_once([':', '='])?;
    key.starts_with("lxc.").then(|| (key.trim(), value.trim()))
}

/// The name of a section, if the line begins one.
fn section(line: &str) -> Option<&str> {
    let name = clean(line).strip_prefix('[')?.strip_suffix(']')?;
    let mut bytes = name.bytes();
    let begins = bytes.next().is_some_and(|byte| byte.is_ascii_alphabetic());
    let goes_on = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-' | b':');
    (begins && bytes.all(goes_on)).then_some(name)
}

fn entry(line: &str) -> Option<(&str, &str)> {
    Line::parse(line).entry().filter(|(key, value)| is_key(key) && !value.is_empty())
}

/// Whether this is a valid key: lowercase letters, `_` and `-`, then digits.
#[must_use]
pub fn is_key(text: &str) -> bool {
    let name = text.trim_end_matches(|c: char| c.is_ascii_digit());
    let begins = name.starts_with(|c: char| c.is_ascii_lowercase());
    begins && name.bytes().all(|byte| byte.is_ascii_lowercase() || matches!(byte, b'_' | b'-'))
}

/// The `key: value` lines above the first `[...]` line, in file order. Unlike [`VmConfig::parse`] this cannot fail, for readers that
/// must act on a running guest whatever else is wrong with its file. Of a repeated key, the last line applies.
pub fn current_entries(text: &str) -> impl Iterator<Item = (&str, &str)> {
    let lines =
        text::lines(text).map(clean).take_while(|line| !(line.starts_with('[') && line.ends_with(']')));
    lines.filter_map(entry)
}

/// A file without the current `lock` and `migrationid`, for the recovery of a guest whose node has failed. Other lines are kept,
/// and so is `lock: rollback`: the disks may be partly reverted, on whichever node the guest starts.
#[must_use]
pub fn without_lock(config: &str) -> String {
    let mut is_current = true;
    let kept = text::lines(config).filter(|line| {
        is_current &= !clean(line).starts_with('[');
        match Line::parse(clean(line)).entry().filter(|_| is_current) {
            Some(("lock", lock)) => lock == ROLLBACK_LOCK,
            Some(("migrationid", _)) => false,
            _ => true,
        }
    });
    kept.flat_map(|line| [line, "\n"]).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const FILE: &str = "#web server%3A one\nmemory: 2048\nname: web1\nsomething-new: x,y=z\nvirtio0: local:100/vm-100-disk-0.raw\n\
        \n[PENDING]\ndelete: cores\nmemory: 4096\n\n[before]\nmemory: 512\nsnaptime: 1\n";

    fn parse(text: &str) -> VmConfig {
        VmConfig::parse(text.as_bytes()).unwrap()
    }

    #[test]
    fn a_file_is_read_and_printed_as_it_was_with_unknown_keys() {
        let config = parse(FILE);
        assert_eq!(config.get("description"), Some("web server: one"));
        assert_eq!(config.get("something-new"), Some("x,y=z"));
        assert_eq!(config.number("memory", 0), 2048);
        assert_eq!(config.pending_keys(), ["memory", "cores"]);
        assert_eq!(config.section_names().collect::<Vec<_>>(), ["before"]);
        assert_eq!(config.to_string(), FILE);
    }

    #[test]
    fn a_snapshot_keeps_what_was_in_effect_and_brings_it_back() {
        let mut config = parse(FILE);
        let mut then = config.clone();
        then.set("snaptime", "7");
        config.set_snapshot("after", &then);
        config.set("memory", "64");
        assert_eq!(config.snapshots().map(|(name, _)| name).collect::<Vec<_>>(), ["before", "after"]);
        let back = config.back_to(&config.snapshot("after").unwrap());
        assert_eq!((back.get("memory"), back.get("description")), (Some("2048"), Some("web server: one")));
        assert_eq!((back.snapshots().count(), back.pending_keys().len()), (2, 0));
        assert_eq!(parse(&config.to_string()), config);
        config.remove_snapshot("before");
        assert!(config.snapshot("before").is_none() && config.snapshot("after").is_some());
    }

    #[test]
    fn lines_that_are_unparsed_stay() {
        let config = parse("Memory: 3\nmemory: 16\nnot a line\n[bad section\n");
        assert_eq!(config.to_string(), "memory: 16\nMemory: 3\nnot a line\n[bad section\n");
    }

    #[test]
    fn blanks_crlf_and_a_byte_order_mark_change_nothing() {
        let typed = "\u{feff}bios: ovmf\r\n  cores : 2 \r\n\r\n [old] \r\nmemory: 16\r\n";
        assert_eq!(parse(typed), parse("bios: ovmf\ncores: 2\n[old]\nmemory: 16\n"));
    }

    #[test]
    fn lines_below_a_malformed_header_are_kept_and_have_no_effect() {
        let text = "memory: 64\n[old\nmemory: 16\nlxc.cap.drop: all\n\n[new]\nmemory: 32\n";
        let mut config = parse(text);
        assert_eq!((config.get("memory"), config.lxc_lines().count()), (Some("64"), 0));
        assert_eq!((config.malformed_header(), config.to_string().as_str()), (Some("[old"), text));
        config.set_snapshot("now", &config.clone());
        let back = config.back_to(&config.snapshot("now").unwrap());
        assert_eq!(back.to_string(), format!("{text}\n[now]\nmemory: 64\n"));
    }

    #[test]
    fn recovery_removes_the_current_lock_and_keeps_those_of_snapshots() {
        let config = "cores: 1\n lock : migrate\nmigrationid: 7\n\n [old]\nlock: x\n";
        assert_eq!(without_lock("lock: rollback\nmigrationid: 1\n"), "lock: rollback\n");
        assert_eq!(without_lock(config), "cores: 1\n\n [old]\nlock: x\n");
        assert_eq!(without_lock("\u{feff}lock: backup\ncores: 1\n"), "cores: 1\n");
    }

    #[test]
    fn the_current_entries_of_an_invalid_file_are_found() {
        let text = "\u{feff}net0: a\r\n#net1: b\n net2 : c\n[old]\n[old]\nnet3: d\n";
        assert_eq!(current_entries(text).collect::<Vec<_>>(), [("net0", "a"), ("net2", "c")]);
    }

    #[test]
    fn a_raw_lxc_line_is_split_at_its_first_separator() {
        let config =
            parse("lxc.cgroup2.devices.allow = c 10:200 rwm\nlxc.environment: A=b\nlxc.cap.drop=mknod\n");
        let expected = [
            ("lxc.cgroup2.devices.allow", "c 10:200 rwm"),
            ("lxc.environment", "A=b"),
            ("lxc.cap.drop", "mknod"),
        ];
        assert_eq!(config.lxc_lines().collect::<Vec<_>>(), expected);
    }

    #[test]
    fn pending_changes_take_effect_together() {
        let mut config = parse("cores: 2\nmemory: 16\n");
        config.set_pending("memory", "32");
        config.remove_pending("cores");
        config.set_pending("name", "a");
        assert_eq!((config.get("memory"), config.get("name")), (Some("16"), None));
        assert!(config.apply_pending());
        assert_eq!(config.to_string(), "memory: 32\nname: a\n");
        assert!(!config.apply_pending());
    }

    #[test]
    fn a_change_that_is_none_does_not_wait() {
        let mut config = parse("memory: 16\n");
        config.set_pending("memory", "32");
        config.set_pending("memory", "16");
        config.remove_pending("cores");
        assert_eq!(config.pending_keys(), [""; 0]);
    }

    #[test]
    fn a_duplicate_section_is_rejected_with_its_line() {
        let twice = |text: &str| VmConfig::parse(text.as_bytes()).unwrap_err().to_string();
        assert_eq!(twice("[a]\n[a]\n"), "line 2: duplicate section [a]");
        assert_eq!(twice("[PENDING]\n[pending]\n"), "line 2: duplicate section [pending]");
        assert_eq!(VmConfig::parse(&[0xff]), Err(ConfigError::NoText));
    }

    #[test]
    fn a_file_of_the_largest_size_is_read_listed_and_rewritten_in_linear_time() {
        let text: String = (0..40_000).map(|number| format!("[s{number:05}]\nide0:a:100/a.raw\n")).collect();
        let began = std::time::Instant::now();
        let mut config = parse(&text);
        assert_eq!(config.snapshots().count(), 40_000);
        crate::guest::references::rename(&mut config, |_| "b:100/b.raw".parse().ok());
        assert_eq!(config.snapshot("s39999").unwrap().get("ide0"), Some("b:100/b.raw"));
        // A search of the list for each name takes minutes.
        assert!(began.elapsed().as_secs() < 20, "{:?}", began.elapsed());
    }

    proptest! {
        #[test]
        fn what_is_printed_is_read_again(text in "(#?[a-z%: \\[\\]PENDIG0-9,=é\t.-]{0,12}\n){0,12}") {
            if let Ok(config) = VmConfig::parse(text.as_bytes()) {
                let printed = config.to_string();
                let again = VmConfig::parse(printed.as_bytes()).unwrap();
                prop_assert_eq!(again.to_string(), printed);
                prop_assert_eq!(again, config);
            }
        }

        #[test]
        fn no_bytes_make_the_parser_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = VmConfig::parse(&bytes);
        }

        #[test]
        fn a_description_survives(text in "[ -~é%:\n]{0,40}") {
            let mut config = VmConfig::default();
            config.set(DESCRIPTION, &text);
            let again = VmConfig::parse(config.to_string().as_bytes()).unwrap();
            prop_assert_eq!(again.entries(), config.entries());
        }
    }
}
