//! The manual at `/manual/`: the site that `scripts/build-manual` builds and `scripts/install` puts beside the programs.
//!
//! The first request reads the whole site into memory. A request's path is only a key of that map, so it cannot lead outside
//! the site. Like the web UI's own files, the site is public and has the same Content Security Policy.

use std::{
    collections::BTreeMap,
    env, fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use axum::{
    Router,
    extract::State,
    response::{IntoResponse as _, Redirect, Response},
    routing::get,
};
use http::{HeaderMap, StatusCode, Uri};
use parking_lot::Mutex;

use super::assets::{self, File};

/// The site's directory, relative to the prefix of the installation.
const DIRECTORY: &str = "share/doc/quorate/html";
const PREFIX: &str = "/manual/";
const NOT_INSTALLED: &str = "The manual is not installed on this node. The Debian package and 'make install' include it. \
                             In a checkout of the source, its pages are in the directory docs.\n";

/// The files by their path below the site's directory.
type Files = BTreeMap<String, Arc<File>>;

struct Site {
    /// `None` if the program's path is unknown.
    directory: Option<PathBuf>,
    /// Empty until it has been read completely.
    files: Mutex<Files>,
}

impl Site {
    /// Looks up a file. The error has the kind `NotFound` if the site is not installed.
    fn file(&self, name: &str) -> io::Result<Option<Arc<File>>> {
        let mut files = self.files.lock();
        if files.is_empty() {
            *files = read(self.directory.as_deref().ok_or(io::ErrorKind::NotFound)?, "")?;
        }
        // dpkg keeps the directories if it is configured to leave documentation out.
        if files.is_empty() {
            return Err(io::ErrorKind::NotFound.into());
        }
        Ok(files.get(name).cloned())
    }
}

/// Reads the files of known types in and below a directory, and follows no symbolic link in it.
fn read(directory: &Path, prefix: &str) -> io::Result<Files> {
    let mut files = Files::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let (name, file_type) =
            (format!("{prefix}{}", entry.file_name().to_string_lossy()), entry.file_type()?);
        if file_type.is_dir() {
            files.extend(read(&entry.path(), &format!("{name}/"))?);
        } else if let Some(kind) = assets::content_type(&name).filter(|_| file_type.is_file()) {
            files.insert(name, File::shared(kind, fs::read(entry.path())?.into()));
        }
    }
    Ok(files)
}

/// Serves the site of the installation whose `sbin` has this program.
pub fn router() -> Router {
    let program = env::current_exe().ok();
    router_of(
        program.as_deref().and_then(|program| program.ancestors().nth(2)).map(|top| top.join(DIRECTORY)),
    )
}

fn router_of(directory: Option<PathBuf>) -> Router {
    let files = get(serve).with_state(Arc::new(Site { directory, files: Mutex::default() }));
    Router::new()
        // The pages have relative links, which need the slash.
        .route("/manual", get(|| async { Redirect::permanent(PREFIX) }))
        .route(PREFIX, files.clone())
        .route("/manual/{*path}", files)
}

async fn serve(State(site): State<Arc<Site>>, uri: Uri, headers: HeaderMap) -> Response {
    let name =
        uri.path().strip_prefix(PREFIX).filter(|name| !name.is_empty()).unwrap_or("index.html").to_owned();
    let found = tokio::task::spawn_blocking(move || site.file(&name)).await;
    match found.unwrap_or_else(|error| Err(io::Error::other(error))) {
        Ok(Some(file)) => assets::serve(State(file), headers).await,
        Ok(None) => (StatusCode::NOT_FOUND, "The manual has no such page.\n").into_response(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            (StatusCode::NOT_FOUND, NOT_INSTALLED).into_response()
        }
        Err(error) => {
            (StatusCode::SERVICE_UNAVAILABLE, format!("The manual cannot be read: {error}\n")).into_response()
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use axum::body::{Body, to_bytes};
    use http::{Request, header};
    use tower::ServiceExt as _;

    use super::*;

    async fn fetch(router: &Router, path: &str) -> (StatusCode, HeaderMap, String) {
        let request = Request::get(path).body(Body::empty()).expect("the path is valid");
        let (parts, body) = router.clone().oneshot(request).await.expect("it is infallible").into_parts();
        let body = to_bytes(body, usize::MAX).await.expect("the body is in memory");
        (parts.status, parts.headers, String::from_utf8_lossy(&body).into_owned())
    }

    /// Writes a site below `top`, and a page beside it.
    fn install(top: &Path) {
        fs::create_dir_all(top.join("html/guide")).expect("a directory");
        for (path, text) in
            [("html/index.html", "index"), ("html/guide/ha.html", "ha"), ("outside.html", "outside")]
        {
            fs::write(top.join(path), text).expect("a file");
        }
    }

    #[tokio::test]
    async fn a_page_has_the_policy_of_the_web_ui() {
        let top = tempfile::tempdir().unwrap();
        install(top.path());
        let router = router_of(Some(top.path().join("html"))).merge(assets::router());
        let (_, of_ui, _) = fetch(&router, "/").await;
        for (path, expected) in [("/manual/", "index"), ("/manual/guide/ha.html?highlight=lease", "ha")] {
            let (status, headers, text) = fetch(&router, path).await;
            assert_eq!((status, text.as_str()), (StatusCode::OK, expected));
            for name in [header::CONTENT_SECURITY_POLICY, header::CONTENT_TYPE] {
                assert_eq!(headers[&name], of_ui[&name]);
            }
        }
        assert_eq!(fetch(&router, "/manual").await.1[header::LOCATION], PREFIX);
    }

    #[tokio::test]
    async fn no_path_leads_outside_the_site() {
        let top = tempfile::tempdir().unwrap();
        install(top.path());
        let outside = top.path().join("outside.html");
        symlink(&outside, top.path().join("html/link.html")).unwrap();
        symlink(top.path(), top.path().join("html/up")).unwrap();
        let router = router_of(Some(top.path().join("html")));
        for path in [
            "../outside.html",
            "guide/../../outside.html",
            "%2e%2e%2foutside.html",
            "link.html",
            "up/outside.html",
            "guide",
            outside.to_str().unwrap(),
        ] {
            let (status, _, text) = fetch(&router, &format!("{PREFIX}{path}")).await;
            assert_eq!(
                (status, text.as_str()),
                (StatusCode::NOT_FOUND, "The manual has no such page.\n"),
                "{path}"
            );
        }
    }

    #[tokio::test]
    async fn a_missing_site_is_explained_until_it_is_installed() {
        let top = tempfile::tempdir().unwrap();
        let router = router_of(Some(top.path().join("html")));
        assert_eq!(fetch(&router, "/manual/guide/ha.html").await.2, NOT_INSTALLED);
        fs::create_dir_all(top.path().join("html/guide")).unwrap();
        assert_eq!(fetch(&router, "/manual/guide/ha.html").await.2, NOT_INSTALLED);
        install(top.path());
        assert_eq!(fetch(&router, "/manual/guide/ha.html").await.2, "ha");
    }
}
