//! The web UI's static files, built from `services/gateway/web` by `make web` and embedded in the binary.
//!
//! They load nothing from other origins and cannot be framed. The files are public; the data that they show requires a
//! session.

use std::{io::Write as _, sync::Arc};

use axum::{Router, extract::State, response::IntoResponse as _, routing::get};
use bytes::Bytes;
use data_encoding::HEXLOWER;
use flate2::{Compression, write::GzEncoder};
use http::{HeaderMap, StatusCode, header};
use sha2::{Digest as _, Sha256};
use tokio::sync::OnceCell;

/// The Content Security Policy: same-origin resources and connections only. noVNC draws cursors and JPEG rectangles from `data:`
/// images.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; \
                      connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// The names and contents of the files in `web/dist`.
const DIST: &[(&str, &[u8])] = include!(concat!(env!("OUT_DIR"), "/dist.rs"));

/// A file of the bundle or of the manual.
pub(super) struct File {
    kind: &'static str,
    plain: Bytes,
    /// Computed by the first request, so that none waits for files that it does not need.
    encoded: OnceCell<Encoded>,
}

impl File {
    /// A file with this content type and content.
    pub(super) fn shared(kind: &'static str, plain: Bytes) -> Arc<Self> {
        Arc::new(Self { kind, plain, encoded: OnceCell::new() })
    }
}

struct Encoded {
    compressed: Bytes,
    tag: String,
}

impl Encoded {
    fn of(content: &[u8]) -> Self {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
        let compressed = encoder.write_all(content).and_then(|()| encoder.finish());
        let compressed = compressed.expect("writing to memory does not fail").into();
        Self { compressed, tag: format!("\"{}\"", HEXLOWER.encode(&Sha256::digest(content)[..8])) }
    }
}

/// The content type of a file, by the extension of its name.
pub(super) fn content_type(name: &str) -> Option<&'static str> {
    Some(match name.rsplit_once('.')?.1 {
        "html" => "text/html; charset=utf-8",
        "js" => "text/javascript; charset=utf-8",
        "css" => "text/css; charset=utf-8",
        "txt" => "text/plain; charset=utf-8",
        "svg" => "image/svg+xml",
        "png" => "image/png",
        _ => return None,
    })
}

/// Serves the files.
pub fn router() -> Router {
    DIST.iter().fold(Router::new(), |router, &(name, plain)| {
        let kind = content_type(name).unwrap_or("application/octet-stream");
        let path = if name == "index.html" { "/".to_owned() } else { format!("/{name}") };
        router.route(&path, get(serve).with_state(File::shared(kind, Bytes::from_static(plain))))
    })
}

/// Responds with a file, under the Content Security Policy.
pub(super) async fn serve(State(file): State<Arc<File>>, headers: HeaderMap) -> axum::response::Response {
    let plain = file.plain.clone();
    let encoded = file.encoded.get_or_try_init(|| tokio::task::spawn_blocking(move || Encoded::of(&plain)));
    let Ok(Encoded { compressed, tag }) = encoded.await else {
        return StatusCode::SERVICE_UNAVAILABLE.into_response();
    };
    let has_value = |name, word: &str| {
        headers.get_all(name).iter().any(|value| value.to_str().is_ok_and(|value| value.contains(word)))
    };
    let common = [
        (header::CONTENT_TYPE, file.kind),
        (header::ETAG, tag.as_str()),
        // Revalidated on every load, so an upgrade takes effect immediately.
        (header::CACHE_CONTROL, "no-cache"),
        (header::VARY, "accept-encoding"),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_FRAME_OPTIONS, "DENY"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
    ];
    if has_value(header::IF_NONE_MATCH, tag) {
        return (StatusCode::NOT_MODIFIED, common).into_response();
    }
    if has_value(header::ACCEPT_ENCODING, "gzip") {
        return (common, [(header::CONTENT_ENCODING, "gzip")], compressed.clone()).into_response();
    }
    (common, file.plain.clone()).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn content(name: &str) -> &'static [u8] {
        DIST.iter().find(|(found, _)| *found == name).unwrap_or_else(|| panic!("{name} is missing")).1
    }

    /// The files that a script names after each of these prefixes.
    fn imports(name: &str, prefixes: &[&str]) -> Vec<&'static str> {
        let text = std::str::from_utf8(content(name)).unwrap();
        let rests = prefixes.iter().flat_map(|prefix| text.split(*prefix).skip(1));
        rests.filter_map(|rest| rest.split('"').next()).collect()
    }

    const STATIC: [&str; 2] = ["from\"./", "import\"./"];

    #[test]
    fn the_first_view_loads_less_than_a_hundred_kilobytes() {
        let (mut loaded, mut next) = (vec!["index.html", "icon.svg", "app.css"], vec!["app.js"]);
        while let Some(name) = next.pop() {
            if !loaded.contains(&name) {
                loaded.push(name);
                next.extend(imports(name, &STATIC));
            }
        }
        let size: usize = loaded.iter().map(|name| Encoded::of(content(name)).compressed.len()).sum();
        assert!(size < 100_000, "{size} bytes in {loaded:?}");
    }

    #[test]
    fn every_file_has_a_type_and_every_chunk_is_embedded() {
        for (name, _) in DIST {
            assert!(content_type(name).is_some(), "{name}");
            for chunk in imports(name, &[STATIC[0], STATIC[1], "import(\"./"]) {
                assert!(DIST.iter().any(|(found, _)| *found == chunk), "{name} imports {chunk}");
            }
        }
    }
}
