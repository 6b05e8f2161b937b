//! `pvesm upload`, `pvesm download` and `pveam download`. Ctrl-C ends the call, and the node then deletes the partial file.

use std::{
    fs::File,
    io::{self, IsTerminal as _, Read},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use quorate_formats::content::{FileId, FileType};
use quorate_proto::guest::v1::{
    self as api, DownloadContentRequest, NewFile, UploadContentRequest,
    catalog_service_client::CatalogServiceClient,
};
use serde::Serialize;
use sha2::{Digest as _, Sha256};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;

use super::{
    content::{Content, service},
    progress::Progress,
};
use crate::{
    client::Client,
    error::Error,
    output::{Output, note},
};

/// The size of one message, in bytes.
const CHUNK_BYTES: usize = 1 << 20;
/// Messages that are read ahead.
const CHUNKS_AHEAD: usize = 2;
/// The interval between updates of an upload's progress.
const TICK: Duration = Duration::from_millis(100);
/// The checksum that is computed for every upload unless another is requested.
const SHA256: &str = "sha256";

/// Copy a local file to a storage: an ISO image, a container template, a disk image or an OVA for import, or a snippet.
///
/// The node verifies a checksum of the data, and rejects a disk image that refers to another file.
#[derive(Debug, clap::Args)]
pub(super) struct UploadArgs {
    /// Storage ID
    storage: String,
    /// The file, or - for standard input
    file: PathBuf,
    #[command(flatten)]
    destination: Destination,
}

/// Make the node fetch a file from an HTTP or HTTPS URL.
#[derive(Debug, clap::Args)]
pub(super) struct DownloadArgs {
    /// Storage ID
    storage: String,
    /// The URL
    url: String,
    #[command(flatten)]
    destination: Destination,
    /// Decompress the download; --checksum applies to the compressed data
    #[arg(long, value_parser = ["gz", "zst", "xz", "bz2", "lzo"])]
    compression: Option<String>,
    /// 0: accept any TLS certificate
    #[arg(long, value_name = "0|1", value_parser = ["0", "1"], default_value = "1", hide_possible_values = true)]
    verify_certificates: String,
}

#[derive(Debug, clap::Args)]
struct Destination {
    /// Content type [default: from the extension; snippets must be named]
    #[arg(long, value_parser = ["iso", "vztmpl", "import", "snippets"])]
    content: Option<String>,
    /// Name of the file on the storage [default: that of the source]
    #[arg(long, value_name = "NAME")]
    filename: Option<String>,
    /// Store the file only if it has this checksum
    #[arg(long, value_name = "HEX")]
    checksum: Option<String>,
    /// Algorithm of the checksum
    #[arg(long, value_name = "NAME", default_value = SHA256, value_parser = ["md5", "sha1", "sha224", SHA256, "sha384", "sha512"])]
    checksum_algorithm: String,
    /// Replace a file of this name
    #[arg(long)]
    overwrite: bool,
    /// Make a snippet executable, for use as a hookscript
    #[arg(long)]
    executable: bool,
}

/// The result, as `-o json` prints it.
#[derive(Debug, Serialize)]
struct Stored<'a> {
    event: &'static str,
    #[serde(flatten)]
    content: Content,
    checksum_algorithm: &'a str,
    checksum: &'a str,
}

impl Destination {
    /// `source_name` is the last component of the source's path.
    fn into_file(self, storage: String, source_name: &str) -> Result<NewFile, Error> {
        let filename = self.filename.unwrap_or_else(|| source_name.to_owned());
        if filename.is_empty() {
            return Err(Error::invalid("filename: the source has no name, so --filename is required"));
        }
        let mut by_extension = [FileType::Iso, FileType::Template, FileType::Import].into_iter();
        let guessed = by_extension.find(|kind| FileId::of_file("any", *kind, &filename).is_some());
        let content = self.content.or(guessed.map(|kind| kind.name().to_owned()));
        Ok(NewFile {
            storage,
            content: content.ok_or_else(|| {
                Error::invalid("content: the extension does not tell the type, so --content is required")
            })?,
            filename,
            overwrite: self.overwrite,
            executable: self.executable,
            checksum_algorithm: self.checksum_algorithm,
            checksum: self.checksum.unwrap_or_default(),
        })
    }
}

pub(super) async fn upload(args: UploadArgs, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let unreadable = |source| Error::ReadInput { path: args.file.clone(), source };
    let (input, file_bytes) = open(&args.file).map_err(unreadable)?;
    let name = args.file.file_name().filter(|name| *name != "-").unwrap_or_default().to_string_lossy();
    let file = args.destination.into_file(args.storage, &name)?;
    let algorithm = file.checksum_algorithm.clone();
    let sha256 = (file.checksum.is_empty() && algorithm == SHA256).then(Sha256::new);
    let first = UploadContentRequest { file: Some(file), file_bytes, ..Default::default() };

    let ((messages, stream), (failure, mut failed)) = (mpsc::channel(CHUNKS_AHEAD), oneshot::channel());
    let sent = Arc::new(AtomicU64::new(0));
    let counter = sent.clone();
    std::thread::spawn(move || {
        // The error is stored before the stream ends, and so before the node reports the upload as incomplete.
        if let Err(error) = send(input, first, sha256, &messages, &counter) {
            let _ = failure.send(error);
        }
        drop(messages);
    });
    let (mut service, mut progress) = (service(client), Progress::new(out));
    let mut call = std::pin::pin!(service.upload_content(ReceiverStream::new(stream)));
    let response = loop {
        tokio::select! {
            response = &mut call => break response,
            () = tokio::time::sleep(TICK) => progress.update(sent.load(Ordering::Relaxed), file_bytes.unwrap_or(0), out)?,
        }
    };
    drop(progress);
    if let Ok(error) = failed.try_recv() {
        return Err(unreadable(error));
    }
    let response = response?.into_inner();
    report(response.content.unwrap_or_default(), &algorithm, &response.checksum, out)
}

