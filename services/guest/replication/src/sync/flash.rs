//! The gate of the UEFI variables: an NBD server that takes only writes, and delays those that complete a change.
//!
//! OVMF programs its flash chip byte by byte, 15,000 times in a first boot, so not every write can wait for the other node. Its
//! store is made to survive a power loss: it first fills erased bytes, and then makes them valid by clearing bits of a state byte
//! that it has programmed before. A write that only fills one erased byte therefore acknowledges nothing to the guest, and
//! travels with the next other one.
//!
//! Sources: the NBD protocol (`doc/proto.md` of nbd); `VariableFormat.h` and `FaultTolerantWrite.h` of EDK II.

use std::{
    fs::{File, OpenOptions},
    io::{self, Read as _},
    os::unix::fs::FileExt as _,
    path::Path,
};

use guestd_volumes::block::nbd::{GREETING, OPTION, OPTION_REPLY, REPLY_ERROR_BIT, REQUEST, SIMPLE_REPLY};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::UnixStream,
};

const ERASED: u8 = 0xff;
/// The size of the smallest chip. Only QEMU itself writes that much at once, after it has loaded the VM's memory.
const CHIP_BYTES_MIN: usize = 128 << 10;
/// Handshake flags: fixed newstyle, without padding.
const HANDSHAKE: u16 = 0b11;
const OPTION_EXPORT_NAME: u32 = 1;
const UNSUPPORTED: u32 = REPLY_ERROR_BIT | 1;
/// Transmission flags. Flushes are not among them, so that pausing the VM does not wait for guestd.
const HAS_FLAGS: u16 = 1;
const WRITE: u16 = 1;
const DISCONNECT: u16 = 2;

/// Whether an image is still as it was created for an incoming migration.
pub(super) fn is_blank(image: &[u8]) -> bool {
    image.iter().all(|byte| *byte == 0)
}

/// Whether a write may complete a change of a variable.
fn may_complete_change(old: &[u8], new: &[u8]) -> bool {
    let mut replaced = old.iter().zip(new).filter(|(old, new)| old != new).map(|(old, _)| *old);
    !matches!((replaced.next(), replaced.next()), (None | Some(ERASED), None))
}

/// Serves one connection. It applies each write to the image, and awaits `secure` before it acknowledges one that may complete a
/// change. It never reports an error to QEMU, which repeats the write on its next connection.
pub(super) async fn serve<F: Future<Output = ()>>(
    connection: UnixStream,
    path: &Path,
    secure: impl Fn() -> F,
) -> io::Result<()> {
    let (mut file, mut image): (File, _) =
        (OpenOptions::new().read(true).write(true).open(path)?, Vec::new());
    file.read_to_end(&mut image)?;
    let mut connection = BufReader::new(connection);
    negotiate(&mut connection, image.len() as u64).await?;
    let mut is_first = true;
    loop {
        let (magic, _flags) = (connection.read_u32().await?, connection.read_u16().await?);
        let (command, cookie) = (connection.read_u16().await?, connection.read_u64().await?);
        let (offset, length) = (connection.read_u64().await?, connection.read_u32().await? as usize);
        if command == DISCONNECT {
            return Ok(());
        }
        // The source of a migration already has the content with which its VM arrives.
        let is_arrival = is_first && length >= CHIP_BYTES_MIN && is_blank(&image);
        let old = image.get_mut(offset as usize..).and_then(|rest| rest.get_mut(..length));
        let old = old.filter(|_| (magic, command) == (REQUEST, WRITE)).ok_or(io::ErrorKind::InvalidData)?;
        let mut new = vec![0; length];
        connection.read_exact(&mut new).await?;
        // A first write may be one that an earlier guestd has applied, but not sent.
        let must_wait = !is_arrival && (is_first || may_complete_change(old, &new));
        old.copy_from_slice(&new);
        file.write_all_at(&new, offset)?;
        if must_wait {
            secure().await;
        }
        is_first = false;
        connection
            .write_all(&[&SIMPLE_REPLY.to_be_bytes()[..], &[0; 4], &cookie.to_be_bytes()].concat())
            .await?;
    }
}

/// Rejects every option but the oldest way to open an export, to which QEMU falls back.
async fn negotiate(connection: &mut BufReader<UnixStream>, bytes: u64) -> io::Result<()> {
    connection.write_all(&[&GREETING[..], &HANDSHAKE.to_be_bytes()].concat()).await?;
    connection.read_u32().await?;
    while connection.read_u64().await? == OPTION {
        let (option, length) = (connection.read_u32().await?, connection.read_u32().await?);
        tokio::io::copy(&mut (&mut *connection).take(length.into()), &mut tokio::io::sink()).await?;
        if option == OPTION_EXPORT_NAME {
            return connection
                .write_all(&[&bytes.to_be_bytes()[..], &HAS_FLAGS.to_be_bytes()].concat())
                .await;
        }
        let reply = [option, UNSUPPORTED, 0].map(u32::to_be_bytes).concat();
        connection.write_all(&[&OPTION_REPLY.to_be_bytes()[..], &reply].concat()).await?;
    }
    Err(io::ErrorKind::InvalidData.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_write_waits_but_one_that_fills_an_erased_byte_or_changes_nothing() {
        let old = [0x7f, ERASED, ERASED];
        assert!(!may_complete_change(&old, &old));
        assert!(!may_complete_change(&old, &[0x7f, 5, ERASED]));
        assert!(may_complete_change(&old, &[0x3f, ERASED, ERASED]));
        assert!(may_complete_change(&old, &[0x7f, 5, 6]));
        assert!(may_complete_change(&old, &[ERASED; 3]));
    }
}
