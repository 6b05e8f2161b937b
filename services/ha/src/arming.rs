//! Disarms and arms HA, and reports how far that has come.

use std::collections::BTreeSet;

use ha_core::{Edit, Files, resources, status::Mode};
use quorate_formats::ha::disarm::{self, Disarm};

use crate::{
    edit::{self, put},
    error::Result,
    store::Store,
};

/// Disarms HA with a resource mode, or arms it.
pub(crate) async fn set(store: &Store, mode: Option<Disarm>) -> Result<()> {
    let prepare = || async {
        let path = disarm::PATH.to_owned();
        let expected = store.read(&path).await?.map_or(0, |file| file.version);
        let mut edits = vec![match mode {
            Some(mode) => Edit::Put { path, text: mode.print(), expected },
            None if expected == 0 => Edit::Check { path, expected },
            None => Edit::Delete { path, expected },
        }];
        // A start checks this file's version, so one that began without a guard fails instead of running unprotected.
        if let Some(file) = store.read(resources::PATH).await?.filter(|_| expected > 0) {
            edits.push(put(resources::PATH, file.text.to_string(), file.version));
        }
        Ok(edits)
    };
    edit::commit(store, prepare).await
}

/// The state of fencing, and the members that have yet to confirm that it is disarmed.
pub(crate) fn state(files: &Files, members: &BTreeSet<String>) -> (&'static str, Vec<String>) {
    let is_idle = files.resources().is_empty();
    if files.disarm().is_none() {
        return (if is_idle { "standby" } else { "armed" }, Vec::new());
    }
    let has_confirmed = |node: &str| {
        files.agent(node).is_some_and(|(agent, _)| {
            agent.guarded.is_empty() && (agent.disarmed || agent.mode != Mode::Active)
        })
    };
    let armed: Vec<String> =
        members.iter().filter(|node| !is_idle && !has_confirmed(node)).cloned().collect();
    (if armed.is_empty() { "disarmed" } else { "disarming" }, armed)
}
