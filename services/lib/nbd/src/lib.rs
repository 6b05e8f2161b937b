//! A blocking NBD client for the servers of QEMU and `qemu-nbd`. Run it on a thread of its own.
//!
//! Source: the NBD protocol (`doc/proto.md` of nbd), fixed newstyle, structured replies, `base:allocation`;
//! QEMU's `docs/interop/nbd.rst` for `qemu:dirty-bitmap`.

mod pipeline;

use std::{
    collections::VecDeque,
    io::{self, Read, Write},
    os::unix::net::UnixStream,
    path::Path,
    time::Duration,
};

pub use crate::pipeline::Pipeline;

/// The first bytes that a server sends.
pub const GREETING: [u8; 16] = *b"NBDMAGICIHAVEOPT";
/// The magic number of an option.
pub const OPTION: u64 = 0x4948_4156_454f_5054;
/// The magic number of a reply to an option.
pub const OPTION_REPLY: u64 = 0x0003_e889_0455_65a9;
/// The magic number of a request.
pub const REQUEST: u32 = 0x2560_9513;
/// The magic number of a simple reply.
pub const SIMPLE_REPLY: u32 = 0x6744_6698;
/// The magic number of a structured reply chunk.
pub const STRUCTURED_REPLY: u32 = 0x668e_33ef;
/// Client flags: `NBD_FLAG_C_FIXED_NEWSTYLE` and `NBD_FLAG_C_NO_ZEROES`.
const HANDSHAKE: u32 = 0b11;
/// Set in the type of an option reply that is an error.
pub const REPLY_ERROR_BIT: u32 = 1 << 31;
/// Transmission flag: the server supports unfragmented reads.
const FLAG_SEND_DF: u16 = 1 << 7;
/// Set in the type of a structured reply chunk that is an error.
const IS_ERROR: u16 = 1 << 15;
/// Maximum size of a payload other than disk data, such as an error message or an extent list. QEMU sends lists
/// of up to 1 MiB, after a context ID.
const PAYLOAD_MAX: u32 = 2 << 20;
/// Socket timeout; generous, for disks under load.
const IO_TIMEOUT: Duration = Duration::from_secs(120);

const UNEXPECTED_COOKIE: NbdError = NbdError::Protocol("unexpected cookie in a reply");

/// Handshake options.
#[derive(Debug, Clone, Copy)]
#[repr(u32)]
enum Opt {
    Go = 7,
    StructuredReply = 8,
    SetMetaContext = 10,
}

/// Transmission commands.
#[derive(Debug, Clone, Copy, PartialEq)]
#[repr(u16)]
enum Command {
    Read = 0,
    Write = 1,
    Disconnect = 2,
    Flush = 3,
    WriteZeroes = 6,
    Status = 7,
}

/// Why a disk cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum NbdError {
    /// The socket failed.
    #[error("NBD connection failed")]
    Io(#[from] io::Error),
    /// The server rejected the export or an option.
    #[error("cannot open the disk: {0}")]
    Rejected(String),
    /// A request failed with this errno.
    #[error("disk I/O failed: {}", io::Error::from_raw_os_error(*.0))]
    Failed(i32),
    /// The server violated the protocol.
    #[error("NBD protocol error: {0}")]
    Protocol(&'static str),
}

/// A range of a disk with uniform block status.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Extent {
    /// Its length.
    pub bytes: u64,
    /// The range reads as zeros.
    pub is_zero: bool,
}

/// The block status from one offset on. The two lists may cover different lengths.
#[derive(Debug, Default)]
pub struct Status {
    /// At least one extent.
    pub allocation: VecDeque<Extent>,
    /// The lengths of ranges, and whether the bitmap marks them. It is empty unless [`Nbd::has_bitmap`].
    pub dirty: Vec<(u64, bool)>,
}

/// A connection to one export.
#[derive(Debug)]
pub struct Nbd<S: Read + Write> {
    stream: S,
    cookie: u64,
    bytes: u64,
    supports_df: bool,
    /// The IDs of the meta contexts that the server has accepted.
    allocation_context: Option<u32>,
    bitmap_context: Option<u32>,
}

