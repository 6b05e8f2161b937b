//! The digest of a guest's configuration, with which a caller makes a change conditional on what it has read.

use std::borrow::Cow;

use quorate_formats::credentials::secrets;

use crate::{Error, LoadedConfig, Registry};

/// The SHA-1 of the file. That would let a reader guess a masked secret offline, so a file with a secret has the SHA-1 of its
/// masked text and its version in the config store.
fn digest(text: &[u8], version: u64) -> String {
    guestd_volumes::digest(&secrets::digest_input("", text, version))
}

impl LoadedConfig {
    /// The digest of the file as it was read.
    pub fn digest(&self) -> String {
        digest(&self.text, self.version)
    }

    /// Rejects a configuration that differs from the one that the caller has seen. An empty digest matches any.
    pub fn check_digest(&self, expected: &str) -> Result<(), Error> {
        let is_same = expected.is_empty() || expected == self.digest();
        if is_same { Ok(()) } else { Err(Error::DigestMismatch(self.vmid.get())) }
    }
}

impl Registry {
    /// The digest of the configuration `text` that was just written to `path`. If the file has changed again or cannot be read,
    /// the digest matches nothing, so that the caller has to read it.
    pub async fn written_digest(&self, path: &str, text: &str) -> String {
        let text = text.as_bytes();
        let file = match secrets::masked("", text) {
            Cow::Borrowed(_) => None,
            Cow::Owned(_) => self.store.get_linearizable(path).await.ok().flatten(),
        };
        digest(text, file.filter(|file| file.content == text).map_or(0, |file| file.version))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{FakeStore, registry};

    #[test]
    fn a_digest_depends_on_the_version_instead_of_a_secret() {
        assert_eq!(digest(b"cipassword: one\n", 7), digest(b"cipassword: other\n", 7));
        assert_ne!(digest(b"cipassword: one\n", 7), digest(b"cipassword: other\n", 8));
        assert_eq!(digest(b"abc", 7), "a9993e364706816aba3e25717850c26c9cd0d89d");
    }

    #[tokio::test]
    async fn the_digest_of_a_write_matches_until_the_secret_changes() {
        let (configd, path) = (FakeStore::default(), "nodes/hp1/qemu-server/100.conf");
        configd.put(path, "cipassword: one\n");
        let (_root, registry) = registry("hp1", &configd);
        let read = async || registry.load_config(100.try_into().unwrap()).await.unwrap().digest();
        let written = registry.written_digest(path, "cipassword: one\n").await;
        assert_eq!(written, read().await);
        configd.put(path, "cipassword: other\n");
        assert_ne!(written, read().await);
        assert_ne!(registry.written_digest(path, "cipassword: one\n").await, read().await);
    }
}
