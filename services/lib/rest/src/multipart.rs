//! Streams a `multipart/form-data` body (RFC 7578): text fields, then one file.

use std::{convert::Infallible, io, pin::pin, sync::mpsc, task::Poll, time::Duration};

use bytes::{Bytes, BytesMut};
use futures_util::{FutureExt as _, stream};
use http_body_util::BodyExt as _;
use multer::{Field, Multipart};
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
    Multipart(Box<FilePart>),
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
            Source::Multipart(part) => part.chunk().await,
            Source::File(file) => {
                let mut chunk = BytesMut::with_capacity(FILE_CHUNK);
                let failed = |error: io::Error| Error::failed(format!("cannot read the file: {error}"));
                let length = file.read_buf(&mut chunk).await.map_err(failed)?;
                Ok((length > 0).then(|| chunk.freeze()))
            }
        }
    }
}

struct FilePart {
    feed: Feed,
    parts: Multipart<'static>,
    /// `None` after its last bytes.
    field: Option<Field<'static>>,
}

impl FilePart {
    async fn chunk(&mut self) -> Result<Option<Bytes>> {
        self.feed.room = HEAD_MAX;
        if let Some(field) = &mut self.field
            && let Some(chunk) = self.feed.parse(field.chunk()).await?
        {
            return Ok(Some(chunk));
        }
        self.field = None;
        match self.feed.parse(self.parts.next_field()).await {
            Ok(None) => Ok(None),
            Err(stalled) if stalled.status() == 408 => Err(stalled),
            _ => Err(malformed("the file must be the last part")),
        }
    }
}

/// Passes the body to the parser on demand. Given the body itself, multer buffers all data that is ready, without a limit.
struct Feed {
    body: Body,
    parser: mpsc::Sender<Bytes>,
    /// The rest of the last frame.
    unsent: Bytes,
    /// How many more bytes the parser may take before it returns content of the file.
    room: usize,
}

impl Feed {
    /// Runs one step of the parser, and feeds it whenever it waits.
    async fn parse<T>(&mut self, step: impl Future<Output = multer::Result<T>>) -> Result<T> {
        let mut step = pin!(step);
        loop {
            if let Some(result) = step.as_mut().now_or_never() {
                return result.map_err(|error| malformed(&error.to_string()));
            }
            if self.room == 0 {
                return Err(Error::new(413, format!("the parts before the file exceed {HEAD_MAX} bytes")));
            }
            if self.unsent.is_empty() {
                let stalled = |_| Error::new(408, format!("no data arrived for {} seconds", STALL.as_secs()));
                let frame = tokio::time::timeout(STALL, self.body.frame()).await.map_err(stalled)?;
                let frame = frame
                    .and_then(Result::ok)
                    .ok_or_else(|| malformed("it ends before its last boundary"))?;
                self.unsent = frame.into_data().unwrap_or_default();
            }
            let length = self.unsent.len().min(self.room);
            self.room -= length;
            self.parser.send(self.unsent.split_to(length)).expect("the parser outlives its step");
        }
    }
}

