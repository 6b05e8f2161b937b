//! A file in `keys/`: the master key, encrypted with a key that scrypt derives from the password.

use data_encoding::BASE64;
use serde::{Deserialize, Serialize};
use serde_json::json;
use yescrypt::{Mode, Params, yescrypt};

use crate::{
    Fault,
    crypto::{Key, random},
    format_time, from_json, to_json,
};

/// The largest key file.
pub const BYTES_MAX: u64 = 64 << 10;
/// The most `N * r` of scrypt, which needs 256 MiB. restic uses an eighth of it.
const MEMORY_MAX: u128 = 1 << 21;
/// The most `N * r * p`, which takes some seconds.
const WORK_MAX: u128 = 1 << 25;

/// The parameters of scrypt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Kdf {
    #[serde(rename = "N")]
    n: u64,
    r: u32,
    p: u32,
    salt: String,
}

impl Kdf {
    /// A new salt, with the cost that restic typically chooses.
    #[must_use]
    pub fn for_password() -> Self {
        Self { n: 1 << 15, r: 8, p: 4, salt: BASE64.encode(&random::<64>()) }
    }

    /// A new salt without a cost, for a password that is as random as a key.
    #[must_use]
    pub fn for_random_password() -> Self {
        Self { n: 16, r: 1, p: 1, ..Self::for_password() }
    }

    /// The key that encrypts the master key.
    ///
    /// # Errors
    /// If the parameters are invalid or too expensive.
    pub fn derive(&self, password: &str) -> Result<Key, Fault> {
        let memory = u128::from(self.n) * u128::from(self.r);
        if self.n < 2
            || self.r > 256
            || self.p > 256
            || memory > MEMORY_MAX
            || memory * u128::from(self.p) > WORK_MAX
        {
            return Err(Fault::invalid("its scrypt parameters are out of range"));
        }
        let salt = BASE64.decode(self.salt.as_bytes()).map_err(Fault::invalid)?;
        // The classic mode of yescrypt is scrypt.
        let params = Params::new(Mode::Classic, self.n, self.r, self.p).map_err(Fault::invalid)?;
        let mut key = Key([0; 64]);
        yescrypt(password.as_bytes(), &salt, &params, &mut key.0).map_err(Fault::invalid)?;
        Ok(key)
    }
}

/// A parsed key file.
#[derive(Debug, Deserialize)]
pub struct KeyFile {
    /// How the password becomes a key.
    #[serde(flatten)]
    pub kdf: Kdf,
    data: String,
}

#[derive(Deserialize)]
struct Master {
    encrypt: String,
    mac: MacKey,
}

#[derive(Deserialize)]
struct MacKey {
    k: String,
    r: String,
}

impl KeyFile {
    /// Parses a file.
    ///
    /// # Errors
    /// If it is no key file.
    pub fn parse(file: &[u8]) -> Result<Self, Fault> {
        from_json(file)
    }

    /// The content of a new file. `user` is the result of `kdf`.
    #[must_use]
    pub fn encode(kdf: &Kdf, user: &Key, master: &Key, now: i64) -> Vec<u8> {
        let [encrypt, k, r] = [0..32, 32..48, 48..64].map(|part| BASE64.encode(&master.0[part]));
        let data = user.seal(&to_json(&json!({ "mac": { "k": k, "r": r }, "encrypt": encrypt })));
        to_json(&json!({
            "created": format_time(now), "username": "quorate", "hostname": "", "kdf": "scrypt",
            "N": kdf.n, "r": kdf.r, "p": kdf.p, "salt": kdf.salt, "data": BASE64.encode(&data),
        }))
    }

    /// Decrypts the master key.
    ///
    /// # Errors
    /// [`Fault::Mac`] for the key of another password.
    pub fn master(&self, user: &Key) -> Result<Key, Fault> {
        let decode = |text: &str| BASE64.decode(text.as_bytes()).map_err(Fault::invalid);
        let Master { encrypt, mac } = from_json(&user.open(&decode(&self.data)?)?)?;
        let bytes = [decode(&encrypt)?, decode(&mac.k)?, decode(&mac.r)?].concat();
        bytes.try_into().map(Key).map_err(|_| Fault::invalid("its master key has the wrong length"))
    }
}
