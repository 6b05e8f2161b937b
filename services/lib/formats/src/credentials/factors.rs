//! Reading and editing the second factors in the JSON form of `priv/tfa.cfg`. An edit keeps what it does not understand.

use serde_json::{Map, Value, json};

use super::tfa;
use crate::syntax::text::BOM;

/// The type, and the ID, of a user's recovery keys.
pub const RECOVERY: &str = "recovery";
/// The type of a TOTP secret.
pub const TOTP: &str = "totp";
const LISTS: [&str; 4] = [TOTP, "webauthn", "u2f", "yubico"];
const TOTP_LOCKED: &str = "totp-locked";
const LOCKED_UNTIL: &str = "tfa-locked-until";

/// A second factor, without its secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Factor {
    /// A UUID, or [`RECOVERY`].
    pub id: String,
    /// The type.
    pub kind: &'static str,
    /// Free text.
    pub description: String,
    /// Unix seconds.
    pub created: u64,
    /// Whether it counts at a login.
    pub enabled: bool,
    /// Unused recovery keys.
    pub keys_left: usize,
}

/// The file. Never printed.
#[derive(Clone, Default, PartialEq)]
pub struct FactorFile(Map<String, Value>);

/// The record of one user. Never printed.
#[derive(Clone, Default, PartialEq)]
pub struct UserFactors(Map<String, Value>);

impl FactorFile {
    /// `None` if the file is invalid, or has records in the line format of Proxmox VE before 7.1.
    #[must_use]
    pub fn parse(content: &[u8]) -> Option<Self> {
        let users = tfa::users_with_factor(content)?;
        let json = serde_json::from_str(String::from_utf8_lossy(content).trim_start_matches(BOM).trim());
        json.ok().or_else(|| users.is_empty().then(Map::new)).map(Self)
    }

    /// The file's content.
    #[must_use]
    pub fn print(&self) -> Vec<u8> {
        format!("{}\n", Value::Object(self.0.clone())).into_bytes()
    }

    /// The record of a user; empty if there is none.
    #[must_use]
    pub fn get(&self, user: &str) -> UserFactors {
        let record = self.0.get("users").and_then(|users| users.get(user)?.as_object());
        UserFactors(record.cloned().unwrap_or_default())
    }

    /// Replaces the record of a user. An empty one is removed.
    pub fn set(&mut self, user: &str, factors: UserFactors) {
        if !factors.0.is_empty() {
            self.0.entry("users").or_insert_with(|| json!({}))[user] = Value::Object(factors.0);
        } else if let Some(Value::Object(users)) = self.0.get_mut("users") {
            users.remove(user);
        }
    }
}

fn is_enabled(entry: &Value) -> bool {
    entry["enable"] != false
}

impl UserFactors {
    fn entries(&self, kind: &str) -> &[Value] {
        self.0.get(kind).and_then(Value::as_array).map_or(&[], Vec::as_slice)
    }

    /// All factors.
    #[must_use]
    pub fn list(&self) -> Vec<Factor> {
        let factor = |kind, entry: &Value| Factor {
            id: entry["id"].as_str().unwrap_or(kind).to_owned(),
            kind,
            description: entry["description"].as_str().unwrap_or_default().to_owned(),
            created: entry["created"].as_u64().unwrap_or(0),
            enabled: is_enabled(entry),
            keys_left: entry["entries"]
                .as_array()
                .map_or(0, |keys| keys.iter().filter(|key| key.is_string()).count()),
        };
        let listed =
            LISTS.into_iter().flat_map(|kind| self.entries(kind).iter().map(move |entry| (kind, entry)));
        let recovery = self.0.get(RECOVERY).filter(|entry| entry.is_object()).map(|entry| (RECOVERY, entry));
        listed.chain(recovery).map(|(kind, entry)| factor(kind, entry)).collect()
    }

    /// Whether the user has a factor that a login can verify.
    #[must_use]
    pub fn is_usable(&self) -> bool {
        let has_totp = self.entries(TOTP).iter().any(|entry| is_enabled(entry) && totp_uri(entry).is_some());
        has_totp || self.list().iter().any(|factor| factor.keys_left > 0)
    }

    /// Adds a TOTP secret whose codes up to time step `used` are spent.
    pub fn add_totp(&mut self, id: &str, description: &str, now: u64, uri: &str, used: u64) {
        let mut entries = self.entries(TOTP).to_vec();
        let entry = json!({ "totp": uri, "last-count": used });
        entries.push(json!({ "id": id, "description": description, "created": now, "entry": entry }));
        self.0.insert(TOTP.to_owned(), entries.into());
    }

