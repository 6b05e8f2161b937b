//! The host's settings in `/etc`. All paths are below the node's root, so a playground never changes its host.

pub(crate) mod dns;
pub(crate) mod hosts;
pub(crate) mod time;

use std::{
    fs::File,
    io::{self, Read as _},
    path::Path,
};

use quorate_daemon::{Root, atomic_file::AtomicWrite};
use tokio::sync::Mutex;
use tonic::Request;

use crate::{Error, Result};

const FILE_BYTES_MAX: usize = 1 << 20;

/// Runs `work` with the root directory, off the runtime's thread and one call at a time.
pub(crate) async fn access<T: Send + 'static>(
    root: &Root,
    work: impl FnOnce(&Path) -> Result<T> + Send + 'static,
) -> Result<T> {
    static TURN: Mutex<()> = Mutex::const_new(());
    let (turn, root) = (TURN.lock().await, root.clone());
    tokio::task::spawn_blocking(move || {
        let _turn = turn;
        work(root.as_path())
    })
    .await?
}

/// [`access`] for a request that changes a file.
pub(crate) async fn change<M: Send + 'static>(
    root: &Root,
    request: Request<M>,
    apply: fn(&Path, &M) -> Result<()>,
) -> Result<()> {
    access(root, move |root| apply(root, request.get_ref())).await
}

/// A file's text; empty if it does not exist.
fn read(root: &Path, path: &str) -> Result<String> {
    let mut bytes = Vec::new();
    let limited = File::open(root.join(path)).map(|file| file.take(FILE_BYTES_MAX as u64 + 1));
    let cause = match limited.and_then(|mut file| file.read_to_end(&mut bytes)) {
        Ok(length) if length > FILE_BYTES_MAX => "it is larger than 1 MiB".to_owned(),
        Err(error) if error.kind() != io::ErrorKind::NotFound => error.to_string(),
        _ => return Ok(String::from_utf8_lossy(&bytes).into_owned()),
    };
    Err(Error::Failed(format!("cannot read /{path}: {cause}")))
}

fn write(root: &Path, path: &'static str, text: &str) -> Result<()> {
    if let Ok(target) = root.join(path).read_link() {
        let cause = format!("it is a link to {}; configure the program that manages it", target.display());
        return Err(Error::Unchanged(path, cause));
    }
    let written = AtomicWrite::new().exact_mode(0o644).write(root.join(path), text);
    written.map_err(|error| Error::Unchanged(path, error.to_string()))
}
