//! Reports renames that have not finished: the node's guests cannot start meanwhile.

use quorate_client::ConfigStore;
use quorate_daemon::findings::{Finding, error};
use quorate_types::Reason;

use crate::{error::Result, nodes::rename};

pub(super) async fn findings(store: &ConfigStore) -> Result<Vec<Finding>> {
    let unfinished = |(new, old): (String, String)| {
        let reason = format!("its rename to '{new}' is incomplete, and its guests may be in nodes/{new}");
        let remedy = format!(
            "run 'pvecm rename {new}' on it; if it was removed, move the guests to a member and delete nodes/{new}"
        );
        error(Reason::NameDiffers, &old, &format!("rename:{new}"), reason, &remedy)
    };
    Ok(rename::markers(store).await?.into_iter().map(unfinished).collect())
}