/// The input, and its size if it is a regular file.
fn open(path: &Path) -> io::Result<(Box<dyn Read + Send>, Option<u64>)> {
    if path == Path::new("-") {
        return Ok((Box::new(io::stdin()), None));
    }
    let file = File::open(path)?;
    let metadata = file.metadata()?;
    Ok((Box::new(file), metadata.is_file().then_some(metadata.len())))
}

/// Sends the input until it ends or the call does.
fn send(
    mut input: impl Read,
    mut message: UploadContentRequest,
    mut sha256: Option<Sha256>,
    messages: &mpsc::Sender<UploadContentRequest>,
    sent: &AtomicU64,
) -> io::Result<()> {
    loop {
        let (bytes, is_last) = (message.data.len(), message.complete);
        if messages.blocking_send(message).is_err() || is_last {
            return Ok(());
        }
        sent.fetch_add(bytes as u64, Ordering::Relaxed);
        let mut data = Vec::with_capacity(CHUNK_BYTES);
        input.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut data)?;
        if let Some(sha256) = &mut sha256 {
            sha256.update(&data);
        }
        let complete = data.len() < CHUNK_BYTES;
        let checksum =
            sha256.take_if(|_| complete).map(|sha256| data_encoding::HEXLOWER.encode(&sha256.finalize()));
        message = UploadContentRequest {
            data: data.into(),
            complete,
            checksum: checksum.unwrap_or_default(),
            ..Default::default()
        };
    }
}

pub(super) async fn download(args: DownloadArgs, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let compression = args.compression.unwrap_or_default();
    let file = args.destination.into_file(args.storage, name_in(&args.url, &compression))?;
    let algorithm = file.checksum_algorithm.clone();
    let request = DownloadContentRequest {
        file: Some(file),
        url: args.url,
        compression,
        insecure: args.verify_certificates == "0",
    };
    let mut responses = service(client).download_content(request).await?.into_inner();
    let mut progress = Progress::new(out);
    while let Some(response) = responses.message().await? {
        if let Some(content) = response.content {
            drop(progress);
            return report(content, &algorithm, &response.checksum, out);
        }
        progress.update(response.done_bytes, response.total_bytes, out)?;
    }
    Err(Error::Incomplete("the download"))
}

/// Downloads an image of the catalog.
pub(crate) async fn download_image(
    request: api::DownloadImageRequest,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<(), Error> {
    let responses = CatalogServiceClient::new(client.channel()).download_image(request).await;
    let (mut responses, mut progress) = (responses?.into_inner(), Progress::new(out));
    while let Some(response) = responses.message().await? {
        let download = response.download.unwrap_or_default();
        let Some(content) = download.content else {
            // Only a build reports before it has data.
            if download.done_bytes == 0 && !out.is_json() && io::stdout().is_terminal() {
                note("the node builds this template, which takes a few minutes");
                continue;
            }
            progress.update(download.done_bytes, download.total_bytes, out)?;
            continue;
        };
        drop(progress);
        let (event, checksum_algorithm) =
            (if response.kept { "kept" } else { "stored" }, &response.checksum_algorithm);
        let stored =
            Stored { event, content: content.into(), checksum_algorithm, checksum: &download.checksum };
        let remark = match response.kept {
            true => "it already exists; --overwrite replaces it with the newest build".to_owned(),
            false if download.checksum.is_empty() => "built from packages with signed checksums".to_owned(),
            false => format!("the download has the published {checksum_algorithm} checksum"),
        };
        return out.line(&stored, || format!("{event} '{}': {remark}", stored.content.volume_id));
    }
    Err(Error::Incomplete("the download"))
}

/// The last component of a URL's path, without the extension of its compression.
fn name_in<'a>(url: &'a str, compression: &str) -> &'a str {
    let path = url.split(['?', '#']).next().unwrap_or_default().splitn(4, '/').nth(3).unwrap_or_default();
    let name = path.rsplit('/').next().unwrap_or_default();
    name.rsplit_once('.').filter(|(_, extension)| *extension == compression).map_or(name, |(stem, _)| stem)
}

fn report(content: api::Content, algorithm: &str, checksum: &str, out: &mut Output<'_>) -> Result<(), Error> {
    let stored = Stored { event: "stored", content: content.into(), checksum_algorithm: algorithm, checksum };
    out.line(&stored, || format!("stored '{}', {algorithm} {checksum}", stored.content.volume_id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_name_comes_from_the_path_of_the_url() {
        assert_eq!(name_in("https://host/a/b.img.xz?key=c/d", "xz"), "b.img");
        assert_eq!(name_in("https://host/b.tar.xz", ""), "b.tar.xz");
        assert_eq!(name_in("https://user:secret@host.iso", ""), "");
    }
}
