//! `pvesm list`, `alloc`, `free` and `path`.

use std::time::Duration;

use quorate_daemon::client::DaemonChannel;
use quorate_formats::syntax::property;
use quorate_proto::guest::v1::{
    self as api, AllocateVolumeRequest, DeleteContentRequest, GetContentRequest, ListContentRequest,
    content_service_client::ContentServiceClient, storage_service_client::StorageServiceClient,
};
use serde::Serialize;

use crate::{
    client::Client,
    error::Error,
    output::{Output, printable},
    time::rfc3339,
};

/// The content types.
pub(super) const TYPES: [&str; 7] = ["images", "rootdir", "iso", "vztmpl", "import", "snippets", "backup"];
/// The default timeout of `alloc` and `free`, which may write the whole volume.
const OVERWRITE_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// List the volumes and files on a storage.
#[derive(Debug, clap::Args)]
pub(super) struct ListArgs {
    /// Storage ID
    storage: String,
    /// List only this content type
    #[arg(long, value_parser = TYPES)]
    content: Option<String>,
    /// List only the volumes and backups of this guest
    #[arg(long, value_parser = crate::number::positive)]
    vmid: Option<u32>,
}

/// Create an empty volume.
#[derive(Debug, clap::Args)]
pub(super) struct AllocArgs {
    /// Storage ID
    storage: String,
    /// ID of the guest that owns it
    vmid: u32,
    /// Its name, such as vm-100-disk-1 or, in a directory, vm-100-disk-1.raw; '' takes the next free one
    name: String,
    /// Its size in KiB, or with the suffix M, G or T
    #[arg(value_parser = parse_size)]
    size: u64,
    /// Its format [default: from the name, or the storage's default]
    #[arg(long, value_parser = ["raw", "qcow2", "subvol"])]
    format: Option<String>,
}

/// Delete a volume or a file that no guest uses.
#[derive(Debug, clap::Args)]
pub(super) struct FreeArgs {
    /// Volume ID, such as local:iso/debian.iso
    volume: String,
    /// Its storage, which the ID may then omit
    #[arg(long)]
    storage: Option<String>,
    /// Delete a file although a guest refers to it, or a volume although its stopped owner does
    #[arg(long)]
    force: bool,
}

/// Print the path of a volume or a file.
#[derive(Debug, clap::Args)]
pub(super) struct PathArgs {
    /// Volume ID
    volume: String,
}

/// A volume or a file, as `-o json` prints it.
#[derive(Debug, Serialize)]
pub(super) struct Content {
    pub(super) volume_id: String,
    content: String,
    format: String,
    size_bytes: u64,
    allocated_bytes: u64,
    vmid: Option<u32>,
    path: String,
    modified: Option<String>,
    notes: String,
    protected: bool,
}

impl From<api::Content> for Content {
    fn from(one: api::Content) -> Self {
        Self {
            modified: rfc3339(one.modified.as_ref()),
            volume_id: one.volume_id,
            content: one.content,
            format: one.format,
            size_bytes: one.size_bytes,
            allocated_bytes: one.allocated_bytes,
            vmid: Some(one.vmid).filter(|vmid| *vmid != 0),
            path: one.path,
            notes: one.notes,
            protected: one.protected,
        }
    }
}

pub(super) fn service(client: &Client) -> ContentServiceClient<DaemonChannel> {
    ContentServiceClient::new(client.channel()).max_decoding_message_size(super::RESPONSE_MAX)
}

fn parse_size(text: &str) -> Result<u64, String> {
    let has_unit = text.ends_with(|letter: char| letter.is_ascii_alphabetic());
    let bytes = if has_unit { property::size(text) } else { property::size(&format!("{text}K")) };
    bytes
        .filter(|bytes| *bytes > 0)
        .ok_or_else(|| "expected a positive number of KiB, or one with the suffix M, G or T".to_owned())
}

pub(super) async fn list(args: ListArgs, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let request = ListContentRequest {
        storage: args.storage,
        content: args.content.unwrap_or_default(),
        vmid: args.vmid.unwrap_or(0),
        ..Default::default()
    };
    let contents = service(client).list_content(client.storage_request(request)).await?.into_inner().contents;
    let contents: Vec<Content> = contents.into_iter().map(Content::from).collect();
    out.answer(&contents, || table(&contents))
}

