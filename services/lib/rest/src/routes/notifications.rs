//! `/cluster/notifications`: targets and matchers.

use std::collections::HashMap;

use quorate_formats::settings::excerpt;
use quorate_proto::cluster::v1::{
    self as api, NotificationEntry, NotificationValues,
    notification_service_client::NotificationServiceClient,
};
use serde_json::{Value, json};

use super::{backup, resources::resources, section};
use crate::{Channel, Context, Error, Param, Result, Route, reply::object};

const BASE: &str = "/cluster/notifications";
const MATCHER: &str = "matcher";
/// The keys of each kind of entry, besides `comment` and `disable`.
const KINDS: [(&str, &str); 5] = [
    ("sendmail", "mailto mailto-user from-address author"),
    ("smtp", "mailto mailto-user from-address author server port mode username password"),
    ("gotify", "server token"),
    ("webhook", "url method header body secret"),
    (MATCHER, "target match-field match-severity match-calendar mode invert-match"),
];
const ARRAYS: [&str; 8] = [
    "mailto",
    "mailto-user",
    "header",
    "secret",
    "target",
    "match-field",
    "match-severity",
    "match-calendar",
];
const FLAGS: [&str; 2] = ["disable", "invert-match"];
/// The values of the field `type`.
const TYPES: [&str; 7] =
    ["fencing", "health", "quorum", "replication", "rolling-update", "snapshot", "vzdump"];

pub(super) fn routes() -> Vec<Route> {
    let mut routes = vec![
        Route::get(format!("{BASE}/targets"), "List the notification targets of all types.", targets),
        Route::post(format!("{BASE}/targets/{{name}}/test"), "Send a test message from this node.", test),
        Route::get(format!("{BASE}/matcher-fields"), "List the fields of notifications.", |_| async {
            Ok(json!([{"name": "hostname"}, {"name": "job-id"}, {"name": "type"}]))
        }),
        Route::get(
            format!("{BASE}/matcher-field-values"),
            "List the known values of the fields.",
            field_values,
        ),
    ];
    for (kind, keys) in KINDS {
        let (all, noun) = match kind {
            MATCHER => (format!("{BASE}/matchers"), MATCHER.to_owned()),
            _ => (format!("{BASE}/endpoints/{kind}"), format!("{kind} target")),
        };
        let one = format!("{all}/{{name}}");
        let params = || keys.split(' ').chain(["comment", "disable"]).map(param);
        routes.extend([
            Route::get(&all, format!("List the {noun}s."), move |c| list(c, kind)),
            Route::post(&all, format!("Create a {noun}."), move |c| create(c, kind))
                .params([Param::string("name").required()])
                .params(params()),
            Route::get(&one, format!("Read a {noun}."), move |c| read(c, kind)),
            Route::put(&one, format!("Change a {noun}."), move |c| update(c, kind)).params(params()).params(
                [
                    Param::list("delete").describe("Settings to remove."),
                    Param::string("digest").describe("Fail if the configuration no longer has this digest."),
                ],
            ),
            Route::delete(&one, format!("Delete a {noun}."), move |c| delete(c, kind)),
        ]);
    }
    routes
}

fn client(c: &Context) -> NotificationServiceClient<Channel> {
    NotificationServiceClient::new(c.local())
}

fn param(key: &str) -> Param {
    match key {
        "port" => Param::integer(key).min(1).max(65535),
        "body" => Param::string(key).describe("A template, in Base64."),
        "header" | "secret" => Param::array(key).describe("name=NAME,value=BASE64"),
        "password" | "token" => Param::string(key).describe("Never returned."),
        _ if ARRAYS.contains(&key) => Param::array(key),
        _ if FLAGS.contains(&key) => Param::boolean(key),
        _ => Param::string(key),
    }
}

fn settings(c: &Context) -> Result<HashMap<String, NotificationValues>> {
    let setting = |(key, text): (String, String)| {
        let mut values = if ARRAYS.contains(&key.as_str()) { c.list(&key) } else { vec![text] };
        values.retain(|value| !value.is_empty());
        (key, NotificationValues { values })
    };
    Ok(section::settings(c, &["name"])?.into_iter().map(setting).collect())
}

