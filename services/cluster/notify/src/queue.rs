//! The bounded queue: one file per message and target, delivered in order for each target. Its methods block on the disk.

use std::{
    collections::{BTreeMap, VecDeque},
    path::PathBuf,
    sync::Arc,
};

use jiff::{Timestamp, tz::TimeZone};
use quorate_daemon::findings::{Finding, warning};
use quorate_types::Reason;
use serde::{Deserialize, Serialize};

use crate::{
    config::{Config, Entry, Sources},
    notification::{Notification, line},
    spool::Spool,
    target::mail,
};

/// The pseudo target of a job's `mailto`.
pub(crate) const DIRECT: &str = "(mailto)";
/// The pseudo target of messages that arrive before the node has ever read a configuration.
const UNROUTED: &str = "(unrouted)";
pub(crate) const PER_TARGET_MAX: usize = 256;
const TOTAL_MAX: usize = 1024;
const MAILTO_MAX: usize = 64;
const KEYS_MAX: usize = 256;
pub(crate) const DAY_SECONDS: u64 = 24 * 3600;
const AGE_DAYS_MAX: u64 = 3;

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Message {
    pub(crate) target: String,
    pub(crate) mailto: Vec<String>,
    pub(crate) notification: Notification,
    /// The recipients that are left after a partial delivery.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) deferred: Vec<String>,
}

#[derive(Default, Serialize, Deserialize)]
struct Dropped {
    count: u64,
    /// The time and the cause of the last one.
    at: u64,
    cause: String,
}

#[derive(Default, Serialize, Deserialize)]
struct Ledger {
    /// The latest deduplication keys, oldest first.
    keys: VecDeque<String>,
    /// The last error of each failing target. Stored, so that a restart does not clear its finding.
    failing: BTreeMap<String, String>,
    dropped: BTreeMap<String, Dropped>,
}

pub(crate) struct Queue {
    spool: Spool,
    /// The last configuration without a syntax error.
    pub(crate) config: Option<Arc<Config>>,
    syntax_error: Option<String>,
    messages: BTreeMap<u64, Arc<Message>>,
    last_id: u64,
    ledger: Ledger,
}

impl Queue {
    pub(crate) fn open(directory: PathBuf) -> Self {
        let mut spool = Spool::new(directory);
        let ids = spool.numbers();
        let last_id = match &ids {
            Some(ids) => ids.iter().copied().max().unwrap_or_default(),
            // Above every stored ID, so that a new message overwrites none.
            None => Timestamp::now().as_microsecond().unsigned_abs(),
        };
        Self {
            config: spool.read("config").and_then(|sources| Config::parse(sources).ok()).map(Arc::new),
            syntax_error: None,
            messages: ids
                .iter()
                .flatten()
                .filter_map(|id| Some((*id, Arc::new(spool.read(&id.to_string())?))))
                .collect(),
            last_id,
            ledger: spool.read("ledger").unwrap_or_default(),
            spool,
        }
    }

    /// Applies the files of the config store, and returns whether the configuration changed.
    pub(crate) fn configure(&mut self, sources: Sources, now: u64) -> bool {
        let parsed = Config::parse(sources);
        self.syntax_error = parsed.as_ref().err().cloned();
        let Ok(config) = parsed.map(Arc::new) else { return false };
        let is_changed = self.config.replace(config.clone()).is_none_or(|old| old.sources != config.sources);
        // A target that has lost its recipients keeps its backlog.
        let exists = |target: &str| {
            [DIRECT, UNROUTED].contains(&target) || config.target(target).is_some_and(Entry::is_enabled)
        };
        for (id, message) in self.messages.clone() {
            if message.target == UNROUTED {
                self.route(&message.notification, &message.mailto, now);
                self.remove(id);
            } else if !exists(&message.target) {
                tracing::warn!(
                    name = message.target,
                    title = message.notification.title,
                    "discarded a notification: its target was removed or disabled"
                );
                self.remove(id);
            }
        }
        self.ledger.failing.retain(|target, _| exists(target));
        self.ledger.dropped.retain(|target, _| exists(target));
        if is_changed {
            self.spool.write("config", &config.sources);
            self.save_ledger();
        }
        is_changed
    }

