//! Asking every node of the cluster what it finds.

use std::time::{Duration, SystemTime};

use futures_util::future::join_all;
use quorate_daemon::client::deadline;
use quorate_proto::gateway::v1::{
    ExamineNodeRequest, NodeFacts, diagnostics_service_client::DiagnosticsServiceClient,
};

use super::{
    facts,
    judge::{Answer, Clock, Examined},
    policies::ask_firewall,
};
use crate::{health::NodeHealth, life_cycle::ThisNode, member, remote, roster::Roster};

/// How long a node may take.
const LIMIT: Duration = Duration::from_secs(10);

/// What every configured node says, of a proposed corosync.conf if there is one; this node alone if it is in no cluster.
pub(super) async fn all(
    node: &ThisNode,
    roster: &Roster,
    health: &NodeHealth,
    proposed: &str,
) -> Vec<Examined> {
    let conf = roster.conf().await;
    let own = node.name.as_str();
    let others: Vec<(String, Vec<String>)> = conf
        .iter()
        .flat_map(|conf| &conf.nodes)
        .filter(|other| other.name.as_str() != own)
        .map(|other| (other.name.to_string(), other.addresses.values().cloned().collect()))
        .collect();
    let listed = conf.as_ref().and_then(|conf| conf.node_named(own));
    let addresses = listed.map(|node| node.addresses.values().cloned().collect()).unwrap_or_default();
    let here = async {
        let (facts, firewall) = tokio::join!(
            facts::collect(node, health, proposed),
            ask_firewall(node.daemons.channel("filterd"))
        );
        Examined { name: own.to_owned(), addresses, answer: Ok(Answer { facts, clock: None, firewall }) }
    };
    let there = join_all(others.into_iter().map(|(name, addresses)| async move {
        let answer = ask(node, &name, &addresses, proposed).await;
        Examined { name, addresses, answer }
    }));
    let (here, mut examined) = tokio::join!(here, there);
    examined.push(here);
    examined
}

/// What another node says, or why it says nothing.
async fn ask(node: &ThisNode, name: &str, addresses: &[String], proposed: &str) -> Result<Answer, String> {
    let first = addresses.first().map(|address| member::with_port(address));
    let channel = remote::connect(node, name, first).await?;
    let request = ExamineNodeRequest { corosync_conf: proposed.to_owned() };
    let mut gateway = DiagnosticsServiceClient::new(channel.clone());
    let timed = async {
        (SystemTime::now(), gateway.examine_node(deadline(request, LIMIT)).await, SystemTime::now())
    };
    let ((sent, answer, arrived), firewall) = tokio::join!(timed, ask_firewall(channel));
    let answer = answer.map_err(|status| status.message().to_owned())?;
    let facts = answer.into_inner().facts.unwrap_or_default();
    let clock = clock(&facts, sent, arrived);
    Ok(Answer { facts, clock, firewall })
}

/// How far its clock is from this node's, as NTP reckons it; `None` if it told no times.
fn clock(facts: &NodeFacts, sent: SystemTime, arrived: SystemTime) -> Option<Clock> {
    let received = SystemTime::try_from(facts.received?).ok()?;
    let answered = SystemTime::try_from(facts.answered?).ok()?;
    let ahead = f64::midpoint(seconds(received, sent), seconds(answered, arrived));
    let error = (seconds(arrived, sent) - seconds(answered, received)).max(0.0) / 2.0;
    Some(Clock { ahead, error })
}

/// Seconds from `from` to `to`, below zero if it is before.
fn seconds(to: SystemTime, from: SystemTime) -> f64 {
    match to.duration_since(from) {
        Ok(after) => after.as_secs_f64(),
        Err(before) => -before.duration().as_secs_f64(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_is_compared_without_the_time_that_the_node_took() {
        let at = |milliseconds: u64| SystemTime::UNIX_EPOCH + Duration::from_millis(milliseconds);
        // Ten ms there, 500 ms of work, ten ms back; its clock is three seconds ahead.
        let facts = NodeFacts {
            received: Some(at(13_010).into()),
            answered: Some(at(13_510).into()),
            ..NodeFacts::default()
        };
        let clock = clock(&facts, at(10_000), at(10_520)).unwrap();
        assert!((clock.ahead - 3.0).abs() < 1e-6 && (clock.error - 0.01).abs() < 1e-6, "{clock:?}");
    }
}
