//! Limits on what the files expand to. Groups, macros, NICs and lists of sets multiply, so small files can describe billions of rules.

use crate::file::Reason;

/// Expanded rules of the node, or of one guest.
pub const RULES_MAX: usize = 100_000;
/// Expanded rules that every guest may have, whatever other guests have.
pub const GUARANTEED: usize = 2_000;
/// Expanded rules that all guests together may have beyond their guaranteed ones.
pub const SHARED: usize = 200_000;
/// Address or port ranges that count as one rule.
pub const RANGES_PER_RULE: usize = 16;

/// Counts expanded rules before they are created.
#[derive(Debug, Clone, Copy)]
pub(super) struct Budget {
    limit: usize,
    used: usize,
}

impl Budget {
    pub(super) const fn new(limit: usize) -> Self {
        Self { limit, used: 0 }
    }

    /// A budget that only counts. Lists are not merged under it, so the cost is linear in the file's size.
    pub(super) const fn dry_run() -> Self {
        Self::new(usize::MAX)
    }

    pub(super) const fn is_dry_run(self) -> bool {
        self.limit == usize::MAX
    }

    pub(super) const fn used(self) -> usize {
        self.used
    }

    /// Fails, and counts nothing, if this many more rules exceed the limit.
    pub(super) fn charge(&mut self, rules: usize) -> Result<(), Reason> {
        let used = self.used.saturating_add(rules);
        if used > self.limit {
            return Err(Reason::TooManyRules(self.limit));
        }
        self.used = used;
        Ok(())
    }
}

/// The remainder of [`SHARED`]. Guests draw on it in the order of their demand, so a larger ruleset never displaces a smaller one.
#[derive(Debug)]
pub struct Pool(usize);

impl Default for Pool {
    fn default() -> Self {
        Self(SHARED)
    }
}

impl Pool {
    /// The budget of the next guest.
    pub(super) fn budget(&self) -> Budget {
        Budget::new((GUARANTEED + self.0).min(RULES_MAX))
    }

    /// Deducts what that guest used.
    pub(super) fn settle(&mut self, budget: Budget) {
        self.0 = self.0.saturating_sub(budget.used.saturating_sub(GUARANTEED));
    }
}
