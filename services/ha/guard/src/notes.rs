//! Suspension notes, through which the node that takes a guest over ends the frozen copy, and so releases its image locks.
//!
//! The guard keeps an empty file beside each image, and a start of the guest writes into it. There is a thread per image, and
//! freezing, thawing and killing never wait for one.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, ErrorKind, Read as _},
    os::unix::fs::OpenOptionsExt as _,
    path::Path,
    sync::mpsc::{self, Receiver, RecvTimeoutError, Sender},
    thread,
    time::{Duration, Instant},
};

use nix::libc::{O_NOFOLLOW, O_NONBLOCK};
use quorate_formats::guest::runtime::suspension_note;
use quorate_open_images::{Image, write_back};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long an exiting guard waits for the removal of its notes.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(1);

/// The notes of one suspension. Dropping this removes them in the background.
pub(crate) struct Notes {
    /// Each thread ends when its channel closes.
    threads: Vec<Sender<()>>,
    kill_causes: Receiver<String>,
}

impl Notes {
    /// Writes back the images' page cache, as the exit of QEMU would, and then maintains their notes.
    ///
    /// The file that `announce` returns for an image stays open until its write-back has ended.
    pub(crate) fn start(
        images: &[Image],
        vmid: u32,
        announce: impl Fn(&Image) -> Option<File>,
    ) -> io::Result<Self> {
        let (report, kill_causes) = mpsc::channel();
        let mut threads = Vec::new();
        for image in images.iter().cloned() {
            let ((thread, ended), report) = (mpsc::channel(), report.clone());
            threads.push(thread);
            let announcement = announce(&image);
            thread::Builder::new().spawn(move || {
                write_back::run(&image, announcement);
                if image.is_volume() {
                    let note = suspension_note(&image.path, vmid);
                    if let Some(cause) = watch(&image, &note, &ended) {
                        let _ = report.send(cause);
                        // The other node waits for the removal, so that follows the exit of QEMU.
                        let _ = ended.recv();
                    }
                    let _ = fs::remove_file(note);
                }
            })?;
        }
        Ok(Self { threads, kill_causes })
    }

    /// Why the VM must not stay suspended, if a thread has found a reason.
    pub(crate) fn kill_cause(&self) -> Option<String> {
        self.kill_causes.try_recv().ok()
    }

    /// Removes the notes, unless their storage hangs.
    pub(crate) fn remove(self) {
        drop(self.threads);
        let deadline = Instant::now() + REMOVAL_TIMEOUT;
        while self.kill_causes.recv_timeout(deadline.saturating_duration_since(Instant::now())).is_ok() {}
    }
}

/// Polls a note until the suspension has ended, or returns a cause to kill the VM.
fn watch(image: &Image, note: &Path, ended: &Receiver<()>) -> Option<String> {
    // A note of an earlier suspension may be revoked.
    let mut is_stale = true;
    loop {
        match is_revoked(note, is_stale) {
            Ok(true) => return Some("another node has taken it over".to_owned()),
            Ok(false) => is_stale = false,
            Err(error) if image.blocks_takeover() && is_rejection(&error) => {
                return Some(format!(
                    "its image locks would block a takeover, since {} cannot be created: {error}",
                    note.display()
                ));
            }
            // The storage is unreachable, so a kill would release no lock either.
            Err(_) => {}
        }
        if ended.recv_timeout(POLL_INTERVAL) != Err(RecvTimeoutError::Timeout) {
            return None;
        }
    }
}

/// Creates the note if it is missing. Each open makes NFS revalidate its cache.
fn is_revoked(note: &Path, clears: bool) -> io::Result<bool> {
    let mut options = OpenOptions::new();
    options
        .read(true)
        .write(true)
        .create(true)
        .truncate(clears)
        .mode(0o600)
        .custom_flags(O_NOFOLLOW | O_NONBLOCK);
    Ok(options.open(note)?.read(&mut [0])? > 0)
}

/// Whether an error comes from a storage that responds.
pub(crate) fn is_rejection(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::StorageFull
            | ErrorKind::QuotaExceeded
            | ErrorKind::ReadOnlyFilesystem
            | ErrorKind::PermissionDenied
            | ErrorKind::IsADirectory
            | ErrorKind::InvalidFilename
    )
}
