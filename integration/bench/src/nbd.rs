//! Keeps requests in flight on an NBD export.
//!
//! Unlike `qemu-img bench`, it asks for no structured replies. With those, the server would query the allocation of each range
//! that is read, which on a `quorum` node costs a round trip that no guest pays.

use std::{
    io::{Read as _, Write as _},
    os::unix::net::UnixStream,
    path::Path,
    time::Instant,
};

use anyhow::ensure;

const READ: u16 = 0;
const WRITE: u16 = 1;
const DISCONNECT: u16 = 2;
const FLUSH: u16 = 3;

/// The kind of the requests.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    Write,
    /// Each write is followed by a flush.
    FlushedWrite,
}

/// Sequential requests, which wrap around at the end of the disk.
#[derive(Clone, Copy)]
pub(crate) struct Load {
    pub(crate) access: Access,
    pub(crate) bytes: u32,
    pub(crate) depth: u64,
    pub(crate) requests: u64,
}

/// Returns the requests per second on the default export. Blocking.
pub(crate) fn rate(socket: &Path, load: Load) -> anyhow::Result<f64> {
    let Load { access, bytes, depth, requests } = load;
    let mut stream = UnixStream::connect(socket)?;
    let blocks = open(&mut stream)? / u64::from(bytes);
    let (command, mut data) = (if access == Access::Read { READ } else { WRITE }, vec![9; bytes as usize]);
    let began = Instant::now();
    for number in 0..requests + depth - 1 {
        if number < requests {
            send(&mut stream, command, number % blocks * u64::from(bytes), bytes)?;
            stream.write_all(if command == WRITE { &data } else { &[] })?;
        }
        if number + 1 >= depth {
            receive(&mut stream, if command == READ { &mut data } else { &mut [] })?;
        }
        if access == Access::FlushedWrite {
            send(&mut stream, FLUSH, 0, 0)?;
            receive(&mut stream, &mut [])?;
        }
    }
    let rate = requests as f64 / began.elapsed().as_secs_f64();
    send(&mut stream, DISCONNECT, 0, 0)?;
    Ok(rate)
}

/// The fixed newstyle handshake, without padding, and `NBD_OPT_EXPORT_NAME`. Returns the size of the disk.
fn open(stream: &mut UnixStream) -> anyhow::Result<u64> {
    stream.read_exact(&mut [0; 18])?;
    stream.write_all(&[&3_u32.to_be_bytes()[..], b"IHAVEOPT", &1_u32.to_be_bytes(), &[0; 4]].concat())?;
    let mut size = [0; 8];
    stream.read_exact(&mut size)?;
    stream.read_exact(&mut [0; 2])?;
    Ok(u64::from_be_bytes(size))
}

fn send(stream: &mut UnixStream, command: u16, offset: u64, bytes: u32) -> anyhow::Result<()> {
    let mut request = [0; 28];
    request[..4].copy_from_slice(&0x2560_9513_u32.to_be_bytes());
    request[6..8].copy_from_slice(&command.to_be_bytes());
    request[16..24].copy_from_slice(&offset.to_be_bytes());
    request[24..].copy_from_slice(&bytes.to_be_bytes());
    Ok(stream.write_all(&request)?)
}

fn receive(stream: &mut UnixStream, data: &mut [u8]) -> anyhow::Result<()> {
    let mut reply = [0; 16];
    stream.read_exact(&mut reply)?;
    ensure!(reply[4..8] == [0; 4], "an NBD request has failed: {reply:?}");
    Ok(stream.read_exact(data)?)
}
