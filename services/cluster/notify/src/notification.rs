//! A notification and its limits.

use std::collections::BTreeMap;

use quorate_daemon::status::invalid_field;
use quorate_proto::cluster::v1::SendNotificationRequest;
use serde::{Deserialize, Serialize};
use tonic::Status;

/// In the order of `NotificationSeverity`.
pub(crate) const SEVERITIES: [&str; 5] = ["unknown", "info", "notice", "warning", "error"];
const LINE_MAX: usize = 256;
const MESSAGE_MAX: usize = 32 << 10;
const FIELDS_MAX: usize = 32;
/// The fields that can list several items, separated by commas.
pub(crate) const LISTS: [&str; 2] = ["hostname", "job-id"];
/// One message can name all open findings.
const ITEMS_MAX: usize = 300;

/// Its field names are also the variables of a template.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Notification {
    pub(crate) severity: String,
    pub(crate) title: String,
    pub(crate) message: String,
    pub(crate) fields: BTreeMap<String, String>,
    /// Unix seconds.
    pub(crate) timestamp: u64,
}

/// At most 256 bytes, without control characters.
pub(crate) fn line(text: &str) -> String {
    text[..text.floor_char_boundary(LINE_MAX)].replace(char::is_control, " ").trim().to_owned()
}

/// Omits the middle of a text that exceeds `max` bytes. A log has its error at the end.
pub(crate) fn shorten(mut text: String, max: usize) -> String {
    if text.len() > max {
        let cut = text.floor_char_boundary(max / 2)..text.ceil_char_boundary(text.len() - max / 2);
        text.replace_range(cut.clone(), &format!("\n[{} bytes omitted]\n", cut.len()));
    }
    text
}

impl Notification {
    pub(crate) fn new(request: &SendNotificationRequest, node: &str, timestamp: u64) -> Result<Self, Status> {
        let title = line(&request.title);
        if title.is_empty() {
            return Err(invalid_field("title", "expected a non-empty title"));
        }
        if request.fields.len() > FIELDS_MAX {
            return Err(invalid_field("fields", format!("expected at most {FIELDS_MAX} fields")));
        }
        let mut fields = BTreeMap::from([("hostname".to_owned(), node.to_owned())]);
        fields.extend(request.fields.iter().map(|(name, value)| match name.as_str() {
            list if LISTS.contains(&list) => {
                (line(name), value.split(',').take(ITEMS_MAX).map(line).collect::<Vec<_>>().join(","))
            }
            _ => (line(name), line(value)),
        }));
        let message = request.message.replace(|it: char| it.is_control() && !"\n\t".contains(it), "");
        let message = shorten(message, MESSAGE_MAX);
        Ok(Self {
            severity: SEVERITIES[request.severity() as usize].to_owned(),
            title,
            message,
            fields,
            timestamp,
        })
    }

    pub(crate) fn test(target: &str, node: &str, timestamp: u64) -> Self {
        Self {
            severity: "info".to_owned(),
            title: format!("Test notification from {node}"),
            message: format!("Node '{node}' can deliver notifications to the target '{target}'.\n"),
            fields: [("hostname", node), ("type", "test")]
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .into(),
            timestamp,
        }
    }
}
