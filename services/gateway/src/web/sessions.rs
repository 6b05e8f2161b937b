//! What makes tickets good or worthless: the cluster's key, and the sessions that were ended before their time.
//!
//! Both are one file of the tree, `priv/quorate/sessions`, which no session can read. It is written when somebody logs out or
//! loses access; verifying only reads this node's replica, so that it works without quorum. While configd does not answer, what was last
//! read counts.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
    time::SystemTime,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use quorate_daemon::status;
use quorate_pki::token::unix_seconds;
use quorate_state::Format;
use quorate_types::Reason;
use serde::{Deserialize, Serialize};
use tonic::{Code, Status};

use super::{
    accounts::{Accounts, Sources},
    ticket::{Key, LIFETIME_MAX, Purpose, Ticket},
    users::ROOT,
};
use crate::{
    auth::Role,
    tree::{Tree, is_version_mismatch},
};

/// The file with key and ended sessions.
pub const SESSIONS: &str = "priv/quorate/sessions";
/// How often a change is tried again when others change the file, too.
const TRIES: usize = 5;
/// Stands for all users in [`Record::generations`].
const EVERYBODY: &str = "*";

/// The file's content. It has no version marker: the first release rejects unknown fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    /// The key, in base64.
    key: String,
    /// Sessions that were ended, by id, with the Unix seconds from which on they would have ended anyway.
    #[serde(default)]
    ended: BTreeMap<String, u64>,
    /// How often all sessions of a user were ended; `*` is everybody. No clock has a say in it.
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
    fn parse(content: &[u8]) -> Result<Option<Self>, Status> {
        Format::V1.check(SESSIONS, content).map_err(|newer| {
            status::error(
                Code::FailedPrecondition,
                Reason::StateFormatNewer,
                newer.to_string(),
                [("path", SESSIONS)],
            )
        })?;
        Ok(serde_json::from_slice(content).ok())
    }

    fn key(&self) -> Option<Key> {
        STANDARD.decode(&self.key).ok()?.try_into().ok().map(Key)
    }

    fn ends(&self, ticket: &Ticket) -> bool {
        self.ended.contains_key(&ticket.id) || ticket.generation != self.generation(&ticket.user)
    }

    /// How often all sessions of a user were ended, alone or with everybody's.
    fn generation(&self, user: &str) -> u64 {
        [user, EVERYBODY].iter().filter_map(|user| self.generations.get(*user)).sum()
    }

    /// Without what has ended by itself meanwhile.
    fn tidied(mut self, now: u64) -> Self {
        self.ended.retain(|_, until| *until > now);
        self
    }
}

/// The sessions of the cluster, as this node sees them. Cheap to clone.
#[derive(Clone)]
pub struct Sessions {
    tree: Tree,
    memory: Arc<Mutex<Memory>>,
}

/// What this node knows by itself.
#[derive(Default)]
struct Memory {
    /// The record that was last read.
    record: Option<Record>,
    /// The accounts as they were last read, with the files that they were parsed from.
    accounts: Option<(Sources, Arc<Accounts>)>,
    /// Sessions that were ended here, until the tree takes it.
    ended: BTreeMap<String, u64>,
}

impl Sessions {
    /// The sessions that this tree knows.
    #[must_use]
    pub fn new(tree: Tree) -> Self {
        Self { tree, memory: Arc::default() }
    }

    fn memory(&self) -> std::sync::MutexGuard<'_, Memory> {
        self.memory.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn record(&self) -> Result<Option<Record>, Status> {
        match self.tree.read(SESSIONS).await {
            Ok(file) => {
                let record = file.map_or(Ok(None), |file| Record::parse(&file.content));
                self.memory().record = record.as_ref().ok().cloned().flatten();
                record
            }
            Err(status) => self.memory().record.clone().map(Some).ok_or(status),
        }
    }

    /// The accounts. The files are read for every call, and parsed again only when they have changed.
    ///
    /// # Errors
    /// As [`Self::of`].
    pub async fn accounts(&self) -> Result<Arc<Accounts>, Status> {
        let read = Accounts::sources(&self.tree).await;
        let known = self.memory().accounts.clone();
        match (read, known) {
            (Ok(sources), Some((same, accounts))) if sources == same => Ok(accounts),
            (Ok(sources), _) => {
                let accounts = Arc::new(Accounts::parse(&sources));
                self.memory().accounts = Some((sources, accounts.clone()));
                Ok(accounts)
            }
            (Err(status), known) => known.map(|(_, accounts)| accounts).ok_or(status),
        }
    }

    /// The session that a text proves, and what its user may do now; `None` if there is none.
    ///
    /// # Errors
    /// UNAVAILABLE if configd does not answer and has not since this daemon started.
    pub async fn of(&self, text: &str, purpose: Purpose) -> Result<Option<(Ticket, Role)>, Status> {
        let Some(record) = self.record().await? else { return Ok(None) };
        let ticket = record.key().and_then(|key| Ticket::verify(text, &key, purpose));
        let Some(ticket) = ticket.filter(|ticket| !ticket.is_expired(unix_seconds(SystemTime::now()))) else {
            return Ok(None);
        };
        if record.ends(&ticket) || self.memory().ended.contains_key(&ticket.id) {
            return Ok(None);
        }
        Ok(self.role_of(&ticket).await?.map(|role| (ticket, role)))
    }

