//! A range of an open file, such as a member of an OVA.

use std::{
    fs::File,
    io::{self, Read},
    os::{fd::AsRawFd as _, unix::fs::FileExt as _},
    sync::Arc,
};

use serde_json::{Value, json};

/// A range of an open file. Reading consumes it from the front.
#[derive(Debug, Clone)]
pub(crate) struct Window {
    pub(crate) file: Arc<File>,
    pub(crate) offset: u64,
    pub(crate) bytes: u64,
}

impl Window {
    /// The block node with which QEMU reads the range for as long as the file is open.
    ///
    /// It names the descriptor, not the path. If an upload replaced the file, QEMU would otherwise find data at this offset
    /// that was never checked.
    pub(crate) fn block_node(&self) -> Value {
        let name = format!("/proc/{}/fd/{}", std::process::id(), self.file.as_raw_fd());
        // QEMU takes whole sectors, to which tar pads each member.
        let size = self.bytes.next_multiple_of(512);
        json!({ "driver": "raw", "offset": self.offset, "size": size, "file": { "driver": "file", "filename": name } })
    }
}

impl Read for Window {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let wanted = buffer.len().min(usize::try_from(self.bytes).unwrap_or(usize::MAX));
        let read = self.file.read_at(&mut buffer[..wanted], self.offset)?;
        self.offset += read as u64;
        self.bytes -= read as u64;
        Ok(read)
    }
}
