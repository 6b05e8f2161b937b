//! Finds the guests whose jobs a write to `replication.cfg` has changed, so that the other guests' drivers stay asleep.

use std::collections::{BTreeMap, BTreeSet};

use quorate_formats::replication::{Config, Mode};
use quorate_types::Vmid;

/// The names and the lines of each guest's sections, without its valid scheduled jobs.
type Sections = BTreeMap<Vmid, Vec<(String, Vec<(String, String)>)>>;

/// The file as of the last write. It must be given every write, in order.
#[derive(Default)]
pub(super) struct JobChanges(Option<Sections>);

impl JobChanges {
    /// Takes the content after the next write, if that is known. `None` means that any guest may be affected.
    pub(super) fn advance(&mut self, content: Option<&[u8]>) -> Option<BTreeSet<Vmid>> {
        let old = std::mem::replace(&mut self.0, content.and_then(sections))?;
        let new = self.0.as_ref()?;
        Some(old.keys().chain(new.keys()).filter(|vmid| old.get(vmid) != new.get(vmid)).copied().collect())
    }
}

fn sections(content: &[u8]) -> Option<Sections> {
    let mut sections = Sections::new();
    for definition in Config::parse(content).ok()?.definitions() {
        if definition.job.as_ref().is_ok_and(|job| job.mode == Mode::Scheduled) {
            continue;
        }
        sections.entry(definition.id?.vmid).or_default().push((definition.name, definition.settings));
    }
    Some(sections)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_two_known_contents_in_a_row_spare_a_guest() {
        let job = |vmid: u32, target: &str| format!("local: {vmid}-0\n\ttarget {target}\n\tmode sync\n\n");
        let mut changes = JobChanges::default();
        for (content, expected) in [
            (Some(job(100, "a")), None),
            (Some(job(100, "a") + &job(101, "a")), Some(vec![101])),
            (Some(job(101, "a") + &job(100, "b")), Some(vec![100])),
            (Some(job(100, "b")), Some(vec![101])),
            (None, None),
            (Some(job(100, "b")), None),
            (Some(job(100, "b")), Some(vec![])),
            (Some(job(100, "b") + "local: 102-0\n\ttarget a\n"), Some(vec![])),
            (Some(job(100, "b") + "local: nonsense\n"), None),
        ] {
            let found = changes.advance(content.as_deref().map(str::as_bytes));
            assert_eq!(found.map(|all| all.into_iter().map(Vmid::get).collect()), expected, "{content:?}");
        }
    }
}
