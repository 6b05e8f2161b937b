//! `qm pending` and `qm set --revert`.

use std::collections::{BTreeMap, BTreeSet};

use quorate_proto::guest::v1::{self as api, GuestType};
use serde::Serialize;

use super::entries::Entries;
use crate::{
    client::Client,
    error::Error,
    output::{Output, note},
};

/// One key, as `-o json` prints it.
#[derive(Debug, Serialize)]
struct Entry<'a> {
    key: &'a str,
    value: Option<&'a str>,
    pending: Option<&'a str>,
    delete: bool,
}

/// Prints the current and the pending values of a guest.
pub(crate) async fn show(
    kind: GuestType,
    vmid: u32,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<(), Error> {
    let (current, _) = values(kind, vmid, true, client).await?;
    let (next, _) = values(kind, vmid, false, client).await?;
    let keys: BTreeSet<&str> = current.keys().chain(next.keys()).map(String::as_str).collect();
    let entry = |key| {
        let [value, next] = [&current, &next].map(|values| values.get(key).map(String::as_str));
        Entry { key, value, pending: next.filter(|_| next != value), delete: next.is_none() }
    };
    let entries: Vec<Entry<'_>> = keys.into_iter().map(entry).collect();
    out.answer(&entries, || entries.iter().map(lines).collect())
}

/// Turns `--revert` into changes back to the current values.
pub(super) async fn revert(
    kind: GuestType,
    vmid: u32,
    entries: &mut Entries,
    client: &Client,
) -> Result<(), Error> {
    let ((current, digest), (next, _)) =
        (values(kind, vmid, true, client).await?, values(kind, vmid, false, client).await?);
    for key in std::mem::take(&mut entries.revert) {
        if entries.delete.contains(&key) || entries.set.iter().any(|entry| entry.key == key) {
            return Err(Error::invalid(format!("--revert: '{key}' is given more than once")));
        }
        match current.get(&key) {
            value if value == next.get(&key) => note(format!("'{key}' has no pending change")),
            Some(value) => entries.set.push(api::ConfigEntry { key, value: value.clone() }),
            None => entries.delete.push(key),
        }
    }
    if entries.digest.is_empty() {
        entries.digest = digest;
    }
    Ok(())
}

/// The values of a guest without or with its pending changes, and the digest of its configuration.
pub(super) async fn values(
    kind: GuestType,
    vmid: u32,
    current: bool,
    client: &Client,
) -> Result<(BTreeMap<String, String>, String), Error> {
    let request =
        client.request(api::GetConfigRequest { vmid, current, r#type: kind.into(), ..Default::default() });
    let response = client.guests().get_config(request).await?.into_inner();
    Ok((response.entries.into_iter().map(|entry| (entry.key, entry.value)).collect(), response.digest))
}

fn lines(entry: &Entry<'_>) -> String {
    let line = |mark: &str, value: Option<&str>| {
        value
            .map(|value| format!("{mark} {}: {}\n", entry.key, value.replace('\n', "\\n")))
            .unwrap_or_default()
    };
    line(if entry.delete { "del" } else { "cur" }, entry.value) + &line("new", entry.pending)
}
