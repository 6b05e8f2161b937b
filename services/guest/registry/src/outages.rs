//! The guests that should run and do not: after a crash or a failed automatic start, until a start or a requested stop.
//!
//! Each has a file with the cause in `run/`, for the next guestd of this boot. They are only reported; nothing acts on them.

use std::{
    collections::BTreeMap,
    fs::{self, DirEntry},
    path::PathBuf,
    time::SystemTime,
};

use parking_lot::Mutex;
use quorate_types::Vmid;

/// The most characters of a cause that are kept.
const CAUSE_MAX: usize = 500;

/// The outages of this node's guests.
pub struct Outages {
    directory: PathBuf,
    guests: Mutex<BTreeMap<Vmid, Outage>>,
}

/// Why and since when a guest is not running.
#[derive(Clone)]
pub struct Outage {
    /// The failure, as the cluster log has it.
    pub cause: String,
    /// When the guest stopped, or failed to start.
    pub since: SystemTime,
}

impl Outages {
    /// Reads the outages that `directory` lists.
    pub(crate) fn new(directory: PathBuf) -> Self {
        let read = |entry: &DirEntry| {
            let (cause, since) =
                (fs::read_to_string(entry.path()).ok()?, entry.metadata().ok()?.modified().ok()?);
            Some((entry.file_name().to_str()?.parse::<Vmid>().ok()?, Outage { cause, since }))
        };
        let entries =
            guestd_volumes::directory::entries(&directory, "earlier crashes of guests are not reported");
        Self { guests: Mutex::new(entries.iter().filter_map(read).collect()), directory }
    }

    /// Records that a guest is down. The same cause again keeps the earlier time.
    pub fn begin(&self, vmid: Vmid, cause: &str) {
        let (cause, mut guests) = (cause.chars().take(CAUSE_MAX).collect::<String>(), self.guests.lock());
        if guests.get(&vmid).is_some_and(|outage| outage.cause == cause) {
            return;
        }
        let path = self.directory.join(vmid.to_string());
        if let Err(error) = fs::create_dir_all(&self.directory).and_then(|()| fs::write(path, &cause)) {
            tracing::warn!(vmid = vmid.get(), %error, "cannot record the outage; a restarted guestd will not report it");
        }
        guests.insert(vmid, Outage { cause, since: SystemTime::now() });
    }

    /// Records that a guest runs again, or no longer should.
    pub fn end(&self, vmid: Vmid) {
        let mut guests = self.guests.lock();
        if guests.remove(&vmid).is_some() {
            // Fails if the file could not be written.
            let _ = fs::remove_file(self.directory.join(vmid.to_string()));
        }
    }

    /// The current outages.
    pub fn all(&self) -> BTreeMap<Vmid, Outage> {
        self.guests.lock().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outage_survives_a_restart_unless_it_has_ended() {
        let root = tempfile::tempdir().unwrap();
        let [down, started] = [100, 101].map(|vmid| Vmid::try_from(vmid).unwrap());
        let outages = Outages::new(root.path().join("down"));
        outages.begin(down, "killed");
        outages.begin(started, "killed");
        outages.end(started);

        let read = Outages::new(root.path().join("down")).all();

        assert_eq!((read.len(), read[&down].cause.as_str()), (1, "killed"));
    }
}
