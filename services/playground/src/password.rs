//! The nodes' root password, which the web UI asks for before it changes a host, as when it adds a storage.

use std::fs;

use quorate_daemon::AtomicWrite;
use yescrypt::{PasswordHasher as _, Yescrypt};

use crate::{Error, Playground};

/// Gives all nodes one new password, and returns it. It is random, because it lets a login act as the playground's owner.
pub(crate) fn renew(playground: &Playground) -> Result<String, Error> {
    let password = format!("{:032x}", rand::random::<u128>());
    let hash =
        Yescrypt::default().hash_password(password.as_bytes()).expect("the system provides a random salt");
    for node in playground.nodes() {
        let directory = node.root().as_path().join("etc");
        fs::create_dir_all(&directory).map_err(Error::file("create", &directory))?;
        let (path, line) = (directory.join("shadow"), format!("root:{}:1:0:99999:7:::\n", hash.as_str()));
        AtomicWrite::new().mode(0o600).write(&path, line).map_err(Error::file("write", &path))?;
    }
    Ok(password)
}
