//! Session validation: the cluster's signing key and the revocation list.
//!
//! Both are in `priv/quorate/sessions`, which no session can read. The file is written on logout and revocation. Validation
//! reads only the local replica, so it works without quorum; while configd is unavailable it uses the last content read.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
    time::SystemTime,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use quorate_client::ConfigStore;
use quorate_formats::users::ROOT;
use quorate_pki::token::unix_seconds;
use quorate_state::Format;
use serde::{Deserialize, Serialize};

use super::{
    Role,
    accounts::{Accounts, Sources},
    ticket::{Key, LIFETIME_MAX, Purpose, Ticket},
};
use crate::error::Error;

/// The file with the signing key and the revoked sessions.
pub const SESSIONS: &str = "priv/quorate/sessions";
/// Attempts of an update that conflicts with concurrent writes.
const ATTEMPTS: usize = 5;
/// The key for all users in [`Record::generations`].
const ALL_USERS: &str = "*";

/// The file's content. It has no version marker: the first release rejects unknown fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    /// The key, in base64.
    key: String,
    /// Revoked sessions by ID, with the Unix time at which each expires anyway.
    #[serde(default)]
    ended: BTreeMap<String, u64>,
    /// How often all sessions of a user were revoked; `*` is all users. A counter is immune to clock skew.
    #[serde(default)]
    generations: BTreeMap<String, u64>,
    /// Fields of later releases; a rewrite preserves them.
    #[serde(flatten)]
    other: serde_json::Map<String, serde_json::Value>,
}

impl Record {
    fn new() -> Self {
        Self {
            key: STANDARD.encode(Key::random().0),
            ended: BTreeMap::new(),
            generations: BTreeMap::new(),
            other: serde_json::Map::new(),
        }
    }

    /// `None` if the content is empty or damaged; an error if it is from a newer release.
    fn parse(content: &[u8]) -> Result<Option<Self>, Error> {
        Format::V1.check(SESSIONS, content).map_err(Error::SessionsNewer)?;
        Ok(serde_json::from_slice(content).ok())
    }

    fn key(&self) -> Option<Key> {
        STANDARD.decode(&self.key).ok()?.try_into().ok().map(Key)
    }

    fn revokes(&self, ticket: &Ticket) -> bool {
        self.ended.contains_key(&ticket.id) || ticket.generation != self.generation(&ticket.user)
    }

    /// The number of revocations that applied to all sessions of a user.
    fn generation(&self, user: &str) -> u64 {
        [user, ALL_USERS].iter().filter_map(|user| self.generations.get(*user)).sum()
    }

    /// Drops the revocations of sessions that have expired.
    fn pruned(mut self, now: u64) -> Self {
        self.ended.retain(|_, until| *until > now);
        self
    }
}

/// The sessions of the cluster, as this node sees them. Cheap to clone.
#[derive(Clone)]
pub struct Sessions {
    store: ConfigStore,
    cache: Arc<Mutex<Cache>>,
}

/// State kept in memory.
#[derive(Default)]
struct Cache {
    /// The record that was last read.
    record: Option<Record>,
    /// The accounts as they were last read, with the files that they were parsed from.
    accounts: Option<(Sources, Arc<Accounts>)>,
    /// Sessions revoked on this node. They stay revoked here even if the write to the config store fails.
    ended: BTreeMap<String, u64>,
}

impl Sessions {
    /// Sessions backed by this config store.
    #[must_use]
    pub fn new(store: ConfigStore) -> Self {
        Self { store, cache: Arc::default() }
    }

