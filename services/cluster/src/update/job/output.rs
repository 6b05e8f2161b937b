//! Reads the head and the tail of a job's output for the update's log.

use std::{
    fs::File,
    io::{self, Read as _, Seek as _, SeekFrom},
};

use update_core::Output;

use super::Jobs;

/// Of a job's output, the update's log gets this many bytes as they are written, in batches of [`BATCH_LINES`].
const HEAD_BYTES: u64 = 24 << 10;
pub(super) const BATCH_LINES: usize = 500;
/// It also gets the last lines, within [`TAIL_BYTES`].
pub(super) const TAIL_LINES: usize = 40;
const TAIL_BYTES: u64 = 4 << 10;

impl Jobs {
    /// The next lines from `offset` on. The tail is included only once the job has ended.
    pub(super) fn output(&self, id: &str, mut offset: u64, has_ended: bool) -> io::Result<Output> {
        let path = self.file(id, "log");
        let mut file = File::open(&path)?;
        let size = file.metadata()?.len();
        let mut read = |from: u64, to: u64| {
            let mut bytes = Vec::new();
            file.seek(SeekFrom::Start(from))?;
            file.by_ref().take(to.saturating_sub(from)).read_to_end(&mut bytes).map(|_| bytes)
        };
        let mut lines = Vec::new();
        let head = read(offset, size.min(HEAD_BYTES))?;
        for line in
            head.split_inclusive(|byte| *byte == b'\n').filter(|line| line.ends_with(b"\n")).take(BATCH_LINES)
        {
            offset += line.len() as u64;
            lines.push(printable(line));
        }
        if has_ended && offset < size {
            let start = offset.max(size.saturating_sub(TAIL_BYTES));
            let tail = read(start, size)?;
            // A truncated line could end in a secret that is no longer recognized as one.
            let tail: Vec<_> =
                tail.split_inclusive(|byte| *byte == b'\n').skip(usize::from(start > offset)).collect();
            let omitted = tail.len().saturating_sub(TAIL_LINES);
            if start > offset || omitted > 0 {
                lines.push(format!("(lines omitted; {} has the whole output)", path.display()));
            }
            lines.extend(tail.into_iter().skip(omitted).map(printable));
            offset = size;
        }
        Ok(Output { lines, offset })
    }
}

/// The final state of a line that a progress meter has overwritten, without credentials in URLs.
fn printable(line: &[u8]) -> String {
    quorate_task::log_line(String::from_utf8_lossy(line).trim_end().rsplit('\r').next().unwrap_or_default())
}
