//! The schema of a parameter, and the validation of its value.

use quorate_formats::{settings::Support, syntax::property};
use quorate_types::Vmid;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Kind {
    String,
    Integer,
    Number,
    Boolean,
    Choice(Vec<String>),
    /// Items in one string, separated by commas, semicolons or white space, or in a repeated key.
    List,
    /// Items in a repeated key or a JSON array.
    Array,
}

/// A parameter of a route.
#[derive(Debug, Clone)]
pub struct Param {
    pub(crate) name: String,
    pub(crate) kind: Kind,
    pub(crate) is_required: bool,
    pub(crate) min: Option<i64>,
    pub(crate) max: Option<i64>,
    /// The name is a prefix of this many numbered keys.
    pub(crate) count: Option<usize>,
    pub(crate) description: String,
    pub(crate) support: Support,
}

/// A validated value.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Argument {
    /// The canonical text: `0` or `1` for a boolean, and the items of a list joined with commas.
    pub(crate) text: String,
    /// The items of a list or an array.
    pub(crate) items: Option<Vec<String>>,
}

impl From<String> for Argument {
    fn from(text: String) -> Self {
        Self { text, items: None }
    }
}

/// The items of a list in one string.
pub(crate) fn split(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| matches!(c, ',' | ';' | '\0') || c.is_whitespace()).filter(|item| !item.is_empty())
}

impl Param {
    fn new(name: String, kind: Kind) -> Self {
        Self {
            name,
            kind,
            is_required: false,
            min: None,
            max: None,
            count: None,
            description: String::new(),
            support: Support::Implemented,
        }
    }

    pub(crate) fn string(name: impl Into<String>) -> Self {
        Self::new(name.into(), Kind::String)
    }

    pub(crate) fn integer(name: impl Into<String>) -> Self {
        Self::new(name.into(), Kind::Integer)
    }

    /// A finite number, which may have a fraction.
    pub fn number(name: impl Into<String>) -> Self {
        Self::new(name.into(), Kind::Number)
    }

    pub(crate) fn boolean(name: impl Into<String>) -> Self {
        Self::new(name.into(), Kind::Boolean)
    }

    pub(crate) fn list(name: impl Into<String>) -> Self {
        Self::new(name.into(), Kind::List)
    }

    pub(crate) fn array(name: impl Into<String>) -> Self {
        Self::new(name.into(), Kind::Array)
    }

    pub(crate) fn choice(name: impl Into<String>, values: &[&str]) -> Self {
        Self::new(name.into(), Kind::Choice(values.iter().map(|value| (*value).to_owned()).collect()))
    }

    pub(crate) fn vmid(name: impl Into<String>) -> Self {
        Self::integer(name).min(Vmid::MIN.into()).max(Vmid::MAX.into())
    }

    pub(crate) fn required(self) -> Self {
        Self { is_required: true, ..self }
    }

    pub(crate) fn min(self, min: i64) -> Self {
        Self { min: Some(min), ..self }
    }

    pub(crate) fn max(self, max: i64) -> Self {
        Self { max: Some(max), ..self }
    }

    /// Stands for `count` keys: the name followed by a number from 0.
    pub(crate) fn indexed(self, count: usize) -> Self {
        Self { count: Some(count), ..self }
    }

    pub(crate) fn describe(self, description: impl Into<String>) -> Self {
        Self { description: description.into(), ..self }
    }

    /// The name, without the number of an indexed parameter.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Whether this parameter declares `key`.
    #[must_use]
    pub fn matches(&self, key: &str) -> bool {
        let Some(count) = self.count else { return key == self.name };
        let index = key.strip_prefix(self.name.as_str());
        index.is_some_and(|text| {
            text.parse::<usize>().is_ok_and(|index| index < count && index.to_string() == text)
        })
    }

    /// Whether the value is a boolean.
    #[must_use]
    pub fn is_boolean(&self) -> bool {
        self.kind == Kind::Boolean
    }

    /// The option as `pvesh usage` shows it, and its description.
    #[must_use]
    pub fn usage(&self) -> (String, &str) {
        let index = self.count.map(|count| format!("[0-{}]", count.saturating_sub(1))).unwrap_or_default();
        let kind = match &self.kind {
            Kind::String => "string".to_owned(),
            Kind::Integer => "integer".to_owned(),
            Kind::Number => "number".to_owned(),
            Kind::Boolean => "boolean".to_owned(),
            Kind::Choice(values) => values.join("|"),
            Kind::List => "list".to_owned(),
            Kind::Array => "array".to_owned(),
        };
        (format!("--{}{index} <{kind}>", self.name), &self.description)
    }

    /// Whether every call must have the parameter.
    #[must_use]
    pub fn is_required(&self) -> bool {
        self.is_required
    }

    /// Validates the values of one key. A complaint never quotes them, because they may be secret.
    pub(crate) fn validate(&self, mut values: Vec<String>) -> Result<Argument, String> {
        if matches!(self.kind, Kind::List | Kind::Array) {
            if self.kind == Kind::List {
                values = values.iter().flat_map(|value| split(value)).map(str::to_owned).collect();
            }
            return Ok(Argument { text: values.join(","), items: Some(values) });
        }
        values.dedup();
        let (Some(text), true) = (values.pop(), values.is_empty()) else {
            return Err("expected exactly one value".to_owned());
        };
        let mistyped = |kind: &str| format!("type check ('{kind}') failed");
        let text = match &self.kind {
            Kind::Integer => {
                let value: i64 = text.parse().map_err(|_| mistyped("integer"))?;
                self.check_range(|bound| value.cmp(&bound))?;
                value.to_string()
            }
            Kind::Number => {
                let value = text.parse::<f64>().ok().filter(|value| value.is_finite());
                // Adding zero turns -0 into 0.
                let value = value.ok_or_else(|| mistyped("number"))? + 0.0;
                self.check_range(|bound| value.total_cmp(&(bound as f64)))?;
                text
            }
            Kind::Boolean => {
                u8::from(property::boolean(&text).ok_or_else(|| mistyped("boolean"))?).to_string()
            }
            Kind::Choice(values) if !values.contains(&text) => {
                return Err(format!("value must be one of '{}'", values.join(", ")));
            }
            _ => text,
        };
        Ok(text.into())
    }

    fn check_range(&self, compare: impl Fn(i64) -> std::cmp::Ordering) -> Result<(), String> {
        match (self.min, self.max) {
            (Some(min), _) if compare(min).is_lt() => {
                Err(format!("value must have a minimum value of {min}"))
            }
            (_, Some(max)) if compare(max).is_gt() => {
                Err(format!("value must have a maximum value of {max}"))
            }
            _ => Ok(()),
        }
    }
}
