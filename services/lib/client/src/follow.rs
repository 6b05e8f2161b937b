//! Following one file of the config store.

use std::convert::Infallible;

use quorate_daemon::backoff::Backoff;

use crate::{ConfigStore, Event, File};

impl ConfigStore {
    /// Calls `changed` with the file's current state, and again whenever it may have changed. Outlasts restarts of configd.
    pub async fn follow(&self, path: &str, mut changed: impl FnMut(Option<File>)) -> Infallible {
        let mut watch = self.watch([path]);
        loop {
            if !matches!(watch.next().await, Event::Message(it) if it.resync || !it.changes.is_empty()) {
                continue;
            }
            let mut backoff = Backoff::new();
            loop {
                match self.get(path).await {
                    Ok(file) => break changed(file),
                    Err(_) => backoff.sleep().await,
                }
            }
        }
    }
}
