//! `/cluster/options`: the keys of datacenter.cfg.

use quorate_client::Contention;
use quorate_formats::{
    datacenter::{self, DatacenterConfig},
    guest::tags::Policy,
    paths::DATACENTER_CFG,
    settings::DATACENTER,
    syntax::{
        key_value::{self, KeyValueFile},
        property,
    },
};
use quorate_proto::config::v1::{GetRequest, PutRequest, config_service_client::ConfigServiceClient};
use serde_json::Value;
use tonic::Code;

use crate::{Context, Error, Param, Result, Route, routes::section};

/// The keys whose property strings are returned as objects.
const OBJECTS: [&str; 11] = [
    "crs",
    "ha",
    "migration",
    "next-id",
    "notify",
    "placement",
    "replication",
    "tag-style",
    "u2f",
    "user-tag-access",
    "webauthn",
];

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/cluster/options", "Get the datacenter options.", get),
        Route::put("/cluster/options", "Change datacenter options.", set)
            .params(section::params(&DATACENTER, false))
            .params([Param::list("delete").describe("Options to remove.")]),
    ]
}

/// The text of the file and its version, which is 0 if it does not exist.
async fn read(c: &Context, linearizable: bool) -> Result<(String, u64)> {
    let request = GetRequest { path: DATACENTER_CFG.into(), linearizable };
    match ConfigServiceClient::new(c.local()).get(request).await {
        Err(status) if status.code() == Code::NotFound => Ok((String::new(), 0)),
        file => {
            let file = file?.into_inner();
            Ok((String::from_utf8_lossy(&file.content).into_owned(), file.entry.unwrap_or_default().version))
        }
    }
}

async fn get(c: Context) -> Result<Value> {
    let (text, _) = read(&c, false).await?;
    let entries = key_value::lines(&text).rev().filter_map(key_value::Line::entry);
    let entries =
        entries.filter(|(_, value)| !value.is_empty()).map(|(key, value)| (key.to_owned(), value.to_owned()));
    let mut options = section::object(&DATACENTER, entries);
    for key in OBJECTS {
        let Some(text) = options[key].as_str() else { continue };
        let parts = property::parts(text)
            .map(|part| (part.key.unwrap_or("type").to_owned(), Value::from(part.value)));
        let parts = Value::Object(parts.collect());
        options[key] = parts;
    }
    options["allowed-tags"] = Policy::of(&DatacenterConfig::parse(&text)).listed().collect();
    Ok(options)
}

async fn set(c: Context) -> Result<Value> {
    let settings = section::settings(&c, &[])?;
    let mistake = |(key, value): &(String, String)| {
        let found = match value.as_str() {
            _ if !DATACENTER.knows(key) => "no such option".to_owned(),
            "" => return None,
            _ if value.contains(char::is_control) => "value must be a single line".to_owned(),
            _ => datacenter::mistakes(key_value::entry(key, value).as_bytes()).into_iter().next()?,
        };
        Some((key.clone(), found))
    };
    let mistakes: std::collections::BTreeMap<_, _> = settings.iter().filter_map(mistake).collect();
    if !mistakes.is_empty() {
        return Err(Error::params(mistakes));
    }
    let mut contention = Contention::default();
    loop {
        let (text, version) = read(&c, true).await?;
        let mut file = KeyValueFile::parse(&text);
        for (key, value) in &settings {
            if value.is_empty() { file.remove(key) } else { file.set(key, value) }
        }
        let request = PutRequest {
            path: DATACENTER_CFG.into(),
            content: file.to_string().into(),
            expected_version: Some(version),
            ..Default::default()
        };
        match ConfigServiceClient::new(c.local()).put(request).await.map_err(quorate_client::Error::from) {
            Err(error) if error.is_conflict() && contention.retry().await => {}
            written => {
                return Ok(written.map(|_| Value::Null).map_err(quorate_client::Error::into_status)?);
            }
        }
    }
}
