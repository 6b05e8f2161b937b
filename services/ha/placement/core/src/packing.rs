//! Finds places for all guests where spreading them left some out.
//!
//! This is bin packing, so the search is bounded: it is exact for a few guests, and best fit with some backtracking for many.

use crate::{Planner, batch::Item, planner::Spot, rank::Wishes};

/// Candidates that one search may try after its first descent.
const BUDGET: usize = 100_000;

/// A choice for each item: `spread`, or one that leaves fewer guests out.
pub(crate) fn improve(
    planner: &Planner<'_>,
    items: &[Item],
    spread: Vec<Option<usize>>,
) -> Vec<Option<usize>> {
    // No packing helps an item that finds no room even alone.
    let has_hope = |item: &Item| item.candidates.iter().any(|host| planner.has_room(&item.unit, *host));
    let hopeful: Vec<usize> = (0..items.len()).filter(|item| has_hope(&items[*item])).collect();
    if hopeful.iter().all(|item| spread[*item].is_some()) {
        return spread;
    }
    if let Some(complete) = search(planner.clone(), items, &hopeful) {
        return complete;
    }
    let mut planner = planner.clone();
    let mut pack = |item: &Item| {
        let host = options(&planner, item).pop()?;
        planner.send(&item.unit, host);
        Some(host)
    };
    let packed: Vec<Option<usize>> = items.iter().map(&mut pack).collect();
    let left_out = |choices: &[Option<usize>]| -> usize {
        items.iter().zip(choices).filter(|(_, it)| it.is_none()).map(|(item, _)| item.unit.guests.len()).sum()
    };
    if left_out(&packed) < left_out(&spread) { packed } else { spread }
}

/// The nodes with room for an item, the best last: by their volumes and priority, then the one with the least free memory.
fn options(planner: &Planner<'_>, item: &Item) -> Vec<usize> {
    let mut hosts: Vec<usize> =
        item.candidates.iter().copied().filter(|it| planner.has_room(&item.unit, *it)).collect();
    hosts.sort_by_cached_key(|host| {
        let rank = planner.rank(&item.unit, *host, Wishes::default());
        let free = planner.hosts[*host].free_memory().filter(|_| item.unit.is_active);
        std::cmp::Reverse((rank.lacks_volumes, rank.priority, free.unwrap_or(i64::MAX), rank))
    });
    hosts
}

/// One level of the search.
struct Level<'a> {
    /// The nodes that have not been tried.
    options: Vec<usize>,
    /// The item's guests before it was placed.
    before: Vec<Spot<'a>>,
}

/// A depth-first search for a place for each of the `hopeful` items.
fn search<'a>(mut planner: Planner<'a>, items: &[Item], hopeful: &[usize]) -> Option<Vec<Option<usize>>> {
    let mut choices = vec![None; items.len()];
    let mut levels: Vec<Level<'a>> = Vec::new();
    let mut budget = BUDGET + hopeful.len() * planner.hosts.len();
    while let Some(next) = hopeful.get(levels.len()).map(|item| &items[*item]) {
        budget = budget.checked_sub(next.candidates.len())?;
        let before = next.unit.guests.iter().map(|guest| planner.spots[*guest]).collect();
        levels.push(Level { options: options(&planner, next), before });
        // Takes the next option of the deepest level that has one.
        loop {
            let index = hopeful[levels.len().checked_sub(1)?];
            let (level, unit) = (levels.last_mut()?, &items[index].unit);
            unit.guests.iter().zip(&level.before).for_each(|(guest, spot)| planner.replace(*guest, *spot));
            choices[index] = level.options.pop();
            if let Some(host) = choices[index] {
                planner.send(unit, host);
                break;
            }
            levels.pop();
        }
    }
    Some(choices)
}
