//! The catalog of container templates and cloud images. Only an update and a download contact a server.
//!
//! Servers replace their builds within days, so a name stands for a release, and each download looks up its build and checksum.
//! Everything comes from the distributions' own servers, unless root opts in to LXC's.

mod debian;
mod images;

use std::{fs, io, path::PathBuf, pin::pin, sync::Arc};

use quorate_daemon::atomic_file::AtomicWrite;
use quorate_formats::{content::FileId, settings::excerpt};
use quorate_proto::guest::v1::{
    DownloadContentResponse, DownloadImageRequest, DownloadImageResponse, ListCatalogResponse, NewFile,
};

use self::images::{Image, LXC_INDEX};
use super::{
    describe_file,
    download::{self, Report, Source, XZ_TO_ZSTD},
    servers::{LXC_TEMPLATES, Servers},
};
use crate::{Contents, Error, blocking};

/// The copy of [`LXC_INDEX`] from the last update.
fn index_path(contents: &Contents) -> PathBuf {
    contents.node.root.state_dir("guestd").join("lxc-index")
}

/// The images that this node knows.
pub async fn list(contents: &Contents) -> Result<ListCatalogResponse, Error> {
    Ok(list_from(contents, &Servers::load(contents).await?).await)
}

async fn list_from(contents: &Contents, servers: &Servers) -> ListCatalogResponse {
    let path = index_path(contents);
    let read = move || {
        Ok::<_, io::Error>((images::templates(&fs::read_to_string(&path)?), fs::metadata(&path)?.modified()?))
    };
    let (templates, updated) = match blocking(read).await {
        _ if !servers.offers_lxc() => (Vec::new(), None),
        Ok((templates, time)) if !templates.is_empty() => (templates, Some(time.into())),
        _ => (images::built_in_templates(), None),
    };
    let published = templates.into_iter().chain(images::official()).map(|image| image.listed);
    let images = images::debian().into_iter().map(|(listed, _)| listed).chain(published).collect();
    ListCatalogResponse { images, updated }
}

/// Fetches the list of LXC's templates, if they are offered. The other releases are built in.
pub async fn update(contents: &Contents) -> Result<(), Error> {
    let servers = Servers::load(contents).await?;
    if servers.offers_lxc() {
        update_from(contents, &servers).await?;
    }
    Ok(())
}

async fn update_from(contents: &Contents, servers: &Servers) -> Result<Vec<Image>, Error> {
    let index = fetch(contents, servers, LXC_INDEX).await?;
    let templates = images::templates(&index);
    if templates.is_empty() {
        return Err(servers.failed(LXC_INDEX, "it lists no template for amd64"));
    }
    let path = index_path(contents);
    blocking(move || AtomicWrite::new().create_parents().write(&path, index).map_err(Error::file(&path)))
        .await?;
    Ok(templates)
}

/// Fetches a list. Only TLS authenticates it, so no redirect may leave HTTPS.
async fn fetch(contents: &Contents, servers: &Servers, location: &str) -> Result<String, Error> {
    let (_slot, url) = (contents.admit()?, servers.url(location)?);
    servers.fetch(&url).text().await.map_err(|error| servers.failed(location, &error.to_string()))
}

