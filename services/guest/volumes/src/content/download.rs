//! A download: from a server, through a checksum and optional filters, into a partial file.

use std::{io, process::Stdio, sync::Arc};

use bytes::{BufMut as _, Bytes, BytesMut};
use futures_util::future::join_all;
use quorate_formats::{
    content::{FileId, FileType},
    guest::session::Denied,
    settings::excerpt,
};
use quorate_http::{Download, Fetch};
use quorate_proto::guest::v1::{DownloadContentRequest, DownloadContentResponse, NewFile};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    process::{Child, ChildStderr, ChildStdin, ChildStdout, Command},
    time::{Duration, Instant},
};

use super::{
    Authorize,
    incoming::{CHUNK_BYTES, Incoming, Verifier},
    servers::{Servers, check_url},
};
use crate::{Contents, Error};

/// Each value of `compression`, and its program.
const DECOMPRESSORS: [(&str, &str); 5] =
    [("gz", "gzip"), ("zst", "zstd"), ("xz", "xz"), ("bz2", "bzip2"), ("lzo", "lzop")];
/// Changes the compression of an archive.
pub(super) const XZ_TO_ZSTD: &[Filter] = &[("xz", "decompress"), ("zstd", "compress")];
/// The cause of a cancelled download's failure.
pub(super) const CANCELLED: &str = "the download was cancelled";
/// The interval between progress reports.
const REPORT_INTERVAL: Duration = Duration::from_millis(200);

/// Receives the bytes so far and the total, and must not block.
pub type Report<'a> = &'a (dyn Fn(u64, u64) + Send + Sync);

/// A compression program, and the name of its option that selects the direction.
type Filter = (&'static str, &'static str);

/// The origin of a file's data.
pub(super) struct Source<'a> {
    pub(super) fetch: Fetch<'a>,
    /// They apply after the checksum.
    pub(super) filters: &'a [Filter],
}

/// The body of a response.
struct Body<'a> {
    download: Download,
    /// The length of the file in bytes; 0 if it is unknown.
    total: u64,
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
    check_url(&request.url).map_err(|reason| Error::InvalidField { field: "url", reason })?;
    let decompressor = decompressor(&request.compression)?;
    let new = request.file.unwrap_or_default();
    let servers = Servers::load(contents).await?;
    let id = FileId::for_new_file(&new.storage, &new.content, &new.filename)?;
    // Root may create a privileged container from any template, so other callers must not control the content of one.
    let is_restricted = id.kind() == FileType::Template && authorize(&id).is_err();
    if is_restricted && (request.insecure || !servers.has_trusted_templates(&request.url)) {
        let reason = "the URL is not on a server of the catalog or of template_servers in datacenter.cfg, or \
            certificates are not verified";
        return Err(Error::OperatorOnly(Denied { key: new.content, reason: reason.to_owned() }));
    }
    let may_downgrade = !new.checksum.is_empty() && !is_restricted;
    let fetch = Fetch { is_insecure: request.insecure, may_downgrade, ..servers.fetch(&request.url) };
    let authorize = |id: &FileId| if is_restricted { Ok(()) } else { authorize(id) };
    store(contents, Source { fetch, filters: decompressor.as_slice() }, &new, &authorize, report, cancelled)
        .await
}

