//! Findings about accounts: users who are locked out by a restriction that cannot be enforced, and invalid lines of `user.cfg`.

use quorate_daemon::{client::deadline, findings::warning};
use quorate_formats::{
    paths::USER_CFG,
    users::{Line, UserConfig},
};
use quorate_proto::gateway::v1::{Finding, ListUsersRequest, access_service_client::AccessServiceClient};
use quorate_types::Reason;

use super::evaluate::finding;
use crate::{LocalNode, daemons::READ, error::Result, read_cache};

/// Most users or lines that one finding names.
const NAMED_MAX: usize = 10;

/// The findings, and a warning if the restrictions could not be checked.
pub(super) async fn findings(node: &LocalNode) -> Result<Vec<Finding>> {
    let Some(file) = read_cache::get(&node.store, USER_CFG).await? else { return Ok(Vec::new()) };
    let config = UserConfig::parse(&file.content);
    let invalid = config.lines().enumerate().filter(|(_, line)| matches!(line, Line::Invalid(_)));
    let invalid = invalid.map(|(index, _)| (index + 1).to_string()).collect();
    // The gateway decides about logins, so it is the authority on restrictions.
    let mut gateway = AccessServiceClient::new(node.daemons.channel("gatewayd"));
    let users = gateway.list_users(deadline(ListUsersRequest {}, READ)).await;
    let not_checked = users.as_ref().err().map(|status| {
        let reason = format!("login restrictions were not checked: gatewayd: {}", status.message());
        warning(Reason::SettingsNotChecked, "", "check:logins", reason, "run 'pvecm doctor' again")
    });
    let users = users.map(|response| response.into_inner().users).unwrap_or_default();
    let findings = [
        listing(
            Reason::LoginRestricted,
            "users with a restriction that cannot be enforced yet are denied login",
            users.into_iter().filter(|user| !user.restriction.is_empty()).map(|user| user.name).collect(),
            "'pvecm user list' shows the cause and the remedy for each",
        ),
        listing(
            Reason::UserCfgInvalid,
            "user.cfg has invalid lines",
            invalid,
            "repair or remove them; until then, users and groups that they name are denied login",
        ),
    ];
    Ok(findings.into_iter().flatten().chain(not_checked).collect())
}

fn listing(id: Reason, what: &str, mut items: Vec<String>, remedy: &str) -> Option<Finding> {
    let more = items.len().saturating_sub(NAMED_MAX);
    items.truncate(NAMED_MAX);
    items.extend((more > 0).then(|| format!("and {more} more")));
    (!items.is_empty()).then(|| finding(id, "", format!("{what}: {}", items.join(", ")), remedy))
}
