//! Replies, which have neither JSON booleans nor null members.

use serde_json::Value;

/// The result of a successful call.
#[derive(Debug, Clone, PartialEq)]
pub struct Reply {
    /// The value.
    pub data: Value,
    /// For a page of a list, the length of the whole list.
    pub total: Option<u64>,
    /// For a configuration with pending changes, their unified diff.
    pub changes: Option<String>,
}

/// A boolean as the API returns it.
pub(crate) fn flag(value: bool) -> u8 {
    value.into()
}

/// A text that [`object`] leaves out if it is empty.
pub(crate) fn non_empty(text: &str) -> Option<&str> {
    Some(text).filter(|text| !text.is_empty())
}

/// Removes the null members of an object.
pub(crate) fn object(mut value: Value) -> Value {
    if let Value::Object(members) = &mut value {
        members.retain(|_, member| !member.is_null());
    }
    value
}
