//! The client against scripted servers and proxies on loopback.

use rustls::{ServerConfig, pki_types::PrivateKeyDer};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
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
async fn respond(stream: &mut impl Stream, response: &str) -> String {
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
    let proxy = async || {
        let mut stream = listener.accept().await.unwrap().0;
        let outer = respond(&mut stream, "HTTP/1.1 200 OK\r\n\r\n").await;
        Some((outer, respond(&mut acceptor.accept(stream).await.ok()?, OK).await))
    };
    let plain = Client::new(Some(&format!("http://u:p%40@{address}"))).unwrap();
    let trusting = plain.clone().with_roots(identity.cert.pem().as_bytes()).unwrap();

    let (response, heads) = tokio::join!(trusting.send(get("https://a.invalid?q")), proxy());
    assert_eq!(response.unwrap().body(), "ok");
    let (outer, inner) = heads.unwrap();
    assert!(outer.starts_with("CONNECT a.invalid:443 ") && outer.contains("Basic dTpwQA=="), "{outer}");
    assert!(inner.starts_with("GET /?q ") && !inner.contains("Basic"), "{inner}");

    for (client, url, cause) in
        [(plain, "https://a.invalid", "not trusted"), (trusting, "https://b.invalid", "another host")]
    {
        let error = tokio::join!(client.send(get(url)), proxy()).0.unwrap_err().to_string();
        assert!(error.contains(cause) && !error.contains(".invalid"), "{error}");
    }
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

#[test]
fn a_url_needs_a_web_scheme_a_host_and_a_valid_port() {
    for url in ["/x", "ftp://a/", "http://:80/", "http://a:99999/"] {
        assert!(!url.parse().is_ok_and(|url| is_valid_url(&url)), "{url}");
    }
    assert!(is_valid_url(&"https://[::1]:8/".parse().unwrap()));
}
