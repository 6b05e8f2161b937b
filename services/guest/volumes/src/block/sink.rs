//! An NBD server in front of a new thin device, as the target of a mirror job.
//!
//! A mirror job begins by zeroing its whole target, and later copies the source's zeroes. Linux cannot zero a thin LV or a zvol
//! without allocating it, and QEMU before 10.1 cannot be told that the target is zero already. This server drops the zeroes for
//! blocks that it has never written.
//!
//! Source: the NBD protocol (`doc/proto.md` of nbd), fixed newstyle, simple replies.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Read, Write},
    os::unix::fs::FileExt as _,
    path::Path,
    time::Duration,
};

use quorate_daemon::telemetry::chain;
use quorate_formats::guest::{VolumeId, volume::Access};
use tokio::net::UnixListener;

use super::{
    nbd::{GREETING, OPTION, OPTION_REPLY, REPLY_ERROR_BIT, REQUEST, SIMPLE_REPLY},
    writer::{BLOCK, ZEROES, blocks},
};
use crate::{Error, Volumes};

/// How long QEMU may take to connect.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// The largest payload. Source: the protocol's default maximum.
const PAYLOAD_MAX: u32 = 32 << 20;
/// The device is synced after so many bytes, which keeps the last flush short: the VM is paused for it.
const UNSYNCED_MAX: usize = 64 << 20;

const OPT_GO: u32 = 7;
const REP_ACK: u32 = 1;
const REP_INFO: u32 = 3;
const REP_ERR_UNSUP: u32 = REPLY_ERROR_BIT | 1;
/// `NBD_FLAG_HAS_FLAGS`, `NBD_FLAG_SEND_FLUSH` and `NBD_FLAG_SEND_WRITE_ZEROES`.
const TRANSMISSION_FLAGS: u16 = 1 | 1 << 2 | 1 << 6;
const CMD_READ: u16 = 0;
const CMD_WRITE: u16 = 1;
const CMD_DISC: u16 = 2;
const CMD_FLUSH: u16 = 3;
const CMD_WRITE_ZEROES: u16 = 6;

impl Volumes {
    /// Serves the first `bytes` of a new volume to one client of `socket`, if that is a thin device; returns whether it is.
    pub async fn serve_sink(&self, volume: &VolumeId, bytes: u64, socket: &Path) -> Result<bool, Error> {
        let (storage, image) = self.open_volume(volume).await?;
        if image.access != Access::Device || !storage.call(|plugin| Ok(plugin.zeroes_new_volumes())).await? {
            return Ok(false);
        }
        let _ = fs::remove_file(socket);
        let listener = UnixListener::bind(socket).map_err(Error::file(socket))?;
        let (path, volume) = (socket.to_owned(), volume.clone());
        let server = async move {
            let accepted = async {
                let stream = tokio::time::timeout(CONNECT_TIMEOUT, listener.accept()).await??.0.into_std()?;
                stream.set_nonblocking(false).map(|()| stream)
            };
            let stream = accepted.await.map_err(Error::file(path))?;
            let work = move || {
                let device = OpenOptions::new().read(true).write(true).open(&image.path);
                device
                    .and_then(|device| Sink::new(device, bytes).serve(stream))
                    .map_err(Error::file(&image.path))
            };
            storage.io(work).await
        };
        tokio::spawn(async move {
            if let Err(error) = server.await {
                tracing::warn!(%volume, error = chain(&error), "the target of a mirror job has failed");
            }
        });
        Ok(true)
    }
}

struct Sink {
    device: File,
    bytes: u64,
    /// One bit for each [`BLOCK`].
    written: Vec<u8>,
    unsynced: usize,
    /// The error of the first sync that failed. Linux reports it only once, but the data stays lost.
    lost: Option<io::ErrorKind>,
}

impl Sink {
    fn new(device: File, bytes: u64) -> Self {
        Self {
            device,
            bytes,
            written: vec![0; bytes.div_ceil(8 * BLOCK as u64) as usize],
            unsynced: 0,
            lost: None,
        }
    }

    /// Serves one client until it disconnects. An error of the device goes to the client.
    fn serve(mut self, mut stream: impl Read + Write) -> io::Result<()> {
        self.negotiate(&mut stream)?;
        let mut buffer = Vec::new();
        loop {
            match array(&mut stream).map(u32::from_be_bytes) {
                Ok(REQUEST) => {}
                Ok(_) => return Err(io::Error::other("invalid NBD request")),
                // QEMU has exited.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
                Err(error) => return Err(error),
            }
            let (_flags, command) = (array::<2>(&mut stream)?, u16::from_be_bytes(array(&mut stream)?));
            let (cookie, offset) = (array::<8>(&mut stream)?, u64::from_be_bytes(array(&mut stream)?));
            let length = u32::from_be_bytes(array(&mut stream)?);
            if matches!(command, CMD_READ | CMD_WRITE) {
                resize(&mut buffer, length)?;
            }
            if command == CMD_WRITE {
                stream.read_exact(&mut buffer)?;
            }
            let fits = offset.checked_add(length.into()).is_some_and(|end| end <= self.bytes);
            let done = match command {
                CMD_DISC => return Ok(()),
                CMD_FLUSH => self.sync(),
                CMD_READ if fits => self.device.read_exact_at(&mut buffer, offset),
                CMD_WRITE if fits => self.write(offset, length, Some(&buffer)),
                CMD_WRITE_ZEROES if fits => self.write(offset, length, None),
                _ => Err(io::ErrorKind::InvalidInput.into()),
            };
            let errno = match done.map_err(|error| error.kind()) {
                Ok(()) => 0,
                Err(io::ErrorKind::InvalidInput) => nix::libc::EINVAL,
                Err(io::ErrorKind::StorageFull) => nix::libc::ENOSPC,
                Err(_) => nix::libc::EIO,
            };
            stream.write_all(&[&SIMPLE_REPLY.to_be_bytes()[..], &errno.to_be_bytes(), &cookie].concat())?;
            if command == CMD_READ && errno == 0 {
                stream.write_all(&buffer)?;
            }
        }
    }

