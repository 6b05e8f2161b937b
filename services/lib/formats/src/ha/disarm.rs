//! `ha/disarm`: exists while HA is disarmed. No node is fenced then, and no guest is recovered.

use crate::syntax::key_value;

/// The file's path in the config store.
pub const PATH: &str = "ha/disarm";

/// How resources are treated while HA is disarmed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Disarm {
    /// They keep their state, and changes wait until HA is armed.
    Freeze,
    /// They are operated like guests without HA.
    Ignore,
}

impl Disarm {
    /// The value in the file and in the API.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::Freeze => "freeze",
            Self::Ignore => "ignore",
        }
    }

    /// The inverse of [`Self::word`].
    #[must_use]
    pub fn from_word(word: &str) -> Option<Self> {
        [Self::Freeze, Self::Ignore].into_iter().find(|mode| mode.word() == word)
    }

    /// Reads the file. An invalid or newer one freezes the resources.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        let mode =
            key_value::get(text, "mode").filter(|_| key_value::get(text, "format_version") == Some("1"));
        mode.and_then(Self::from_word).unwrap_or(Self::Freeze)
    }

    /// The file's text.
    #[must_use]
    pub fn print(self) -> String {
        key_value::print([("format_version", "1".to_owned()), ("mode", self.word().to_owned())])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_1_is_read_and_anything_else_freezes() {
        let text = "format_version: 1\nmode: ignore\n";
        assert_eq!((Disarm::parse(text), Disarm::Ignore.print().as_str()), (Disarm::Ignore, text));
        for other in
            ["", "format_version: 2\nmode: ignore\n", "format_version: 1\nmode: x", &Disarm::Freeze.print()]
        {
            assert_eq!(Disarm::parse(other), Disarm::Freeze, "{other}");
        }
    }
}
