//! The web UI's static files, built from `services/gateway/web` by `make web` and embedded in the binary.
//!
//! They load nothing from other origins and cannot be framed. The files are public; the data that they show requires a
//! session.

use std::{
    io::Write as _,
    sync::{Arc, LazyLock},
};

use axum::{Router, extract::State, response::IntoResponse as _, routing::get};
use bytes::Bytes;
use data_encoding::HEXLOWER;
use flate2::{Compression, write::GzEncoder};
use http::{HeaderMap, StatusCode, header};
use sha2::{Digest as _, Sha256};

/// The Content Security Policy: same-origin resources and connections only.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// A file, plain and compressed.
struct File {
    kind: &'static str,
    plain: Bytes,
    compressed: Bytes,
    tag: String,
}

impl File {
    fn new(kind: &'static str, content: &'static [u8]) -> Arc<Self> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
        let compressed = encoder.write_all(content).and_then(|()| encoder.finish());
        let compressed = compressed.expect("writing to memory does not fail").into();
        let tag = HEXLOWER.encode(&Sha256::digest(content)[..8]);
        Arc::new(Self { kind, plain: Bytes::from_static(content), compressed, tag: format!("\"{tag}\"") })
    }
}

/// The files by URL path.
static FILES: LazyLock<[(&str, Arc<File>); 5]> = LazyLock::new(|| {
    [
        ("/", File::new("text/html; charset=utf-8", include_bytes!("../../web/dist/index.html"))),
        ("/app.js", File::new("text/javascript; charset=utf-8", include_bytes!("../../web/dist/app.js"))),
        ("/app.css", File::new("text/css; charset=utf-8", include_bytes!("../../web/dist/app.css"))),
        // Licenses of the bundled libraries.
        (
            "/licences.txt",
            File::new("text/plain; charset=utf-8", include_bytes!("../../web/dist/licences.txt")),
        ),
        ("/icon.svg", File::new("image/svg+xml", include_bytes!("../../web/dist/icon.svg"))),
    ]
});

/// Serves the files.
pub fn router() -> Router {
    FILES
        .iter()
        .fold(Router::new(), |router, (path, file)| router.route(path, get(serve).with_state(file.clone())))
}

async fn serve(State(file): State<Arc<File>>, headers: HeaderMap) -> axum::response::Response {
    let has_value = |name, word: &str| {
        headers.get_all(name).iter().any(|value| value.to_str().is_ok_and(|value| value.contains(word)))
    };
    let common = [
        (header::CONTENT_TYPE, file.kind),
        (header::ETAG, file.tag.as_str()),
        // Revalidated on every load, so an upgrade takes effect immediately.
        (header::CACHE_CONTROL, "no-cache"),
        (header::VARY, "accept-encoding"),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_FRAME_OPTIONS, "DENY"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
    ];
    if has_value(header::IF_NONE_MATCH, &file.tag) {
        return (StatusCode::NOT_MODIFIED, common).into_response();
    }
    if has_value(header::ACCEPT_ENCODING, "gzip") {
        return (common, [(header::CONTENT_ENCODING, "gzip")], file.compressed.clone()).into_response();
    }
    (common, file.plain.clone()).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_whole_page_is_smaller_than_a_hundred_kilobytes_on_the_wire() {
        let size: usize = FILES.iter().map(|(_, file)| file.compressed.len()).sum();
        assert!(size < 100_000, "{size} bytes");
    }
}