fn describe(entry: &NotificationEntry) -> Value {
    let problem = (!entry.problem.is_empty()).then_some(&entry.problem);
    let mut described = json!({"name": entry.name, "origin": entry.origin, "problem": problem});
    for (key, NotificationValues { values }) in &entry.settings {
        described[key] = match values.first().and_then(|value| value.parse::<u16>().ok()) {
            _ if ARRAYS.contains(&key.as_str()) => json!(values),
            Some(number) if key == "port" || FLAGS.contains(&key.as_str()) => json!(number),
            _ => json!(values.first()),
        };
    }
    object(described)
}

async fn entries(c: &Context) -> Result<api::ListNotificationEntriesResponse> {
    Ok(client(c).list_notification_entries(api::ListNotificationEntriesRequest {}).await?.into_inner())
}

async fn targets(c: Context) -> Result<Value> {
    let entries = entries(&c).await?.entries;
    let summary = |entry: &NotificationEntry| {
        let all = describe(entry);
        object(json!({
            "name": entry.name, "type": entry.kind, "origin": entry.origin, "comment": all["comment"],
            "disable": all["disable"].as_u64().unwrap_or(0), "problem": all["problem"],
        }))
    };
    Ok(entries.iter().filter(|entry| entry.kind != MATCHER).map(summary).collect())
}

async fn list(c: Context, kind: &'static str) -> Result<Value> {
    Ok(entries(&c).await?.entries.iter().filter(|entry| entry.kind == kind).map(describe).collect())
}

async fn read(c: Context, kind: &'static str) -> Result<Value> {
    let (name, listed) = (c.text("name"), entries(&c).await?);
    let found = listed.entries.iter().find(|entry| entry.kind == kind && entry.name == name).map(describe);
    let mut found =
        found.ok_or_else(|| Error::new(404, format!("{kind} '{}' does not exist", excerpt(&name))))?;
    found["digest"] = json!(listed.digest);
    Ok(found)
}

async fn create(c: Context, kind: &'static str) -> Result<Value> {
    let (kind, name) = (kind.to_owned(), c.text("name"));
    let request = api::CreateNotificationEntryRequest { kind, name, settings: settings(&c)? };
    client(&c).create_notification_entry(request).await?;
    Ok(Value::Null)
}

async fn update(c: Context, kind: &'static str) -> Result<Value> {
    let (kind, name, digest) = (kind.to_owned(), c.text("name"), c.text("digest"));
    let request = api::UpdateNotificationEntryRequest { kind, name, settings: settings(&c)?, digest };
    client(&c).update_notification_entry(request).await?;
    Ok(Value::Null)
}

async fn delete(c: Context, kind: &'static str) -> Result<Value> {
    let (kind, name) = (kind.to_owned(), c.text("name"));
    let request = api::DeleteNotificationEntryRequest { kind, name, digest: String::new() };
    client(&c).delete_notification_entry(request).await?;
    Ok(Value::Null)
}

async fn test(c: Context) -> Result<Value> {
    let request = api::TestNotificationTargetRequest { name: c.text("name") };
    client(&c).test_notification_target(request).await?;
    Ok(Value::Null)
}

/// The jobs are omitted for a caller that may not list them.
async fn field_values(c: Context) -> Result<Value> {
    // For its permission check.
    entries(&c).await?;
    let jobs = match backup::jobs(&c).await {
        Err(error) if error.status() == 403 => Vec::new(),
        listed => listed.map(|listed| [listed.jobs, listed.snapshot_jobs].concat())?,
    };
    let nodes = resources(&c).await?.into_iter().filter(|resource| resource["type"] == "node");
    let values = nodes
        .map(|node| json!({"field": "hostname", "value": node["node"]}))
        .chain(jobs.into_iter().map(|job| json!({"field": "job-id", "value": job.id})))
        .chain(TYPES.map(|name| json!({"field": "type", "value": name})));
    Ok(values.collect())
}
