//! This node's TLS identity: its key, its certificate, and the CA that it trusts.
//!
//! `var/lib/quorate/gatewayd` has `node.key` (mode 0600) and `node.pem`. A standalone node's `node.pem` is one self-signed
//! certificate; a member's is its CA-signed certificate followed by the CA's. Both are in one file, so they change atomically.
//!
//! clusterd replaces `node.pem` and the gateway serves it. [`IdentityStore::current`] re-reads the file, so a change is active
//! in every process as soon as it is written.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::SystemTime,
};

use parking_lot::Mutex;
use quorate_daemon::{Root, atomic_file::AtomicWrite, telemetry::chain};
use rustls_pki_types::CertificateDer;
use tokio::sync::watch;

use crate::{
    ca::{self, CaError, CertificateFacts, NodeKey, Subject},
    fingerprint::Fingerprint,
    host,
};

const KEY_FILE: &str = "node.key";
const CERTIFICATE_FILE: &str = "node.pem";
const KEY_MODE: u32 = 0o600;
const CERTIFICATE_MODE: u32 = 0o644;

/// The directory of a node's identity.
#[must_use]
pub fn directory(root: &Root) -> PathBuf {
    root.state_dir("gatewayd")
}

/// A key and its certificate chain.
pub struct Identity {
    /// The node's private key.
    pub key: Arc<NodeKey>,
    /// The node's certificate, followed by the CA's if the node is in a cluster.
    pub chain: Vec<CertificateDer<'static>>,
    /// The fields of the node's certificate.
    pub facts: CertificateFacts,
}

/// A failure to load, create or install an identity.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// An I/O error.
    #[error("cannot {action} {}", path.display())]
    File {
        /// The operation.
        action: &'static str,
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// A key or certificate could not be parsed or created.
    #[error("{} cannot be used", path.display())]
    Content {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: CaError,
    },
    /// The certificate is for another key.
    #[error("the certificate does not match the key in {}", path.display())]
    ForeignCertificate {
        /// The key's file.
        path: PathBuf,
    },
}

/// The identity on disk.
pub struct IdentityStore {
    directory: PathBuf,
    /// The last content of `node.pem` that was read or written, valid or not.
    pem: Mutex<String>,
    current: watch::Sender<Arc<Identity>>,
}

impl Identity {
    /// Reads the identity in `directory`, without creating one.
    ///
    /// # Errors
    /// [`IdentityError`] if the files are missing or unusable.
    pub fn load(directory: &Path) -> Result<Self, IdentityError> {
        let read = |path: &Path| fs::read_to_string(path).map_err(failed("read", path));
        let path = directory.join(KEY_FILE);
        let key =
            NodeKey::from_pem(&read(&path)?).map_err(|source| IdentityError::Content { path, source })?;
        parse(directory, Arc::new(key), &read(&directory.join(CERTIFICATE_FILE))?)
    }

    /// The CA's certificate, if this node is in a cluster.
    #[must_use]
    pub fn ca(&self) -> Option<&CertificateDer<'static>> {
        self.chain.get(1)
    }

    /// The fingerprint of the CA's certificate, if this node is in a cluster.
    #[must_use]
    pub fn ca_fingerprint(&self) -> Option<Fingerprint> {
        self.ca().map(|der| Fingerprint::of(der))
    }

    /// The ID of this node's cluster, which outlasts a replacement of the CA.
    #[must_use]
    pub fn cluster_id(&self) -> Option<Fingerprint> {
        self.ca().map(|der| ca::cluster_id(der))
    }
}

impl IdentityStore {
    /// Loads the identity. A missing key is generated, and a missing or unusable certificate is replaced with a self-signed one
    /// for `subject`.
    ///
    /// # Errors
    /// [`IdentityError`] if the key is damaged, or a file cannot be read or written.
    pub fn open(directory: PathBuf, subject: &Subject, now: SystemTime) -> Result<Self, IdentityError> {
        // gatewayd and clusterd start concurrently, and must not each generate a key.
        let _lock = lock(&directory)?;
        let path = directory.join(KEY_FILE);
        let pem = read_or_create(&path, KEY_MODE, || Ok(NodeKey::generate()?.to_pem()))?;
        let key =
            Arc::new(NodeKey::from_pem(&pem).map_err(|source| IdentityError::Content { path, source })?);
        let path = directory.join(CERTIFICATE_FILE);
        if let Ok(content) = fs::read(&path)
            && let Err(error) = parse(&directory, key.clone(), str::from_utf8(&content).unwrap_or_default())
        {
            tracing::error!(error = chain(&error), "discarding this node's certificate");
            fs::remove_file(&path).map_err(failed("remove", &path))?;
        }
        let pem = read_or_create(&path, CERTIFICATE_MODE, || {
            key.self_signed(subject, &host::full_names(&subject.name), now)
        })?;
        let identity = parse(&directory, key, &pem)?;
        Ok(Self { directory, pem: Mutex::new(pem), current: watch::Sender::new(Arc::new(identity)) })
    }

