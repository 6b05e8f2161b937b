//! Rejects a change of corosync.conf that would end the quorum of the online nodes, and so fence their HA guests.

use corosync_conf::ClusterConf;
use quorate_proto::quorum::v1::QuorumStatus;
use quorate_types::Reason;

use crate::{
    checks::NOTHING_CHANGED,
    error::{Error, Result},
    lifecycle::online,
};

/// Checks a cluster whose quorum relies on `two_node`, a QDevice that is being removed, or lowered expected votes.
pub(crate) fn check(
    what: &str,
    status: &QuorumStatus,
    current: &ClusterConf,
    next: &ClusterConf,
) -> Result<()> {
    let online = online(status);
    let votes_in = |conf: &ClusterConf| -> u32 {
        conf.nodes.iter().filter(|node| online.contains(&node.id.get())).map(|node| node.votes).sum()
    };
    // Without quorum, the write fails with its own reason.
    if !status.quorate || votes_in(current) > current.expected_votes() / 2 {
        return Ok(());
    }
    let (present, options) = (votes_in(next), &next.quorum);
    let expected = if status.expected_override.is_some() || options.last_man_standing {
        next.expected_votes().min(status.expected_votes)
    } else if options.expected_votes_tracking {
        next.expected_votes().max(status.expected_votes)
    } else {
        next.expected_votes()
    };
    let wins_tie = status.changing_rule.as_ref().is_some_and(|rule| online.contains(&rule.tie_breaker));
    if present + u32::from(wins_tie) > expected / 2
        || options.device.is_some()
        || (options.two_node && next.nodes.len() <= 2)
    {
        return Ok(());
    }
    let message = format!(
        "{what}: the cluster would lose quorum, with {present} of {expected} votes; first start the offline nodes, or remove \
         them with 'pvecm delnode'; {NOTHING_CHANGED}"
    );
    Err(Error::precondition(Reason::QuorumWouldBeLost, message))
}
