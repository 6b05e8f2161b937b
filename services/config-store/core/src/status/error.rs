//! Errors of the status store.

use super::{KEY_MAX, LOG_FIELD_MAX, NODE_BYTES_MAX, NODE_KEYS_MAX, RRD_VALUE_MAX, VALUE_MAX};

/// The reason why the status store rejected a request; nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StatusError {
    /// The key is empty, too long, or has a control character.
    #[error("invalid key of {length} bytes: expected 1 to {KEY_MAX} bytes without control characters")]
    KeyInvalid {
        /// Its length in bytes.
        length: usize,
    },
    /// The value is too large.
    #[error("the value of '{key}' has {size} bytes, at most {VALUE_MAX} are allowed")]
    ValueTooLarge {
        /// Its key.
        key: String,
        /// Its size in bytes.
        size: usize,
    },
    /// The metrics of an `rrd/` key are too long.
    #[error("the metrics record '{key}' has {size} bytes, at most {RRD_VALUE_MAX} are allowed")]
    MetricsTooLarge {
        /// Its key.
        key: String,
        /// Their size in bytes.
        size: usize,
    },
    /// The metrics of an `rrd/` key are not one line of text.
    #[error("invalid metrics record '{key}': expected one line of text")]
    MetricsInvalid {
        /// Its key.
        key: String,
    },
    /// This node has reached its limit of keys or bytes.
    #[error(
        "this node's status store is full: at most {NODE_KEYS_MAX} keys and {NODE_BYTES_MAX} bytes are allowed"
    )]
    Full,
    /// A field of a log entry is too long or has a control character.
    #[error(
        "invalid {field} in a log entry: expected at most {LOG_FIELD_MAX} bytes without control characters"
    )]
    LogFieldInvalid {
        /// The name of the field.
        field: &'static str,
    },
    /// The priority is not a valid syslog priority.
    #[error("invalid priority {0}: expected 0 (emergency) to 7 (debug)")]
    PriorityInvalid(u32),
}