    /// Queues a notification for its targets, unless its `key` is known.
    pub(crate) fn submit(&mut self, notification: &Notification, mailto: &[String], key: Option<String>) {
        if key.as_ref().is_some_and(|key| self.ledger.keys.contains(key)) {
            return;
        }
        if mailto.len() > MAILTO_MAX {
            let cause = format!("only the first {MAILTO_MAX} recipients of 'mailto' are used");
            self.count_drop(DIRECT, notification, &cause, notification.timestamp);
        }
        let mailto: Vec<_> = mailto.iter().take(MAILTO_MAX).map(|item| line(item)).collect();
        let before = self.last_id;
        self.route(notification, &mailto, notification.timestamp);
        // After the messages: a crash in between repeats them instead of losing them.
        if let Some(key) = key.filter(|_| self.last_id != before) {
            self.ledger.keys.push_back(key);
            if self.ledger.keys.len() > KEYS_MAX {
                self.ledger.keys.pop_front();
            }
            self.save_ledger();
        }
    }

    fn route(&mut self, notification: &Notification, mailto: &[String], now: u64) {
        let config = self.config.clone();
        let targets = match &config {
            None => [UNROUTED].into(),
            Some(config) => {
                let errors: Vec<_> =
                    mailto.iter().filter_map(|it| mail::recipient(it, &config.sources).err()).collect();
                if let Some(cause) = errors.first() {
                    self.count_drop(DIRECT, notification, cause, now);
                }
                if errors.len() < mailto.len() {
                    [DIRECT].into()
                } else {
                    config.route(notification, &TimeZone::system())
                }
            }
        };
        for target in targets {
            let message = Message {
                target: target.to_owned(),
                mailto: mailto.to_vec(),
                notification: notification.clone(),
                deferred: Vec::new(),
            };
            self.last_id += 1;
            self.spool.write(&self.last_id.to_string(), &message);
            self.messages.insert(self.last_id, Arc::new(message));
            // The longest backlog gives way, so that a dead target cannot displace the messages of a working one.
            let longest = self.backlogs().into_values().max_by_key(Vec::len).unwrap_or_default();
            if longest.len() > PER_TARGET_MAX || self.messages.len() > TOTAL_MAX {
                let is_backup = |id: &u64| {
                    self.messages[id].notification.fields.get("type").is_some_and(|it| it == "vzdump")
                };
                let evicted = longest.iter().copied().find(is_backup).unwrap_or(longest[0]);
                self.discard(evicted, "the queue was full", now);
            }
        }
    }

    /// The IDs of each target's messages, oldest first.
    fn backlogs(&self) -> BTreeMap<&str, Vec<u64>> {
        let mut backlogs = BTreeMap::<_, Vec<_>>::new();
        for (id, message) in &self.messages {
            backlogs.entry(message.target.as_str()).or_default().push(*id);
        }
        backlogs
    }

    /// The next message of each target. A deferred one lets the others pass.
    pub(crate) fn heads(&self) -> Vec<(u64, Arc<Message>)> {
        let routed = self.backlogs().into_iter().filter(|(target, _)| *target != UNROUTED);
        let next = routed
            .filter_map(|(_, ids)| ids.into_iter().min_by_key(|id| !self.messages[id].deferred.is_empty()));
        next.map(|id| (id, self.messages[&id].clone())).collect()
    }

    /// Restricts a message to the recipients that have not received it.
    pub(crate) fn defer(&mut self, id: u64, recipients: Vec<String>) {
        if let Some(message) = self.messages.get_mut(&id) {
            Arc::make_mut(message).deferred = recipients;
            self.spool.write(&id.to_string(), &**message);
        }
    }

    pub(crate) fn has_deferred(&self) -> bool {
        self.messages.values().any(|message| !message.deferred.is_empty())
    }

    /// The number of a target's messages, and its last error.
    pub(crate) fn status(&self, target: &str) -> (usize, Option<&String>) {
        (
            self.messages.values().filter(|message| message.target == target).count(),
            self.ledger.failing.get(target),
        )
    }