/// The same for a validated source.
pub(super) async fn store(
    contents: &Arc<Contents>,
    Source { fetch, filters }: Source<'_>,
    new: &NewFile,
    authorize: Authorize<'_>,
    report: Report<'_>,
    cancelled: impl Future<Output = ()>,
) -> Result<DownloadContentResponse, Error> {
    let (mut incoming, verifier) = Incoming::begin(contents, new, authorize).await?;
    let shortage = incoming.watch_space();
    quorate_task::log(format!("downloading to {}", incoming.id()));
    let gone = incoming.failed(CANCELLED);
    let mut bytes = 0;
    let transfer = async {
        let download = fetch.start().await.map_err(|error| incoming.failed(error.to_string()))?;
        let (total, volume) = (download.length(), incoming.id().to_string());
        let mut body = Body { download, total, verifier, volume, bytes: 0, report, reported: None };
        match filters.split_first() {
            Some((first, rest)) => filter(&mut body, *first, rest, &mut incoming).await?,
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

fn decompressor(compression: &str) -> Result<Option<Filter>, Error> {
    let found = DECOMPRESSORS.into_iter().find(|(name, _)| *name == compression);
    if found.is_none() && !compression.is_empty() {
        let known = DECOMPRESSORS.map(|(name, _)| name).join(", ");
        let reason = format!("invalid value '{}': expected one of {known}", excerpt(compression));
        return Err(Error::InvalidField { field: "compression", reason });
    }
    Ok(found.map(|(_, program)| (program, "decompress")))
}

async fn copy(body: &mut Body<'_>, incoming: &mut Incoming) -> Result<(), Error> {
    incoming.check_space(body.total).await?;
    while let Some(chunk) = body.next().await? {
        incoming.write(chunk).await?;
    }
    Ok(())
}

/// Passes the body through a pipeline of programs.
async fn filter(
    body: &mut Body<'_>,
    first: Filter,
    rest: &[Filter],
    incoming: &mut Incoming,
) -> Result<(), Error> {
    let (mut stages, mut pipes) = (Vec::new(), Vec::new());
    let mut spawn = |(program, action): Filter| {
        let (child, input, output, errors) =
            spawn_piped(Command::new(program).arg(format!("--{action}")).arg("-c")).map_err(|error| {
                incoming.failed(format!("cannot run {program}: {error}; is it installed?"))
            })?;
        stages.push(failure((program, action), child, errors));
        Ok::<_, Error>((input, output))
    };
    let (mut input, mut output) = spawn(first)?;
    for next in rest {
        let (mut to, next) = spawn(*next)?;
        let mut from = std::mem::replace(&mut output, next);
        pipes.push(async move { tokio::io::copy(&mut from, &mut to).await.is_ok() });
    }
    let feed = async move {
        while let Some(chunk) = body.next().await? {
            if input.write_all(&chunk).await.is_err() {
                return Ok(false);
            }
        }
        Ok::<_, Error>(true)
    };
    let ends = async { Ok::<_, Error>(tokio::join!(join_all(pipes), join_all(stages))) };
    let (has_read_all, (), (piped, failures)) = tokio::try_join!(feed, drain(output, incoming), ends)?;
    // A program that fails breaks the pipes of those before it.
    match failures.into_iter().flatten().next_back() {
        Some(failure) => Err(incoming.failed(failure)),
        None if has_read_all && !piped.contains(&false) => Ok(()),
        None => Err(incoming.failed(format!("{} did not read all of the data", first.0))),
    }
}

/// Starts a stage of a download with three pipes. Dropping the child kills it.
pub(super) fn spawn_piped(
    command: &mut Command,
) -> io::Result<(Child, ChildStdin, ChildStdout, ChildStderr)> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.kill_on_drop(true).spawn()?;
    let pipes = child.stdin.take().zip(child.stdout.take()).zip(child.stderr.take());
    let ((input, output), errors) = pipes.expect("all three are pipes");
    Ok((child, input, output, errors))
}

/// Waits for a filter, and returns its error.
async fn failure((program, action): Filter, mut child: Child, errors: ChildStderr) -> Option<String> {
    let mut message = Vec::new();
    let _ = errors.take(4096).read_to_end(&mut message).await;
    let message = String::from_utf8_lossy(&message).split_whitespace().collect::<Vec<_>>().join(" ");
    let has_succeeded = child.wait().await.is_ok_and(|status| status.success());
    (!has_succeeded).then(|| format!("{program} cannot {action} the data: {message}"))
}

impl Body<'_> {
    /// The next chunk; `None` at the end of a complete body.
    async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        let mut chunk = BytesMut::with_capacity(CHUNK_BYTES);
        let failed = |error: quorate_http::Error| Error::TransferFailed {
            volume: self.volume.clone(),
            reason: error.to_string(),
        };
        while chunk.len() < CHUNK_BYTES
            && let Some(part) = self.download.chunk().await.map_err(failed)?
        {
            self.bytes += part.len() as u64;
            chunk.put(part);
            if self.reported.is_none_or(|last| last.elapsed() >= REPORT_INTERVAL) {
                self.reported = Some(Instant::now());
                (self.report)(self.bytes, self.total);
            }
        }
        if chunk.is_empty() {
            return Ok(None);
        }
        let chunk = chunk.freeze();
        self.verifier.update(chunk.clone()).await;
        Ok(Some(chunk))
    }
}

/// Writes all output of a program to the file, in full chunks.
pub(super) async fn drain(mut pipe: ChildStdout, incoming: &mut Incoming) -> Result<(), Error> {
    loop {
        let mut chunk = Vec::with_capacity(CHUNK_BYTES);
        let read = (&mut pipe).take(CHUNK_BYTES as u64).read_to_end(&mut chunk).await;
        if read.map_err(|error| incoming.failed(error.to_string()))? == 0 {
            return Ok(());
        }
        incoming.write(chunk.into()).await?;
    }
}
