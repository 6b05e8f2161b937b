//! Finds the fewest migrations that reach the threshold, by iterative deepening. Each step must lower the imbalance.

use super::{GAIN_MIN, Loads, Movable, Step};
use crate::Planner;

struct Search<'a, 'p> {
    planner: Planner<'p>,
    movable: &'a [Vec<Movable>],
    threshold: f64,
    steps: Vec<Step<'a>>,
    budget: usize,
}

/// The shortest plan of at most `limit` migrations; `None` if there is none, or if none is among the first `budget` steps.
pub(super) fn shortest<'a>(
    planner: &Planner<'_>,
    movable: &'a [Vec<Movable>],
    threshold: f64,
    limit: usize,
    budget: usize,
) -> Option<Vec<Step<'a>>> {
    let guests: usize = movable.iter().flatten().map(|unit| unit.item.unit.guests.len()).sum();
    let mut search = Search { planner: planner.clone(), movable, threshold, steps: Vec::new(), budget };
    (1..=limit.min(guests)).any(|count| search.extend(planner.loads(), count)).then_some(search.steps)
}

impl Search<'_, '_> {
    /// Adds up to `count` migrations that reach the threshold, or leaves the steps unchanged.
    fn extend(&mut self, loads: Loads, count: usize) -> bool {
        let (all, variance) = (self.movable, loads.variance());
        for from in self.planner.available().collect::<Vec<_>>() {
            for movable in &all[from] {
                let (unit, source) = (&movable.item.unit, &self.planner.hosts[from]);
                let Some(left) = count.checked_sub(unit.guests.len()) else { continue };
                if self.planner.spots[unit.guests[0]].node != from {
                    continue;
                }
                let without = loads.with_change(source.load(), -source.share(movable.weight));
                for &to in &movable.item.candidates {
                    let Some(budget) = self.budget.checked_sub(1) else { return false };
                    self.budget = budget;
                    let target = &self.planner.hosts[to];
                    let after = without.with_change(target.load(), target.share(movable.weight));
                    let is_enough = after.variance().sqrt() <= self.threshold;
                    let is_useful = is_enough || (left > 0 && after.variance() < variance - GAIN_MIN);
                    if !is_useful || !self.planner.has_room(unit, to) {
                        continue;
                    }
                    let before: Vec<_> =
                        unit.guests.iter().map(|guest| (*guest, self.planner.spots[*guest])).collect();
                    let step = Step { movable, from, to };
                    self.planner.take(step);
                    self.steps.push(step);
                    if is_enough || self.extend(after, left) {
                        return true;
                    }
                    self.steps.pop();
                    for (guest, spot) in before {
                        self.planner.replace(guest, spot);
                    }
                }
            }
        }
        false
    }
}
