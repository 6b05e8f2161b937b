//! QEMU's arguments. Each remembers the key that it comes from, so that an error of QEMU can name that key.

use std::fmt::{Display, Write as _};

/// Errors in which QEMU does not quote the argument, and the key that causes them.
const SYMPTOMS: [(&str, &str); 14] = [
    ("CPU model", "cpu"),
    ("support requested feature", "cpu"),
    ("x86_64-cpu.", "cpu"),
    ("phys-bits", "cpu"),
    ("unsupported machine type", "machine"),
    ("CPU topology", "cores"),
    ("SMP CPUs", "cores"),
    ("guest memory", "memory"),
    ("keymap", "keyboard"),
    ("tpm-emulator", "tpmstate0"),
    ("system firmware", "efidisk0"),
    ("cfi.pflash01", "efidisk0"),
    ("datetime", "startdate"),
    ("failed to set pid", "affinity"),
];

/// The arguments of QEMU.
#[derive(Debug, Clone, Default)]
pub struct Line(Vec<(String, String)>);

impl Line {
    /// The arguments, in order.
    pub fn arguments(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|(_, word)| word.as_str())
    }

    /// The first value of an option such as `-machine`.
    #[must_use]
    pub fn value_of(&self, option: &str) -> Option<&str> {
        self.arguments().skip_while(|word| *word != option).nth(1)
    }

    /// The key that QEMU's error output is about, if that can be determined.
    #[must_use]
    pub fn blame(&self, output: &str) -> Option<&str> {
        output.lines().filter(|line| !line.contains("warning:")).find_map(|line| {
            // QEMU quotes the argument that it was handling: `qemu: -device x,id=y: REASON`.
            let is_quoted =
                |pair: &&[(String, String)]| line.contains(&format!(": {} {}:", pair[0].1, pair[1].1));
            let quoted = self.0.windows(2).find(is_quoted).map(|pair| pair[1].0.as_str());
            let symptom = || SYMPTOMS.iter().find(|(text, _)| line.contains(text)).map(|(_, key)| *key);
            quoted.filter(|key| !key.is_empty()).or_else(symptom)
        })
    }

    /// Appends an option that comes from `key`, which is empty for one that every VM has.
    pub(super) fn add(&mut self, key: &str, option: &str, value: impl Display) {
        self.extend(key, [option.to_owned(), value.to_string()]);
    }

    pub(super) fn device(&mut self, key: &str, device: impl Display) {
        self.add(key, "-device", device);
    }

    pub(super) fn flags(&mut self, flags: &[&str]) {
        self.extend("", flags.iter().map(|flag| (*flag).to_owned()));
    }

    pub(super) fn extend(&mut self, key: &str, words: impl IntoIterator<Item = String>) {
        self.0.extend(words.into_iter().map(|word| (key.to_owned(), word)));
    }
}

/// A list of options in QEMU's syntax. Commas in values are doubled, so that a user's text stays one value.
#[derive(Debug, Clone, derive_more::Display)]
pub(super) struct Options(String);

impl Options {
    /// `first` is a driver's name or other text of this crate; it is not escaped.
    pub(super) fn new(first: &str) -> Self {
        Self(first.to_owned())
    }

    pub(super) fn set(mut self, name: &str, value: impl Display) -> Self {
        let _ = write!(self.0, ",{name}={}", value.to_string().replace(',', ",,"));
        self
    }

    pub(super) fn maybe(self, name: &str, value: Option<impl Display>) -> Self {
        match value {
            Some(value) => self.set(name, value),
            None => self,
        }
    }

    /// Appends options that hold no text of a user.
    pub(super) fn raw(self, options: &str) -> Self {
        Self(format!("{},{options}", self.0))
    }

    /// Like [`Self::raw`], if `condition` holds.
    pub(super) fn when(self, condition: bool, options: &str) -> Self {
        if condition { self.raw(options) } else { self }
    }
}