/// The header of a successful reply.
enum Reply {
    /// A simple reply.
    Done,
    /// A structured reply chunk; `length` bytes of payload follow.
    Chunk { kind: u16, length: u32, is_last: bool },
}

impl Nbd<UnixStream> {
    /// Connects to a Unix socket and opens an export.
    pub fn connect(socket: &Path, export: &str) -> Result<Self, NbdError> {
        Self::connect_with_bitmap(socket, export, None)
    }

    /// Also asks for a dirty bitmap, which the export [may lack](Self::has_bitmap).
    pub fn connect_with_bitmap(socket: &Path, export: &str, bitmap: Option<&str>) -> Result<Self, NbdError> {
        let stream = UnixStream::connect(socket)?;
        stream.set_read_timeout(Some(IO_TIMEOUT))?;
        stream.set_write_timeout(Some(IO_TIMEOUT))?;
        Self::open(stream, export, bitmap)
    }
}

impl<S: Read + Write> Nbd<S> {
    fn open(mut stream: S, export: &str, bitmap: Option<&str>) -> Result<Self, NbdError> {
        let mut greeting = [0; 18];
        stream.read_exact(&mut greeting)?;
        if !greeting.starts_with(&GREETING) {
            return Err(NbdError::Protocol("invalid greeting"));
        }
        stream.write_all(&HANDSHAKE.to_be_bytes())?;
        let mut nbd = Self {
            stream,
            cookie: 0,
            bytes: 0,
            supports_df: false,
            allocation_context: None,
            bitmap_context: None,
        };
        let name = [&length(export.len())[..], export.as_bytes()].concat();
        if nbd.option(Opt::StructuredReply, &[], |_, _| Ok(())).is_ok() {
            let mut queries = vec!["base:allocation".to_owned()];
            queries.extend(bitmap.map(|bitmap| format!("qemu:dirty-bitmap:{bitmap}")));
            let mut wanted = [&name[..], &length(queries.len())].concat();
            for query in &queries {
                wanted.extend([&length(query.len())[..], query.as_bytes()].concat());
            }
            let mut contexts = [None; 2];
            let result = nbd.option(Opt::SetMetaContext, &wanted, |_, payload| {
                if let Some((id, name)) = payload.split_first_chunk()
                    && let Some(index) = queries.iter().position(|query| query.as_bytes() == name)
                {
                    contexts[index] = Some(u32::from_be_bytes(*id));
                }
                Ok(())
            });
            if result.is_ok() {
                [nbd.allocation_context, nbd.bitmap_context] = contexts;
            }
        }
        let (mut bytes, mut flags) = (None, 0);
        nbd.option(Opt::Go, &[&name[..], &[0, 0]].concat(), |_, payload| {
            // `NBD_INFO_EXPORT`: size and transmission flags.
            if let Some((size, rest)) =
                payload.strip_prefix(&[0, 0]).and_then(|payload| payload.split_first_chunk())
            {
                bytes = Some(u64::from_be_bytes(*size));
                flags = rest.first_chunk().map_or(0, |flags| u16::from_be_bytes(*flags));
            }
            Ok(())
        })?;
        nbd.bytes = bytes.ok_or(NbdError::Protocol("the server sent no export size"))?;
        nbd.supports_df = flags & FLAG_SEND_DF != 0;
        Ok(nbd)
    }

    /// Size of the disk in bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Whether the export offers the bitmap that was asked for.
    pub fn has_bitmap(&self) -> bool {
        self.bitmap_context.is_some()
    }

