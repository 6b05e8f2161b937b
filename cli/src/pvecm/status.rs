//! `pvecm status`: the cluster, its votes and its members. Source: pvecm(1).
//!
//! The text is byte for byte what the original prints, for the parsers that read it. What the original does not
//! have (since when, who is missing) is in JSON; how fast a loss is noticed also in a note, on a terminal.

use std::{
    fmt::Write as _,
    io::{self, IsTerminal as _},
};

use jiff::ZonedDateTime;
use quorate_daemon::last_error;
use quorate_proto::{
    config::v1::get_status_response::State as StoreState,
    gateway::v1::GetClusterRequest,
    membership::v1::{GetStatusRequest, GetStatusResponse as Ring},
    quorum::v1::QuorumStatus,
    types::v1::RingId,
};
use serde::Serialize;

use super::{
    nodes::{self, Columns},
    notices::{self, Transmitting},
    view::{self, ClusterBlock, DeviceBlock, Member, Missing, RingBlock},
};
use crate::{
    client::Client,
    error::Error,
    exit::Exit,
    output::{Output, note, warn},
    time::{ctime, rfc3339},
};

/// Show cluster information, quorum and members.
///
/// Works without quorum. The exit status is 0 if this node is quorate, 2 if it is not, and 1 if a daemon is unreachable. JSON
/// output also includes the missing nodes, since when they are missing, and the worst-case failure detection time. On a terminal,
/// that time is printed as a note.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  pvecm status
  pvecm status -o json
  pvecm status > /dev/null && echo quorate")]
pub(crate) struct Args {
    /// Layout of the text output
    #[arg(long, value_enum, default_value_t, value_name = "LAYOUT")]
    layout: Layout,
}

/// The text's layout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
enum Layout {
    /// corosync 3: with cluster information, ring id in hex
    #[default]
    Current,
    /// corosync 2: without cluster information, ring id in decimal
    Legacy,
}

/// The document of `pvecm status -o json`.
#[derive(Debug, Serialize)]
struct Status {
    cluster: ClusterBlock,
    quorum: QuorumBlock,
    votequorum: VotequorumBlock,
    /// Nodes in the present ring, by id.
    members: Vec<Member>,
    /// Nodes that are configured or were seen, and are not in the ring, by id.
    missing: Vec<Missing>,
    /// Absent if none is configured.
    #[serde(skip_serializing_if = "Option::is_none")]
    qdevice: Option<DeviceBlock>,
    ring: RingBlock,
    /// Nodes that were removed and still send packets to this node.
    removed_transmitting: Vec<Transmitting>,
    /// Running nodes that are kept out of the ring; absent if there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    quarantined: Vec<String>,
}

/// The block "Quorum information".
#[derive(Debug, Serialize)]
struct QuorumBlock {
    /// When the question was answered, in local time.
    date: String,
    provider: &'static str,
    /// Nodes in the present ring.
    nodes: usize,
    node_id: u32,
    ring_id: RingIdBlock,
    quorate: bool,
    /// When `quorate` last changed.
    since: Option<String>,
    /// Why the node is not quorate; empty if it is.
    reason: String,
}

/// A ring id in its two parts.
#[derive(Debug, Serialize)]
struct RingIdBlock {
    rep: u32,
    seq: u64,
}

/// The block "Votequorum information".
#[derive(Debug, Serialize)]
struct VotequorumBlock {
    expected_votes: u32,
    highest_expected: u32,
    total_votes: u32,
    /// Votes needed.
    quorum: u32,
    activity_blocked: bool,
    flags: Vec<String>,
    /// The override of the expected votes that was asked for at this node, if one is in force.
    expected_override: Option<OverrideBlock>,
}

/// An operator's word on the expected votes.
#[derive(Debug, Serialize)]
struct OverrideBlock {
    expected_votes: u32,
    since: Option<String>,
    /// When it ends by itself; `null` if it does not.
    expires: Option<String>,
}

impl Args {
    /// Fails; but the text still tells which cluster this is, as the original's does.
    fn fail(&self, cluster: Option<ClusterBlock>, error: Error, out: &mut Output<'_>) -> Result<(), Error> {
        if let Some(cluster) = cluster.filter(|_| !out.is_json() && self.layout == Layout::Current) {
            out.file(cluster_text(&cluster).as_bytes())?;
        }
        Err(error)
    }
}

