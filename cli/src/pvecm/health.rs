//! `pvecm health`: the monitored list of findings, and their mutes.

use std::time::Duration;

use clap::{Subcommand, builder::NonEmptyStringValueParser};
use quorate_daemon::findings::severity_name;
use quorate_proto::gateway::v1::{
    Finding, ListFindingsRequest, ListFindingsResponse, Mute, MuteFindingRequest, UnmuteFindingRequest,
};
use serde::Serialize;
use serde_json::json;

use crate::{
    client::Client,
    error::Error,
    output::{Output, non_empty, printable, tabulate, warn},
    time::{local, parse_duration, rfc3339, timestamp},
};

/// List the cluster's findings, and mute known ones.
///
/// Every node updates the list every 10 s; 'pvecm doctor' runs all checks at once. A muted finding stays in the list, but causes no
/// notification and does not affect the exit status of 'pvecm doctor'. See docs/reference/doctor.md.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "\
Examples:
  pvecm health list
  pvecm health mute STORAGE_OFFLINE --object storage:nas --for 2d --reason 'being replaced'
  pvecm health unmute STORAGE_OFFLINE --object storage:nas")]
pub(crate) enum Action {
    /// List the findings and the mutes
    List,
    /// Mute current and future findings for a time
    Mute {
        #[command(flatten)]
        scope: Scope,
        /// Time until the mute expires, such as 90m, 12h or 7d; at most 366d
        #[arg(long = "for", value_name = "TIME", value_parser = parse_period)]
        period: Duration,
        /// Why the findings are muted
        #[arg(long, value_name = "TEXT")]
        reason: String,
    },
    /// Remove the mute with this ID, node and object
    Unmute(Scope),
}

#[derive(Debug, clap::Args)]
pub(crate) struct Scope {
    /// ID of the findings, such as LINK_DOWN
    id: String,
    /// Only findings of this node
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    node: Option<String>,
    /// Only findings of this object, as 'pvecm health list' shows it
    #[arg(long, value_name = "KIND:NAME", value_parser = NonEmptyStringValueParser::new())]
    object: Option<String>,
}

impl Scope {
    fn fields(&self) -> [String; 3] {
        [
            self.id.to_uppercase(),
            self.node.clone().unwrap_or_default(),
            self.object.clone().unwrap_or_default(),
        ]
    }
}

impl Action {
    /// Whether it may change something.
    pub(super) const fn may_change(&self) -> bool {
        !matches!(self, Self::List)
    }
}

fn parse_period(text: &str) -> Result<Duration, &'static str> {
    match text.strip_suffix('d').and_then(|days| days.parse::<u32>().ok()) {
        Some(days) => Ok(Duration::from_secs(24 * 3600) * days),
        None => parse_duration(text).map_err(|_| "expected a time such as 90m, 12h or 7d"),
    }
}

/// A finding in JSON.
#[derive(Debug, Serialize)]
pub(super) struct Found {
    pub(super) id: String,
    /// `null` if it concerns the cluster.
    pub(super) node: Option<String>,
    pub(super) reason: String,
    pub(super) way_out: String,
    severity: &'static str,
    object: Option<String>,
    since: Option<String>,
    mute: Option<Muted>,
}

/// A mute in JSON.
#[derive(Debug, Serialize)]
struct Muted {
    id: String,
    node: Option<String>,
    object: Option<String>,
    reason: String,
    until: Option<String>,
    user: String,
}

impl From<Finding> for Found {
    fn from(finding: Finding) -> Self {
        let severity = severity_name(finding.severity());
        let Finding { id, node, reason, way_out, object, since, mute, .. } = finding;
        let (since, mute) = (rfc3339(since.as_ref()), mute.map(Muted::from));
        Self { id, node: non_empty(node), reason, way_out, severity, object: non_empty(object), since, mute }
    }
}

impl From<Mute> for Muted {
    fn from(Mute { id, node, object, reason, until, user }: Mute) -> Self {
        let (node, object) = (non_empty(node), non_empty(object));
        Self { id, node, object, reason, until: rfc3339(until.as_ref()), user }
    }
}

pub(super) async fn run(action: &Action, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let mut service = client.diagnostics();
    match action {
        Action::List => {
            let request = client.request(ListFindingsRequest {});
            let list = service.list_findings(request).await?.into_inner();
            let found = |list: &[Finding]| list.iter().cloned().map(Found::from).collect::<Vec<_>>();
            let document = json!({
                "findings": found(&list.findings),
                "unverified": found(&list.unverified),
                "mutes": list.mutes.iter().cloned().map(Muted::from).collect::<Vec<_>>(),
                "examined": rfc3339(list.examined.as_ref()),
            });
            out.answer(&document, || text(&list))
        }
        Action::Mute { scope, period, reason } => {
            let ([id, node, object], duration) = (scope.fields(), (*period).try_into().ok());
            let request =
                client.request(MuteFindingRequest { id, node, object, reason: reason.clone(), duration });
            let response = service.mute_finding(request).await?.into_inner();
            if response.matched == 0 {
                warn("no current finding matches this mute; see 'pvecm health list'");
            }
            let mute = response.mute.unwrap_or_default();
            let line = format!("{} is muted until {}\n", mute.id, time(mute.until.as_ref()));
            out.answer(&json!({ "mute": Muted::from(mute), "matched": response.matched }), || line)
        }
        Action::Unmute(scope) => {
            let [id, node, object] = scope.fields();
            let request = client.request(UnmuteFindingRequest { id: id.clone(), node, object });
            service.unmute_finding(request).await?;
            out.answer(&json!({ "id": id }), || format!("removed the mute of {id}\n"))
        }
    }
}

fn time(time: Option<&prost_types::Timestamp>) -> String {
    timestamp(time).map(local).unwrap_or_default()
}

fn text(list: &ListFindingsResponse) -> String {
    let block = |finding: &Finding, state: &str| {
        let parts = [&finding.node, &finding.object].into_iter().filter(|part| !part.is_empty());
        format!(
            "{}[{}]{} since {}{}{state}\n  {}\n  remedy: {}\n",
            severity_name(finding.severity()),
            finding.id,
            parts.map(|part| format!(" {}", printable(part))).collect::<String>(),
            time(finding.since.as_ref()),
            if finding.mute.is_some() { " (muted)" } else { "" },
            printable(&finding.reason),
            printable(&finding.way_out)
        )
    };
    let mut blocks: Vec<_> = list.findings.iter().map(|finding| block(finding, "")).collect();
    blocks.extend(list.unverified.iter().map(|finding| block(finding, " (unverified)")));
    if blocks.is_empty() {
        blocks.push("no findings\n".to_owned());
    }
    if !list.mutes.is_empty() {
        let rows = list.mutes.iter().map(|mute| {
            let until = time(mute.until.as_ref());
            let cells = [&mute.id, &mute.node, &mute.object, &until, &mute.user, &mute.reason];
            cells.map(|cell| printable(if cell.is_empty() { "*" } else { cell }).into_owned()).to_vec()
        });
        blocks.push(tabulate(&["MUTED", "NODE", "OBJECT", "UNTIL", "BY", "REASON"], rows));
    }
    blocks.join("\n")
}
