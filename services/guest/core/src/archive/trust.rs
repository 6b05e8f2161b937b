//! How far a restore trusts the configuration in an archive.

use quorate_formats::guest::VmConfig;

/// Which lines that give access to the host are restored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Trust {
    /// None; the caller cannot ask for more.
    Nothing,
    /// Those that this configuration has verbatim. The caller is root, who can ask for [`Self::Everything`].
    Known(Box<VmConfig>),
    /// All of them.
    Everything,
}

impl Trust {
    /// Whether this line is trusted.
    #[must_use]
    pub fn covers(&self, key: &str, value: &str) -> bool {
        match self {
            Self::Nothing => false,
            Self::Known(known) => known.get(key) == Some(value),
            Self::Everything => true,
        }
    }

    /// Whether this raw line, such as a container's `lxc.*`, is trusted.
    #[must_use]
    pub fn covers_raw(&self, line: &str) -> bool {
        match self {
            Self::Nothing => false,
            Self::Known(known) => known.unparsed_lines().any(|one| one == line),
            Self::Everything => true,
        }
    }

    /// `text`, which names `--trust-archive`, if the caller can add that option; otherwise empty.
    #[must_use]
    pub fn remedy(&self, text: &'static str) -> &'static str {
        if matches!(self, Self::Known(_)) { text } else { "" }
    }
}
