//! What a server says about the file at a URL.

use http::HeaderMap;
use quorate_http::Fetch;
use quorate_proto::guest::v1::{QueryUrlRequest, QueryUrlResponse};

use super::servers::{Servers, check_url};
use crate::{Contents, Error};

/// Sends a HEAD request.
pub async fn query(contents: &Contents, request: &QueryUrlRequest) -> Result<QueryUrlResponse, Error> {
    check_url(&request.url).map_err(|reason| Error::InvalidField { field: "url", reason })?;
    let _slot = contents.admit()?;
    let servers = Servers::load(contents).await?;
    let fetch = Fetch { is_insecure: request.insecure, may_downgrade: true, ..servers.fetch(&request.url) };
    let headers = fetch.headers().await.map_err(|error| Error::UrlFailed(error.to_string()))?;
    Ok(describe(&request.url, &headers))
}

fn describe(url: &str, headers: &HeaderMap) -> QueryUrlResponse {
    let header = |name: &str| {
        headers.get(name).and_then(|value| str::from_utf8(value.as_bytes()).ok()).unwrap_or_default()
    };
    let named =
        header("content-disposition").split(';').find_map(|part| part.trim().strip_prefix("filename="));
    let path = url.split(['?', '#']).next().and_then(|url| url.splitn(4, '/').nth(3));
    let name = named.map(|name| name.trim_matches('"')).or(path).unwrap_or_default();
    QueryUrlResponse {
        filename: name.rsplit(['/', '\\']).next().unwrap_or_default().to_owned(),
        size_bytes: header("content-length").parse().unwrap_or(0),
        media_type: header("content-type").split(';').next().unwrap_or_default().trim().to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_is_never_a_path_or_a_password() {
        let one =
            |name: &str, value: &str| HeaderMap::from_iter([(name.parse().unwrap(), value.parse().unwrap())]);
        let headers = &one("content-length", "70");
        let found = describe("https://host/isos/a.iso?key=b/c", headers);
        assert_eq!((&*found.filename, found.size_bytes, &*found.media_type), ("a.iso", 70, ""));
        let named = &one("content-disposition", "attachment; filename=\"../b.iso\"");
        assert_eq!(describe("http://host/get", named).filename, "b.iso");
        assert_eq!(describe("http://user:secret@host", headers).filename, "");
    }
}