    /// The identity that is on disk now. While the file is unreadable or invalid, the last valid one stays active.
    #[must_use]
    pub fn current(&self) -> Arc<Identity> {
        let mut known = self.pem.lock();
        if let Ok(pem) = fs::read_to_string(self.directory.join(CERTIFICATE_FILE))
            && pem != *known
        {
            // Another process may have replaced a lost key.
            match parse(&self.directory, self.key(), &pem).or_else(|_| Identity::load(&self.directory)) {
                Ok(identity) => drop(self.current.send_replace(Arc::new(identity))),
                Err(error) => tracing::error!(error = chain(&error), "keeping the previous certificate"),
            }
            *known = pem;
        }
        self.current.borrow().clone()
    }

    /// Notifies of changes. Those of another process are seen at the next [`IdentityStore::current`].
    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<Arc<Identity>> {
        self.current.subscribe()
    }

    /// Installs a certificate that the cluster's CA signed for this node's key.
    ///
    /// # Errors
    /// [`IdentityError`]; the identity is unchanged.
    pub fn install(&self, certificate_pem: &str, ca_pem: &str) -> Result<(), IdentityError> {
        self.replace(format!("{}\n{}\n", certificate_pem.trim_end(), ca_pem.trim_end()))
    }

    /// Installs a self-signed certificate.
    ///
    /// # Errors
    /// [`IdentityError`]; the identity is unchanged.
    pub fn leave_cluster(&self, subject: &Subject, now: SystemTime) -> Result<(), IdentityError> {
        let path = self.directory.join(CERTIFICATE_FILE);
        self.replace(
            self.key()
                .self_signed(subject, &host::full_names(&subject.name), now)
                .map_err(|source| IdentityError::Content { path, source })?,
        )
    }

    /// Writes the active identity back if its files are missing or unusable.
    ///
    /// # Errors
    /// [`IdentityError::File`].
    pub fn repair(&self) -> Result<(), IdentityError> {
        // The periodic check must not wait for the lock, which a hung daemon may hold.
        if Identity::load(&self.directory).is_ok() {
            return Ok(());
        }
        let _lock = lock(&self.directory)?;
        let mut known = self.pem.lock();
        let Err(error) = Identity::load(&self.directory) else { return Ok(()) };
        tracing::warn!(error = chain(&error), "restoring this node's key and certificate from memory");
        let identity = self.current.borrow().clone();
        *known = identity.chain.iter().map(|der| ca::to_pem("CERTIFICATE", der)).collect();
        write(&self.directory.join(KEY_FILE), &identity.key.to_pem(), KEY_MODE)?;
        write(&self.directory.join(CERTIFICATE_FILE), &known, CERTIFICATE_MODE)
    }

    fn key(&self) -> Arc<NodeKey> {
        self.current.borrow().key.clone()
    }

    fn replace(&self, pem: String) -> Result<(), IdentityError> {
        let mut known = self.pem.lock();
        let identity = parse(&self.directory, self.key(), &pem)?;
        write(&self.directory.join(CERTIFICATE_FILE), &pem, CERTIFICATE_MODE)?;
        *known = pem;
        self.current.send_replace(Arc::new(identity));
        Ok(())
    }
}

fn lock(directory: &Path) -> Result<File, IdentityError> {
    let file = fs::create_dir_all(directory)
        .and_then(|()| File::open(directory))
        .map_err(failed("open", directory))?;
    file.lock().map_err(failed("lock", directory))?;
    Ok(file)
}

fn failed(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> IdentityError {
    move |source| IdentityError::File { action, path: path.to_owned(), source }
}

fn write(path: &Path, pem: &str, mode: u32) -> Result<(), IdentityError> {
    AtomicWrite::new().mode(mode).create_parents().write(path, pem).map_err(failed("write", path))
}

fn read_or_create(
    path: &Path,
    mode: u32,
    create: impl FnOnce() -> Result<String, CaError>,
) -> Result<String, IdentityError> {
    match fs::read_to_string(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let pem = create().map_err(|source| IdentityError::Content { path: path.to_owned(), source })?;
            write(path, &pem, mode).map(|()| pem)
        }
        read => read.map_err(failed("read", path)),
    }
}

