//! `pvecm notification`: targets and matchers.

mod options;

use std::{collections::BTreeMap, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use clap::Subcommand;
use quorate_daemon::status;
use quorate_proto::cluster::v1::{
    self as api, NotificationEntry, notification_service_client::NotificationServiceClient,
};
use quorate_types::Reason;
use serde_json::{Value, json};
use tonic::Code;

use self::options::Options;
use crate::{
    client::Client,
    error::Error,
    output::{Output, printable, remark, tabulate},
};

/// It exceeds the node's own limit for a delivery.
const TEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Configure and test where notifications are sent.
///
/// A target is a destination: sendmail, an SMTP server, Gotify or a webhook. It receives the notifications of each matcher that
/// names it. See docs/guide/notifications.md.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "\
Examples:
  pvecm notification add sendmail ops --mailto ops@example.org
  pvecm notification add gotify phone --server https://push.example.org --token-file -
  pvecm notification add matcher urgent --match-severity error --target ops --target phone
  pvecm notification test phone")]
pub(crate) enum Action {
    /// List the targets and matchers, and this node's undelivered messages
    List,
    /// Show the settings of a target or matcher, without secrets
    Show {
        /// Its name
        name: String,
    },
    /// Add a target or matcher
    Add {
        /// Its type
        #[arg(value_name = "TYPE", value_parser = ["sendmail", "smtp", "gotify", "webhook", "matcher"])]
        kind: String,
        /// Its name
        name: String,
        #[command(flatten)]
        options: Box<Options>,
    },
    /// Change a target or matcher; a repeatable option replaces all its values
    Set {
        /// Its name
        name: String,
        /// Settings to remove
        #[arg(long, value_name = "KEYS", value_delimiter = ',')]
        delete: Vec<String>,
        #[command(flatten)]
        options: Box<Options>,
    },
    /// Remove a target or matcher, or reset a built-in one
    Remove {
        /// Its name
        name: String,
    },
    /// Send a test message from this node to a target
    Test {
        /// The target
        name: String,
    },
}

impl Action {
    /// Whether it may change something.
    pub(super) const fn may_change(&self) -> bool {
        matches!(self, Self::Add { .. } | Self::Set { .. } | Self::Remove { .. })
    }
}

pub(super) async fn run(action: Action, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let (mut service, digest) = (NotificationServiceClient::new(client.channel()), String::new());
    let (name, result) = match action {
        Action::List => {
            let entries = entries(client).await?;
            return out.answer(&entries.iter().map(document).collect::<Value>(), || table(&entries));
        }
        Action::Show { name } => {
            let entry = find(client, &name).await?;
            return out.answer(&document(&entry), || details(&entry));
        }
        Action::Add { kind, name, options } => {
            let (is_target, settings) = (kind != "matcher", options.settings(Vec::new())?);
            let request = api::CreateNotificationEntryRequest { kind, name: name.clone(), settings };
            service.create_notification_entry(client.request(request)).await?;
            if is_target && !out.is_json() {
                remark(
                    "next",
                    &format!(
                        "route notifications to it: 'pvecm notification add matcher NAME --target {name}'"
                    ),
                );
            }
            (name, "added")
        }
        Action::Set { name, delete, options } => {
            let (kind, settings) = (find(client, &name).await?.kind, options.settings(delete)?);
            if settings.is_empty() {
                return Err(Error::invalid("expected at least one setting, or --delete"));
            }
            let request = api::UpdateNotificationEntryRequest { kind, name: name.clone(), settings, digest };
            service.update_notification_entry(client.request(request)).await?;
            (name, "changed")
        }
        Action::Remove { name } => {
            let NotificationEntry { kind, origin, .. } = find(client, &name).await?;
            let request = api::DeleteNotificationEntryRequest { kind, name: name.clone(), digest };
            service.delete_notification_entry(client.request(request)).await?;
            (name, if origin == "user-created" { "removed" } else { "reset" })
        }
        Action::Test { name } => {
            let request =
                client.slow_request(api::TestNotificationTargetRequest { name: name.clone() }, TEST_TIMEOUT);
            service.test_notification_target(request).await?;
            return out.answer(&json!({"name": name, "result": "accepted"}), || {
                format!("'{name}' accepted the test message\n")
            });
        }
    };
    out.answer(&json!({"name": name, "result": result}), || format!("'{name}' was {result}\n"))
}

async fn entries(client: &Client) -> Result<Vec<NotificationEntry>, Error> {
    let request = client.request(api::ListNotificationEntriesRequest {});
    let response = NotificationServiceClient::new(client.channel()).list_notification_entries(request).await;
    Ok(response?.into_inner().entries)
}

async fn find(client: &Client, name: &str) -> Result<NotificationEntry, Error> {
    entries(client).await?.into_iter().find(|entry| entry.name == name).ok_or_else(|| {
        let message =
            format!("no target or matcher is named '{}'; see 'pvecm notification list'", printable(name));
        Error::Call(Box::new(status::plain(Code::NotFound, Reason::NotFound, message)))
    })
}

fn settings(entry: &NotificationEntry) -> BTreeMap<&str, &[String]> {
    entry.settings.iter().map(|(key, setting)| (key.as_str(), &setting.values[..])).collect()
}

fn values<'a>(entry: &'a NotificationEntry, key: &str) -> &'a [String] {
    entry.settings.get(key).map(|setting| &setting.values[..]).unwrap_or_default()
}