/// Stores the newest build of an image, unless `cancelled` completes first.
pub async fn download(
    contents: &Arc<Contents>,
    request: DownloadImageRequest,
    report: Report<'_>,
    cancelled: impl Future<Output = ()>,
) -> Result<DownloadImageResponse, Error> {
    let DownloadImageRequest { storage, name, overwrite } = request;
    let (servers, mut cancelled) = (Servers::load(contents).await?, pin!(cancelled));
    let known = list_from(contents, &servers).await.images;
    let Some(listed) = known.iter().find(|image| image.name == name) else {
        let similar = known.iter().find(|image| image.name.split('_').next() == name.split('_').next());
        return Err(unknown(&servers, &name, similar.map(|image| image.name.as_str())));
    };
    let id = FileId::for_new_file(&storage, &listed.content, &name)?;
    let gone = || Error::TransferFailed { volume: id.to_string(), reason: download::CANCELLED.to_owned() };
    let mut new = NewFile {
        storage,
        content: listed.content.clone(),
        filename: name.clone(),
        overwrite,
        checksum_algorithm: "sha256".to_owned(),
        ..NewFile::default()
    };
    if let Some(response) = kept(contents, &id, overwrite).await? {
        return Ok(response);
    }
    let suite = images::debian().into_iter().find(|(image, _)| image.name == name).map(|(_, suite)| suite);
    if let Some(suite) = suite {
        let slot = contents.admit()?;
        if contents.build.try_lock().is_err() {
            quorate_task::log("waiting for the build of another template");
        }
        let _turn = tokio::select! {
            turn = contents.build.lock() => turn,
            () = &mut cancelled => return Err(gone()),
        };
        drop(slot);
        // The previous build may have stored it.
        if let Some(response) = kept(contents, &id, overwrite).await? {
            return Ok(response);
        }
        let download = Some(debian::store(contents, &servers, suite, &new, report, cancelled).await?);
        return Ok(DownloadImageResponse {
            download,
            checksum_algorithm: new.checksum_algorithm,
            kept: false,
        });
    }
    let (location, algorithm, checksum) = tokio::select! {
        found = look_up(contents, &servers, &id) => found?,
        () = &mut cancelled => return Err(gone()),
    };
    quorate_task::log(format!("source: {location}, {algorithm} {checksum}"));
    let url = servers.url(&location)?;
    let source = Source {
        // Some servers redirect to mirrors without TLS, which the checksum makes safe.
        fetch: quorate_http::Fetch { may_downgrade: true, ..servers.fetch(&url) },
        filters: if name.ends_with(".zst") { XZ_TO_ZSTD } else { &[] },
    };
    (new.checksum_algorithm, new.checksum) = (algorithm.to_owned(), checksum);
    // The caller chooses none of the content, so a template needs no more than the gateway has checked.
    let stored = download::store(contents, source, &new, &|_| Ok(()), report, cancelled).await?;
    Ok(DownloadImageResponse {
        download: Some(stored),
        checksum_algorithm: new.checksum_algorithm,
        kept: false,
    })
}

/// The response for a file that exists and is not to be replaced.
async fn kept(
    contents: &Contents,
    id: &FileId,
    overwrite: bool,
) -> Result<Option<DownloadImageResponse>, Error> {
    let online = contents.storages.storage(id.storage()).await?;
    if !overwrite && let Ok(content) = describe_file(&online, id.clone()).await {
        quorate_task::log(format!("{id} already exists and was kept"));
        let download = Some(DownloadContentResponse { content: Some(content), ..Default::default() });
        return Ok(Some(DownloadImageResponse { download, kept: true, ..Default::default() }));
    }
    Ok(None)
}

/// The location of an image's newest build, and the algorithm and value of its checksum.
async fn look_up(
    contents: &Contents,
    servers: &Servers,
    id: &FileId,
) -> Result<(String, &'static str, String), Error> {
    let is_meant = |image: &Image| image.listed.name == id.name();
    let image = match images::official().into_iter().find(is_meant) {
        None => update_from(contents, servers).await?.into_iter().find(is_meant),
        official => official,
    };
    let Image { directory, file, checksums, .. } = image.ok_or_else(|| unknown(servers, id.name(), None))?;
    let location = format!("{directory}/{checksums}");
    let list = fetch(contents, servers, &location).await?;
    let (algorithm, checksum) = images::checksum(&list, &file).ok_or_else(|| {
        servers.failed(&location, &format!("it has no SHA-256 or SHA-512 checksum of {file}"))
    })?;
    Ok((format!("{directory}/{file}"), algorithm, checksum.to_owned()))
}

fn unknown(servers: &Servers, name: &str, similar: Option<&str>) -> Error {
    let remedy = match similar {
        Some(similar) => format!("that release is named '{similar}'"),
        None if !images::is_of_lxc(name) => "choose one from 'pveam available'".to_owned(),
        None if servers.offers_lxc() => {
            "run 'pveam update', and choose one from 'pveam available'".to_owned()
        }
        None => format!(
            "the templates of that distribution come from the Linux Containers project; to offer them, add \
             {LXC_TEMPLATES} to template_servers in datacenter.cfg"
        ),
    };
    Error::InvalidField {
        field: "name",
        reason: format!("the catalog has no image '{}'; {remedy}", excerpt(name)),
    }
}
