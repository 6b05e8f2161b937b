//! Plain HTTP on the TLS port: a redirect to HTTPS, and nothing else.

use std::net::{Ipv6Addr, SocketAddr};

use axum::{
    Router,
    extract::Request,
    response::{IntoResponse as _, Response},
};
use http::{HeaderValue, Method, StatusCode, header, request::Parts};

/// The longest DNS name, with a final dot.
const NAME_MAX: usize = 254;

/// Responds to the requests of a plain connection to `local`.
pub fn router(local: SocketAddr) -> Router {
    Router::new()
        .fallback(move |request: Request| std::future::ready(respond(&request.into_parts().0, local)))
}

fn respond(request: &Parts, local: SocketAddr) -> Response {
    let close = [(header::CONNECTION, "close")];
    // A client that followed the redirect would keep sending its password in clear text, unnoticed.
    if request.method != Method::GET && request.method != Method::HEAD {
        return (StatusCode::BAD_REQUEST, close, "this port requires TLS: use https://\n").into_response();
    }
    match location(request, local) {
        Some(location) => {
            (StatusCode::MOVED_PERMANENTLY, close, [(header::LOCATION, location)]).into_response()
        }
        None => (StatusCode::BAD_REQUEST, close, "invalid Host header: expected HOST or HOST:PORT\n")
            .into_response(),
    }
}

/// Keeps the client's host and port, which differ from `local` behind a tunnel or a published port.
fn location(request: &Parts, local: SocketAddr) -> Option<HeaderValue> {
    let mut hosts = request.headers.get_all(header::HOST).iter();
    let authority = match (request.uri.authority(), hosts.next(), hosts.next()) {
        (_, _, Some(_)) => return None,
        (Some(target), _, _) => authority(target.as_str(), local.port())?,
        (None, Some(host), _) => authority(host.to_str().ok()?, local.port())?,
        (None, None, _) => local.to_string(),
    };
    let path = request.uri.path_and_query().map(http::uri::PathAndQuery::as_str);
    let path = path.filter(|path| path.starts_with('/')).unwrap_or("/");
    format!("https://{authority}{path}").parse().ok()
}

/// Validates `HOST[:PORT]`, so that it cannot add user information, a path or markup to a URL.
fn authority(text: &str, default_port: u16) -> Option<String> {
    let (host, port) = match text.rsplit_once(':').filter(|_| !text.ends_with(']')) {
        Some((host, port)) => (host, port.parse().ok()?),
        None => (text, default_port),
    };
    let is_valid = match host.strip_prefix('[') {
        Some(rest) => rest.strip_suffix(']')?.parse::<Ipv6Addr>().is_ok(),
        None => {
            (1..=NAME_MAX).contains(&host.len())
                && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte))
        }
    };
    is_valid.then(|| format!("{host}:{port}"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn redirect(method: &str, target: &str, hosts: &[&str]) -> Option<String> {
        let request = http::Request::builder().method(method).uri(target);
        let request = hosts.iter().fold(request, |request, host| request.header("host", host.as_bytes()));
        let response = respond(&request.body(()).unwrap().into_parts().0, "[fd00::1]:8006".parse().unwrap());
        let location = response.headers().get("location").map(|value| value.to_str().unwrap().to_owned());
        assert_eq!(response.status().as_u16(), if location.is_some() { 301 } else { 400 });
        location
    }

    #[test]
    fn the_redirect_keeps_host_port_path_and_query() {
        for (target, host, expected) in [
            ("/a%0d%0a?b=c", "hp1.lab:9000", "https://hp1.lab:9000/a%0d%0a?b=c"),
            ("//other/", "hp1", "https://hp1:8006//other/"),
            ("*", "[::1]", "https://[::1]:8006/"),
            ("/", "[::1]:1", "https://[::1]:1/"),
            ("http://hp2:8006/a", "hp1", "https://hp2:8006/a"),
        ] {
            assert_eq!(redirect("GET", target, &[host]).unwrap(), expected);
        }
        assert_eq!(redirect("HEAD", "/", &[]).unwrap(), "https://[fd00::1]:8006/");
    }

    #[test]
    fn invalid_hosts_and_writes_are_rejected() {
        for host in ["", "a@b", "a/b", "a\\b", "a#", "<b>", "a b", "a:65536", "a:", "::1", "[a]", "[::1", "ä"]
        {
            assert_eq!(redirect("GET", "/", &[host]), None, "{host}");
        }
        assert_eq!(redirect("GET", "/", &["a", "b"]), None);
        assert_eq!(redirect("POST", "/", &["hp1"]), None);
    }

    proptest! {
        #[test]
        fn a_host_header_sets_only_the_host_and_port(host in r"[a1.:@/?#%\[\]]{0,5}|[ -~]{0,20}") {
            if let Some(location) = redirect("GET", "/p?q", &[&host]) {
                let uri: http::Uri = location.parse().unwrap();
                prop_assert!(host.starts_with(uri.host().unwrap()));
                prop_assert_eq!(uri.path_and_query().unwrap().as_str(), "/p?q");
            }
        }
    }
}
