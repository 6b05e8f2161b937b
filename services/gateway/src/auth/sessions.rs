//! Session validation: the cluster's signing key and the revocation list.
//!
//! Both are in `priv/quorate/sessions`, which no session can read. The file is written on logout and revocation. Validation
//! reads only the local replica, so it works without quorum; while configd is unavailable it uses the last content read.

use std::{
    collections::BTreeMap,
    sync::{Arc, LazyLock},
    time::{Duration, Instant},
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use data_encoding::HEXLOWER;
use parking_lot::Mutex;
use quorate_client::{ConfigStore, Contention, File};
use quorate_daemon::{
    Root,
    caller::DIGESTS_HEADER,
    client::{DEADLINE, deadline},
};
use quorate_formats::{access::Permissions, users::ROOT};
use quorate_proto::config::v1::GetStatusRequest;
use quorate_state::Format;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use tonic::metadata::AsciiMetadataValue;

use super::{
    Role,
    accounts::{Accounts, FILES, Sources},
    digest_file::DigestFile,
    now,
    ticket::{Key, LIFETIME_MAX, Purpose, Ticket},
};
use crate::error::Error;

/// The file with the signing key and the revoked sessions.
pub const SESSIONS: &str = "priv/quorate/sessions";
/// How long after a call to configd its digest file is trusted, in case configd can neither update nor remove it.
const DIGEST_FILE_TRUST: Duration = Duration::from_secs(1);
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
    digest_file: Arc<DigestFile>,
    cache: Arc<Mutex<Cache>>,
}

/// State kept in memory.
#[derive(Default)]
struct Cache {
    /// The most recently read snapshot.
    snapshot: Option<Arc<Snapshot>>,
    /// The start of the last query that showed the snapshot to be current.
    confirmed: Option<Instant>,
    /// Sessions revoked on this node. They stay revoked here even if the write to the config store fails.
    ended: BTreeMap<String, u64>,
}

/// The files that authenticate a call, as of one version of the config store.
struct Snapshot {
    /// The value of [`DIGESTS_HEADER`] for [`PATHS`], which changes whenever one of the files does.
    digests: String,
    record: Bytes,
    sources: Sources,
    accounts: Arc<Accounts>,
}

/// The session record and the account files.
static PATHS: LazyLock<AsciiMetadataValue> =
    LazyLock::new(|| format!("{SESSIONS},{}", FILES.join(",")).parse().expect("ASCII paths"));

fn digests_of(record: &Bytes, sources: &Sources) -> String {
    let mut digests = String::new();
    for content in std::iter::once(record).chain(sources) {
        if !content.is_empty() {
            HEXLOWER.encode_append(digest(&SHA256, content).as_ref(), &mut digests);
        }
        digests.push(',');
    }
    digests
}

/// The content of a file; empty if it is missing.
pub(crate) fn content(file: Option<File>) -> Bytes {
    file.map(|file| file.content).unwrap_or_default()
}

impl Sessions {
    /// Sessions backed by this config store.
    #[must_use]
    pub fn new(root: &Root, store: ConfigStore) -> Self {
        let digest_file = Arc::new(DigestFile::new(root.run_dir().join(DIGESTS_HEADER)));
        Self { store, digest_file, cache: Arc::default() }
    }

    /// The current files, or the last ones read while configd is unavailable.
    async fn snapshot(&self) -> Result<Arc<Snapshot>, Error> {
        if let Some(snapshot) = self.unchanged() {
            return Ok(snapshot);
        }
        self.refresh().await.or_else(|error| self.cache.lock().snapshot.clone().ok_or(error))
    }

    /// The last snapshot, if configd's digest file shows that it is current. configd updates that file before it exposes a change.
    fn unchanged(&self) -> Option<Arc<Snapshot>> {
        let snapshot = {
            let cache = self.cache.lock();
            cache.confirmed.filter(|confirmed| confirmed.elapsed() < DIGEST_FILE_TRUST)?;
            cache.snapshot.clone()?
        };
        let lines = [PATHS.to_str().ok()?, snapshot.digests.as_str()];
        self.digest_file.has(lines).then_some(snapshot)
    }

    async fn current_digests(&self) -> Result<Option<AsciiMetadataValue>, quorate_client::Error> {
        let mut request = deadline(GetStatusRequest {}, DEADLINE);
        request.metadata_mut().insert(DIGESTS_HEADER, PATHS.clone());
        let response = self.store.status_response(request).await?;
        Ok(response.metadata().get(DIGESTS_HEADER).cloned())
    }