pub(super) async fn run(args: &Args, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let ring = match ring_status(client).await {
        Ok(ring) => ring,
        Err((cluster, error)) => return args.fail(cluster, error, out),
    };
    if ring.node_id == 0 {
        return Err(view::no_ring(client, ring.down_reason).await);
    }
    let votes = match view::quorum_status(client).await {
        Ok(votes) => votes,
        Err(error) => return args.fail(Some(ClusterBlock::new(&ring)), error, out),
    };
    let overridden = notices::of_override(&votes);
    let mut status = Status::new(&ring, votes, &ZonedDateTime::now());
    status.removed_transmitting = notices::transmitting(client, &ring).await;
    out.answer(&status, || status.text(args.layout))?;
    // Only for a person: cron mails whatever is on standard error, and scripts join it to the text.
    if !out.is_json()
        && io::stdout().is_terminal()
        && let Some(worst) = status.ring.detection_worst_case_ms
    {
        note(format!("worst-case failure detection time: {worst} ms"));
    }
    status.quarantined.iter().for_each(|node| warn(notices::of_quarantine(node)));
    overridden.iter().for_each(note);
    status.removed_transmitting.iter().for_each(|node| warn(node.text()));
    if let Some(error) = last_error::read(&client.root().socket("gatewayd")) {
        warn(format!("other nodes and the web UI cannot reach this node: {error}"));
    }
    if let Some(device) = status.qdevice.as_ref().filter(|it| !status.quorum.quorate && !it.error.is_empty())
    {
        warn(format!("no vote from the QDevice: {}", device.error));
    }
    store_notes(client, status.quorum.quorate).await;
    Exit::NotQuorate.unless(status.quorum.quorate)
}

/// Prints configd's notes on corosync.conf, and why the store is read-only despite quorum. Prints nothing without configd.
async fn store_notes(client: &Client, is_quorate: bool) {
    let request = client.request(quorate_proto::config::v1::GetStatusRequest {});
    if let Ok(answer) = client.config().get_status(request).await {
        let status = answer.into_inner();
        if is_quorate && status.state() == StoreState::ReadOnly {
            warn(&status.reason);
        }
        status.configuration_notes.iter().for_each(note);
        if !status.capacity_note.is_empty() {
            warn(format!("{}; delete files, or edit limits.cfg", status.capacity_note));
        }
    }
}

/// Asks membershipd for the ring; if it does not answer, the gateway can still tell which cluster there is.
#[expect(clippy::result_large_err, reason = "it is called once")]
async fn ring_status(client: &Client) -> Result<Ring, (Option<ClusterBlock>, Error)> {
    let failure = match client.membership().get_status(client.request(GetStatusRequest {})).await {
        Ok(answer) => return Ok(answer.into_inner()),
        Err(status) => Error::from(status),
    };
    // One that hangs has used the time up.
    let client = client.with_new_deadline();
    let cluster = client.cluster().get_cluster(client.request(GetClusterRequest {})).await;
    match cluster {
        Ok(cluster) if cluster.get_ref().cluster_name.is_empty() => Err((None, Error::NotClustered)),
        Ok(cluster) => Err((Some(ClusterBlock::configured(cluster.into_inner())), failure)),
        Err(status) if view::is_clusterd_down(&status) => Err((None, failure)),
        // It knows better why membershipd is not there, such as a corosync.conf with mistakes.
        Err(status) => Err((None, Error::from(status))),
    }
}

impl Status {
    fn new(ring: &Ring, votes: QuorumStatus, now: &ZonedDateTime) -> Self {
        let members = view::members(&votes);
        let missing = view::missing(&votes);
        let ring_id = votes.ring.unwrap_or_default();
        Self {
            cluster: ClusterBlock::new(ring),
            quorum: QuorumBlock {
                date: ctime(now),
                provider: "corosync_votequorum",
                nodes: members.len(),
                node_id: votes.node_id,
                ring_id: RingIdBlock { rep: ring_id.rep, seq: ring_id.seq },
                quorate: votes.quorate,
                since: rfc3339(votes.since.as_ref()),
                reason: votes.reason,
            },
            votequorum: VotequorumBlock {
                expected_votes: votes.expected_votes,
                highest_expected: votes.highest_expected,
                total_votes: votes.total_votes,
                quorum: votes.quorum,
                activity_blocked: !votes.quorate,
                flags: votes.flags,
                expected_override: votes.expected_override.as_ref().map(|it| OverrideBlock {
                    expected_votes: it.expected_votes,
                    since: rfc3339(it.since.as_ref()),
                    expires: rfc3339(it.expires.as_ref()),
                }),
            },
            members,
            missing,
            qdevice: votes.device.as_ref().map(DeviceBlock::new),
            ring: RingBlock::new(ring),
            removed_transmitting: Vec::new(),
            quarantined: ring.quarantined.clone(),
        }
    }

    fn text(&self, layout: Layout) -> String {
        let cluster = match layout {
            Layout::Current => cluster_text(&self.cluster) + "\n",
            Layout::Legacy => String::new(),
        };
        let columns = Columns { hex: true, addresses: true, qdevice: false };
        let members = nodes::table(&self.members, self.qdevice.as_ref(), columns);
        [cluster, self.quorum_text(layout, columns), self.votequorum_text(), members].concat()
    }

    fn quorum_text(&self, layout: Layout, columns: Columns) -> String {
        let quorum = &self.quorum;
        let ring = RingId { rep: quorum.ring_id.rep, seq: quorum.ring_id.seq };
        let ring = match layout {
            Layout::Current => quorate_types::RingId::from(ring).to_string(),
            Layout::Legacy => ring.seq.to_string(),
        };
        let mut text = heading("Quorum information");
        field(&mut text, "Date:", &quorum.date);
        field(&mut text, "Quorum provider:", quorum.provider);
        field(&mut text, "Nodes:", &quorum.nodes.to_string());
        field(&mut text, "Node ID:", &columns.node_id(quorum.node_id));
        field(&mut text, "Ring ID:", &ring);
        field(&mut text, "Quorate:", if quorum.quorate { "Yes" } else { "No" });
        text.push('\n');
        text
    }