    /// Spends a TOTP code. `step_of` returns the time step at which the code is valid for a URI. False if there is none, or if
    /// a code of that or a later step was already used.
    pub fn spend_totp(&mut self, step_of: impl Fn(&str) -> Option<u64>) -> bool {
        let entries = self.0.get_mut(TOTP).and_then(Value::as_array_mut).into_iter().flatten();
        for entry in entries.filter(|entry| is_enabled(entry)) {
            let Some(uri) = totp_uri(entry).map(str::to_owned) else { continue };
            if let Some(step) =
                step_of(&uri).filter(|step| Some(*step) > entry["entry"]["last-count"].as_u64())
            {
                entry["entry"] = json!({ "totp": uri, "last-count": step });
                return true;
            }
        }
        false
    }

    /// Replaces the recovery keys by these hashes, which are keyed with `secret`.
    pub fn set_recovery(&mut self, secret: &str, hashes: &[String], now: u64) {
        self.0.insert(RECOVERY.to_owned(), json!({ "secret": secret, "entries": hashes, "created": now }));
    }

    /// Spends a recovery key. `hash_with` returns its hash for a secret. False if it is not an unused key.
    pub fn spend_recovery(&mut self, hash_with: impl Fn(&str) -> String) -> bool {
        let Some(recovery) = self.0.get_mut(RECOVERY) else { return false };
        let Some(hash) = recovery["secret"].as_str().map(hash_with) else { return false };
        let mut keys = recovery["entries"].as_array_mut().into_iter().flatten();
        keys.find(|key| key.as_str() == Some(hash.as_str())).map(Value::take).is_some()
    }

    /// Removes a factor, and with the last one the lockouts. False if there is no such factor.
    pub fn remove(&mut self, id: &str) -> bool {
        let count = self.list().len();
        for (kind, value) in &mut self.0 {
            if let Value::Array(entries) = value {
                entries.retain(|entry| entry["id"].as_str().unwrap_or(kind) != id);
            }
        }
        self.0.retain(|kind, value| {
            !(id == RECOVERY && kind == id || value.as_array().is_some_and(Vec::is_empty))
        });
        if self.list().is_empty() {
            self.unlock();
        }
        self.list().len() < count
    }

    /// Whether TOTP is locked.
    #[must_use]
    pub fn is_totp_locked(&self) -> bool {
        self.0.get(TOTP_LOCKED).is_some_and(|locked| *locked == true)
    }

    /// The Unix time until which all factors are locked, if that is after `now`.
    #[must_use]
    pub fn locked_until(&self, now: u64) -> Option<u64> {
        self.0.get(LOCKED_UNTIL)?.as_u64().filter(|until| *until > now)
    }

    /// Locks TOTP.
    pub fn lock_totp(&mut self) {
        self.0.insert(TOTP_LOCKED.to_owned(), true.into());
    }

    /// Locks all factors until a Unix time.
    pub fn lock(&mut self, until: u64) {
        self.0.insert(LOCKED_UNTIL.to_owned(), until.into());
    }

    /// Lifts both lockouts.
    pub fn unlock(&mut self) {
        self.0.retain(|key, _| key != TOTP_LOCKED && key != LOCKED_UNTIL);
    }
}

/// The URI of a TOTP entry, which becomes an object at its first use.
fn totp_uri(entry: &Value) -> Option<&str> {
    entry["entry"].as_str().or(entry["entry"]["totp"].as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = r#"{"users":{"a@pve":{"recovery":{"entries":["h",null],"secret":"s"},"totp":[{"enable":false,"entry":"off","id":"1"},{"entry":"on","id":"2"}]},"b@pve":{"future":1}},"webauthn":{"rp":"x"}}"#;

    #[test]
    fn a_code_or_key_is_spent_once_and_other_records_stay() {
        let mut file = FactorFile::parse(format!("\u{feff}{FILE}\r\n").as_bytes()).unwrap();
        assert_eq!(file.print(), format!("{FILE}\n").as_bytes());
        let mut own = file.get("a@pve");
        let mut spend = |uri: &str, step| own.spend_totp(|found| (found == uri).then_some(step));
        assert_eq!(
            [spend("off", 5), spend("on", 5), spend("on", 5), spend("on", 4), spend("on", 6)],
            [false, true, false, false, true]
        );
        assert_eq!(["x", "h", "h"].map(|hash| own.spend_recovery(|_| hash.to_owned())), [false, true, false]);
        own.lock_totp();
        assert_eq!(["2", "2", "1", RECOVERY].map(|id| own.remove(id)), [true, false, true, true]);
        file.set("a@pve", own);
        assert_eq!(file.print(), b"{\"users\":{\"b@pve\":{\"future\":1}},\"webauthn\":{\"rp\":\"x\"}}\n");
    }

    #[test]
    fn a_file_that_an_edit_would_damage_is_not_read() {
        assert!(
            ["a@pve:oath:e30=\n", "{\"users\":[]}", "{"]
                .iter()
                .all(|text| FactorFile::parse(text.as_bytes()).is_none())
        );
        assert!(FactorFile::parse(b"").is_some());
    }
}
