//! Streams a `multipart/form-data` body (RFC 7578): text fields, then one file.

use std::{io, time::Duration};

use bytes::{Buf as _, Bytes, BytesMut};
use http_body_util::BodyExt as _;
use memchr::memmem;
use tokio::io::AsyncReadExt as _;
use tonic::body::Body;

use crate::{Error, Result, decode::Raw};

/// The most bytes before the content of the file.
const HEAD_MAX: usize = 64 * 1024;
/// The longest pause in a body.
const STALL: Duration = Duration::from_secs(60);
const FILE_CHUNK: usize = 256 * 1024;

/// The file of an upload. It is read as it arrives.
pub struct Upload {
    /// The name that the client gave the file.
    pub filename: String,
    source: Source,
}

enum Source {
    Multipart(Parts),
    File(tokio::fs::File),
}

impl Upload {
    /// An upload of a local file.
    #[must_use]
    pub fn from_file(filename: String, file: tokio::fs::File) -> Self {
        Self { filename, source: Source::File(file) }
    }

    /// The next bytes; `None` only after the complete file.
    pub(crate) async fn chunk(&mut self) -> Result<Option<Bytes>> {
        match &mut self.source {
            Source::Multipart(parts) => parts.content().await,
            Source::File(file) => {
                let mut chunk = BytesMut::with_capacity(FILE_CHUNK);
                let failed = |error: io::Error| Error::failed(format!("cannot read the file: {error}"));
                let length = file.read_buf(&mut chunk).await.map_err(failed)?;
                Ok((length > 0).then(|| chunk.freeze()))
            }
        }
    }
}

struct Parts {
    body: Body,
    buffer: BytesMut,
    /// CRLF, two dashes and the boundary.
    delimiter: Vec<u8>,
    /// Bytes consumed before the content of the file.
    head: usize,
}

impl Drop for Parts {
    /// Discards the rest of a rejected upload for a while: many clients read the response only after sending all of it. The
    /// caller is authenticated, and the response does not wait.
    fn drop(&mut self) {
        let mut body = std::mem::take(&mut self.body);
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            let discard = async move { while let Some(Ok(_)) = body.frame().await {} };
            runtime.spawn(async { tokio::time::timeout(STALL, discard).await });
        }
    }
}

fn malformed(cause: &str) -> Error {
    Error::new(400, format!("invalid multipart body: {cause}"))
}

/// The value of a parameter in a header such as `form-data; name="a"`.
fn parameter(header: &str, name: &str) -> Option<String> {
    let mut rest = header.split_once(';')?.1;
    loop {
        let (key, text) = rest.split_once('=')?;
        let (value, after) = match text.trim_start().strip_prefix('"') {
            Some(quoted) => quoted.split_once('"')?,
            None => text.split_once(';').map_or((text.trim(), ""), |(value, after)| (value.trim(), after)),
        };
        if key.trim_matches([' ', '\t', ';']).eq_ignore_ascii_case(name) {
            return Some(value.to_owned());
        }
        rest = after;
    }
}

/// Reads the text fields, up to the beginning of the file.
pub(crate) async fn open(content_type: &str, body: Body) -> Result<(Raw, Option<Upload>)> {
    let boundary = parameter(content_type, "boundary").filter(|boundary| (1..=70).contains(&boundary.len()));
    let boundary = boundary.ok_or_else(|| malformed("Content-Type has no valid boundary"))?;
    let delimiter = format!("\r\n--{boundary}").into_bytes();
    // The first delimiter need not follow a line break.
    let mut parts = Parts { body, buffer: BytesMut::from("\r\n"), delimiter: delimiter.clone(), head: 0 };
    let mut raw = Raw::default();
    parts.until(&delimiter).await?;
    while !parts.is_closed().await? {
        let headers = parts.until(b"\r\n\r\n").await?;
        let headers = String::from_utf8_lossy(&headers);
        let mut fields = headers.lines().filter_map(|line| line.split_once(':'));
        let disposition = fields.find(|(name, _)| name.eq_ignore_ascii_case("content-disposition"));
        let disposition = disposition.map_or("", |(_, value)| value);
        let name = parameter(disposition, "name").ok_or_else(|| malformed("a part has no name"))?;
        if let Some(filename) = parameter(disposition, "filename") {
            if name != "filename" {
                return Err(Error::param(name, "the part with the file must be named 'filename'"));
            }
            return Ok((raw, Some(Upload { filename, source: Source::Multipart(parts) })));
        }
        let value = String::from_utf8(parts.until(&delimiter).await?.to_vec());
        raw.push(name, value.map_err(|_| "value is not valid UTF-8"))?;
    }
    Ok((raw, None))
}

