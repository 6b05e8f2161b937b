//! `pveam`: the catalog of container templates and cloud images, and the templates on a storage.

use std::io::{self, IsTerminal as _};

use clap::{Parser, Subcommand};
use quorate_formats::content::{FileId, FileType};
use quorate_proto::guest::v1::{
    CatalogImage, DownloadImageRequest, ListCatalogRequest, ListTemplatesRequest, UpdateCatalogRequest,
    catalog_service_client::CatalogServiceClient,
};
use serde::Serialize;

use crate::{
    client::Client,
    error::Error,
    global::Global,
    output::{Output, note, printable, warn},
    program::Program,
    pvesm,
};

/// Download container templates and cloud images by name, with verified checksums.
///
/// Only 'update' and 'download' contact a server. Add other files with 'pvesm download' or 'pvesm upload'.
///
/// Images come from the distributions' own servers. The last example adds the templates that the Linux Containers project builds of
/// Alpine, Fedora, Rocky Linux and others.
#[derive(Debug, Parser)]
#[command(
    name = "pveam",
    version,
    disable_help_subcommand = true,
    max_term_width = 100,
    after_long_help = "\
Examples:
  pveam available
  pveam download local debian-13-standard_latest_amd64.tar.zst
  pveam list local
  pveam available --section cloud
  pvesh set /cluster/options --template_servers https://images.linuxcontainers.org/images

Exit status: 0 success, 255 any failure."
)]
pub(crate) struct Cli {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the templates on a storage.
    List {
        /// Storage ID
        storage: String,
    },
    /// Fetch the current list of the Linux Containers project's templates, if they are enabled.
    Update,
    /// List the container templates or the cloud images that can be downloaded.
    Available {
        /// system: container templates; cloud: disk images for VMs. The other sections of Proxmox VE are empty
        #[arg(long, default_value = "system", value_parser = ["system", "cloud", "mail", "turnkeylinux"])]
        section: String,
    },
    /// Download the newest build of a template or a cloud image, and verify its checksum.
    Download {
        /// Storage ID
        storage: String,
        /// A name from 'pveam available'
        template: String,
        /// Replace a file of this name, instead of keeping it
        #[arg(long)]
        overwrite: bool,
    },
    /// Delete a template or a cloud image. Guests that were created from it do not need it.
    Remove {
        /// Its volume ID, such as local:vztmpl/NAME
        template: String,
    },
}

/// A template, as `-o json` prints it.
#[derive(Debug, Serialize)]
struct Template {
    volume_id: String,
    file_bytes: u64,
}

impl Program for Cli {
    fn global(&self) -> &Global {
        &self.global
    }

    fn may_change(&self) -> bool {
        matches!(self.command, Command::Download { .. } | Command::Remove { .. })
    }

    async fn call(self, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
        match self.command {
            Command::List { storage } => list(storage, client, out).await,
            Command::Update => update(client, out).await,
            Command::Available { section } => available(&section, client, out).await,
            Command::Download { storage, template: name, overwrite } => {
                pvesm::download_image(DownloadImageRequest { storage, name, overwrite }, client, out).await
            }
            Command::Remove { template } => remove(&template, client, out).await,
        }
    }
}

async fn list(storage: String, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let response =
        client.containers().list_templates(client.storage_request(ListTemplatesRequest { storage })).await;
    let listed = response?.into_inner().templates.into_iter();
    let templates: Vec<Template> =
        listed.map(|one| Template { volume_id: one.volume_id, file_bytes: one.file_bytes }).collect();
    out.answer(&templates, || {
        let row = |one: &Template| {
            format!("{:<60} {:.2}MB\n", one.volume_id, one.file_bytes as f64 / f64::from(1 << 20))
        };
        crate::output::header(format!("{:<60} SIZE\n", "NAME"))
            .into_iter()
            .chain(templates.iter().map(row))
            .collect()
    })
}

async fn update(client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let request = client.storage_request(UpdateCatalogRequest {});
    CatalogServiceClient::new(client.channel()).update_catalog(request).await?;
    out.answer(&serde_json::json!({}), || "update successful\n".to_owned())
}

/// Cloud images are listed only on request, as scripts search the output for a template.
async fn available(section: &str, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let listed =
        CatalogServiceClient::new(client.channel()).list_catalog(client.request(ListCatalogRequest {})).await;
    let mut listed = listed?.into_inner();
    listed.images.retain(|image| image.section == section);
    listed.images.sort_by(|one, other| one.name.cmp(&other.name));
    let document = |CatalogImage { name, section, content, os, title, server, cpu }: &CatalogImage| {
        serde_json::json!({
            "name": name, "section": section, "content": content, "os": os, "title": title, "server": server, "cpu": cpu,
        })
    };
    // Scripts expect two columns.
    let row = |image: &CatalogImage| match io::stdout().is_terminal() {
        true => format!("{section:<15} {:<48} from {}\n", image.name, image.server),
        false => format!("{section:<15} {}\n", image.name),
    };
    out.answer(&listed.images.iter().map(document).collect::<Vec<_>>(), || {
        listed.images.iter().map(row).collect()
    })?;
    if listed.images.is_empty() {
        warn(format!("the section '{section}' is empty; fetch a template with 'pvesm download'"));
    } else if section == "system" && !out.is_json() && io::stdout().is_terminal() {
        let update = match listed.images.iter().any(|image| image.server == "images.linuxcontainers.org") {
            false => "'pveam --help' shows how to add distributions; ",
            true if listed.updated.is_none() => "'pveam update' finds newer releases; ",
            true => "",
        };
        note(format!("{update}'--section cloud' lists the images for VMs"));
    }
    Ok(())
}

async fn remove(template: &str, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    if !template.parse::<FileId>().is_ok_and(|id| matches!(id.kind(), FileType::Template | FileType::Import))
    {
        return Err(Error::invalid(format!(
            "template: invalid ID '{}': expected STORAGE:vztmpl/NAME or STORAGE:import/NAME",
            printable(template)
        )));
    }
    pvesm::delete(template, false, client, out).await
}