/// The columns of Proxmox VE, which scripts parse.
fn table(contents: &[Content]) -> String {
    let ids = contents.iter().map(|one| one.volume_id.chars().count()).fold(5, usize::max);
    let sizes = contents.iter().map(|one| one.size_bytes.to_string().len()).fold(4, usize::max);
    let line = |[id, format, kind, size, vmid]: [&str; 5]| {
        format!("{}\n", format!("{id:<ids$} {format:<7} {kind:<9} {size:>sizes$} {vmid}").trim_end())
    };
    let rows = contents.iter().map(|one| {
        let vmid = one.vmid.map(|vmid| vmid.to_string()).unwrap_or_default();
        line([&printable(&one.volume_id), &one.format, &one.content, &one.size_bytes.to_string(), &vmid])
    });
    crate::output::header(line(["Volid", "Format", "Type", "Size", "VMID"])).into_iter().chain(rows).collect()
}

pub(super) async fn alloc(args: AllocArgs, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    #[derive(Serialize)]
    struct Created {
        volume_id: String,
        size_bytes: u64,
        path: String,
    }

    let AllocArgs { storage, vmid, name, size, format } = args;
    // The ID of a file has the guest's directory in it.
    let is_file = (name.ends_with(".raw") || name.ends_with(".qcow2")) && !name.contains('/');
    let name = if is_file { format!("{vmid}/{name}") } else { name };
    let request = AllocateVolumeRequest {
        storage,
        vmid,
        virtual_bytes: size,
        format: format.unwrap_or_default(),
        name,
        for_copy: false,
    };
    let request = client.slow_request(request, OVERWRITE_TIMEOUT);
    let response = StorageServiceClient::new(client.channel()).allocate_volume(request).await;
    let volume = response?.into_inner().volume.unwrap_or_default();
    let created =
        Created { volume_id: volume.volume_id, size_bytes: volume.virtual_bytes, path: volume.path };
    out.answer(&created, || format!("successfully created '{}'\n", created.volume_id))
}

pub(super) async fn free(args: FreeArgs, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let named = args.volume.split_once(':').map(|(storage, _)| storage).filter(|name| !name.contains('/'));
    let volume = match (&args.storage, named) {
        (Some(storage), None) => format!("{storage}:{}", args.volume),
        (Some(storage), Some(named)) if storage != named => {
            let problem = format!("storage: '{}' is not on '{storage}'; omit --storage", args.volume);
            return Err(Error::invalid(printable(&problem).into_owned()));
        }
        _ => args.volume,
    };
    delete(&volume, args.force, client, out).await
}

/// Deletes a volume or a file.
pub(crate) async fn delete(
    volume: &str,
    force: bool,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<(), Error> {
    let request = DeleteContentRequest { volume_id: volume.to_owned(), force };
    let request = client.slow_request(request, OVERWRITE_TIMEOUT);
    service(client).delete_content(request).await?;
    out.answer(&serde_json::json!({ "volume_id": volume }), || format!("Removed volume '{volume}'\n"))
}

pub(super) async fn path(args: PathArgs, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let request = client.storage_request(GetContentRequest { volume_id: args.volume });
    let response = service(client).get_content(request).await?;
    let content = Content::from(response.into_inner().content.unwrap_or_default());
    out.answer(&content, || format!("{}\n", content.path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bare_size_is_in_kibibytes() {
        assert_eq!([parse_size("4"), parse_size("2G")], [Ok(4096), Ok(2 << 30)]);
        assert!(["", "0", "1.5G", "-1", "4X"].iter().all(|text| parse_size(text).is_err()));
    }

    #[test]
    fn the_table_has_the_columns_of_proxmox_ve() {
        let content = |volume_id: &str, format: &str, kind: &str, size_bytes, vmid| {
            let [volume_id, format, content] = [volume_id, format, kind].map(str::to_owned);
            Content::from(api::Content { volume_id, format, content, size_bytes, vmid, ..Default::default() })
        };
        assert_eq!(
            table(&[
                content("thin:vm-100-disk-0", "raw", "images", 4_194_304, 100),
                content("a:iso/b.iso", "iso", "iso", 7, 0)
            ]),
            "Volid              Format  Type         Size VMID\n\
             thin:vm-100-disk-0 raw     images    4194304 100\n\
             a:iso/b.iso        iso     iso             7\n"
        );
    }
}