fn parse(directory: &Path, key: Arc<NodeKey>, pem: &str) -> Result<Identity, IdentityError> {
    let content = |source| IdentityError::Content { path: directory.join(CERTIFICATE_FILE), source };
    let chain = ca::certificates(pem).map_err(content)?;
    let facts = CertificateFacts::from_der(&chain[0]).map_err(content)?;
    if !key.fits(&facts) {
        return Err(IdentityError::ForeignCertificate { path: directory.join(KEY_FILE) });
    }
    Ok(Identity { key, chain, facts })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;
    use crate::ca::ClusterCa;

    fn subject() -> Subject {
        Subject { name: "n1".parse().unwrap(), addresses: Vec::new() }
    }

    fn open(directory: &tempfile::TempDir) -> Result<IdentityStore, IdentityError> {
        IdentityStore::open(directory.path().to_owned(), &subject(), SystemTime::now())
    }

    #[test]
    fn the_first_start_makes_a_key_for_the_owner_alone_and_later_ones_keep_it() {
        let directory = tempfile::tempdir().unwrap();

        let first = open(&directory).unwrap().current();
        let second = open(&directory).unwrap().current();

        assert_eq!(first.chain, second.chain);
        assert_eq!(first.ca_fingerprint(), None);
        let mode = std::fs::metadata(directory.path().join(KEY_FILE)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }

    #[test]
    fn an_installed_certificate_is_announced_and_survives_a_restart() {
        let directory = tempfile::tempdir().unwrap();
        let store = open(&directory).unwrap();
        let mut seen = store.subscribe();
        let ca = ClusterCa::create("demo", SystemTime::now()).unwrap();
        let request = store.current().key.request(&subject().name).unwrap();
        let certificate = ca.sign(&request, &subject(), SystemTime::now()).unwrap();

        store.install(&certificate, ca.certificate_pem()).unwrap();

        assert!(seen.has_changed().unwrap());
        assert!(seen.borrow_and_update().ca_fingerprint().is_some());
        assert_eq!(open(&directory).unwrap().current().chain, store.current().chain);

        store.leave_cluster(&subject(), SystemTime::now()).unwrap();
        assert_eq!(open(&directory).unwrap().current().ca_fingerprint(), None);
    }

    #[test]
    fn a_certificate_of_another_key_is_refused_and_changes_nothing() {
        let directory = tempfile::tempdir().unwrap();
        let store = open(&directory).unwrap();
        let ca = ClusterCa::create("demo", SystemTime::now()).unwrap();
        let request = NodeKey::generate().unwrap().request(&subject().name).unwrap();
        let certificate = ca.sign(&request, &subject(), SystemTime::now()).unwrap();

        let refused = store.install(&certificate, ca.certificate_pem());

        assert!(matches!(refused, Err(IdentityError::ForeignCertificate { .. })));
        assert_eq!(store.current().ca_fingerprint(), None);
    }

    #[test]
    fn concurrent_first_starts_share_one_key_and_see_each_others_changes_at_once() {
        let directory = tempfile::tempdir().unwrap();
        let (gateway, clusterd) = std::thread::scope(|scope| {
            let other = scope.spawn(|| open(&directory).unwrap());
            (open(&directory).unwrap(), other.join().unwrap())
        });
        let ca = ClusterCa::create("demo", SystemTime::now()).unwrap();
        let request = clusterd.current().key.request(&subject().name).unwrap();
        let certificate = ca.sign(&request, &subject(), SystemTime::now()).unwrap();

        clusterd.install(&certificate, ca.certificate_pem()).unwrap();

        assert_eq!(gateway.current().chain, clusterd.current().chain);
        fs::write(directory.path().join(CERTIFICATE_FILE), "rubbish").unwrap();
        assert!(gateway.current().ca().is_some(), "a damaged file does not replace a valid identity");
    }

    #[test]
    fn a_lost_key_is_restored_from_memory_or_replaced_for_all_processes() {
        let directory = tempfile::tempdir().unwrap();
        let running = open(&directory).unwrap();
        let before = running.current().chain.clone();

        fs::remove_file(directory.path().join(KEY_FILE)).unwrap();
        running.repair().unwrap();
        assert_eq!(open(&directory).unwrap().current().chain, before);

        fs::remove_file(directory.path().join(KEY_FILE)).unwrap();
        let restarted = open(&directory).unwrap().current();
        assert_ne!(restarted.chain, before);
        assert_eq!(running.current().chain, restarted.chain);
    }

    #[test]
    fn a_damaged_key_is_an_error_that_names_the_file() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join(KEY_FILE), "rubbish").unwrap();
        let error = open(&directory).err().unwrap();
        assert!(error.to_string().contains("node.key"), "{error}");
    }
}
