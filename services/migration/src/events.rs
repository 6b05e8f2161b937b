//! Progress events of running migrations, and the results of recent ones.

use std::{
    collections::VecDeque,
    pin::Pin,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use quorate_proto::migration::v1::{MigrateResponse, migrate_response::Event};
use tokio::sync::broadcast;
use tokio_stream::{Stream, StreamExt as _, wrappers::BroadcastStream};
use tonic::Status;

/// Capacity of the event channel. A subscriber that falls further behind loses the oldest events.
const CHANNEL_CAPACITY: usize = 256;
/// Results kept for clients that reconnect after the migration has ended.
const RECENT_RESULTS_MAX: usize = 64;

/// The events of one migration, as a subscriber receives them.
pub(crate) type EventStream = Pin<Box<dyn Stream<Item = Result<MigrateResponse, Status>> + Send>>;

/// Publishes the events of one migration.
#[derive(Clone)]
pub(crate) struct EventPublisher {
    /// The migration ID.
    pub(crate) id: String,
    source: String,
    subscribers: broadcast::Sender<MigrateResponse>,
    /// The latest progress or the result; a new subscriber receives it first.
    last: Arc<Mutex<Option<MigrateResponse>>>,
    /// When the state or the byte counts last changed.
    last_progress: Arc<Mutex<Instant>>,
}

impl EventPublisher {
    pub(crate) fn new(id: String, source: String) -> Self {
        Self {
            id,
            source,
            subscribers: broadcast::Sender::new(CHANNEL_CAPACITY),
            last: Arc::default(),
            last_progress: Arc::new(Mutex::new(Instant::now())),
        }
    }

    /// Wraps an event in a response.
    pub(crate) fn response(&self, event: Event) -> MigrateResponse {
        MigrateResponse {
            migration_id: self.id.clone(),
            source: self.source.clone(),
            event: Some(event),
            queued_for_ha: None,
        }
    }

    /// Sends an event to all subscribers.
    pub(crate) fn publish(&self, event: Event) {
        let response = self.response(event);
        let mut last = self.last.lock();
        if !matches!(response.event, Some(Event::Message(_))) {
            if last.as_ref().map(position) != Some(position(&response)) {
                *self.last_progress.lock() = Instant::now();
            }
            *last = Some(response.clone());
        }
        // The migration continues without subscribers.
        let _ = self.subscribers.send(response);
    }

    /// Time since the last progress.
    pub(crate) fn idle(&self) -> Duration {
        self.last_progress.lock().elapsed()
    }

    /// The latest progress, followed by all later events.
    pub(crate) fn subscribe(&self) -> EventStream {
        let last = self.last.lock();
        // A slow subscriber loses progress events, but never the result.
        let next = BroadcastStream::new(self.subscribers.subscribe()).filter_map(Result::ok);
        let response = tokio_stream::iter(last.clone()).chain(next);
        // The stream ends with the result, even while a publisher is alive.
        Box::pin(futures_util::stream::unfold(Some(response), async |response| {
            let mut response = response?;
            let next = response.next().await?;
            let is_end = matches!(next.event, Some(Event::Ended(_)));
            Some((Ok(next), (!is_end).then_some(response)))
        }))
    }
}

/// The state and the bytes sent.
fn position(response: &MigrateResponse) -> Option<(&str, u64, u64)> {
    let Some(Event::Progress(progress)) = &response.event else { return None };
    Some((&progress.state, progress.memory_transferred, progress.disk_done))
}

/// The results of this node's most recent migrations.
#[derive(Default)]
pub(crate) struct RecentResults(Mutex<VecDeque<MigrateResponse>>);

impl RecentResults {
    pub(crate) fn push(&self, ended: MigrateResponse) {
        let mut all = self.0.lock();
        all.push_back(ended);
        if all.len() > RECENT_RESULTS_MAX {
            all.pop_front();
        }
    }

    pub(crate) fn get(&self, id: &str) -> Option<MigrateResponse> {
        self.0.lock().iter().find(|ended| ended.migration_id == id).cloned()
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::migration::v1::{Ended, Progress};

    use super::*;

    fn progress(state: &str) -> Event {
        Event::Progress(Progress { state: state.to_owned(), ..Progress::default() })
    }

    async fn collect(response: EventStream) -> Vec<Event> {
        response.filter_map(|response| response.ok().and_then(|response| response.event)).collect().await
    }

    #[tokio::test]
    async fn a_late_subscriber_gets_the_latest_progress_and_all_later_events() {
        let publisher = EventPublisher::new("m1".to_owned(), "hp1".to_owned());
        publisher.publish(progress("preparing"));
        publisher.publish(progress("precopy"));
        publisher.publish(Event::Message("a line".to_owned()));
        let late = publisher.subscribe();
        publisher.publish(progress("switching"));
        publisher.publish(Event::Ended(Ended::default()));
        let very_late = publisher.subscribe();
        drop(publisher);
        let end = Event::Ended(Ended::default());
        assert_eq!(collect(late).await, [progress("precopy"), progress("switching"), end.clone()]);
        assert_eq!(collect(very_late).await, [end]);
    }

    #[test]
    fn the_most_recent_results_are_kept_by_migration_id() {
        let results = RecentResults::default();
        for number in 0..=RECENT_RESULTS_MAX {
            let publisher = EventPublisher::new(format!("m{number}"), "hp1".to_owned());
            results.push(publisher.response(Event::Ended(Ended::default())));
        }
        assert!(results.get("m0").is_none());
        assert_eq!(results.get("m1").map(|ended| ended.source), Some("hp1".to_owned()));
    }
}