    /// Negotiates one option, calling `on_reply` for each reply before the acknowledgement.
    fn option(
        &mut self,
        option: Opt,
        data: &[u8],
        mut on_reply: impl FnMut(u32, &[u8]) -> Result<(), NbdError>,
    ) -> Result<(), NbdError> {
        let mut request = OPTION.to_be_bytes().to_vec();
        request.extend((option as u32).to_be_bytes());
        request.extend(length(data.len()));
        request.extend(data);
        self.stream.write_all(&request)?;
        loop {
            let magic = self.number::<8>().map(u64::from_be_bytes)?;
            let (replied_option, kind) =
                (self.number().map(u32::from_be_bytes)?, self.number().map(u32::from_be_bytes)?);
            if magic != OPTION_REPLY || replied_option != option as u32 {
                return Err(NbdError::Protocol("unexpected option reply"));
            }
            let data = self.read_sized_payload()?;
            match kind {
                1 => return Ok(()),
                _ if kind & REPLY_ERROR_BIT != 0 => {
                    let text = String::from_utf8_lossy(&data).into_owned();
                    return Err(NbdError::Rejected(if text.is_empty() {
                        format!("error {kind:#x}")
                    } else {
                        text
                    }));
                }
                _ => on_reply(kind, &data)?,
            }
        }
    }

    fn number<const N: usize>(&mut self) -> Result<[u8; N], NbdError> {
        let mut bytes = [0; N];
        self.stream.read_exact(&mut bytes)?;
        Ok(bytes)
    }

    /// Reads a length-prefixed payload.
    fn read_sized_payload(&mut self) -> Result<Vec<u8>, NbdError> {
        let length = self.number().map(u32::from_be_bytes)?;
        self.read_payload(length)
    }

    fn read_payload(&mut self, length: u32) -> Result<Vec<u8>, NbdError> {
        if length > PAYLOAD_MAX {
            return Err(NbdError::Protocol("reply payload too large"));
        }
        let mut data = vec![0; length as usize];
        self.stream.read_exact(&mut data)?;
        Ok(data)
    }

    fn send_request(
        &mut self,
        command: Command,
        flags: u16,
        offset: u64,
        length: u32,
        data: &[u8],
    ) -> Result<(), NbdError> {
        self.cookie += 1;
        let mut request = Vec::with_capacity(28);
        request.extend(REQUEST.to_be_bytes());
        request.extend(flags.to_be_bytes());
        request.extend((command as u16).to_be_bytes());
        request.extend(self.cookie.to_be_bytes());
        request.extend(offset.to_be_bytes());
        request.extend(length.to_be_bytes());
        self.stream.write_all(&request)?;
        Ok(self.stream.write_all(data)?)
    }

    /// Reads the next reply header. An error reply becomes [`NbdError::Failed`].
    fn read_reply(&mut self) -> Result<Reply, NbdError> {
        match self.read_any_reply()? {
            (cookie, reply) if cookie == self.cookie => Ok(reply),
            _ => Err(UNEXPECTED_COOKIE),
        }
    }

    /// The same for any request, with its cookie.
    fn read_any_reply(&mut self) -> Result<(u64, Reply), NbdError> {
        let magic = self.number().map(u32::from_be_bytes)?;
        match magic {
            SIMPLE_REPLY => {
                let error = self.number().map(u32::from_be_bytes)?;
                let cookie = self.number().map(u64::from_be_bytes)?;
                if error == 0 {
                    Ok((cookie, Reply::Done))
                } else {
                    Err(NbdError::Failed(error.try_into().unwrap_or(0)))
                }
            }
            STRUCTURED_REPLY => {
                let (flags, kind) =
                    (self.number().map(u16::from_be_bytes)?, self.number().map(u16::from_be_bytes)?);
                let cookie = self.number().map(u64::from_be_bytes)?;
                let length = self.number().map(u32::from_be_bytes)?;
                if kind & IS_ERROR != 0 {
                    let payload = self.read_payload(length)?;
                    let error = payload.first_chunk().map_or(0, |error| u32::from_be_bytes(*error));
                    return Err(NbdError::Failed(error.try_into().unwrap_or(0)));
                }
                Ok((cookie, Reply::Chunk { kind, length, is_last: flags & 1 != 0 }))
            }
            _ => Err(NbdError::Protocol("invalid reply magic")),
        }
    }

    /// Queries the block status from `offset`. Returns at least one extent, which may cover less than `bytes`.
    pub fn status(&mut self, offset: u64, bytes: u32) -> Result<VecDeque<Extent>, NbdError> {
        Ok(self.full_status(offset, bytes)?.allocation)
    }

