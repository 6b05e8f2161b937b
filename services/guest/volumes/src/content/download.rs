//! A download: from curl, through a checksum and an optional decompressor, into a partial file.

use std::sync::Arc;

use bytes::{BufMut as _, Bytes, BytesMut};
use quorate_formats::{datacenter::DatacenterConfig, paths, settings::excerpt};
use quorate_proto::guest::v1::{DownloadContentRequest, DownloadContentResponse};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _},
    process::Command,
    time::{Duration, Instant},
};

use super::{
    Authorize,
    curl::{self, Curl, Fetch},
    incoming::{CHUNK_BYTES, Incoming, Verifier},
};
use crate::{Contents, Error};

/// Each value of `compression`, and its program.
const DECOMPRESSORS: [(&str, &str); 5] =
    [("gz", "gzip"), ("zst", "zstd"), ("xz", "xz"), ("bz2", "bzip2"), ("lzo", "lzop")];
/// The interval between progress reports.
const REPORT_INTERVAL: Duration = Duration::from_millis(200);

/// Receives the bytes so far and the total, and must not block.
pub type Report<'a> = &'a (dyn Fn(u64, u64) + Send + Sync);

/// The body of a response.
struct Body<'a> {
    curl: Curl,
    verifier: Verifier,
    volume: String,
    bytes: u64,
    report: Report<'a>,
    reported: Option<Instant>,
}

/// Stores the content of a URL, unless `cancelled` completes first.
pub async fn download(
    contents: &Arc<Contents>,
    request: DownloadContentRequest,
    authorize: Authorize<'_>,
    report: Report<'_>,
    cancelled: impl Future<Output = ()>,
) -> Result<DownloadContentResponse, Error> {
    curl::check_url(&request.url).map_err(|reason| Error::InvalidField { field: "url", reason })?;
    let decompressor = decompressor(&request.compression)?;
    let new = request.file.unwrap_or_default();
    let proxy = proxy(contents).await?;
    let fetch = Fetch {
        url: &request.url,
        proxy: proxy.as_deref(),
        is_insecure: request.insecure,
        may_downgrade: !new.checksum.is_empty(),
        is_head: false,
    };
    let (mut incoming, verifier) = Incoming::begin(contents, &new, authorize).await?;
    let shortage = incoming.watch_space();
    quorate_task::log(format!("downloading to {}", incoming.id()));
    let gone = incoming.failed("the download was cancelled");
    let mut bytes = 0;
    let transfer = async {
        let curl = Curl::start(&fetch).await.map_err(|reason| incoming.failed(reason))?;
        let mut body =
            Body { curl, verifier, volume: incoming.id().to_string(), bytes: 0, report, reported: None };
        match decompressor {
            Some(program) => decompress(&mut body, program, &mut incoming).await?,
            None => copy(&mut body, &mut incoming).await?,
        }
        bytes = body.bytes;
        body.verifier.finish()
    };
    let received = tokio::select! {
        received = transfer => received,
        () = cancelled => Err(gone),
        shortage = shortage => Err(shortage),
    };
    let (content, checksum) = incoming.finish(received).await?;
    Ok(DownloadContentResponse { done_bytes: bytes, total_bytes: bytes, content: Some(content), checksum })
}

/// The HTTP proxy of `datacenter.cfg`.
pub(super) async fn proxy(contents: &Contents) -> Result<Option<String>, Error> {
    let text =
        contents.node.store.get(paths::DATACENTER_CFG).await?.map(|file| file.text()).unwrap_or_default();
    Ok(DatacenterConfig::parse(&text).get("http_proxy").map(str::to_owned))
}

fn decompressor(compression: &str) -> Result<Option<&'static str>, Error> {
    let found = DECOMPRESSORS.into_iter().find(|(name, _)| *name == compression);
    if found.is_none() && !compression.is_empty() {
        let known = DECOMPRESSORS.map(|(name, _)| name).join(", ");
        let reason = format!("invalid value '{}': expected one of {known}", excerpt(compression));
        return Err(Error::InvalidField { field: "compression", reason });
    }
    Ok(found.map(|(_, program)| program))
}

async fn copy(body: &mut Body<'_>, incoming: &mut Incoming) -> Result<(), Error> {
    let mut is_first = true;
    while let Some(chunk) = body.next().await? {
        if std::mem::take(&mut is_first) {
            incoming.check_space(body.curl.length.get()).await?;
        }
        incoming.write(chunk).await?;
    }
    Ok(())
}

async fn decompress(body: &mut Body<'_>, program: &str, incoming: &mut Incoming) -> Result<(), Error> {
    let (mut child, mut input, mut output, errors) = curl::spawn_piped(Command::new(program).arg("-dc"))
        .map_err(|error| incoming.failed(format!("cannot run {program}: {error}; is it installed?")))?;
    let feed = async move {
        while let Some(chunk) = body.next().await? {
            if input.write_all(&chunk).await.is_err() {
                return Ok(false);
            }
        }
        Ok::<_, Error>(true)
    };
    let drain = async {
        while let Some(chunk) =
            read_chunk(&mut output, |_| ()).await.map_err(|error| incoming.failed(error.to_string()))?
        {
            incoming.write(chunk).await?;
        }
        Ok::<_, Error>(())
    };
    let message = async move {
        let mut message = Vec::new();
        let _ = errors.take(4096).read_to_end(&mut message).await;
        Ok::<_, Error>(String::from_utf8_lossy(&message).split_whitespace().collect::<Vec<_>>().join(" "))
    };
    let (has_read_all, (), message) = tokio::try_join!(feed, drain, message)?;
    if has_read_all && child.wait().await.is_ok_and(|status| status.success()) {
        return Ok(());
    }
    Err(incoming.failed(format!("{program} cannot decompress the data: {message}")))
}

impl Body<'_> {
    /// The next chunk; `None` at the end of a complete body.
    async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        let count = |bytes: usize| {
            self.bytes += bytes as u64;
            if self.reported.is_none_or(|last| last.elapsed() >= REPORT_INTERVAL) {
                self.reported = Some(Instant::now());
                (self.report)(self.bytes, self.curl.length.get());
            }
        };
        let chunk = match read_chunk(&mut self.curl.body, count).await {
            Ok(Some(chunk)) => Ok(Some(chunk)),
            Ok(None) => self.curl.wait().await.map(|()| None),
            Err(error) => Err(format!("cannot read from curl: {error}")),
        };
        let chunk = chunk.map_err(|reason| Error::TransferFailed { volume: self.volume.clone(), reason })?;
        if let Some(chunk) = &chunk {
            self.verifier.update(chunk.clone()).await;
        }
        Ok(chunk)
    }
}

/// Reads a full chunk, or the rest; `None` at the end. `count` gets the size of each read.
async fn read_chunk(
    pipe: &mut (impl AsyncRead + Unpin),
    mut count: impl FnMut(usize),
) -> std::io::Result<Option<Bytes>> {
    let mut chunk = BytesMut::with_capacity(CHUNK_BYTES).limit(CHUNK_BYTES);
    while chunk.has_remaining_mut() {
        match pipe.read_buf(&mut chunk).await? {
            0 => break,
            bytes => count(bytes),
        }
    }
    Ok(Some(chunk.into_inner().freeze()).filter(|chunk| !chunk.is_empty()))
}
