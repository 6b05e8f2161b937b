//! The volumes and files of a storage: listing, allocation, deletion, upload and download.

use bytes::BytesMut;
use quorate_formats::syntax::property;
use quorate_proto::guest::v1::{
    self as api, content_service_client::ContentServiceClient, storage_service_client::StorageServiceClient,
};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::{Context, Error, MESSAGE_MAX, Param, Result, Route, context::upid, reply::object};

/// The path of a storage on a node.
pub(super) const STORAGE: &str = "/nodes/{node}/storage/{storage}";
/// The size of an upload's messages, in bytes.
const CHUNK_BYTES: usize = 256 << 10;

pub(super) fn routes() -> Vec<Route> {
    let new_file = || {
        [
            Param::choice("content", &["iso", "vztmpl", "import", "snippets"])
                .required()
                .describe("A user or token can add a template only from a trusted server."),
            Param::string("checksum").describe("The expected checksum, in hex."),
            Param::choice("checksum-algorithm", &["md5", "sha1", "sha224", "sha256", "sha384", "sha512"]),
        ]
    };
    let source =
        || [Param::string("url").required(), Param::boolean("verify-certificates").describe("Default: 1.")];
    let (content, volume) = (format!("{STORAGE}/content"), format!("{STORAGE}/content/{{*volume}}"));
    vec![
        Route::get(&content, "List the volumes and files of a storage.", list).params([
            Param::choice("content", &["images", "rootdir", "iso", "vztmpl", "backup", "import", "snippets"]),
            Param::vmid("vmid"),
        ]),
        Route::post(&content, "Allocate a volume.", allocate).params([
            Param::vmid("vmid").required(),
            Param::string("filename")
                .required()
                .describe("Such as vm-100-disk-1.raw; empty for the next free name."),
            Param::string("size").required().describe("In KiB, or with the suffix M, G or T."),
            Param::choice("format", &["raw", "qcow2", "subvol"]),
        ]),
        Route::get(&volume, "Read the attributes of a volume or file.", read),
        Route::put(&volume, "Change the notes or the protection of a backup.", update)
            .params([Param::string("notes").describe("At most 2 KiB."), Param::boolean("protected")]),
        Route::delete(&volume, "Delete a volume or file.", delete).params([Param::integer("delay")
            .min(1)
            .max(30)
            .describe("Accepted for compatibility; the reply is always a task.")]),
        Route::post(format!("{STORAGE}/upload"), "Upload a file.", upload)
            .upload()
            .params(new_file())
            .params([
                Param::integer("size")
                    .min(0)
                    .describe("Size of the file in bytes; a lack of space is then reported at once."),
                Param::boolean("overwrite").describe("Replace a file of the same name. Default: 1."),
            ]),
        Route::post(format!("{STORAGE}/download-url"), "Have the node download a file.", download)
            .params(new_file())
            .params(source())
            .params([
                Param::string("filename").required(),
                Param::choice("compression", &["gz", "zst", "xz", "bz2", "lzo"]),
            ]),
        Route::get("/nodes/{node}/query-url-metadata", "Read the name and size of the file at a URL.", query)
            .params(source()),
    ]
}

/// The volume ID in the path, which may omit the storage.
pub(super) fn volume_id(c: &Context) -> Result<String> {
    let (storage, volume) = (c.text("storage"), c.text("volume"));
    match volume.split_once(':').filter(|(prefix, _)| !prefix.contains('/')) {
        None => Ok(format!("{storage}:{volume}")),
        Some((prefix, _)) if prefix == storage => Ok(volume.clone()),
        Some(_) => Err(Error::param("volume", format!("the volume is not on storage '{storage}'"))),
    }
}

fn describe(content: &api::Content) -> Value {
    let subtype = ["qemu", "lxc"]
        .into_iter()
        .find(|kind| content.volume_id.contains(&format!(":backup/vzdump-{kind}-")));
    object(json!({
        "volid": content.volume_id,
        "content": content.content,
        "format": content.format,
        "size": content.size_bytes,
        "used": content.allocated_bytes,
        "ctime": content.modified.as_ref().map(|time| time.seconds),
        "vmid": (content.vmid != 0).then_some(content.vmid),
        "subtype": subtype,
        "notes": (!content.notes.is_empty()).then_some(&content.notes),
        "protected": content.protected.then_some(1),
    }))
}

async fn list(c: Context) -> Result<Value> {
    let request = api::ListContentRequest {
        storage: c.text("storage"),
        content: c.text("content"),
        vmid: c.uint("vmid")?.unwrap_or(0),
        ..Default::default()
    };
    let mut client = ContentServiceClient::new(c.channel()).max_decoding_message_size(MESSAGE_MAX);
    Ok(client.list_content(request).await?.into_inner().contents.iter().map(describe).collect())
}