    /// The same, together with the dirty bitmap.
    pub fn full_status(&mut self, offset: u64, bytes: u32) -> Result<Status, NbdError> {
        let mut status = Status::default();
        if self.allocation_context.is_some() || self.has_bitmap() {
            self.send_request(Command::Status, 0, offset, bytes, &[])?;
            while let Reply::Chunk { length, is_last, .. } = self.read_reply()? {
                // The context ID, then pairs of length and flags.
                let payload = self.read_payload(length)?;
                let mut numbers = payload.as_chunks().0.iter().map(|number| u32::from_be_bytes(*number));
                let context = numbers.next();
                while let (Some(bytes), Some(flags)) = (numbers.next().map(u64::from), numbers.next()) {
                    if bytes > 0 && context == self.allocation_context {
                        // Bit 1 is `NBD_STATE_ZERO`.
                        status.allocation.push_back(Extent { bytes, is_zero: flags & 2 != 0 });
                    } else if bytes > 0 && context == self.bitmap_context {
                        status.dirty.push((bytes, flags & 1 != 0));
                    }
                }
                if is_last {
                    break;
                }
            }
        }
        if status.allocation.is_empty() {
            status.allocation.push_back(Extent { bytes: bytes.into(), is_zero: false });
        }
        if status.dirty.is_empty() && self.has_bitmap() {
            status.dirty.push((bytes.into(), true));
        }
        Ok(status)
    }

    /// Fills `into` from `offset`.
    pub fn read(&mut self, offset: u64, into: &mut [u8]) -> Result<(), NbdError> {
        self.send_read(offset, into.len())?;
        let mut filled = 0;
        loop {
            let reply = self.read_reply()?;
            if self.receive_data(&reply, offset, into, &mut filled)? {
                return Ok(());
            }
        }
    }

    fn send_read(&mut self, offset: u64, bytes: usize) -> Result<(), NbdError> {
        let length = u32::try_from(bytes).map_err(|_| NbdError::Protocol("read request too large"))?;
        self.send_request(Command::Read, if self.supports_df { 1 << 2 } else { 0 }, offset, length, &[])
    }

    /// Receives the payload of a reply to a read of `into` from `offset`. Returns whether that read is complete.
    fn receive_data(
        &mut self,
        reply: &Reply,
        offset: u64,
        into: &mut [u8],
        filled: &mut usize,
    ) -> Result<bool, NbdError> {
        let &Reply::Chunk { kind, length, is_last } = reply else {
            self.stream.read_exact(into)?;
            return Ok(true);
        };
        match kind {
            // `NBD_REPLY_TYPE_NONE`, `OFFSET_DATA` and `OFFSET_HOLE`.
            0 => {}
            1 | 2 if length >= 8 => {
                let place = self.number().map(u64::from_be_bytes)?;
                let length = if kind == 1 { length - 8 } else { self.number().map(u32::from_be_bytes)? };
                let begin = place.checked_sub(offset).and_then(|begin| usize::try_from(begin).ok());
                let part = begin.and_then(|begin| into.get_mut(begin..)?.get_mut(..length as usize));
                let part = part.ok_or(NbdError::Protocol("reply chunk outside the requested range"))?;
                *filled += part.len();
                if kind == 1 { self.stream.read_exact(part)? } else { part.fill(0) }
            }
            _ => return Err(NbdError::Protocol("unknown reply type")),
        }
        if is_last && *filled != into.len() {
            return Err(NbdError::Protocol("the reply does not cover the requested range"));
        }
        Ok(is_last)
    }

    /// Writes `data` at `offset`.
    pub fn write(&mut self, offset: u64, data: &[u8]) -> Result<(), NbdError> {
        let length = u32::try_from(data.len()).map_err(|_| NbdError::Protocol("write request too large"))?;
        self.send_request(Command::Write, 0, offset, length, data)?;
        self.wait_for_reply()
    }

    /// Flushes all writes to stable storage.
    pub fn flush(&mut self) -> Result<(), NbdError> {
        self.send_request(Command::Flush, 0, 0, 0, &[])?;
        self.wait_for_reply()
    }

