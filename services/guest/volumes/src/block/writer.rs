//! Fills a newly allocated volume, each part at most once. Blocking.
//!
//! A device has no holes to report, so its zeroes arrive as data; they are not written to a volume that reads as zeroes anyway.
//! A volume that does not, as on thick LVM, gets zeroes wherever it gets no data.

use std::{
    fs::{File, OpenOptions},
    io,
    ops::Range,
    os::unix::{fs::FileExt as _, net::UnixStream},
    path::PathBuf,
};

use nix::fcntl::{FallocateFlags, FcntlArg, OFlag, PosixFadviseAdvice, fallocate, fcntl, posix_fadvise};
use quorate_formats::guest::volume::{Access, Format};
use quorate_storage::Image;

use super::{
    nbd::{NbdError, Pipeline},
    qemu_nbd::QemuNbd,
};

/// The unit in which zeroes are skipped: the smallest chunk of a thin pool.
pub(super) const BLOCK: usize = 64 << 10;
pub(super) static ZEROES: [u8; BLOCK] = [0; BLOCK];
/// Adjacent data is collected up to this size before it is sent to an export.
const BATCH_BYTES: usize = 1 << 20;
/// The write-back of a file or device is started after this much data, so that the final flush is short.
const WRITE_BACK_BYTES: u64 = 8 << 20;

/// A new volume.
pub struct Target {
    /// The open volume.
    pub image: Image,
    /// It reads as zeroes. Only a device may not.
    pub is_zeroed: bool,
    /// A unique socket path for `qemu-nbd`.
    pub socket: PathBuf,
}

/// A [`Target`] that is being filled.
pub struct DiskWriter {
    output: Output,
    /// The part that may still hold a former volume's data.
    stale: Range<u64>,
    write_back: WriteBack,
}

/// The writes to the page cache whose write-back has not been started.
#[derive(Default)]
struct WriteBack {
    /// It includes them all.
    span: Range<u64>,
    bytes: u64,
}

impl WriteBack {
    /// Counts a write, and returns the range whose write-back is due.
    fn add(&mut self, offset: u64, bytes: u64) -> Option<Range<u64>> {
        let Range { start, end } = if self.bytes == 0 { offset..offset } else { self.span.clone() };
        *self = Self { span: start.min(offset)..end.max(offset + bytes), bytes: self.bytes + bytes };
        (self.bytes >= WRITE_BACK_BYTES).then(|| std::mem::take(self).span)
    }
}

enum Output {
    Device(File),
    Export { disk: Batches, _server: QemuNbd },
}

/// Joins adjacent writes to an export, and keeps several in flight. The page cache does the same for a device.
struct Batches {
    pipeline: Pipeline<UnixStream>,
    /// The data that is not sent yet, and its offset.
    data: Vec<u8>,
    offset: u64,
}

impl Batches {
    fn write(&mut self, offset: u64, data: &[u8]) -> Result<(), NbdError> {
        if offset != self.offset + self.data.len() as u64 || self.data.len() + data.len() > BATCH_BYTES {
            self.send()?;
            self.offset = offset;
        }
        self.data.extend_from_slice(data);
        Ok(())
    }

    /// The server may reorder the requests in flight, so this waits for them first.
    fn overwrite(&mut self, offset: u64, data: &[u8]) -> Result<(), NbdError> {
        self.send()?;
        self.pipeline.await_writes(0)?;
        match u32::try_from(data.len()) {
            Ok(length) if data_runs(offset, data).is_empty() => self.pipeline.start_zeroing(offset, length),
            _ => self.pipeline.start_write(offset, data),
        }
    }

    fn send(&mut self) -> Result<(), NbdError> {
        if !self.data.is_empty() {
            self.pipeline.start_write(self.offset, &self.data)?;
            self.data.clear();
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), NbdError> {
        self.send()?;
        self.pipeline.flush()
    }
}

impl DiskWriter {
    /// Opens the volume for writing.
    pub fn open(Target { image, is_zeroed, socket }: Target) -> Result<Self, NbdError> {
        let output = if image.access == Access::Device {
            Output::Device(OpenOptions::new().write(true).open(&image.path).map_err(failed)?)
        } else {
            let (server, disk) = QemuNbd::open(&image.path, image.format, socket, true)?;
            let disk = Batches { pipeline: disk.pipeline(), data: Vec::new(), offset: 0 };
            Output::Export { disk, _server: server }
        };
        Ok(Self {
            output,
            stale: 0..if is_zeroed { 0 } else { image.virtual_bytes },
            write_back: WriteBack::default(),
        })
    }