async fn read(c: Context) -> Result<Value> {
    let request = api::GetContentRequest { volume_id: volume_id(&c)? };
    let found = ContentServiceClient::new(c.channel()).get_content(request).await?.into_inner();
    let content = found.content.unwrap_or_default();
    let mut described = describe(&content);
    described["path"] = json!(content.path);
    Ok(described)
}

async fn update(c: Context) -> Result<Value> {
    let (notes, protected) = (c.str("notes").map(str::to_owned), c.bool("protected"));
    let request = api::UpdateContentRequest { volume_id: volume_id(&c)?, notes, protected };
    ContentServiceClient::new(c.channel()).update_content(request).await?;
    Ok(Value::Null)
}

async fn allocate(c: Context) -> Result<Value> {
    let (vmid, name, size) = (c.uint::<u32>("vmid")?.unwrap_or(0), c.text("filename"), c.text("size"));
    let unit = if size.ends_with(|letter: char| letter.is_ascii_digit()) { "K" } else { "" };
    let bytes = property::size(&format!("{size}{unit}")).filter(|bytes| *bytes > 0);
    let invalid =
        || Error::param("size", "expected a positive number of KiB, or one with the suffix M, G or T");
    // The ID of a file includes the guest's directory.
    let is_file = (name.ends_with(".raw") || name.ends_with(".qcow2")) && !name.contains('/');
    let request = api::AllocateVolumeRequest {
        storage: c.text("storage"),
        vmid,
        virtual_bytes: bytes.ok_or_else(invalid)?,
        format: c.text("format"),
        name: if is_file { format!("{vmid}/{name}") } else { name },
        for_copy: false,
    };
    let allocated = StorageServiceClient::new(c.channel()).allocate_volume(request).await?.into_inner();
    Ok(json!(allocated.volume.unwrap_or_default().volume_id))
}

async fn delete(c: Context) -> Result<Value> {
    let request = api::DeleteContentRequest { volume_id: volume_id(&c)?, force: false };
    c.task(c.channel(), "quorate.guest.v1.ContentService/DeleteContent", &request).await
}

fn new_file(c: &Context, filename: String, overwrite: bool) -> api::NewFile {
    api::NewFile {
        storage: c.text("storage"),
        content: c.text("content"),
        filename,
        overwrite,
        executable: false,
        checksum_algorithm: c.text("checksum-algorithm"),
        checksum: c.text("checksum"),
    }
}

/// Streams the file to the node. The reply comes when it is stored, so its task has already ended.
async fn upload(c: Context) -> Result<Value> {
    let mut upload = c.take_upload()?;
    let file = Some(new_file(&c, upload.filename.clone(), c.bool("overwrite").unwrap_or(true)));
    let file_bytes = c.uint("size")?;
    let (sender, receiver) = mpsc::channel(2);
    let feed = async move {
        // The first message has no data, so that a rejection does not wait for any.
        let mut message = api::UploadContentRequest { file, file_bytes, ..Default::default() };
        let (mut buffer, mut has_ended) = (BytesMut::new(), false);
        loop {
            let is_last = message.complete;
            // If the call has ended, its status has the cause.
            if sender.send(message).await.is_err() || is_last {
                return Ok::<_, Error>(());
            }
            while buffer.len() < CHUNK_BYTES && !has_ended {
                match upload.chunk().await? {
                    Some(chunk) => buffer.extend_from_slice(&chunk),
                    None => has_ended = true,
                }
            }
            let data = buffer.split_to(buffer.len().min(CHUNK_BYTES)).freeze();
            message = api::UploadContentRequest {
                data,
                complete: has_ended && buffer.is_empty(),
                ..Default::default()
            };
        }
    };
    let mut client = ContentServiceClient::new(c.channel());
    let call = async move { Ok(client.upload_content(ReceiverStream::new(receiver)).await?) };
    let ((), response) = futures_util::future::try_join(feed, call).await?;
    upid(response.metadata())
}

async fn download(c: Context) -> Result<Value> {
    let request = api::DownloadContentRequest {
        file: Some(new_file(&c, c.text("filename"), false)),
        url: c.text("url"),
        compression: c.text("compression"),
        insecure: c.bool("verify-certificates") == Some(false),
    };
    c.task(c.channel(), "quorate.guest.v1.ContentService/DownloadContent", &request).await
}

async fn query(c: Context) -> Result<Value> {
    let request =
        api::QueryUrlRequest { url: c.text("url"), insecure: c.bool("verify-certificates") == Some(false) };
    let found = ContentServiceClient::new(c.channel()).query_url(request).await?.into_inner();
    Ok(object(json!({
        "filename": (!found.filename.is_empty()).then_some(&found.filename),
        "size": (found.size_bytes > 0).then_some(found.size_bytes),
        "mimetype": (!found.media_type.is_empty()).then_some(&found.media_type),
    })))
}
