//! The types of the support table.

use std::fmt;

use super::policy::Policy;
use crate::syntax::property::boolean;

/// How Quorate treats a setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
#[display(rename_all = "snake_case")]
pub enum Support {
    /// It has its documented effect, or asks for what happens anyway.
    Implemented,
    /// It has no effect and that is harmless: it draws a warning.
    Ignored,
    /// Ignoring it would change isolation, durability, firmware or devices: it is an error.
    Rejected,
}

/// The values to which a row applies.
#[derive(Debug, Clone, Copy)]
pub enum Values {
    /// Every value. Findings do not quote it, since it may be a secret.
    Any,
    /// Every value that no earlier row for the key has matched. Findings quote it.
    Other,
    /// `1`, `yes`, `on` or `true`, in any case.
    True,
    /// `0`, `no`, `off` or `false`, in any case.
    False,
    /// Either of these.
    Boolean,
    /// A whole number below 2^32.
    Integer,
    /// A whole number between these two, inclusive.
    Range(u64, u64),
    /// A value that this function accepts, and its description.
    Form(&'static str, fn(&str) -> bool),
    /// A finite number, not negative.
    Decimal,
    /// One of these words, separated by spaces.
    OneOf(&'static str),
    /// A `;` list of these words.
    ListOf(&'static str),
    /// A word of these letters.
    Letters(&'static str),
    /// Any value with this prefix.
    Prefix(&'static str),
    /// A property string, whose options have a table of their own.
    Options {
        /// The option that may be given without its name.
        default: Option<&'static str>,
        /// The options.
        schema: &'static Schema,
    },
}

/// A row of the table.
#[derive(Debug, Clone, Copy)]
pub struct Row {
    /// Key names, separated by spaces. `net[32]` stands for `net0` to `net31`.
    pub names: &'static str,
    /// The values to which it applies.
    pub values: Values,
    /// The decision.
    pub support: Support,
    /// The effect of an implemented setting; otherwise what happens instead, or would happen.
    pub note: &'static str,
    /// The further columns of a guest's setting.
    pub policy: Policy,
}

/// The keys of a file, of a section or of a property string. The first row that matches name and value applies.
#[derive(Debug)]
pub struct Schema {
    /// The rows.
    pub rows: &'static [Row],
    /// Applies to a name without a row.
    pub unknown: Support,
    /// Applies to a value that matches no row of its name, and to a malformed property string.
    pub invalid: Support,
}

/// A file of `TYPE: NAME` sections with indented settings.
#[derive(Debug)]
pub struct SectionSchema {
    /// Its path below `/etc/pve`.
    pub path: &'static str,
    /// The section types. Other types are rejected.
    pub types: &'static [Row],
    /// The key and the values that disable a section. A disabled section of a type that is not implemented has no finding.
    pub disabled_by: Option<(&'static str, Values)>,
    /// The settings in sections of the implemented types.
    pub keys: Schema,
}

/// A section of `corosync.conf`.
#[derive(Debug)]
pub struct CorosyncSection {
    /// Its path, such as `totem.interface`.
    pub path: &'static str,
    /// Its keys.
    pub keys: Schema,
}

/// Files that are read and hold no settings.
#[derive(Debug)]
pub struct DataFile {
    /// Their paths below `/etc/pve`, separated by spaces.
    pub paths: &'static str,
    /// What they hold.
    pub note: &'static str,
}

/// A file of Proxmox VE that no daemon reads.
#[derive(Debug)]
pub struct UnreadFile {
    /// Its path below `/etc/pve`.
    pub path: &'static str,
    /// Applies if it holds any setting.
    pub support: Support,
    /// The consequence.
    pub note: &'static str,
}

pub(super) const fn implemented(names: &'static str, values: Values, note: &'static str) -> Row {
    Row { names, values, support: Support::Implemented, note, policy: Policy::UNSTATED }
}

pub(super) const fn ignored(names: &'static str, values: Values, note: &'static str) -> Row {
    Row { names, values, support: Support::Ignored, note, policy: Policy::UNSTATED }
}

pub(super) const fn rejected(names: &'static str, values: Values, note: &'static str) -> Row {
    Row { names, values, support: Support::Rejected, note, policy: Policy::UNSTATED }
}

/// A row for a property string.
pub(super) const fn options(
    names: &'static str,
    default: Option<&'static str>,
    schema: &'static Schema,
) -> Row {
    implemented(names, Values::Options { default, schema }, "")
}

/// For devices, where a misspelled option (`tga=20`) is as harmful as an unsupported one.
pub(super) const fn strict(rows: &'static [Row]) -> Schema {
    Schema { rows, unknown: Support::Rejected, invalid: Support::Rejected }
}

/// For settings that cannot harm a guest.
pub(super) const fn lenient(rows: &'static [Row]) -> Schema {
    Schema { rows, unknown: Support::Ignored, invalid: Support::Ignored }
}

/// A name of a row, with the number of its indexes if it has any: `net[32]` is `("net", Some(32))`.
fn pattern(name: &str) -> (&str, Option<u32>) {
    match name.split_once('[') {
        Some((stem, count)) => (stem, count.trim_end_matches(']').parse().ok()),
        None => (name, None),
    }
}

impl Row {
    /// Its names, each with the number of its indexes if it has any.
    pub fn patterns(&self) -> impl Iterator<Item = (&'static str, Option<u32>)> + use<> {
        self.names.split(' ').map(pattern)
    }

    /// Whether it applies to a key.
    #[must_use]
    pub fn has_name(&self, key: &str) -> bool {
        self.patterns().any(|(stem, count)| match (key.strip_prefix(stem), count) {
            (None, _) => false,
            (Some(rest), None) => rest.is_empty(),
            (Some(rest), Some(count)) => {
                rest.parse::<u32>().is_ok_and(|index| index < count && index.to_string() == rest)
            }
        })
    }
}

impl Values {
    /// Whether a value is one of these.
    #[must_use]
    pub fn matches(&self, value: &str) -> bool {
        let is_in = |words: &str, value: &str| words.split(' ').any(|word| word == value);
        match self {
            Self::Any | Self::Other | Self::Options { .. } => true,
            Self::True => boolean(value) == Some(true),
            Self::False => boolean(value) == Some(false),
            Self::Boolean => boolean(value).is_some(),
            Self::Integer => value.parse::<u32>().is_ok(),
            Self::Range(min, max) => value.parse().is_ok_and(|number| (*min..=*max).contains(&number)),
            Self::Form(_, is_valid) => is_valid(value),
            Self::Decimal => value.parse::<f64>().is_ok_and(|number| number.is_finite() && number >= 0.0),
            Self::OneOf(words) => is_in(words, value),
            Self::ListOf(words) => value.split(';').all(|item| is_in(words, item)),
            Self::Letters(letters) => !value.is_empty() && value.chars().all(|one| letters.contains(one)),
            Self::Prefix(prefix) => value.starts_with(prefix),
        }
    }
}

impl fmt::Display for Values {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Any => f.write_str("any"),
            Self::Other => f.write_str("others"),
            Self::True => f.write_str("1"),
            Self::False => f.write_str("0"),
            Self::Boolean => f.write_str("0 or 1"),
            Self::Integer => f.write_str("a whole number"),
            Self::Range(min, max) => write!(f, "{min} to {max}"),
            Self::Form(description, _) => f.write_str(description),
            Self::Decimal => f.write_str("a number"),
            Self::OneOf(words) => f.write_str(&words.replace(' ', ", ")),
            Self::ListOf(words) => write!(f, "a ';' list of {}", words.replace(' ', ", ")),
            Self::Letters(letters) => write!(f, "letters of {letters}"),
            Self::Prefix(prefix) => write!(f, "{prefix}..."),
            Self::Options { .. } => f.write_str("options"),
        }
    }
}