    /// Sends `NBD_CMD_DISC`.
    pub fn disconnect(mut self) {
        // Best effort: the server also handles a closed connection.
        let _ = self.send_request(Command::Disconnect, 0, 0, 0, &[]);
    }

    fn wait_for_reply(&mut self) -> Result<(), NbdError> {
        loop {
            match self.read_reply()? {
                Reply::Done => return Ok(()),
                Reply::Chunk { length, is_last, .. } => {
                    self.read_payload(length)?;
                    if is_last {
                        return Ok(());
                    }
                }
            }
        }
    }
}

fn length(of: usize) -> [u8; 4] {
    u32::try_from(of).unwrap_or(u32::MAX).to_be_bytes()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// A server that replays a fixed byte stream.
    struct ScriptedServer(io::Cursor<Vec<u8>>);

    impl Read for ScriptedServer {
        fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
            self.0.read(into)
        }
    }

    impl Write for ScriptedServer {
        fn write(&mut self, data: &[u8]) -> io::Result<usize> {
            Ok(data.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn disk(output: &[u8], supports_block_status: bool) -> Nbd<ScriptedServer> {
        Nbd {
            stream: ScriptedServer(io::Cursor::new(output.to_vec())),
            cookie: 0,
            bytes: 1 << 20,
            supports_df: true,
            allocation_context: supports_block_status.then_some(1),
            bitmap_context: None,
        }
    }

    fn part(kind: u16, is_last: bool, payload: &[u8]) -> Vec<u8> {
        let head =
            [&STRUCTURED_REPLY.to_be_bytes()[..], &[0, u8::from(is_last)], &kind.to_be_bytes()].concat();
        [&head[..], &1_u64.to_be_bytes(), &length(payload.len()), payload].concat()
    }

    #[test]
    fn data_and_hole_chunks_land_at_their_offsets() {
        let data = part(1, false, &[&4096_u64.to_be_bytes()[..], b"abcd"].concat());
        let hole = part(2, true, &[&4100_u64.to_be_bytes()[..], &4_u32.to_be_bytes()].concat());
        let mut read = [9; 8];
        disk(&[data, hole].concat(), true).read(4096, &mut read).unwrap();
        assert_eq!(&read, b"abcd\0\0\0\0");
    }

    #[test]
    fn out_of_range_chunks_and_error_replies_fail() {
        for place in [0_u64, 4097, u64::MAX] {
            let output = part(1, true, &[&place.to_be_bytes()[..], b"abcd"].concat());
            let rejected = disk(&output, true).read(4096, &mut [0; 4]);
            assert!(matches!(rejected, Err(NbdError::Protocol(_))), "{place}: {rejected:?}");
        }
        let rejected = disk(&part(0x8001, true, &[0, 0, 0, 5, 0, 0]), true).read(0, &mut [0; 4]);
        assert!(matches!(rejected, Err(NbdError::Failed(5))), "{rejected:?}");
    }

    #[test]
    fn a_read_that_the_server_does_not_fill_fails() {
        let short = part(1, true, &[&0_u64.to_be_bytes()[..], b"ab"].concat());
        let mut pipeline = disk(&short, true).pipeline();
        pipeline.start_read(0, vec![0; 4]).unwrap();
        assert!(matches!(pipeline.finish_read(), Err(NbdError::Protocol(_))));
    }

    proptest! {
        #[test]
        fn no_server_makes_the_client_panic(output in prop::collection::vec(any::<u8>(), 0..200), kind in 0_u16..8) {
            let greeting = [&GREETING[..], &[0, 3], &OPTION_REPLY.to_be_bytes(), &output].concat();
            let _ = Nbd::open(ScriptedServer(io::Cursor::new(greeting)), "disk", Some("bitmap"));
            let reply = part(kind, false, &output);
            let _ = disk(&reply, true).read(0, &mut [0; 64]);
            let _ = disk(&reply, true).status(0, 1 << 16);
            let _ = disk(&reply, false).write(0, &[0; 4]);
        }
    }
}
