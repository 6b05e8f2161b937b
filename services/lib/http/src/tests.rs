//! The client against scripted servers and proxies on loopback.

use std::sync::Arc;

use rustls::{ServerConfig, pki_types::PrivateKeyDer};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::TcpListener,
};
use tokio_rustls::TlsAcceptor;

use super::*;

const OK: &str = "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok";

async fn listen() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    (listener, address)
}

/// Returns the head of the request.
async fn respond(stream: &mut (impl AsyncRead + AsyncWrite + Unpin), response: &str) -> String {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap().into());
    }
    let _ = stream.write_all(response.as_bytes()).await;
    head
}

fn get(url: &str) -> Request<Bytes> {
    Request::get(url).body(Bytes::new()).unwrap()
}

fn fetch<'a>(url: &'a str, proxy: &'a str) -> Fetch<'a> {
    Fetch { url, proxy: Some(proxy), is_insecure: false, may_downgrade: false }
}

fn redirect(location: &str) -> String {
    format!("HTTP/1.1 302 Found\r\nlocation: {location}\r\nconnection: close\r\ncontent-length: 0\r\n\r\n")
}

#[tokio::test]
async fn https_is_tunnelled_and_needs_a_trusted_certificate_for_its_name() {
    let identity = rcgen::generate_simple_self_signed(["a.invalid".to_owned()]).unwrap();
    let key = PrivateKeyDer::Pkcs8(identity.signing_key.serialize_der().into());
    #[expect(
        deprecated,
        reason = "ring has no post-quantum key exchange, but it is the one provider of this project"
    )]
    let config = ServerConfig::builder()
        .with_no_client_auth()
        .with_single_cert(vec![identity.cert.der().clone()], key);
    let acceptor = TlsAcceptor::from(Arc::new(config.unwrap()));
    let (listener, address) = listen().await;
    let proxy = async |response: &str| {
        let mut stream = listener.accept().await.unwrap().0;
        let outer = respond(&mut stream, "HTTP/1.1 200 OK\r\n\r\n").await;
        Some((outer, respond(&mut acceptor.accept(stream).await.ok()?, response).await))
    };
    let plain = Client::new(Some(&format!("http://u:p%40@{address}"))).unwrap();
    let trusting = plain.clone().with_roots(identity.cert.pem().as_bytes()).unwrap();

    let (response, heads) = tokio::join!(trusting.send(get("https://a.invalid?q")), proxy(OK));
    assert_eq!(response.unwrap().body(), "ok");
    let (outer, inner) = heads.unwrap();
    assert!(outer.starts_with("CONNECT a.invalid:443 ") && outer.contains("Basic dTpwQA=="), "{outer}");
    assert!(inner.starts_with("GET /?q ") && !inner.contains("Basic"), "{inner}");

    for (client, url, cause) in
        [(plain, "https://a.invalid", "not trusted"), (trusting, "https://b.invalid", "another host")]
    {
        let error = tokio::join!(client.send(get(url)), proxy(OK)).0.unwrap_err().to_string();
        assert!(error.contains(cause) && !error.contains(".invalid"), "{error}");
    }
    let insecure = Fetch { is_insecure: true, ..fetch("https://b.invalid", &address) };
    assert_eq!(tokio::join!(insecure.text(), proxy(OK)).0.unwrap(), "ok");
    let downgrade = redirect("http://b.invalid");
    assert!(matches!(tokio::join!(insecure.text(), proxy(&downgrade)).0, Err(Error::Redirect(_))));
}

#[tokio::test]
async fn http_uses_the_proxy_except_for_loopback_and_its_response_is_bounded() {
    let (listener, address) = listen().await;
    let serve = async |response: &str| respond(&mut listener.accept().await.unwrap().0, response).await;
    let client = Client::new(Some(&address)).unwrap();
    let (response, head) = tokio::join!(client.send(get("http://u:p@a.invalid/x")), serve(OK));
    assert_eq!(response.unwrap().status(), 200);
    assert!(
        head.starts_with("GET http://a.invalid/x ") && head.contains("\nauthorization: Basic dTpw"),
        "{head}"
    );

    let long = format!("HTTP/1.1 200 OK\r\n\r\n{}", "a".repeat(BODY_MAX + 1));
    let (response, head) = tokio::join!(client.send(get(&format!("http://{address}/x"))), serve(&long));
    assert!(matches!(response, Err(Error::TooLarge)) && head.starts_with("GET /x "), "{head}");
}

#[tokio::test]
async fn a_redirect_keeps_the_password_for_its_server_and_for_the_proxy_only() {
    let (listener, address) = listen().await;
    let serve = async |response: &str| respond(&mut listener.accept().await.unwrap().0, response).await;
    let proxy = format!("x:y@{address}");
    let fetch = fetch("http://u:p@a.invalid/1", &proxy);
    let last = "HTTP/1.1 200 OK\r\ncontent-length: 70\r\n\r\n";
    let (headers, heads) = tokio::join!(fetch.headers(), async {
        [
            serve(&redirect("http://a.invalid/2")).await,
            serve(&redirect("http://b.invalid/3")).await,
            serve(last).await,
        ]
    });
    assert_eq!(headers.unwrap()[header::CONTENT_LENGTH], "70", "the last response counts");
    assert_eq!(heads.each_ref().map(|head| head.contains("Basic dTpw")), [true, true, false]);
    assert!(heads.iter().all(|head| head.starts_with("HEAD ") && head.contains("Basic eDp5")), "{heads:?}");
}

#[tokio::test]
async fn a_download_fails_unless_it_gets_the_whole_file() {
    let (listener, address) = listen().await;
    let fetch = fetch("http://a.invalid/secret", &address);
    for (response, cause) in [
        ("HTTP/1.1 300 Multiple Choices\r\n\r\n".to_owned(), "status 300"),
        ("HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nshort".to_owned(), "before message length"),
        (redirect("file:///a"), "\"file\""),
        (redirect("/again"), "more than 10 times"),
    ] {
        let serve = async {
            loop {
                respond(&mut listener.accept().await.unwrap().0, &response).await;
            }
        };
        let error =
            tokio::select! { text = fetch.text() => text.unwrap_err().to_string(), never = serve => never };
        assert!(error.contains(cause) && !error.contains("secret"), "{error}");
    }
}

#[test]
fn an_unusable_proxy_is_an_error_and_never_a_direct_connection() {
    for (proxy, is_valid) in [("a", true), ("socks5h://u:p@a/", true), ("ftp://a", false), ("a:99999", false)]
    {
        assert_eq!(Client::new(Some(proxy)).is_ok(), is_valid, "{proxy}");
    }
}

#[test]
fn a_url_needs_a_web_scheme_a_host_and_a_valid_port() {
    for url in ["/x", "ftp://a/", "http://:80/", "http://a:99999/"] {
        assert!(!url.parse().is_ok_and(|url| is_valid_url(&url)), "{url}");
    }
    assert!(is_valid_url(&"https://[::1]:8/".parse().unwrap()));
}