    /// Opens a volume of which some parts are to be [overwritten](Self::overwrite). [`Self::write`] is for those that read as zeroes.
    pub fn reopen(target: Target) -> Result<Self, NbdError> {
        let Image { path, access, format, .. } = &target.image;
        if *format != Format::Raw || !matches!(access, Access::File | Access::Device) {
            return Self::open(Target { is_zeroed: true, ..target });
        }
        let file = OpenOptions::new().read(true).write(true).open(path);
        let file = file.and_then(quorate_storage::write_cache::bypass).map_err(failed)?;
        Ok(Self { output: Output::Device(file), stale: 0..0, write_back: WriteBack::default() })
    }

    /// Replaces a part that may have data, also from an earlier call.
    pub fn overwrite(&mut self, offset: u64, data: &[u8]) -> Result<(), NbdError> {
        match &mut self.output {
            Output::Device(device) => overwrite(device, offset, data).map_err(failed)?,
            Output::Export { disk, .. } => disk.overwrite(offset, data)?,
        }
        self.start_write_back(offset, data);
        Ok(())
    }

    /// Writes at any offset. Ascending offsets are the fastest. A failure may be returned only by a later call.
    pub fn write(&mut self, offset: u64, data: &[u8]) -> Result<(), NbdError> {
        for (offset, run) in data_runs(offset, data) {
            self.zero_until(offset)?;
            self.stale.start = self.stale.start.max(offset + run.len() as u64);
            match &mut self.output {
                Output::Device(device) => write_in_pieces(device, offset, run).map_err(failed)?,
                Output::Export { disk, .. } => disk.write(offset, run)?,
            }
            self.start_write_back(offset, run);
        }
        Ok(())
    }

    /// Completes the volume, durably.
    pub fn finish(&mut self) -> Result<(), NbdError> {
        self.zero_until(u64::MAX)?;
        match &mut self.output {
            Output::Device(device) => device.sync_all().map_err(failed),
            Output::Export { disk, .. } => disk.flush(),
        }
    }

    fn start_write_back(&mut self, offset: u64, written: &[u8]) {
        if let Output::Device(device) = &self.output
            && let Some(due) = self.write_back.add(offset, written.len() as u64)
        {
            // Linux starts to write the dirty pages, and keeps them. `finish` reports a failure.
            let (offset, length) = (due.start.cast_signed(), (due.end - due.start).cast_signed());
            let _ = posix_fadvise(device, offset, length, PosixFadviseAdvice::POSIX_FADV_DONTNEED);
        }
    }

