//! Findings about accounts: users who are locked out by a restriction that cannot be enforced, and invalid lines of `user.cfg`.

use std::time::SystemTime;

use quorate_daemon::status;
use quorate_proto::gateway::v1::Finding;
use tonic::{Code, Request, Status};

use crate::{auth::Caller, token::unix_seconds, tree::Tree, web::accounts::Accounts};

/// Most users or lines that one finding names.
const NAMED_MAX: usize = 10;

/// To examine a proposed corosync.conf, the nodes open its key file and resolve its host names. Only root may choose those.
pub(super) fn check_proposal<T>(request: &Request<T>, proposed: &str) -> Result<(), Status> {
    if proposed.is_empty() || !matches!(request.extensions().get::<Caller>(), Some(Caller::User { .. })) {
        return Ok(());
    }
    let message =
        "corosync_conf: a proposed file can name host paths; only root can have one examined, on a node";
    Err(status::error(Code::PermissionDenied, "OPERATOR_ONLY", message, [("key", "corosync_conf")]))
}

/// The findings; none while the config store cannot be read, which has a finding of its own.
pub(super) async fn findings(tree: &Tree) -> Vec<Finding> {
    let Ok(sources) = Accounts::sources(tree).await else { return Vec::new() };
    let (accounts, now) = (Accounts::parse(&sources), unix_seconds(SystemTime::now()));
    let restricted = accounts.acl.users().filter(|user| accounts.restriction(user, now).is_some());
    [
        finding(
            "LOGIN_RESTRICTED",
            "users with a restriction that cannot be enforced yet are denied login",
            restricted.map(|user| user.name.clone()).collect(),
            "'pvecm user list' shows the cause and the remedy for each",
        ),
        finding(
            "USER_CFG_INVALID",
            "user.cfg has invalid lines",
            accounts.acl.invalid_lines().iter().map(ToString::to_string).collect(),
            "repair or remove them; until then, users and groups that they name are denied login",
        ),
    ]
    .into_iter()
    .flatten()
    .collect()
}

fn finding(id: &str, what: &str, mut items: Vec<String>, remedy: &str) -> Option<Finding> {
    let more = items.len().saturating_sub(NAMED_MAX);
    items.truncate(NAMED_MAX);
    items.extend((more > 0).then(|| format!("and {more} more")));
    let reason = format!("{what}: {}", items.join(", "));
    (!items.is_empty()).then(|| Finding {
        id: id.to_owned(),
        node: String::new(),
        reason,
        way_out: remedy.to_owned(),
    })
}
