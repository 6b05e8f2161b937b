//! `pvecm pull --check`: prints what a pull would do with each guest.

use std::{fmt::Write as _, time::Duration};

use quorate_proto::guest::v1::{CheckPullRequest, CheckPullResponse, pull_service_client::PullServiceClient};
use serde::Serialize;

use crate::{
    client::Client,
    error::Error,
    exit::Exit,
    output::{Output, non_empty, printable, tabulate},
    pvecm::explain::mib,
};

/// Each guest takes a few commands on the source.
const TIMEOUT: Duration = Duration::from_secs(3600);

/// An element of the JSON document.
#[derive(Debug, Serialize)]
struct Guest {
    guest: String,
    r#type: Option<String>,
    name: Option<String>,
    node: Option<String>,
    running: Option<bool>,
    ready: bool,
    obstacles: Vec<String>,
    differences: Vec<String>,
    needs: Vec<String>,
    copied_bytes: u64,
    downtime_ms: Option<u64>,
    downtime_basis: Option<String>,
}

impl From<CheckPullResponse> for Guest {
    fn from(verdict: CheckPullResponse) -> Self {
        Self {
            guest: verdict.guest,
            r#type: non_empty(verdict.r#type),
            name: non_empty(verdict.name),
            node: non_empty(verdict.node),
            running: verdict.running,
            ready: verdict.obstacles.is_empty(),
            obstacles: verdict.obstacles,
            differences: verdict.differences,
            needs: verdict.needs,
            copied_bytes: verdict.copied_bytes,
            downtime_ms: verdict.downtime_ms,
            downtime_basis: non_empty(verdict.downtime_basis),
        }
    }
}

pub(super) async fn run(
    request: CheckPullRequest,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<(), Error> {
    let request = client.slow_request(request, TIMEOUT);
    let mut verdicts = PullServiceClient::new(client.channel()).check_pull(request).await?.into_inner();
    let mut guests = Vec::new();
    while let Some(verdict) = verdicts.message().await? {
        guests.push(Guest::from(verdict));
    }
    out.answer(&guests, || text(&guests))?;
    Exit::Unfit.unless(guests.iter().all(|guest| guest.ready))
}

fn row(guest: &Guest) -> Vec<String> {
    let cell = |text: Option<&str>| printable(text.unwrap_or("-")).into_owned();
    let downtime = match guest.downtime_ms.map(|ms| ms.div_ceil(1000)) {
        None if guest.ready => "(stopped)".to_owned(),
        None => "-".to_owned(),
        Some(0) => "reboot".to_owned(),
        Some(seconds @ 1..120) => format!("reboot + {seconds} s"),
        Some(seconds) => format!("reboot + {} min", seconds.div_ceil(60)),
    };
    let names =
        [Some(guest.guest.as_str()), guest.r#type.as_deref(), guest.name.as_deref(), guest.node.as_deref()];
    let (ready, copied) = if guest.ready { ("yes", mib(guest.copied_bytes)) } else { ("no", "-".to_owned()) };
    names.map(cell).into_iter().chain([ready.to_owned(), copied, downtime]).collect()
}

fn text(guests: &[Guest]) -> String {
    let mut text =
        tabulate(&["GUEST", "TYPE", "NAME", "NODE", "READY", "COPIED", "DOWNTIME"], guests.iter().map(row));
    for guest in guests {
        let needs = Vec::from_iter(non_empty(guest.needs.join(", ")));
        let lists = [("obstacle", &guest.obstacles), ("differs", &guest.differences), ("needs", &needs)];
        let lines = lists
            .into_iter()
            .flat_map(|(label, items)| items.iter().map(move |item| (label, printable(item))));
        let details: String = lines.map(|(label, item)| format!("  {label}: {item}\n")).collect();
        if !details.is_empty() {
            let _ = write!(text, "\n{}\n{details}", printable(&guest.guest));
        }
    }
    let ready = guests.iter().filter(|guest| guest.ready).count();
    let _ = writeln!(text, "\n{ready} of {} guests can be pulled", guests.len());
    if let Some(basis) = guests.iter().find_map(|guest| guest.downtime_basis.as_deref()) {
        let _ = writeln!(text, "The downtime assumes that {basis}.");
    }
    text
}