impl Parts {
    /// Appends the next data of the body to the buffer.
    async fn fill(&mut self) -> Result<()> {
        let stalled = |_| Error::new(408, format!("no data arrived for {} seconds", STALL.as_secs()));
        let frame = tokio::time::timeout(STALL, self.body.frame()).await.map_err(stalled)?;
        let frame =
            frame.and_then(Result::ok).ok_or_else(|| malformed("it ends before its last boundary"))?;
        if let Some(data) = frame.data_ref() {
            self.buffer.extend_from_slice(data);
        }
        Ok(())
    }

    /// Consumes the bytes up to and including `end`, and returns those before it.
    async fn until(&mut self, end: &[u8]) -> Result<Bytes> {
        let mut searched = 0;
        loop {
            let found = memmem::find(&self.buffer[searched..], end).map(|index| searched + index);
            if self.head + found.unwrap_or(self.buffer.len()) > HEAD_MAX {
                return Err(Error::new(413, format!("the parts before the file exceed {HEAD_MAX} bytes")));
            }
            if let Some(index) = found {
                let before = self.buffer.split_to(index).freeze();
                self.buffer.advance(end.len());
                self.head += index + end.len();
                return Ok(before);
            }
            searched = self.buffer.len().saturating_sub(end.len());
            self.fill().await?;
        }
    }

    /// Whether the delimiter that was just consumed is the last one.
    async fn is_closed(&mut self) -> Result<bool> {
        while self.buffer.len() < 2 {
            self.fill().await?;
        }
        Ok(self.buffer.starts_with(b"--"))
    }

    async fn content(&mut self) -> Result<Option<Bytes>> {
        let length = self.delimiter.len();
        loop {
            let found = memmem::find(&self.buffer, &self.delimiter);
            // The end of the buffer may be the beginning of the delimiter.
            let ready = found.unwrap_or(self.buffer.len().saturating_sub(length));
            if ready > 0 {
                return Ok(Some(self.buffer.split_to(ready).freeze()));
            }
            match self.buffer.get(length..length + 2).filter(|_| found.is_some()) {
                Some(b"--") => return Ok(None),
                Some(_) => return Err(malformed("the file must be the last part")),
                None => self.fill().await?,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use http_body::Frame;
    use http_body_util::StreamBody;
    use proptest::{prelude::*, test_runner::RngSeed};

    use super::*;
    use crate::Param;

    const HEAD: &str = "--b\r\nContent-Disposition: form-data; name=content\r\n\r\niso\r\n--b\r\n\
        content-disposition: form-data; name=\"filename\"; filename=\"a;b.iso\"\r\nContent-Type: x/y\r\n\r\n";

    /// The field `content`, the file name and the file, of a body that arrives `step` bytes at a time.
    fn read(body: &str, step: usize) -> Result<(String, String, Vec<u8>)> {
        let frame = |chunk| Ok::<_, tonic::Status>(Frame::data(Bytes::copy_from_slice(chunk)));
        let frames: Vec<_> = body.as_bytes().chunks(step).map(frame).collect();
        let body = Body::new(StreamBody::new(tokio_stream::iter(frames)));
        tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(async {
            let (raw, upload) = open("multipart/form-data; boundary=\"b\"", body).await?;
            let (mut upload, mut file) = (upload.unwrap(), Vec::new());
            while let Some(chunk) = upload.chunk().await? {
                file.extend_from_slice(&chunk);
            }
            let fields = raw.validate(&[Param::string("content")], Vec::new())?;
            Ok((fields["content"].text.clone(), upload.filename, file))
        })
    }

    #[test]
    fn a_part_after_the_file_and_a_long_head_are_rejected() {
        let error =
            read(&format!("{HEAD}x\r\n--b\r\nContent-Disposition: form-data; name=a"), 9).unwrap_err();
        assert!(error.message().ends_with("the file must be the last part"), "{error}");
        assert_eq!(read(&"x".repeat(2 * HEAD_MAX), 1024).unwrap_err().status(), 413);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn a_file_survives_any_framing_and_a_truncated_one_fails(
            file in "(\r\n|--|-|\r|c|--b ){0,30}", step in 1..200usize, cut in 1..150usize,
        ) {
            prop_assume!(!format!("\r\n{file}").contains("\r\n--b"));
            let body = format!("{HEAD}{file}\r\n--b--");
            prop_assert_eq!(read(&body, step).unwrap(), ("iso".into(), "a;b.iso".into(), file.into_bytes()));
            prop_assert_eq!(read(&body[..body.len() - cut], step).unwrap_err().status(), 400);
        }
    }
}