    /// The files are read again only if their digests have changed, and parsed only if they have.
    async fn refresh(&self) -> Result<Arc<Snapshot>, Error> {
        let began = Instant::now();
        let current = self.current_digests().await?;
        let known = self.cache.lock().snapshot.clone();
        if let Some(known) =
            known.as_ref().filter(|known| current.as_ref().is_some_and(|it| *it == known.digests))
        {
            self.cache.lock().confirmed = Some(began);
            return Ok(known.clone());
        }
        let (record, files) = tokio::try_join!(self.store.get(SESSIONS), self.files())?;
        let (record, sources) = (content(record), files.map(content));
        // A file may have changed since the query, and may change back.
        let digests = digests_of(&record, &sources);
        let same = known.filter(|known| known.sources == sources).map(|known| known.accounts.clone());
        let accounts = same.unwrap_or_else(|| Arc::new(Accounts::parse(&sources)));
        let snapshot = Arc::new(Snapshot { digests, record, sources, accounts });
        let mut cache = self.cache.lock();
        (cache.snapshot, cache.confirmed) = (Some(snapshot.clone()), Some(began));
        Ok(snapshot)
    }

    /// Reads the [`FILES`] from this node's replica.
    pub(crate) async fn files(&self) -> Result<[Option<File>; 5], quorate_client::Error> {
        let [a, b, c, d, e] = FILES.map(|path| self.store.get(path));
        Ok(tokio::try_join!(a, b, c, d, e)?.into())
    }

    async fn record(&self) -> Result<Option<Record>, Error> {
        Record::parse(&self.snapshot().await?.record)
    }

    /// The accounts, including every change that this node's replica has committed.
    ///
    /// # Errors
    /// As [`Self::verify`].
    pub async fn accounts(&self) -> Result<Arc<Accounts>, Error> {
        Ok(self.snapshot().await?.accounts.clone())
    }

    /// Verifies a signed ticket and returns it with the user's current permissions; `None` if it is invalid, expired or revoked,
    /// or if the user may no longer log in.
    ///
    /// # Errors
    /// UNAVAILABLE if configd has not responded since this daemon started.
    pub async fn verify(&self, text: &str, purpose: Purpose) -> Result<Option<(Ticket, Permissions)>, Error> {
        let (snapshot, now) = (self.snapshot().await?, now());
        let Some(record) = Record::parse(&snapshot.record)? else { return Ok(None) };
        let ticket = record.key().and_then(|key| Ticket::verify(text, &key, purpose));
        let Some(ticket) = ticket.filter(|ticket| !ticket.is_expired(now)) else { return Ok(None) };
        if record.revokes(&ticket) || self.cache.lock().ended.contains_key(&ticket.id) {
            return Ok(None);
        }
        let permissions = match purpose {
            // A login link must work regardless of the files' contents.
            Purpose::Session | Purpose::Handover if ticket.user == ROOT => Ok(Permissions::unrestricted()),
            Purpose::Session | Purpose::Handover => snapshot.accounts.admit_to_web(&ticket.user, now),
            _ => snapshot.accounts.admit(&ticket.user, now),
        };
        let Ok(permissions) = permissions else { return Ok(None) };
        let permissions = ticket.role.bound(permissions);
        Ok(Some((ticket, permissions)))
    }

    /// Creates a ticket. `role` is an upper bound for the session.
    ///
    /// # Errors
    /// As [`Self::key`].
    pub async fn create(&self, user: &str, role: Role) -> Result<Ticket, Error> {
        // Creates the record if necessary.
        self.key().await?;
        let generation = self.record().await?.map_or(0, |record| record.generation(user));
        Ok(Ticket::new(user.to_owned(), role, generation, now()))
    }

    /// The signing key. It is generated on first use, which requires a writable config store.
    ///
    /// # Errors
    /// The config store's error.
    pub async fn key(&self) -> Result<Key, Error> {
        if let Some(key) = self.record().await?.and_then(|record| record.key()) {
            return Ok(key);
        }
        let record = self.update(|_| {}).await?;
        record.key().ok_or(Error::SessionKeyMissing)
    }

    /// Revokes one session, and returns whether the revocation was replicated.
    pub async fn revoke(&self, ticket: &Ticket) -> bool {
        self.cache.lock().ended.insert(ticket.id.clone(), ticket.expires);
        let until = ticket.began + LIFETIME_MAX.as_secs();
        let written = self.update(|record| _ = record.ended.insert(ticket.id.clone(), until)).await;
        let now = now();
        self.cache.lock().ended.retain(|_, until| *until > now);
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
        let user = if user.is_empty() { ALL_USERS } else { user };
        self.update(|record| *record.generations.entry(user.to_owned()).or_default() += 1).await.map(drop)
    }

    async fn update(&self, update: impl Fn(&mut Record)) -> Result<Record, Error> {
        let now = now();
        let mut contention = Contention::default();
        loop {
            let file = self.store.get(SESSIONS).await?;
            let version = file.as_ref().map_or(0, |file| file.version);
            let present =
                file.map_or(Ok(None), |file| Record::parse(&file.content))?.filter(|r| r.key().is_some());
            let mut record = present.unwrap_or_else(Record::new);
            update(&mut record);
            let updated = record.pruned(now);
            let text = serde_json::to_string_pretty(&updated).expect("a record is plain data") + "\n";
            match self.store.compare_and_swap(SESSIONS, text, version).await {
                Ok(_) => {
                    // In case configd is unavailable at the next call.
                    let _ = self.refresh().await;
                    return Ok(updated);
                }
                Err(error) if error.is_conflict() && contention.retry().await => {}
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
