//! Requests to HA as tasks, and the attribution of what the agent then does to the user who asked for it.
//!
//! A request may be served on one node and executed on another. Its task is announced in the cluster log before it is written
//! to the config store, so the executing node finds the user there.

use std::time::Duration;

use ha_core::{Sid, agent::Output};
use prost::{Message as _, bytes::Bytes};
use quorate_client::ConfigStore;
use quorate_daemon::{client::deadline, clock};
use quorate_proto::{
    config::v1::ReadLogRequest,
    ha::v1::{CommandRequest, RemoveResourceRequest, SetResourceRequest, command_request::Command},
};
use quorate_task::{ENDED, Methods, ROOT, STARTING, Spec, Style, Upid};

/// An action this many seconds after a request is no longer attributed to it.
const WINDOW_SECONDS: u64 = 120;
/// Entries of the cluster log that are searched.
const ENTRIES_MAX: u32 = 500;
/// How long an action waits for the cluster log.
const READ_TIMEOUT: Duration = Duration::from_millis(500);

/// The table of methods that are tasks.
pub(crate) struct LongMethods;

fn spec(kind: &str, sid: &str, summary: String) -> Spec {
    let id = sid.parse::<Sid>().map(|sid| sid.vmid().to_string()).unwrap_or_default();
    Spec { summary, announce: kind != "haconfig", ..Spec::new(kind, id) }
}

#[tonic::async_trait]
impl Methods for LongMethods {
    fn style(&self, method: &str) -> Option<Style> {
        matches!(
            method,
            "HaService/Command"
                | "HaService/SetResource"
                | "HaService/RemoveResource"
                | "HaService/Disarm"
                | "HaService/Arm"
        )
        .then_some(Style::Detached)
    }

    async fn describe(&self, method: &str, request: Bytes) -> Option<Spec> {
        Some(match method {
            "HaService/SetResource" => {
                let SetResourceRequest { sid, settings, .. } = SetResourceRequest::decode(request).ok()?;
                let state = settings.iter().find(|setting| setting.key == "state");
                let kind = match state.map(|state| state.value.as_str()) {
                    Some("started" | "enabled") => "hastart",
                    Some("stopped" | "disabled") => "hastop",
                    _ => "haconfig",
                };
                let settings: Vec<String> =
                    settings.iter().map(|one| format!("{}={}", one.key, one.value)).collect();
                spec(kind, &sid, format!("setting HA resource {sid}: {}", settings.join(", ")))
            }
            "HaService/RemoveResource" => {
                let sid = RemoveResourceRequest::decode(request).ok()?.sid;
                spec("haconfig", &sid, format!("removing HA resource {sid}"))
            }
            "HaService/Disarm" => spec("hadisarm", "", "disarming HA".to_owned()),
            "HaService/Arm" => spec("haarm", "", "arming HA".to_owned()),
            _ => match CommandRequest::decode(request).ok()?.command? {
                Command::Migrate(to) | Command::Relocate(to) => spec(
                    "hamigrate",
                    &to.sid,
                    format!("requesting that HA move {} to node '{}'", to.sid, to.node),
                ),
                Command::Maintenance(of) => Spec {
                    summary: format!("turning maintenance mode {}", if of.enable { "on" } else { "off" }),
                    announce: true,
                    ..Spec::new("hamaintenance", of.node)
                },
            },
        })
    }
}

/// The user whose recent request caused this command of the agent; root if HA acts by itself.
pub(crate) async fn requester(store: &ConfigStore, node: &str, output: &Output) -> String {
    let (sid, requests, action) = match output {
        Output::Start(sid) if sid.is_container() => (sid, ["hastart", "hamigrate"], "vzstart"),
        Output::Stop(sid) if sid.is_container() => (sid, ["hastop", "hamigrate"], "vzshutdown"),
        Output::Start(sid) => (sid, ["hastart", "hamigrate"], "qmstart"),
        Output::Stop(sid) => (sid, ["hastop", "hamigrate"], "qmshutdown"),
        Output::Migrate(sid, _) if sid.is_container() => (sid, ["hamaintenance", "hamigrate"], "vzmigrate"),
        Output::Migrate(sid, _) => (sid, ["hamaintenance", "hamigrate"], "qmigrate"),
        _ => return ROOT.to_owned(),
    };
    let request = deadline(ReadLogRequest { max: ENTRIES_MAX, ..ReadLogRequest::default() }, READ_TIMEOUT);
    let log =
        store.status_client().read_log(request).await.map(|log| log.into_inner().entries).unwrap_or_default();
    let now = clock::now();
    let messages = log.iter().map(|entry| entry.message.as_str());
    find(messages, [&sid.vmid().to_string(), node], requests, action, now).unwrap_or_else(|| ROOT.to_owned())
}

/// Searches the log, newest first, for one of the `requests` for one of the `ids`. It must not have failed, and no `action`
/// may have served it yet.
fn find<'a>(
    log: impl Iterator<Item = &'a str>,
    ids: [&str; 2],
    requests: [&str; 2],
    action: &str,
    now: u64,
) -> Option<String> {
    let mut failed = Vec::new();
    for message in log {
        let Some(rest) = message.strip_prefix(STARTING).or_else(|| message.strip_prefix(ENDED)) else {
            continue;
        };
        let (upid, status) = rest.split_once(' ').map_or((rest, None), |(upid, status)| (upid, Some(status)));
        let Some(upid) = upid.parse::<Upid>().ok().filter(|upid| ids.contains(&upid.id.as_str())) else {
            continue;
        };
        match status {
            Some(status) if status != "OK" && !status.starts_with("WARNINGS") => failed.push(upid),
            Some(_) if upid.kind == action => return None,
            None if requests.contains(&upid.kind.as_str()) && !failed.contains(&upid) => {
                return (now.abs_diff(upid.start) <= WINDOW_SECONDS).then_some(upid.user);
            }
            _ => {}
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_start_is_attributed_to_a_recent_request_that_is_still_open() {
        let [request, start, other] = [("hastart", "100"), ("qmstart", "100"), ("hastart", "101")]
            .map(|(kind, id)| Upid::new("hp1", kind, id, "alice@pve"));
        let user = |log: &[&String], later: u64| {
            let log = log.iter().map(|message| message.as_str());
            find(log, ["100", "hp1"], ["hastart", "hamigrate"], "qmstart", request.start + later)
        };
        let (asked, served) = (format!("{STARTING}{request}"), format!("{ENDED}{start} OK"));
        assert_eq!(user(&[&format!("{ENDED}{start} no memory"), &asked], 5).as_deref(), Some("alice@pve"));
        assert_eq!(user(&[&asked], WINDOW_SECONDS + 1), None);
        assert_eq!(user(&[&served, &asked], 5), None);
        assert_eq!(user(&[&format!("{ENDED}{request} no quorum"), &asked], 5), None);
        assert_eq!(user(&[&format!("{STARTING}{other}")], 5), None);
    }
}