    fn cache(&self) -> std::sync::MutexGuard<'_, Cache> {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn record(&self) -> Result<Option<Record>, Error> {
        match self.store.get(SESSIONS).await {
            Ok(file) => {
                let record = file.map_or(Ok(None), |file| Record::parse(&file.content));
                self.cache().record = record.as_ref().ok().cloned().flatten();
                record
            }
            Err(error) => self.cache().record.clone().map(Some).ok_or_else(|| error.into()),
        }
    }

    /// The accounts. The files are read for every call, and parsed again only when they have changed.
    ///
    /// # Errors
    /// As [`Self::verify`].
    pub async fn accounts(&self) -> Result<Arc<Accounts>, Error> {
        let read = Accounts::sources(&self.store).await;
        let known = self.cache().accounts.clone();
        match (read, known) {
            (Ok(sources), Some((same, accounts))) if sources == same => Ok(accounts),
            (Ok(sources), _) => {
                let accounts = Arc::new(Accounts::parse(&sources));
                self.cache().accounts = Some((sources, accounts.clone()));
                Ok(accounts)
            }
            (Err(error), known) => known.map(|(_, accounts)| accounts).ok_or(error),
        }
    }

    /// Verifies a signed ticket and returns it with the user's current role; `None` if it is invalid, expired or revoked.
    ///
    /// # Errors
    /// UNAVAILABLE if configd has not responded since this daemon started.
    pub async fn verify(&self, text: &str, purpose: Purpose) -> Result<Option<(Ticket, Role)>, Error> {
        let Some(record) = self.record().await? else { return Ok(None) };
        let ticket = record.key().and_then(|key| Ticket::verify(text, &key, purpose));
        let Some(ticket) = ticket.filter(|ticket| !ticket.is_expired(unix_seconds(SystemTime::now()))) else {
            return Ok(None);
        };
        if record.revokes(&ticket) || self.cache().ended.contains_key(&ticket.id) {
            return Ok(None);
        }
        Ok(self.role_of(&ticket).await?.map(|role| (ticket, role)))
    }

    /// The current role of a ticket's user; `None` if the user may no longer log in.
    ///
    /// # Errors
    /// As [`Self::verify`].
    pub async fn role_of(&self, ticket: &Ticket) -> Result<Option<Role>, Error> {
        if ticket.user == ROOT {
            return Ok(Some(ticket.role));
        }
        let now = unix_seconds(SystemTime::now());
        Ok(self.accounts().await?.role(&ticket.user, now).ok().map(|role| role.min(ticket.role)))
    }

    /// Creates a ticket. `role` is an upper bound for the session.
    ///
    /// # Errors
    /// As [`Self::key`].
    pub async fn create(&self, user: &str, role: Role) -> Result<Ticket, Error> {
        // Loads the record into the cache, creating it if necessary.
        self.key().await?;
        let generation = self.cache().record.as_ref().map_or(0, |record| record.generation(user));
        Ok(Ticket::new(user.to_owned(), role, generation, unix_seconds(SystemTime::now())))
    }

    /// The signing key. It is generated on first use, which requires a writable config store.
    ///
    /// # Errors
    /// The config store's error.
    pub async fn key(&self) -> Result<Key, Error> {
        if let Some(key) = self.record().await?.and_then(|record| record.key()) {
            return Ok(key);
        }
        let record = self.update(|record| record).await?;
        record.key().ok_or(Error::SessionKeyMissing)
    }

    /// Revokes one session, and returns whether the revocation was replicated.
    pub async fn revoke(&self, ticket: &Ticket) -> bool {
        self.cache().ended.insert(ticket.id.clone(), ticket.expires);
        let (id, until) = (ticket.id.clone(), ticket.began + LIFETIME_MAX.as_secs());
        let changed = self.update(move |mut record| {
            record.ended.insert(id.clone(), until);
            record
        });
        let written = changed.await;
        let now = unix_seconds(SystemTime::now());
        self.cache().ended.retain(|_, until| *until > now);
        if let Err(error) = &written {
            tracing::warn!(
                reason = error.to_string(),
                "cannot replicate a logout: the session is revoked on this node only"
            );
        }
        written.is_ok()
    }

    /// Revokes all sessions of a user, or of all users if `user` is empty.
    ///
    /// # Errors
    /// The config store's error, for example without quorum.
    pub async fn revoke_all(&self, user: &str) -> Result<(), Error> {
        let user = if user.is_empty() { ALL_USERS } else { user }.to_owned();
        let changed = self.update(move |mut record| {
            *record.generations.entry(user.clone()).or_default() += 1;
            record
        });
        changed.await.map(drop)
    }

    async fn update(&self, update: impl Fn(Record) -> Record) -> Result<Record, Error> {
        let now = unix_seconds(SystemTime::now());
        let mut attempts = 0;
        loop {
            let file = self.store.get(SESSIONS).await?;
            let version = file.as_ref().map_or(0, |file| file.version);
            let present =
                file.map_or(Ok(None), |file| Record::parse(&file.content))?.filter(|r| r.key().is_some());
            let updated = update(present.unwrap_or_else(Record::new)).pruned(now);
            let text = serde_json::to_string_pretty(&updated).expect("a record is plain data") + "\n";
            attempts += 1;
            match self.store.compare_and_swap(SESSIONS, text, version).await {
                Ok(_) => {
                    self.cache().record = Some(updated.clone());
                    return Ok(updated);
                }
                Err(error) if error.is_version_mismatch() && attempts < ATTEMPTS => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_session_is_ended_by_its_id_by_its_user_and_with_everybodys() {
        let begin = |record: &Record| {
            Ticket::new("alice@pve".into(), Role::Auditor, record.generation("alice@pve"), 0)
        };
        let mut record = Record::new();
        let ticket = begin(&record);
        assert!(!record.revokes(&ticket));
        record.ended.insert(ticket.id.clone(), 5000);
        assert!(record.revokes(&ticket));
        for user in ["alice@pve", ALL_USERS] {
            let earlier = begin(&record);
            *record.generations.entry(user.to_owned()).or_default() += 1;
            assert!(
                record.revokes(&earlier) && !record.revokes(&begin(&record)),
                "one that begins later goes on"
            );
        }
        *record.generations.entry("bob@pve".to_owned()).or_default() += 1;
        assert!(!record.revokes(&begin(&record)));
    }

    #[test]
    fn a_session_that_would_have_ended_by_itself_is_forgotten() {
        let mut record = Record::new();
        record.ended.insert("a".into(), 100);
        record.ended.insert("b".into(), 300);
        assert_eq!(record.pruned(200).ended.into_keys().collect::<Vec<_>>(), ["b"]);
    }

    #[test]
    fn unknown_fields_are_preserved_and_no_marker_is_added() {
        let text = r#"{"key":"k","ended":{"a":1},"generations":{},"later":[1]}"#;
        let record = Record::parse(text.as_bytes()).unwrap().unwrap();
        assert_eq!(serde_json::to_string(&record).unwrap(), text);
    }
}
