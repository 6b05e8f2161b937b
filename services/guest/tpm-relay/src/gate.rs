//! Decides whether a response has to wait, and waits for guestd's confirmation.

use std::{
    fs::File,
    io::{self, Read as _},
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    time::Duration,
};

/// The socket in the run directory that exists while the state is replicated. For each connection, guestd writes one byte once
/// the replica has the present state or is stale. The relay outlives an upgrade, so this protocol must not change.
pub const GATE: &str = "tpm.sock";

/// The pause between attempts to reach guestd.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// The start of swtpm's linear format: its magic number, in little-endian order, and version 1.
const MAGIC: &[u8] = b"nilmptws\x01";
/// The header ends in 15 entries, each with the offset, the used length and the reserved length of a section.
const ENTRIES: std::ops::Range<usize> = 12..192;
/// The most that is read of a state in an unknown format.
const BYTES_MAX: usize = 4 << 20;

/// The length that the header gives to a state; `None` for an unknown format.
fn used_bytes(state: &[u8]) -> Option<usize> {
    let (words, _) = state.get(ENTRIES).filter(|_| state.starts_with(MAGIC))?.as_chunks::<4>();
    let (entries, _) = words.as_chunks::<3>();
    let number = |word: &[u8; 4]| u32::from_le_bytes(*word) as usize;
    let ends = entries.iter().map(|[offset, _, reserved]| number(offset) + number(reserved));
    ends.chain([ENTRIES.end]).max()
}

/// The part of a volume's content that swtpm uses, which is a few KiB of several MiB. Other content is returned whole.
#[must_use]
pub fn used_part(content: &[u8]) -> &[u8] {
    used_bytes(content).and_then(|bytes| content.get(..bytes)).unwrap_or(content)
}

/// The gate of one TPM.
#[derive(Debug, Clone)]
pub(crate) struct Gate {
    socket: PathBuf,
    state: PathBuf,
    /// The state that guestd has confirmed last.
    confirmed: Option<Vec<u8>>,
}

impl Gate {
    pub(crate) fn new(directory: &Path, state: &Path) -> Self {
        Self { socket: directory.join(GATE), state: state.to_owned(), confirmed: None }
    }

    /// Returns once a failover cannot lose the present state. Most commands change nothing, and so do not wait for guestd.
    #[expect(clippy::disallowed_methods, reason = "the response must wait for as long as guestd is absent")]
    pub(crate) fn pass(&mut self) {
        while !matches!(self.socket.try_exists(), Ok(false)) {
            let state = self.read().ok();
            if state.is_some() && state == self.confirmed {
                return;
            }
            self.confirmed = None;
            if UnixStream::connect(&self.socket).and_then(|mut gate| gate.read_exact(&mut [0])).is_ok() {
                self.confirmed = state;
                return;
            }
            std::thread::sleep(RETRY_INTERVAL);
        }
        self.confirmed = None;
    }

    fn read(&self) -> io::Result<Vec<u8>> {
        let (file, mut state) = (File::open(&self.state)?, Vec::new());
        (&file).take(ENTRIES.end as u64).read_to_end(&mut state)?;
        let rest = used_bytes(&state).unwrap_or(BYTES_MAX).min(BYTES_MAX) - state.len();
        file.take(rest as u64).read_to_end(&mut state)?;
        Ok(state)
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, io::Write as _, os::unix::net::UnixListener, thread};

    use super::*;

    /// A state with one section of 8 bytes, in a larger volume.
    fn volume(byte: u8) -> Vec<u8> {
        let mut content = [MAGIC, &[0, 192, 0], &[192, 4, 8].map(u32::to_le_bytes).concat()].concat();
        content.resize(192, 0);
        content.resize(1000, byte);
        content
    }

    #[test]
    fn the_used_part_ends_with_the_last_section_unless_the_format_is_unknown() {
        assert_eq!(used_part(&volume(1)).len(), 200);
        assert_eq!(used_part(&volume(1)[..196]).len(), 196);
        assert_eq!(used_part(&[0; 1000]).len(), 1000);
    }

    #[test]
    fn only_a_changed_state_waits_and_only_while_the_socket_exists() {
        let directory = tempfile::tempdir().unwrap();
        let (state, socket) = (directory.path().join("state"), directory.path().join(GATE));
        let mut gate = Gate::new(directory.path(), &state);
        fs::write(&state, volume(1)).unwrap();
        gate.pass();

        let guestd = UnixListener::bind(&socket).unwrap();
        for byte in [1, 2] {
            fs::write(&state, volume(byte)).unwrap();
            thread::scope(|scope| {
                let response = scope.spawn(|| gate.pass());
                // A guestd that dies confirms nothing.
                drop(guestd.accept().unwrap());
                let (mut connection, _) = guestd.accept().unwrap();
                assert!(!response.is_finished());
                connection.write_all(&[1]).unwrap();
            });
            gate.pass();
        }
    }
}
