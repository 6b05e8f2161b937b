//! The events of an evacuation, and their text.

use quorate_proto::cluster::v1::{
    EvacuationEvent, EvacuationResult,
    evacuation_event::{Event, Migrated, Migrating, Progress, Remaining},
};

use crate::procedure::{Context, Level, pack};

/// Publishes an event of the evacuation of `node`.
pub(super) fn publish(context: &Context, node: &str, event: Event) {
    let text = text(node, &event);
    context.event(Level::Step, text, Some(pack("EvacuationEvent", &EvacuationEvent { event: Some(event) })));
}

fn text(node: &str, event: &Event) -> String {
    match event {
        Event::Migrating(Migrating { vmid, target }) => format!("{vmid}: migrating to {target}"),
        Event::Progress(Progress { vmid, state, percent: 0 }) => format!("{vmid}: {state}"),
        Event::Progress(Progress { vmid, state, percent }) => format!("{vmid}: {state} {percent} %"),
        Event::Migrated(Migrated { vmid, target, downtime_ms, duration_ms, .. }) => {
            let duration = if *duration_ms > 0 { format!(" in {duration_ms} ms") } else { String::new() };
            let downtime = downtime_ms.map(|ms| format!(" (downtime {ms} ms)")).unwrap_or_default();
            format!("{vmid}: migrated to {target}{duration}{downtime}")
        }
        Event::Remaining(Remaining { vmid, .. }) => format!("{vmid}: not migrated"),
        Event::Finished(EvacuationResult { migrated: 0, remaining: 0 }) => {
            format!("node '{node}' has no guests")
        }
        Event::Finished(EvacuationResult { migrated, remaining: 0 }) => {
            format!("{migrated} guest(s) migrated; node '{node}' is now empty")
        }
        Event::Finished(EvacuationResult { migrated, remaining }) => {
            format!("{migrated} guest(s) migrated, {remaining} remaining on node '{node}'")
        }
    }
}