    /// Rejects every option until the client asks for the export, under any name.
    fn negotiate(&self, stream: &mut (impl Read + Write)) -> io::Result<()> {
        // `NBD_FLAG_FIXED_NEWSTYLE` and `NBD_FLAG_NO_ZEROES`; the client responds with its own flags.
        stream.write_all(&[&GREETING[..], &[0, 3]].concat())?;
        array::<4>(stream)?;
        let mut payload = Vec::new();
        while u64::from_be_bytes(array(stream)?) == OPTION {
            let option = array::<4>(stream)?;
            resize(&mut payload, u32::from_be_bytes(array(stream)?))?;
            stream.read_exact(&mut payload)?;
            let mut reply = |kind: u32, data: &[u8]| {
                let (kind, length) = (kind.to_be_bytes(), (data.len() as u32).to_be_bytes());
                stream.write_all(&[&OPTION_REPLY.to_be_bytes()[..], &option, &kind, &length, data].concat())
            };
            if u32::from_be_bytes(option) == OPT_GO {
                // `NBD_INFO_EXPORT`
                reply(
                    REP_INFO,
                    &[&[0, 0][..], &self.bytes.to_be_bytes(), &TRANSMISSION_FLAGS.to_be_bytes()].concat(),
                )?;
                return reply(REP_ACK, &[]);
            }
            reply(REP_ERR_UNSUP, &[])?;
        }
        Err(io::Error::other("invalid NBD option"))
    }

    /// Writes `data`, or zeroes without it.
    fn write(&mut self, offset: u64, length: u32, data: Option<&[u8]>) -> io::Result<()> {
        for block in blocks(offset..offset + u64::from(length)) {
            let zeroes = &ZEROES[..(block.end - block.start) as usize];
            let part = data.map(|data| &data[(block.start - offset) as usize..][..zeroes.len()]);
            let number = (block.start / BLOCK as u64) as usize;
            let (byte, bit) = (&mut self.written[number / 8], 1 << (number % 8));
            if *byte & bit != 0 || part.is_some_and(|part| part != zeroes) {
                *byte |= bit;
                self.device.write_all_at(part.unwrap_or(zeroes), block.start)?;
                self.unsynced += zeroes.len();
            }
        }
        if self.unsynced >= UNSYNCED_MAX { self.sync() } else { Ok(()) }
    }

    fn sync(&mut self) -> io::Result<()> {
        self.unsynced = 0;
        if self.lost.is_none() {
            self.lost = self.device.sync_data().err().map(|error| error.kind());
        }
        self.lost.map_or(Ok(()), |kind| Err(kind.into()))
    }
}

fn array<const N: usize>(stream: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    stream.read_exact(&mut bytes).map(|()| bytes)
}

fn resize(buffer: &mut Vec<u8>, length: u32) -> io::Result<()> {
    if length > PAYLOAD_MAX {
        return Err(io::Error::other("the NBD payload is too large"));
    }
    buffer.resize(length as usize, 0);
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::{
        os::unix::{fs::MetadataExt as _, net::UnixListener},
        process::Command,
    };

    use super::*;

    #[test]
    fn a_failed_sync_is_not_repaired_by_another() {
        // A character device cannot be synced.
        let mut sink = Sink::new(File::open("/dev/null").unwrap(), 512);
        assert!(sink.sync().is_err());
        sink.device = tempfile::tempfile().unwrap();
        assert!(sink.sync().is_err());
    }

    #[test]
    fn zeroes_from_qemu_reach_only_the_blocks_that_it_has_written() {
        if !test_support::skip::has_qemu() {
            return;
        }
        const BYTES: u64 = 256 << 20;
        let dir = tempfile::tempdir().unwrap();
        let (path, socket) = (dir.path().join("device"), dir.path().join("socket"));
        let device = File::create_new(&path).unwrap();
        device.set_len(BYTES + 512).unwrap();
        let listener = UnixListener::bind(&socket).unwrap();
        let server = std::thread::spawn(move || Sink::new(device, BYTES).serve(listener.accept()?.0));
        let script = [
            "write -z 0 256M",
            "write -P 0 1M 4M",
            "write -P 7 8191k 130k",
            "write -z 8192k 64k",
            "write -P 0 8320k 512",
            "flush",
            "read -P 7 8191k 1k",
            "read -P 0 8192k 64k",
            "read -P 7 8256k 64k",
            "read -P 0 8320k 512",
            "length",
        ];
        let mut command = Command::new("qemu-io");
        command.args(["-f", "raw"]).args(script.iter().flat_map(|line| ["-c", *line]));
        let output = command.arg(format!("nbd+unix:///?socket={}", socket.display())).output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(
            output.status.success() && !text.contains("fail") && text.ends_with("256 MiB\n"),
            "{output:?}"
        );
        server.join().unwrap().unwrap();
        assert!(fs::metadata(&path).unwrap().blocks() * 512 <= 4 * BLOCK as u64);
    }
}
