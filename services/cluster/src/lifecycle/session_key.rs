//! Replaces the key that signs logins. A former member knows it, and could otherwise sign a ticket for `root@pam`.

use data_encoding::BASE64;
use quorate_client::{ConfigStore, Transaction};
use serde_json::{Map, Value};

use crate::error::Result;

/// The gateway's record of the key and of the revoked sessions.
const SESSIONS: &str = "priv/quorate/sessions";

/// The description of the step.
pub(super) const STEP: &str = "the key that signs logins is replaced, which ends all sessions and tickets";

/// Adds a new key to a transaction. Without a valid record, the gateway generates one at the next login.
///
/// # Errors
/// A config store error.
pub(super) async fn replace(store: &ConfigStore, transaction: &mut Transaction) -> Result<()> {
    let Some(file) = store.get(SESSIONS).await? else { return Ok(()) };
    if let Ok(mut record) = serde_json::from_slice::<Map<String, Value>>(&file.content) {
        record.insert("key".to_owned(), BASE64.encode(&rand::random::<[u8; 32]>()).into());
        transaction.put(SESSIONS, format!("{:#}\n", Value::Object(record)), Some(file.version));
    }
    Ok(())
}
