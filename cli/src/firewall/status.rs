//! `pve-firewall status`, `compile`, `start`, `stop`, `localnet`.

use std::fmt::Write as _;

use quorate_proto::firewall::v1 as api;
use serde::Serialize;

use crate::{
    client::Client,
    error::Error,
    exit::Exit,
    output::{Output, remark},
    time,
};

/// Something wrong in a file, as `-o json` prints it.
#[derive(Debug, Serialize)]
struct Problem {
    file: String,
    line: u32,
    text: String,
    warning: bool,
}

/// The state, as `-o json` prints it.
#[derive(Debug, Serialize)]
struct Status {
    status: &'static str,
    reason: String,
    /// When the rules in force were last changed.
    changed: Option<String>,
    guests: u32,
    problems: Vec<Problem>,
}

/// The rules, as `-o json` prints them.
#[derive(Debug, Serialize)]
struct Compiled {
    ruleset: String,
    problems: Vec<Problem>,
}

/// The network, as `-o json` prints it.
#[derive(Debug, Serialize)]
struct Network {
    node: String,
    address: String,
    detected_network: String,
    local_network: String,
    members: Vec<Member>,
}

#[derive(Debug, Serialize)]
struct Member {
    name: String,
    addresses: Vec<String>,
}

impl From<api::Problem> for Problem {
    fn from(problem: api::Problem) -> Self {
        let api::Problem { file, line, text, warning } = problem;
        Self { file, line, text, warning }
    }
}

impl Problem {
    fn place(&self) -> String {
        match (self.file.as_str(), self.line) {
            ("", _) => String::new(),
            (file, 0) => format!("{file}: "),
            (file, line) => format!("{file}:{line}: "),
        }
    }

    fn kind(&self) -> &'static str {
        if self.warning { "warning" } else { "error" }
    }
}

fn problems(problems: Vec<api::Problem>) -> Vec<Problem> {
    problems.into_iter().map(Problem::from).collect()
}

/// Whether the files apply as written.
fn are_harmless(problems: &[Problem]) -> bool {
    problems.iter().all(|problem| problem.warning)
}

impl From<api::GetStatusResponse> for Status {
    fn from(answer: api::GetStatusResponse) -> Self {
        let status = match answer.state() {
            api::State::Enabled => "enabled/running",
            api::State::Stopped => "enabled/stopped",
            api::State::Failed => "enabled/failed",
            api::State::Disabled | api::State::Unspecified => "disabled/running",
        };
        let changed = time::timestamp(answer.changed.as_ref()).map(time::local);
        Self {
            status,
            reason: answer.reason,
            changed,
            guests: answer.guests,
            problems: problems(answer.problems),
        }
    }
}

/// The first line is the original's; what is wrong follows.
fn text(status: &Status) -> String {
    let mut text = format!("Status: {}\n", status.status);
    if !status.reason.is_empty() {
        let _ = writeln!(text, "error: {}", status.reason);
    }
    if let Some(changed) = &status.changed {
        let _ =
            writeln!(text, "rules active since {changed}, covering the host and {} guest(s)", status.guests);
    }
    for problem in &status.problems {
        let _ = writeln!(text, "{}: {}{}", problem.kind(), problem.place(), problem.text);
    }
    text
}

fn show(answer: api::GetStatusResponse, out: &mut Output<'_>) -> Result<(), Error> {
    let status = Status::from(answer);
    out.answer(&status, || text(&status))?;
    Exit::Unfit.unless(status.reason.is_empty() && are_harmless(&status.problems))
}

pub(super) async fn status(client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let request = client.request(api::GetStatusRequest::default());
    show(client.firewall().get_status(request).await?.into_inner(), out)
}

pub(super) async fn start(client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let request = client.request(api::StartRequest {});
    let answer = client.firewall().start(request).await?.into_inner();
    show(answer.status.ok_or(Error::Incomplete("the status request"))?, out)
}

pub(super) async fn stop(client: &Client) -> Result<(), Error> {
    let request = client.request(api::StopRequest {});
    client.firewall().stop(request).await?;
    Ok(())
}

pub(super) async fn compile(client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let request = client.request(api::CompileRequest {});
    let answer = client.firewall().compile(request).await?.into_inner();
    let compiled = Compiled { ruleset: answer.ruleset, problems: problems(answer.problems) };
    // The rules alone go to standard output: nft can read them.
    out.answer(&compiled, || compiled.ruleset.clone())?;
    if !out.is_json() {
        for problem in &compiled.problems {
            remark(problem.kind(), &format!("{}{}", problem.place(), problem.text));
        }
    }
    Exit::Unfit.unless(are_harmless(&compiled.problems))
}

pub(super) async fn localnet(client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let request = client.request(api::GetNetworkRequest {});
    let answer = client.firewall().get_network(request).await?.into_inner();
    let member =
        |member: api::get_network_response::Member| Member { name: member.name, addresses: member.addresses };
    let network = Network {
        node: answer.node,
        address: answer.address,
        detected_network: answer.detected_network,
        local_network: answer.local_network,
        members: answer.members.into_iter().map(member).collect(),
    };
    out.answer(&network, || network_text(&network))
}

/// The lines of the original.
fn network_text(network: &Network) -> String {
    let mut text = format!(
        "local hostname: {}\nlocal IP address: {}\nnetwork auto detect: {}\nusing local_network: {}\n\n\
         accepting corosync traffic from/to:\n",
        network.node, network.address, network.detected_network, network.local_network
    );
    for member in network.members.iter().filter(|member| member.name != network.node) {
        let _ = writeln!(text, " - {}: {}", member.name, member.addresses.join(", "));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_line_is_the_originals_and_errors_have_file_line_and_a_way_out() {
        let problem = api::Problem {
            file: "firewall/cluster.fw".into(),
            line: 7,
            text: "there is no macro 'HTPS'; is it HTTPS?".into(),
            warning: false,
        };
        let mut answer = api::GetStatusResponse { problems: vec![problem], ..Default::default() };
        answer.set_state(api::State::Enabled);
        let status = Status::from(answer);
        assert_eq!(
            text(&status),
            "Status: enabled/running\nerror: firewall/cluster.fw:7: there is no macro 'HTPS'; is it HTTPS?\n"
        );
        assert!(!are_harmless(&status.problems));
    }
}