impl Drop for Feed {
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

/// The value of a parameter in a header such as `form-data; name="a"`. multer's own parsers are too strict: they reject an unquoted
/// boundary with `=` or `/`, keys in upper case, `filename*` before `filename`, and a file name that is not UTF-8.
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
    let (parser, fed) = mpsc::channel::<Bytes>();
    let next =
        move || fed.try_recv().map_or(Poll::Pending, |data| Poll::Ready(Some(Ok::<_, Infallible>(data))));
    let mut parts = Multipart::new(stream::poll_fn(move |_| next()), boundary);
    let mut feed = Feed { body, parser, unsent: Bytes::new(), room: HEAD_MAX };
    let mut raw = Raw::default();
    while let Some(field) = feed.parse(parts.next_field()).await? {
        let disposition = field.headers().get("content-disposition").map(http::HeaderValue::as_bytes);
        let disposition = String::from_utf8_lossy(disposition.unwrap_or_default()).into_owned();
        let name = parameter(&disposition, "name").ok_or_else(|| malformed("a part has no name"))?;
        if let Some(filename) = parameter(&disposition, "filename") {
            if name != "filename" {
                return Err(Error::param(name, "the part with the file must be named 'filename'"));
            }
            let source = Source::Multipart(Box::new(FilePart { feed, parts, field: Some(field) }));
            return Ok((raw, Some(Upload { filename, source })));
        }
        let value = String::from_utf8(feed.parse(field.bytes()).await?.to_vec());
        raw.push(name, value.map_err(|_| "value is not valid UTF-8"))?;
    }
    Ok((raw, None))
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
        read_as("multipart/form-data; boundary=\"b\"", body.as_bytes(), step)
    }

    fn read_as(content_type: &str, body: &[u8], step: usize) -> Result<(String, String, Vec<u8>)> {
        let frame = |chunk| Ok::<_, tonic::Status>(Frame::data(Bytes::copy_from_slice(chunk)));
        let frames: Vec<_> = body.chunks(step).map(frame).collect();
        let body = Body::new(StreamBody::new(tokio_stream::iter(frames)));
        tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(async {
            let (raw, upload) = open(content_type, body).await?;
            let (mut upload, mut file) = (upload.unwrap(), Vec::new());
            while let Some(chunk) = upload.chunk().await? {
                file.extend_from_slice(&chunk);
            }
            let fields = raw.validate(&[Param::string("content")], Vec::new())?;
            Ok((fields["content"].text.clone(), upload.filename, file))
        })
    }

    #[test]
    fn names_are_read_in_any_case_order_and_encoding() {
        let cases: [(&[u8], &str); 7] = [
            (b"Name=\"filename\"; Filename=\"a.iso\"", "a.iso"),
            (b"name=filename; filename*=UTF-8''b.iso; filename=\"a.iso\"", "a.iso"),
            (b"name=filename; filename=\"a.iso\"; filename*=UTF-8''b.iso", "a.iso"),
            (b"name=filename; filename=\"B\xfcro.iso\"", "B\u{fffd}ro.iso"),
            (b"filename=\"a name=b.iso\"; name=filename", "a name=b.iso"),
            (b"name=filename; filename=a b.iso", "a b.iso"),
            (b"name=filename; filename=\"a\\\"", "a\\"),
        ];
        for (parameters, filename) in cases {
            let head: &[u8] = b"--b\r\nContent-Disposition: form-data; NAME=content\r\n\r\niso\r\n\
                --b\r\nContent-Disposition: form-data; ";
            let body = [head, parameters, b"\r\n\r\nx\r\n--b--"].concat();
            let parsed = read_as("multipart/form-data; boundary=b", &body, 7).unwrap();
            assert_eq!(parsed, ("iso".into(), filename.into(), b"x".to_vec()));
        }
    }

    #[test]
    fn a_boundary_may_contain_separators() {
        for (parameters, boundary) in [("Boundary=a=/b; charset=utf-8", "a=/b"), ("boundary=\"a;b\"", "a;b")]
        {
            let body = format!("{HEAD}x\r\n--b--").replace("--b", &format!("--{boundary}"));
            let parsed = read_as(&format!("multipart/form-data; {parameters}"), body.as_bytes(), 7).unwrap();
            assert_eq!(parsed.2, b"x");
        }
    }

    #[test]
    fn a_preamble_padding_an_epilogue_and_an_empty_file_are_accepted() {
        let body = format!("preamble\r\n{}\r\n--b--\r\nepilogue", HEAD.replace("--b\r\n", "--b \t\r\n"));
        for step in [1, body.len()] {
            assert_eq!(read(&body, step).unwrap(), ("iso".into(), "a;b.iso".into(), Vec::new()));
        }
    }

    #[test]
    fn a_part_after_the_file_and_a_long_head_are_rejected() {
        let error =
            read(&format!("{HEAD}x\r\n--b\r\nContent-Disposition: form-data; name=a"), 9).unwrap_err();
        assert!(error.message().ends_with("the file must be the last part"), "{error}");
        assert_eq!(read(&"x".repeat(2 * HEAD_MAX), 1024).unwrap_err().status(), 413);
    }

    #[test]
    fn the_limit_applies_to_the_head_and_not_to_the_file_in_the_same_frame() {
        let long = "x".repeat(3 * HEAD_MAX);
        let body = format!("{HEAD}{long}\r\n--b--");
        assert_eq!(read(&body, body.len()).unwrap().2, long.as_bytes());
        let body = format!("{}\r\n--b--", HEAD.replacen("iso", &long, 1));
        assert_eq!(read(&body, body.len()).unwrap_err().status(), 413);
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
