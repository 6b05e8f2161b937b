//! The catalog of container templates and cloud images.

use quorate_proto::guest::v1::{self as api, catalog_service_client::CatalogServiceClient};
use serde_json::{Value, json};

use crate::{Context, Param, Result, Route};

pub(super) fn routes() -> Vec<Route> {
    const PATH: &str = "/nodes/{node}/aplinfo";
    vec![
        Route::get(PATH, "List the container templates or the cloud images of the catalog.", list)
            .params([Param::choice("section", &["system", "cloud"])
                .describe("Default: system, the container templates.")]),
        Route::post(PATH, "Download an image of the catalog, and verify its checksum.", download).params([
            Param::string("storage").required(),
            Param::string("template").required(),
            Param::boolean("overwrite")
                .describe("Replace a file of the same name. Default: 0, which keeps it."),
        ]),
    ]
}

async fn list(c: Context) -> Result<Value> {
    let listed = CatalogServiceClient::new(c.channel()).list_catalog(api::ListCatalogRequest {}).await?;
    let (section, kind) = if c.text("section") == "cloud" { ("cloud", "qemu") } else { ("system", "lxc") };
    let describe = |image: &api::CatalogImage| {
        json!({
            "template": image.name,
            "package": image.name.split('_').next(),
            "version": "latest",
            "architecture": "amd64",
            "type": kind,
            "section": image.section,
            "os": image.os,
            "headline": image.title,
            "description": format!("The newest build of {} from {}", image.title, image.server),
            "source": format!("https://{}", image.server),
            "infopage": format!("https://{}", image.server),
        })
    };
    Ok(listed.get_ref().images.iter().filter(|image| image.section == section).map(describe).collect())
}

async fn download(c: Context) -> Result<Value> {
    let request = api::DownloadImageRequest {
        storage: c.text("storage"),
        name: c.text("template"),
        overwrite: c.bool("overwrite").unwrap_or(false),
    };
    c.task(c.channel(), "quorate.guest.v1.CatalogService/DownloadImage", &request).await
}
