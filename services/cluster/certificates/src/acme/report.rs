//! Findings: a renewal that has failed, would fail, or will not happen.

use clusterd_base::error::Result;
use quorate_daemon::findings::{self, Finding};
use quorate_pki::custom::Slot;
use quorate_types::Reason;

use super::{
    Acme, command, name,
    plan::{self, Plan},
    record::SlotState,
    renewal,
};

impl Acme {
    /// The findings of this node.
    ///
    /// # Errors
    /// If the config store cannot be read.
    pub async fn findings(self) -> Result<Vec<Finding>> {
        let mut all = Vec::new();
        for slot in [Slot::Node, Slot::Floating].into_iter().filter(|slot| self.is_responsible(*slot)) {
            all.extend(match self.examine(slot).await {
                Err(error) if error.is(Reason::AcmeConfigInvalid) || error.is(Reason::NotFound) => {
                    let reason = format!("the ACME certificate cannot be ordered or renewed: {error}");
                    Some(self.warning(Reason::AcmeConfigInvalid, slot, reason, "correct that setting"))
                }
                other => other?,
            });
        }
        Ok(all)
    }

    async fn examine(&self, slot: Slot) -> Result<Option<Finding>> {
        let node = &self.node;
        let state = SlotState::read(node, slot).await?;
        let (config, is_ordered) =
            (plan::config(node, slot, &state.record).await?, state.ordered().is_some());
        if config.domains.is_empty() || (slot == Slot::Floating && !is_ordered) {
            return Ok(None);
        }
        Plan::new(node, &config).await?;
        if !is_ordered {
            let reason = "the node has ACME domains, but its certificate is not from an order of this cluster, so ACME does not renew it";
            let remedy =
                format!("run {}, or delete the node's ACME options", command(node, slot, "order --force"));
            return Ok(Some(self.warning(Reason::AcmeNotOrdered, slot, reason.to_owned(), &remedy)));
        }
        let failures = renewal::stored_failures(node, slot);
        Ok((failures.fingerprint == state.record.fingerprint).then(|| {
            let reason = format!("the ACME certificate could not be renewed: {}", failures.cause);
            let remedy =
                format!("remove the cause, then wait for the retry or run {}", command(node, slot, "renew"));
            self.warning(Reason::AcmeRenewalFailed, slot, reason, &remedy)
        }))
    }

    fn warning(&self, id: Reason, slot: Slot, reason: String, remedy: &str) -> Finding {
        findings::warning(id, self.node.name.as_str(), &format!("acme:{}", name(slot)), reason, remedy)
    }
}
