//! Reads a VM's files from the datastores. All of it blocks.

use std::io::Read as _;

use quorate_foreign::{
    ForeignVm,
    vmware::{Chain, Change, DatastorePath, Layer, LayerReader, Pass, TEXT_BYTES_MAX, vmx},
};

use super::Esxi;
use crate::{Error, Result, sink::Sink, source::Disk};

/// The size of the pieces in which a file is decoded and written.
const PIECE_BYTES: usize = 1 << 20;

/// A layer of a disk, and the size of its file.
pub(super) struct LayerFile {
    pub(super) layer: Layer,
    bytes: u64,
}

impl LayerFile {
    fn reader(&self) -> Result<LayerReader> {
        LayerReader::new(self.layer.clone(), self.bytes).map_err(Error::blocked)
    }
}

impl Esxi {
    /// Runs the methods of this module on a thread that may block.
    pub(super) async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let host = self.clone();
        tokio::task::spawn_blocking(move || work(&host)).await.map_err(Error::blocked)?
    }

    /// Reads the file at `stored` as the `.vmx` file `path`.
    pub(super) fn read_vmx(&self, path: &DatastorePath, stored: &str) -> Result<ForeignVm> {
        vmx::read(path, &self.output(&["cat", stored])?).map_err(Error::blocked)
    }

    /// The files of the disk that has this descriptor, with the base first. There is at least one.
    pub(super) fn layers(&self, descriptor: &str) -> Result<Vec<LayerFile>> {
        let mut chain = Chain::new(descriptor.parse().map_err(Error::blocked)?);
        while let Some(wanted) = chain.wanted() {
            let text = self.output(&["cat", wanted.as_str()])?;
            chain.push(&text).map_err(Error::blocked)?;
        }
        chain.into_layers().into_iter().map(|layer| self.measure(layer)).collect()
    }

    /// Writes the base of a disk and then each delta.
    pub(super) fn copy_disk(&self, disk: &Disk, sink: &mut Sink) -> Result<()> {
        let layers = self.layers(&disk.location)?;
        if layers.iter().any(|file| file.layer.disk_bytes != disk.bytes) {
            return Err(Error::blocked(format!("{} was resized during the pull; repeat it", disk.location)));
        }
        let total: u128 = layers.iter().map(|file| u128::from(file.bytes)).sum();
        let mut done = 0;
        for file in &layers {
            let mut reader = file.reader()?;
            let progress = |read: u64| ((done + u128::from(read)) * u128::from(disk.bytes) / total) as u64;
            while self.copy_pass(file, &mut reader, sink, progress)? == Pass::Again {}
            done += u128::from(file.bytes);
        }
        Ok(())
    }

    /// Streams a file once. `progress` converts the bytes read into a position on the disk.
    fn copy_pass(
        &self,
        file: &LayerFile,
        reader: &mut LayerReader,
        sink: &mut Sink,
        progress: impl Fn(u64) -> u64,
    ) -> Result<Pass> {
        // The `cat` of busybox may read in pieces of only 4 KiB.
        let mut stream = self.0.stream(&["dd", &format!("if={}", file.layer.file), "bs=1M"], Vec::new())?;
        let (mut piece, mut read) = (Vec::with_capacity(PIECE_BYTES), 0);
        loop {
            piece.clear();
            let outcome = stream.by_ref().take(PIECE_BYTES as u64).read_to_end(&mut piece);
            // `finish` gives the cause of an early end, which may be within a sector.
            let is_whole = piece.len() == PIECE_BYTES || read + piece.len() as u64 >= file.bytes;
            if outcome.is_err() || piece.is_empty() || !is_whole {
                break;
            }
            for change in reader.feed(&piece).map_err(Error::blocked)? {
                match change {
                    Change::Write { offset, data } => sink.write(offset, data)?,
                    Change::Zero { offset, bytes } => sink.write_zeroes(offset, bytes)?,
                }
            }
            read += piece.len() as u64;
            sink.advance(progress(read))?;
        }
        stream.finish()?;
        reader.finish().map_err(|error| self.0.failed(error.to_string()))
    }

    fn measure(&self, layer: Layer) -> Result<LayerFile> {
        let output = self.output(&["stat", "-L", "-c", "%s", layer.file.as_str()])?;
        let bytes = String::from_utf8_lossy(&output).trim().parse();
        let bytes = bytes.map_err(|_| self.0.failed(format!("stat gave no size for {}", layer.file)))?;
        let file = LayerFile { layer, bytes };
        file.reader().map(|_| file)
    }

    /// The output of a command, in any encoding. It is cut beyond the size that the readers accept.
    fn output(&self, words: &[&str]) -> Result<Vec<u8>> {
        self.0.bytes(words, TEXT_BYTES_MAX)
    }
}
