//! What a server says about the file at a URL.

use quorate_proto::guest::v1::{QueryUrlRequest, QueryUrlResponse};

use super::{
    curl::{self, Fetch},
    servers::Servers,
};
use crate::{Contents, Error};

/// Sends a HEAD request.
pub async fn query(contents: &Contents, request: &QueryUrlRequest) -> Result<QueryUrlResponse, Error> {
    curl::check_url(&request.url).map_err(|reason| Error::InvalidField { field: "url", reason })?;
    let _slot = contents.admit()?;
    let servers = Servers::load(contents).await?;
    let fetch = Fetch {
        is_insecure: request.insecure,
        may_downgrade: true,
        is_head: true,
        ..servers.fetch(&request.url)
    };
    Ok(describe(&request.url, &curl::text(&fetch).await.map_err(Error::UrlFailed)?))
}

/// Evaluates the last of the responses in `headers`.
fn describe(url: &str, headers: &str) -> QueryUrlResponse {
    let header = |wanted: &str| {
        let last = headers.lines().rev().take_while(|line| !line.starts_with("HTTP/"));
        let found =
            last.filter_map(|line| line.split_once(':')).find(|(name, _)| name.eq_ignore_ascii_case(wanted));
        found.map_or("", |(_, value)| value.trim())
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
    fn the_last_response_counts_and_the_name_is_never_a_path_or_a_password() {
        let headers = "HTTP/1.1 302 Found\r\nContent-Length: 5\r\nContent-Type: text/html\r\n\r\n\
            HTTP/2 200\r\ncontent-length: 70\r\n\r\n";
        let found = describe("https://host/isos/a.iso?key=b/c", headers);
        assert_eq!((&*found.filename, found.size_bytes, &*found.media_type), ("a.iso", 70, ""));
        let named = "HTTP/1.1 200 OK\r\nContent-Disposition: attachment; filename=\"../b.iso\"\r\n";
        assert_eq!(describe("http://host/get", named).filename, "b.iso");
        assert_eq!(describe("http://user:secret@host", headers).filename, "");
    }
}