    fn remove(&mut self, id: u64) -> Option<Arc<Message>> {
        self.spool.remove(&id.to_string());
        self.messages.remove(&id)
    }

    fn save_ledger(&mut self) {
        self.spool.write("ledger", &self.ledger);
    }

    pub(crate) fn delivered(&mut self, id: u64, target: &str) {
        self.remove(id);
        if self.ledger.failing.remove(target).is_some() {
            self.save_ledger();
        }
    }

    /// Records that a target keeps failing, and expires its messages. A wrong clock thus costs a working target nothing.
    pub(crate) fn failed(&mut self, target: &str, cause: &str, now: u64) {
        let Some(ids) = self.backlogs().remove(target) else { return };
        if self.ledger.failing.insert(target.to_owned(), cause.to_owned()).is_none() {
            self.save_ledger();
        }
        for id in ids {
            if now.saturating_sub(self.messages[&id].notification.timestamp) > AGE_DAYS_MAX * DAY_SECONDS {
                self.discard(id, &format!("it expired after {AGE_DAYS_MAX} days: {cause}"), now);
            }
        }
    }

    pub(crate) fn discard(&mut self, id: u64, cause: &str, now: u64) {
        let Some(message) = self.remove(id) else { return };
        if self.status(&message.target).0 == 0 {
            self.ledger.failing.remove(&message.target);
        }
        self.count_drop(&message.target, &message.notification, cause, now);
    }

    fn count_drop(&mut self, target: &str, notification: &Notification, cause: &str, now: u64) {
        tracing::warn!(name = target, title = notification.title, cause, "dropped a notification");
        let dropped = self.ledger.dropped.entry(target.to_owned()).or_default();
        *dropped = Dropped { count: dropped.count + 1, at: now, cause: cause.to_owned() };
        self.save_ledger();
    }

    /// A successful test acknowledges the target's dropped messages.
    pub(crate) fn tested(&mut self, target: &str) {
        if self.ledger.dropped.remove(target).is_some() {
            self.save_ledger();
        }
    }

    /// Repeats the writes after a disk error.
    fn repair(&mut self) {
        if self.spool.take_write_error().is_none() {
            return;
        }
        self.save_ledger();
        if let Some(config) = &self.config {
            self.spool.write("config", &config.sources);
        }
        for (id, message) in &self.messages {
            if !self.spool.contains(&id.to_string()) {
                self.spool.write(&id.to_string(), &**message);
            }
        }
    }

    pub(crate) fn findings(&mut self, node: &str, now: u64) -> Vec<Finding> {
        self.repair();
        self.ledger.dropped.retain(|_, dropped| now.abs_diff(dropped.at) < DAY_SECONDS);
        let mut found = self.config.as_deref().map(Config::findings).unwrap_or_default();
        if let Some(cause) = &self.syntax_error {
            let remedy = "correct that line; until then, each node uses the last version that it could read";
            found.push(warning(Reason::NotificationsCfgInvalid, "", "file:notifications.cfg", cause, remedy));
        }
        if let Some((cause, remedy)) = self.spool.fault() {
            found.push(warning(Reason::NotificationsDropped, node, "queue:notifications", cause, remedy));
        }
        let of_target = |id, target: &str, reason: String| {
            let remedy = if [DIRECT, UNROUTED].contains(&target) {
                "remove the cause; a dropped message is reported for 24 hours".to_owned()
            } else {
                format!("repair or disable the target, then run 'pvecm notification test {target}' on {node}")
            };
            warning(id, node, &format!("target:{target}"), reason, &remedy)
        };
        for (target, cause) in &self.ledger.failing {
            let reason = format!(
                "cannot deliver notifications to '{target}' ({} queued): {cause}",
                self.status(target).0
            );
            found.push(of_target(Reason::NotificationTargetFailed, target, reason));
        }
        for (target, Dropped { count, cause, .. }) in &self.ledger.dropped {
            let reason =
                format!("notifications for '{target}' were dropped ({count} in all); last cause: {cause}");
            found.push(of_target(Reason::NotificationsDropped, target, reason));
        }
        found
    }
}