    /// What a ticket's user may do now; `None`: nothing any more.
    ///
    /// # Errors
    /// As [`Self::of`].
    pub async fn role_of(&self, ticket: &Ticket) -> Result<Option<Role>, Status> {
        if ticket.user == ROOT {
            return Ok(Some(ticket.role));
        }
        let now = unix_seconds(SystemTime::now());
        Ok(self.accounts().await?.role(&ticket.user, now).ok().map(|role| role.min(ticket.role)))
    }

    /// A session that begins now, and what its user may do at most in it.
    ///
    /// # Errors
    /// As [`Self::key`].
    pub async fn begin(&self, user: &str, role: Role) -> Result<Ticket, Status> {
        // Reads the record, or makes it.
        self.key().await?;
        let generation = self.memory().record.as_ref().map_or(0, |record| record.generation(user));
        Ok(Ticket::new(user.to_owned(), role, generation, unix_seconds(SystemTime::now())))
    }

    /// The key; it is made if there is none yet, which needs a tree that can be written.
    ///
    /// # Errors
    /// What configd says.
    pub async fn key(&self) -> Result<Key, Status> {
        if let Some(key) = self.record().await?.and_then(|record| record.key()) {
            return Ok(key);
        }
        let record = self.change(|record| record).await?;
        record.key().ok_or_else(|| Status::new(Code::DataLoss, format!("{SESSIONS} holds no key")))
    }

    /// Ends one session; says whether all nodes know.
    pub async fn end(&self, ticket: &Ticket) -> bool {
        self.memory().ended.insert(ticket.id.clone(), ticket.expires);
        let (id, until) = (ticket.id.clone(), ticket.began + LIFETIME_MAX.as_secs());
        let changed = self.change(move |mut record| {
            record.ended.insert(id.clone(), until);
            record
        });
        let told = changed.await;
        let now = unix_seconds(SystemTime::now());
        self.memory().ended.retain(|_, until| *until > now);
        if let Err(status) = &told {
            tracing::warn!(reason = status.message(), "only this node knows that a session has ended");
        }
        told.is_ok()
    }

    /// Ends all sessions of a user, or everybody's if there is no name.
    ///
    /// # Errors
    /// What configd says, such as that there is no quorum.
    pub async fn end_all(&self, user: &str) -> Result<(), Status> {
        let user = if user.is_empty() { EVERYBODY } else { user }.to_owned();
        let changed = self.change(move |mut record| {
            *record.generations.entry(user.clone()).or_default() += 1;
            record
        });
        changed.await.map(drop)
    }

    async fn change(&self, change: impl Fn(Record) -> Record) -> Result<Record, Status> {
        let now = unix_seconds(SystemTime::now());
        let mut tries = 0;
        loop {
            let file = self.tree.read(SESSIONS).await?;
            let version = file.as_ref().map_or(0, |file| file.version);
            let present =
                file.map_or(Ok(None), |file| Record::parse(&file.content))?.filter(|r| r.key().is_some());
            let wanted = change(present.unwrap_or_else(Record::new)).tidied(now);
            let text = serde_json::to_string_pretty(&wanted).expect("a record is plain data") + "\n";
            tries += 1;
            match self.tree.write(SESSIONS, text, Some(version)).await {
                Ok(()) => {
                    self.memory().record = Some(wanted.clone());
                    return Ok(wanted);
                }
                Err(status) if is_version_mismatch(&status) && tries < TRIES => {}
                Err(status) => return Err(status),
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
        assert!(!record.ends(&ticket));
        record.ended.insert(ticket.id.clone(), 5000);
        assert!(record.ends(&ticket));
        for user in ["alice@pve", EVERYBODY] {
            let earlier = begin(&record);
            *record.generations.entry(user.to_owned()).or_default() += 1;
            assert!(record.ends(&earlier) && !record.ends(&begin(&record)), "one that begins later goes on");
        }
        *record.generations.entry("bob@pve".to_owned()).or_default() += 1;
        assert!(!record.ends(&begin(&record)));
    }

    #[test]
    fn a_session_that_would_have_ended_by_itself_is_forgotten() {
        let mut record = Record::new();
        record.ended.insert("a".into(), 100);
        record.ended.insert("b".into(), 300);
        assert_eq!(record.tidied(200).ended.into_keys().collect::<Vec<_>>(), ["b"]);
    }

    #[test]
    fn unknown_fields_are_preserved_and_no_marker_is_added() {
        let text = r#"{"key":"k","ended":{"a":1},"generations":{},"later":[1]}"#;
        let record = Record::parse(text.as_bytes()).unwrap().unwrap();
        assert_eq!(serde_json::to_string(&record).unwrap(), text);
    }
}
