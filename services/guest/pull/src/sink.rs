//! The volume that receives a disk. Blocking.

use std::ops::Range;

use guestd_backup::Throttle;
use guestd_registry::{Error as GuestError, error::VolumeError};
use guestd_replication::compare::{BLOCK, Hash, ZEROES};
use guestd_volumes::block::{
    nbd::NbdError,
    writer::{DiskWriter, Target},
};
use quorate_formats::guest::VolumeId;
use quorate_types::Vmid;

use crate::{Error, Result};

/// A volume that is being made equal to a disk. Its methods fail once the task is cancelled.
pub struct Sink {
    vmid: Vmid,
    volume: VolumeId,
    writer: DiskWriter,
    bytes: u64,
    /// The hash of each block before the first write.
    hashes: Vec<Hash>,
    /// Whether each block has only zeroes now.
    is_zero: Vec<bool>,
    throttle: Throttle,
    /// The offset that was last reported as progress.
    done: u64,
    is_final: bool,
}

/// One pass over a disk.
pub(crate) struct Pass {
    pub(crate) vmid: Vmid,
    pub(crate) volume: VolumeId,
    pub(crate) target: Target,
    pub(crate) hashes: Vec<Hash>,
    pub(crate) throttle: Throttle,
    pub(crate) is_final: bool,
}

impl Sink {
    pub(crate) fn open(Pass { vmid, volume, target, hashes, throttle, is_final }: Pass) -> Result<Self> {
        let (bytes, is_zero) =
            (target.image.virtual_bytes, hashes.iter().map(|hash| *hash == ZEROES).collect());
        let writer = DiskWriter::reopen(target).map_err(|error| failed(&volume, &error))?;
        Ok(Self { vmid, volume, writer, bytes, hashes, is_zero, throttle, done: 0, is_final })
    }

    /// The volume's size, which may exceed the disk's.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The hash that each [`BLOCK`] had at the beginning.
    pub fn hashes(&self) -> &[Hash] {
        &self.hashes
    }

    /// Whether the guest is stopped, so that the copy has to be exact.
    pub fn is_final(&self) -> bool {
        self.is_final
    }

    /// Writes at any offset. A later write replaces an earlier one.
    pub fn write(&mut self, offset: u64, data: &[u8]) -> Result<()> {
        let blocks = self.blocks(offset, data.len() as u64)?;
        let written = match self.is_zero[blocks.clone()].contains(&false) {
            true => self.writer.overwrite(offset, data),
            false => self.writer.write(offset, data),
        };
        self.is_zero[blocks].fill(false);
        written.map_err(|error| failed(&self.volume, &error))?;
        self.count(0, data.len() as u64)
    }

    /// Like [`Self::write`], for zeroes. They cost nothing in a block that has nothing else.
    pub fn write_zeroes(&mut self, offset: u64, length: u64) -> Result<()> {
        for block in self.blocks(offset, length)? {
            if !self.is_zero[block] {
                let start = block as u64 * BLOCK;
                let range = offset.max(start)..(offset + length).min(start + BLOCK);
                let zeroes = vec![0; (range.end - range.start) as usize];
                self.writer.overwrite(range.start, &zeroes).map_err(|error| failed(&self.volume, &error))?;
                self.count(0, 0)?;
            }
        }
        Ok(())
    }

    /// Reports that the disk is complete up to an offset.
    pub fn advance(&mut self, offset: u64) -> Result<()> {
        let more = offset.min(self.bytes).saturating_sub(self.done);
        self.done += more;
        self.count(more, 0)
    }

    /// Clears the volume beyond the disk's `bytes`, and makes all writes durable.
    pub(crate) fn finish(mut self, bytes: u64) -> Result<()> {
        self.write_zeroes(bytes, self.bytes.saturating_sub(bytes))?;
        self.writer.finish().map_err(|error| failed(&self.volume, &error))?;
        self.advance(self.bytes)
    }

    fn count(&mut self, done: u64, data: u64) -> Result<()> {
        self.throttle.advance(done, data).map_err(|_| GuestError::Cancelled(self.vmid.get()).into())
    }

    /// The blocks that a range touches.
    fn blocks(&self, offset: u64, length: u64) -> Result<Range<usize>> {
        match offset.checked_add(length).filter(|end| *end <= self.bytes) {
            Some(_) if length == 0 => Ok(0..0),
            Some(end) => Ok((offset / BLOCK) as usize..end.div_ceil(BLOCK) as usize),
            None => {
                Err(Error::blocked(format!("the source has sent data beyond the end of {}", self.volume)))
            }
        }
    }
}

fn failed(volume: &VolumeId, error: &NbdError) -> Error {
    VolumeError::VolumeFailed { volume: volume.to_string(), reason: quorate_daemon::telemetry::chain(error) }
        .into()
}
