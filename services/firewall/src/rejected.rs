//! Finds out whose rules nft rejects. A ruleset is one transaction, so one rejected rule would otherwise keep the node and all other
//! guests from getting theirs.

use std::collections::BTreeMap;

use firewall_core::{Problem, Ruleset, keeper::Compiled, ruleset::Nic};

/// Runs of `nft --check` in one search: enough for a dozen rejected guests among thousands.
const CHECKS_MAX: usize = 256;

/// nft's error for each part of a ruleset that it rejects on its own.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Rejected {
    host: Option<String>,
    guests: BTreeMap<u32, String>,
}

impl Rejected {
    /// Searches by bisection. `check` returns nft's error. `None`: no part is rejected on its own.
    pub(crate) async fn find<F: Future<Output = Option<String>>>(
        rules: &Ruleset,
        mut check: impl FnMut(Ruleset) -> F,
    ) -> Option<Self> {
        let part = |host, nics| Ruleset { host, nics, log_limit: rules.log_limit.clone() };
        let mut found = Self::default();
        if rules.host.is_some() {
            found.host = check(part(rules.host.clone(), Vec::new())).await;
        }
        let guests: Vec<&[Nic]> = rules.nics.chunk_by(|one, two| one.vmid == two.vmid).collect();
        let mut suspects = vec![&guests[..]];
        for _ in 0..CHECKS_MAX {
            let Some(some) = suspects.pop().filter(|some| !some.is_empty()) else { break };
            match (check(part(None, some.concat())).await, some) {
                (None, _) => {}
                (Some(error), [guest]) => drop(found.guests.insert(guest[0].vmid, error)),
                (Some(_), _) => suspects.extend(<[_; 2]>::from(some.split_at(some.len() / 2))),
            }
        }
        (found != Self::default()).then_some(found)
    }

    /// Replaces the rejected parts with those that were installed before. Without such rules the node gets only its policies, and a
    /// guest's traffic is dropped.
    pub(crate) fn replace(&self, compiled: &mut Compiled, installed: &Ruleset) {
        if let Some(error) = &self.host {
            compiled.rules.host = installed.host.clone().or_else(|| compiled.fallback.clone());
            let effect =
                "its earlier rules stay; without any, all rules are skipped and 'policy_in: DROP' applies";
            let text = format!("nft rejects the rules of this node: {error}");
            compiled.problems.push(Problem::error("", 0, text).with_effect(effect));
        }
        for nic in compiled.rules.nics.iter_mut().filter(|nic| self.guests.contains_key(&nic.vmid)) {
            let earlier = installed.nics.iter().find(|earlier| earlier.interface == nic.interface).cloned();
            *nic = earlier
                .unwrap_or_else(|| Nic::blocked(nic.vmid, nic.number, &nic.interface, "rejected by nft"));
        }
        for (vmid, error) in &self.guests {
            compiled.blocked.insert(*vmid);
            let effect =
                "the guest does not start; if it runs, its earlier rules stay, or its traffic is dropped";
            let text = format!("nft rejects the rules of this guest: {error}");
            compiled
                .problems
                .push(Problem::error(&format!("firewall/{vmid}.fw"), 0, text).with_effect(effect));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    fn nic(vmid: u32, origin: &str) -> Nic {
        Nic::blocked(vmid, 0, &format!("tap{vmid}i0"), origin)
    }

    #[tokio::test]
    async fn only_the_rejected_guests_lose_their_new_rules() {
        let mut compiled = Compiled::default();
        let origin = |vmid| if [107, 900].contains(&vmid) { "bad" } else { "new" };
        compiled.rules.nics = (100..1100).map(|vmid| nic(vmid, origin(vmid))).collect();
        let mut checks = 0;
        let check = |rules: Ruleset| {
            checks += 1;
            ready(rules.nics.iter().any(|nic| nic.sent[0].origin == "bad").then(|| "syntax error".to_owned()))
        };
        let rejected = Rejected::find(&compiled.rules, check).await.unwrap();
        assert!(checks < 45, "{checks}");

        rejected.replace(&mut compiled, &Ruleset { nics: vec![nic(107, "old")], ..Ruleset::default() });

        let origins = compiled.rules.nics.iter().map(|nic| (nic.vmid, nic.sent[0].origin.as_str()));
        let replaced: Vec<_> = origins.filter(|(_, origin)| *origin != "new").collect();
        assert_eq!(replaced, [(107, "old"), (900, "rejected by nft")]);
        assert_eq!(compiled.blocked, [107, 900].into());
        assert!(
            compiled.problems[0]
                .to_string()
                .starts_with("firewall/107.fw: nft rejects the rules of this guest: syntax error")
        );
        assert_eq!(Rejected::find(&compiled.rules, |_| ready(None)).await, None);
    }
}