    fn zero_until(&mut self, offset: u64) -> Result<(), NbdError> {
        let gap = self.stale.start..offset.min(self.stale.end);
        if let (Output::Device(device), false) = (&self.output, gap.is_empty()) {
            self.stale.start = gap.end;
            write_zeroes(device, gap).map_err(failed)?;
        }
        Ok(())
    }
}

/// Writes to the page cache in small pieces. A large one takes contiguous free memory, which is slow to come by in a VM.
pub(crate) fn write_in_pieces(file: &File, offset: u64, data: &[u8]) -> io::Result<()> {
    if OFlag::from_bits_retain(fcntl(file, FcntlArg::F_GETFL)?).contains(OFlag::O_DIRECT) {
        return file.write_all_at(data, offset);
    }
    data.chunks(BLOCK).zip((offset..).step_by(BLOCK)).try_for_each(|(piece, at)| file.write_all_at(piece, at))
}

/// An error of a device, as an export would report it.
fn failed(error: io::Error) -> NbdError {
    NbdError::Failed(error.raw_os_error().unwrap_or(nix::libc::EIO))
}

fn write_zeroes(device: &File, range: Range<u64>) -> io::Result<()> {
    // A SAN can do this without a transfer. It fails for a range that is not aligned to sectors.
    let (offset, length) = (range.start.cast_signed(), (range.end - range.start).cast_signed());
    if fallocate(device, FallocateFlags::FALLOC_FL_ZERO_RANGE, offset, length).is_ok() {
        return Ok(());
    }
    blocks(range)
        .try_for_each(|block| device.write_all_at(&ZEROES[..(block.end - block.start) as usize], block.start))
}

/// Writes to a file or device that has data. Zeroes are written only over other data, so that they fill no hole.
pub fn overwrite(file: &File, offset: u64, data: &[u8]) -> io::Result<()> {
    let mut end = offset;
    for (start, run) in data_runs(offset, data) {
        clear(file, end..start)?;
        file.write_all_at(run, start)?;
        end = start + run.len() as u64;
    }
    clear(file, end..offset + data.len() as u64)
}

/// Makes a range of a file or device read as zeroes, without filling a hole.
pub(crate) fn clear(file: &File, range: Range<u64>) -> io::Result<()> {
    let mut present = Vec::new();
    for block in blocks(range) {
        let zeroes = &ZEROES[..(block.end - block.start) as usize];
        present.resize(zeroes.len(), 0);
        file.read_exact_at(&mut present, block.start)?;
        if present != zeroes {
            file.write_all_at(zeroes, block.start)?;
        }
    }
    Ok(())
}

/// Splits a range at the multiples of [`BLOCK`].
pub(super) fn blocks(range: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    let from = move |start: u64| {
        (start < range.end).then(|| start..(start + 1).next_multiple_of(BLOCK as u64).min(range.end))
    };
    std::iter::successors(from(range.start), move |block| from(block.end))
}

/// The parts of `data`, which belongs at `offset`, that remain without its blocks of zeroes; each with its offset.
pub fn data_runs(offset: u64, data: &[u8]) -> Vec<(u64, &[u8])> {
    let mut runs: Vec<Range<usize>> = Vec::new();
    for block in blocks(offset..offset + data.len() as u64) {
        let block = (block.start - offset) as usize..(block.end - offset) as usize;
        match runs.last_mut() {
            _ if data[block.clone()] == ZEROES[..block.len()] => {}
            Some(run) if run.end == block.start => run.end = block.end,
            _ => runs.push(block),
        }
    }
    runs.into_iter().map(|run| (offset + run.start as u64, &data[run])).collect()
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::MetadataExt as _};

    use proptest::prelude::*;

    use super::*;

    const BYTES: usize = 16 * BLOCK;

    #[test]
    fn a_write_back_covers_the_writes_since_the_last_one() {
        let (mut write_back, half) = (WriteBack::default(), WRITE_BACK_BYTES / 2);
        let due = [9, 3, 20, 21].map(|place| write_back.add(place * half, half));
        assert_eq!(due, [None, Some(3 * half..10 * half), None, Some(20 * half..22 * half)]);
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 32, ..ProptestConfig::default() })]

        #[test]
        fn a_thin_device_stays_thin_and_a_thick_one_keeps_no_old_data(
            is_zeroed in any::<bool>(),
            marks in prop::collection::vec(0..BYTES, 0..4),
            starts in Just((0..BYTES).step_by(100_000).collect::<Vec<_>>()).prop_shuffle(),
        ) {
            let device = tempfile::NamedTempFile::new().unwrap();
            device.as_file().set_len(BYTES as u64).unwrap();
            if !is_zeroed {
                fs::write(&device, vec![9; BYTES]).unwrap();
            }
            let mut content = vec![0; BYTES];
            marks.iter().for_each(|mark| content[*mark] = 1);
            let image = Image {
                path: device.path().to_owned(),
                access: Access::Device,
                format: Format::Raw,
                virtual_bytes: BYTES as u64,
                has_backing_file: false,
                internal_snapshot: None,
            };

            let mut writer = DiskWriter::open(Target { image, is_zeroed, socket: PathBuf::new() }).unwrap();
            for start in starts {
                writer.write(start as u64, &content[start..(start + 100_000).min(BYTES)]).unwrap();
            }
            writer.finish().unwrap();

            prop_assert!(fs::read(&device).unwrap() == content);
            let allocated = fs::metadata(&device).unwrap().blocks() as usize * 512;
            prop_assert!(!is_zeroed || allocated <= marks.len() * BLOCK, "{} bytes", allocated);
        }
    }
}
