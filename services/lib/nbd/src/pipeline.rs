//! Several requests in flight on one connection, which hides the latency of a disk.

use std::io::{Read, Write};

use crate::{Command, Nbd, NbdError, Reply, UNEXPECTED_COOKIE};

/// The most writes without a reply. QEMU works on 16 requests of a connection at a time.
const WRITES_MAX: usize = 16;

/// A connection with either reads or writes in flight. It is unusable after an error.
#[derive(Debug)]
pub struct Pipeline<S: Read + Write> {
    nbd: Nbd<S>,
    reads: Vec<PendingRead>,
    /// The cookies of the writes in flight.
    writes: Vec<u64>,
}

#[derive(Debug)]
struct PendingRead {
    cookie: u64,
    offset: u64,
    buffer: Vec<u8>,
    filled: usize,
}

impl<S: Read + Write> Nbd<S> {
    /// Lets requests overlap.
    pub fn pipeline(self) -> Pipeline<S> {
        Pipeline { nbd: self, reads: Vec::new(), writes: Vec::new() }
    }
}

impl<S: Read + Write> Pipeline<S> {
    /// The number of reads in flight.
    pub fn reads(&self) -> usize {
        self.reads.len()
    }

    /// Requests the bytes for `buffer` from `offset`.
    pub fn start_read(&mut self, offset: u64, buffer: Vec<u8>) -> Result<(), NbdError> {
        self.nbd.send_read(offset, buffer.len())?;
        self.reads.push(PendingRead { cookie: self.nbd.cookie, offset, buffer, filled: 0 });
        Ok(())
    }

    /// Waits for any read, and returns its offset and buffer; `None` if there is none in flight.
    pub fn finish_read(&mut self) -> Result<Option<(u64, Vec<u8>)>, NbdError> {
        while !self.reads.is_empty() {
            let (cookie, reply) = self.nbd.read_any_reply()?;
            let index = self.reads.iter().position(|read| read.cookie == cookie).ok_or(UNEXPECTED_COOKIE)?;
            let read = &mut self.reads[index];
            if self.nbd.receive_data(&reply, read.offset, &mut read.buffer, &mut read.filled)? {
                let read = self.reads.swap_remove(index);
                return Ok(Some((read.offset, read.buffer)));
            }
        }
        Ok(None)
    }

    /// Sends a write. Its failure is returned by a later call.
    pub fn start_write(&mut self, offset: u64, data: &[u8]) -> Result<(), NbdError> {
        let length = u32::try_from(data.len()).map_err(|_| NbdError::Protocol("write request too large"))?;
        self.send_write(Command::Write, offset, length, data)
    }

    /// The same for zeros, for which the server may punch a hole.
    pub fn start_zeroing(&mut self, offset: u64, length: u32) -> Result<(), NbdError> {
        self.send_write(Command::WriteZeroes, offset, length, &[])
    }

    fn send_write(
        &mut self,
        command: Command,
        offset: u64,
        length: u32,
        data: &[u8],
    ) -> Result<(), NbdError> {
        self.await_writes(WRITES_MAX - 1)?;
        self.nbd.send_request(command, 0, offset, length, data)?;
        self.writes.push(self.nbd.cookie);
        Ok(())
    }

    /// Waits until no more than `remaining` writes are in flight.
    pub fn await_writes(&mut self, remaining: usize) -> Result<(), NbdError> {
        while self.writes.len() > remaining {
            let (cookie, reply) = self.nbd.read_any_reply()?;
            let index = self.writes.iter().position(|write| *write == cookie).ok_or(UNEXPECTED_COOKIE)?;
            if let Reply::Chunk { length, is_last, .. } = reply {
                self.nbd.read_payload(length)?;
                if !is_last {
                    continue;
                }
            }
            self.writes.swap_remove(index);
        }
        Ok(())
    }

    /// Waits for all writes, and flushes them to stable storage.
    pub fn flush(&mut self) -> Result<(), NbdError> {
        self.await_writes(0)?;
        self.nbd.flush()
    }

    /// Waits for all writes, and returns the connection. No read may be in flight.
    pub fn finish(mut self) -> Result<Nbd<S>, NbdError> {
        assert!(self.reads.is_empty(), "a reply to a read would be taken for that of a later request");
        self.await_writes(0)?;
        Ok(self.nbd)
    }
}