    fn votequorum_text(&self) -> String {
        let votes = &self.votequorum;
        let blocked = if votes.activity_blocked { "Activity blocked" } else { " " };
        let flags: String = votes.flags.iter().map(|flag| format!("{flag} ")).collect();
        let mut text = heading("Votequorum information");
        field(&mut text, "Expected votes:", &votes.expected_votes.to_string());
        field(&mut text, "Highest expected:", &votes.highest_expected.to_string());
        field(&mut text, "Total votes:", &votes.total_votes.to_string());
        field(&mut text, "Quorum:", &format!("{} {blocked}", votes.quorum));
        field(&mut text, "Flags:", &flags);
        text.push('\n');
        text
    }
}

/// The blocks "Quorum information" and "Votequorum information".
pub(super) fn votes_text(votes: QuorumStatus, columns: Columns) -> String {
    let status = Status::new(&Ring::default(), votes, &ZonedDateTime::now());
    status.quorum_text(Layout::Current, columns) + &status.votequorum_text()
}

fn cluster_text(cluster: &ClusterBlock) -> String {
    let mut text = heading("Cluster information");
    field(&mut text, "Name:", &cluster.name);
    field(&mut text, "Config Version:", &cluster.config_version.to_string());
    field(&mut text, "Transport:", &cluster.transport);
    field(&mut text, "Secure auth:", if cluster.secure_auth { "on" } else { "off" });
    text
}

/// A title and a line under it.
fn heading(title: &str) -> String {
    format!("{title}\n{}\n", "-".repeat(title.len()))
}

/// A label and its value, which starts in column 19.
fn field(text: &mut String, label: &str, value: &str) {
    let _ = writeln!(text, "{label:<18}{value}");
}

#[cfg(test)]
mod tests {
    use jiff::{Timestamp, tz::TimeZone};
    use quorate_proto::quorum::v1::quorum_device::Vote;

    use super::*;
    use crate::pvecm::view::samples;

    fn status(ring: &Ring, votes: QuorumStatus) -> Status {
        let now = "2026-03-07T09:15:02Z".parse::<Timestamp>().unwrap().to_zoned_datetime(TimeZone::UTC);
        Status::new(ring, votes, &now)
    }

    #[test]
    fn a_quorate_cluster_is_laid_out_byte_for_byte_as_the_original_does_it() {
        let text = status(&samples::ring(), samples::four_nodes()).text(Layout::Current);
        assert_eq!(text, include_str!("../../tests/data/status-quorate.txt"));
    }

    #[test]
    fn a_minority_is_shown_as_blocked_with_a_blank_after_the_empty_flags() {
        let text = status(&samples::ring(), samples::one_of_four()).text(Layout::Current);
        assert_eq!(text, include_str!("../../tests/data/status-blocked.txt"));
    }

    #[test]
    fn every_flag_is_followed_by_one_blank() {
        let mut votes = samples::four_nodes();
        votes.flags = vec!["2Node".into(), "Quorate".into(), "WaitForAll".into()];
        let text = status(&samples::ring(), votes).text(Layout::Current);
        assert!(text.contains("\nFlags:            2Node Quorate WaitForAll \n"));
    }

    #[test]
    fn the_legacy_layout_has_no_cluster_block_and_a_decimal_ring_sequence() {
        let text = |layout| status(&samples::ring(), samples::four_nodes()).text(layout);
        let current = text(Layout::Current);
        let (_, rest) = current.split_once("\n\nQuorum information\n").unwrap();
        let expected = rest.replace("Ring ID:          1.2f4\n", "Ring ID:          756\n");
        assert_ne!(rest, expected);
        assert_eq!(text(Layout::Legacy), format!("Quorum information\n{expected}"));
    }

    #[test]
    fn a_quorum_device_has_a_column_and_a_line_as_corosync_prints_them() {
        let text = status(&samples::ring(), samples::two_and_arbiter()).text(Layout::Current);
        let table = "    Nodeid      Votes    Qdevice Name\n\
                     0x00000001          1    A,V,NMW 10.10.10.1 (local)\n\
                     0x00000002          1    A,V,NMW 10.10.10.2\n\
                     0x00000000          1            Qdevice\n";
        assert!(text.ends_with(table), "{text}");
        assert!(text.contains("\nFlags:            Quorate Qdevice \n"));

        let mut votes = samples::two_and_arbiter();
        votes.device.as_mut().unwrap().vote = Vote::Refused.into();
        let text = status(&samples::ring(), votes).text(Layout::Current);
        assert!(text.ends_with("0x00000000          0            Qdevice (votes 1)\n"), "{text}");
    }

    #[test]
    fn json_has_the_documented_fields() {
        let document = status(&samples::ring(), samples::one_of_four());
        let json = serde_json::to_string_pretty(&document).unwrap() + "\n";
        assert_eq!(json, include_str!("../../tests/data/status-blocked.json"));
    }
}
