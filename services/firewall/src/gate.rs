//! Answers guestd's question before a start: are the rules of these interfaces in the kernel?

use crate::{
    driver::{FirewallState, View},
    error::Error,
};

/// Succeeds if every interface is filtered.
pub(crate) fn check(view: &View, vmid: u32, interfaces: &[String]) -> Result<(), Error> {
    if !view.is_current {
        return Err(Error::Stale);
    }
    let compiled = &view.compiled;
    let is_missing = |interface: &&String| {
        !compiled.rules.nics.iter().any(|nic| nic.vmid == vmid && nic.interface == **interface)
    };
    let reason = match &view.firewall {
        FirewallState::Failed(reason) => reason.clone(),
        FirewallState::Stopped => "the firewall is stopped on this node; run 'pve-firewall start'".to_owned(),
        _ if compiled.blocked.contains(&vmid) => {
            let file = format!("firewall/{vmid}.fw");
            let mut causes =
                compiled.problems.iter().filter(|problem| problem.line == 0 && !problem.is_warning);
            let cause = causes.find(|problem| problem.file == file);
            cause.map_or_else(
                || "see 'pve-firewall status'".to_owned(),
                |cause| format!("{file}: {}", cause.text),
            )
        }
        _ => match interfaces.iter().find(is_missing) {
            Some(missing) => {
                format!("there are no rules for {missing}; see 'pve-firewall status', then retry")
            }
            None => return Ok(()),
        },
    };
    Err(Error::Failed(reason))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use firewall_core::{Problem, keeper::Compiled, ruleset::Nic};

    use super::*;

    #[test]
    fn only_rules_that_are_current_and_installed_let_a_guest_start() {
        let mut compiled = Compiled::default();
        compiled.rules.nics =
            vec![Nic::blocked(100, 0, "tap100i0", ""), Nic::blocked(101, 0, "tap101i0", "")];
        compiled.blocked.insert(101);
        compiled.problems.push(Problem::error("firewall/101.fw", 0, "too many rules"));
        let good = View {
            firewall: FirewallState::Enabled,
            compiled: Arc::new(compiled),
            nft: Default::default(),
            facts: None,
            network: Default::default(),
            changed: None,
            is_current: true,
        };
        let ask = |view: &View, vmid, interface: &str| {
            check(view, vmid, &[interface.to_owned()]).map_err(|error| error.to_string())
        };
        assert_eq!(ask(&good, 100, "tap100i0"), Ok(()));
        for (view, vmid, interface, cause) in [
            (good.clone(), 100, "tap100i1", "no rules for tap100i1"),
            (good.clone(), 101, "tap101i0", "firewall/101.fw: too many rules"),
            (View { is_current: false, ..good.clone() }, 100, "tap100i0", "config store"),
            (
                View { firewall: FirewallState::Stopped, ..good.clone() },
                100,
                "tap100i0",
                "pve-firewall start",
            ),
            (
                View { firewall: FirewallState::Failed("no nft".into()), ..good.clone() },
                100,
                "tap100i0",
                "no nft",
            ),
        ] {
            let error = ask(&view, vmid, interface).unwrap_err();
            assert!(error.contains(cause), "{error}");
        }
    }
}