fn document(entry: &NotificationEntry) -> Value {
    let [problem, last_error] =
        [&entry.problem, &entry.last_error].map(|text| (!text.is_empty()).then_some(text));
    json!({
        "name": entry.name, "type": entry.kind, "origin": entry.origin, "settings": settings(entry),
        "has_secret": entry.has_secret, "problem": problem, "queued": entry.queued, "last_error": last_error,
    })
}

fn table(entries: &[NotificationEntry]) -> String {
    let is_enabled = |entry: &NotificationEntry| values(entry, "disable") != ["1"];
    let mut rows = Vec::new();
    for entry in entries {
        let is_routed = entries.iter().any(|it| is_enabled(it) && values(it, "target").contains(&entry.name));
        let state = match entry.queued {
            _ if !entry.problem.is_empty() => format!("invalid: {}", entry.problem),
            _ if !is_enabled(entry) => "disabled".to_owned(),
            0 if is_routed || entry.kind == "matcher" => "enabled".to_owned(),
            0 => "in no matcher".to_owned(),
            queued if entry.last_error.is_empty() => format!("{queued} queued"),
            queued => format!("{queued} queued: {}", entry.last_error),
        };
        let destination =
            ["target", "mailto", "mailto-user", "server", "url"].map(|key| values(entry, key)).concat();
        rows.push(
            [&entry.name, &entry.kind, &destination.join(", "), &state]
                .map(|cell| printable(cell).into_owned())
                .to_vec(),
        );
    }
    tabulate(&["NAME", "TYPE", "DESTINATION", "STATE"], rows)
}

/// The settings as the options take them.
fn details(entry: &NotificationEntry) -> String {
    let decode = |text: &str| String::from_utf8(STANDARD.decode(text).ok()?).ok();
    let header = |text: &str| {
        let (name, value) = text.strip_prefix("name=")?.split_once(",value=")?;
        Some(format!("{name}={}", decode(value)?))
    };
    let mut text = format!("type: {}\n", printable(&entry.kind));
    for (key, values) in settings(entry) {
        for value in values {
            let decoded = match key {
                "body" => decode(value),
                "header" => header(value),
                _ => None,
            };
            text += &format!("{}: {}\n", printable(key), printable(decoded.as_ref().unwrap_or(value)));
        }
    }
    text
}
