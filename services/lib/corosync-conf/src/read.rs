//! Values of sections as numbers, switches, words and names; what is wrong is collected, not returned.

use crate::{ConfError, ConfErrors, Reason, Section, Tree, tree::Key};

/// The most warnings that are kept.
const NOTES_MAX: usize = 64;

/// Mistakes found so far.
#[derive(Default)]
pub(crate) struct Mistakes {
    errors: Vec<ConfError>,
    /// For [`crate::ClusterConf::warnings`].
    pub(crate) warnings: Vec<ConfError>,
}

impl Mistakes {
    pub(crate) fn add(&mut self, line: u32, key: impl Into<String>, reason: Reason) {
        self.errors.push(ConfError::new(line, key, reason));
    }

    /// A mistake that corosync starts with.
    pub(crate) fn tolerate(&mut self, line: u32, key: impl Into<String>, reason: Reason) {
        if self.warnings.len() < NOTES_MAX {
            self.warnings.push(ConfError::new(line, key, reason));
        }
    }

    /// The value, if nothing was wrong; else all mistakes by line, those without a line last.
    pub(crate) fn into_result<T>(mut self, value: Option<T>) -> Result<T, ConfErrors> {
        match value {
            Some(value) if self.errors.is_empty() => Ok(value),
            _ => {
                self.errors.sort_by_key(|mistake| mistake.line.wrapping_sub(1));
                Err(ConfErrors(self.errors))
            }
        }
    }
}

/// The words of a switch.
pub(crate) const SWITCH: [(&str, bool); 4] = [("on", true), ("off", false), ("yes", true), ("no", false)];
/// The same for a message.
pub(crate) const SWITCH_WORDS: &str = "on, off, yes, no";

/// One section, or all sections of a path taken together as corosync takes them.
pub(crate) struct Scope<'a> {
    path: String,
    sections: Vec<&'a Section>,
}

impl<'a> Scope<'a> {
    /// All sections at a path.
    pub(crate) fn all(tree: &'a Tree, path: &str) -> Self {
        Self { path: path.to_owned(), sections: tree.sections(path) }
    }

    /// One scope for each section at a path.
    pub(crate) fn each(tree: &'a Tree, path: &str) -> Vec<Self> {
        let one = |section| Self { path: path.to_owned(), sections: vec![section] };
        tree.sections(path).into_iter().map(one).collect()
    }

    /// Adds the sections of another scope of the same path. Their keys win.
    pub(crate) fn merge(&mut self, later: Self) {
        self.sections.extend(later.sections);
    }

    pub(crate) fn is_there(&self) -> bool {
        !self.sections.is_empty()
    }

    /// Where the (last) section starts; 0 if there is none.
    pub(crate) fn line(&self) -> u32 {
        self.sections.last().map_or(0, |section| section.line)
    }

    /// The full path of a key in here.
    pub(crate) fn path(&self, key: &str) -> String {
        format!("{}.{key}", self.path)
    }

    /// The line of a key, or of the section if the key is not there.
    pub(crate) fn line_of(&self, key: &str) -> u32 {
        self.key(key).map_or(self.line(), |key| key.line)
    }

    /// The value, unless it is missing or empty.
    pub(crate) fn text(&self, key: &str) -> Option<&'a str> {
        self.key(key).map(|key| key.value.as_str()).filter(|value| !value.is_empty())
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &'a Key> {
        self.sections.iter().flat_map(|section| section.keys())
    }

    /// A whole number of a range. The types of numbers here are those of corosync's key store.
    pub(crate) fn number<N: TryFrom<u64>>(
        &self,
        mistakes: &mut Mistakes,
        key: &str,
        (min, max): (u64, u64),
    ) -> Option<N> {
        let found = self.key(key)?;
        let number = found.value.parse().ok().filter(|number| (min..=max).contains(number));
        let number = number.and_then(|number| N::try_from(number).ok());
        if number.is_none() {
            let value = found.value.clone();
            mistakes.add(found.line, self.path(key), Reason::Number { value, min, max });
        }
        number
    }

    /// A number as most of corosync's: 32 bits.
    pub(crate) fn u32(&self, mistakes: &mut Mistakes, key: &str) -> Option<u32> {
        self.number(mistakes, key, (0, u32::MAX.into()))
    }

    /// A number for which 0 stands for the default, as in corosync.
    pub(crate) fn nonzero(&self, mistakes: &mut Mistakes, key: &str) -> Option<u32> {
        self.u32(mistakes, key).filter(|number| *number > 0)
    }

    /// 0 or 1. corosync takes any other byte for 1.
    pub(crate) fn switch(&self, mistakes: &mut Mistakes, key: &str) -> Option<bool> {
        if self.text(key).and_then(|text| text.parse::<u8>().ok()).is_some_and(|number| number > 1) {
            let remedy = "any number above 0 turns the option on; write 1";
            mistakes.tolerate(self.line_of(key), self.path(key), Reason::Spelling { remedy });
            return Some(true);
        }
        self.number(mistakes, key, (0, 1)).map(|number: u8| number == 1)
    }

    /// `yes` or `no`, `on` or `off`. corosync ignores any other word.
    pub(crate) fn word_switch(&self, mistakes: &mut Mistakes, key: &str) -> Option<bool> {
        self.word_or_default(mistakes, key, SWITCH_WORDS, &SWITCH)
    }

    /// One of a few words; any other is ignored with a warning.
    pub(crate) fn word_or_default<T: Copy>(
        &self,
        mistakes: &mut Mistakes,
        key: &str,
        allowed: &'static str,
        words: &[(&str, T)],
    ) -> Option<T> {
        let value = self.text(key)?;
        let meaning = words.iter().find(|(word, _)| *word == value).map(|(_, meaning)| *meaning);
        if meaning.is_none() {
            let reason = Reason::IgnoredWord { value: value.to_owned(), allowed };
            mistakes.tolerate(self.line_of(key), self.path(key), reason);
        }
        meaning
    }

    /// One of a few words.
    pub(crate) fn word<T: Copy>(
        &self,
        mistakes: &mut Mistakes,
        key: &str,
        allowed: &'static str,
        words: &[(&str, T)],
    ) -> Option<T> {
        let found = self.key(key)?;
        let meaning = words.iter().find(|(word, _)| *word == found.value).map(|(_, meaning)| *meaning);
        if meaning.is_none() {
            let value = found.value.clone();
            mistakes.add(found.line, self.path(key), Reason::Word { value, allowed });
        }
        meaning
    }

    /// Whether the key is there, with or without a value.
    pub(crate) fn has(&self, key: &str) -> bool {
        self.key(key).is_some()
    }

    fn key(&self, key: &str) -> Option<&'a Key> {
        #[cfg(test)]
        assert!(
            quorate_formats::settings::corosync_keys(&self.path).is_some_and(|keys| keys.knows(key)),
            "{} is read, but is not in the support table",
            self.path(key)
        );
        self.sections.iter().rev().find_map(|section| section.key(key))
    }
}
