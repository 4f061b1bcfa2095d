//! Tests that a connection ends when its peer is no longer trusted, and that gRPC needs HTTP/2.

use super::*;
use crate::access::{Address, ClientFiles, ClientKeys, Grant, ServerFiles, ServerKeys};
use crate::limits::CA_POLL_MS;
use axum::routing::get;
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, date_time_ymd};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tonic::codegen::http;
use tower::{Service, ServiceExt};

/// An upper bound on any wait in these tests. It is not a property under test.
const TIMEOUT: Duration = Duration::from_secs(60);

fn since_epoch() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap()
}

/// Writes a CA, and a certificate and key issued by it that both sides use and that expire at
/// `until`.
fn files(dir: &Path, until: Duration) -> (ServerFiles, ClientFiles) {
    let mut parameters = CertificateParams::default();
    parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca_key = KeyPair::generate().unwrap();
    let [ca, cert, key] = ["ca.crt", "tls.crt", "tls.key"].map(|file| dir.join(file));
    std::fs::write(&ca, parameters.self_signed(&ca_key).unwrap().pem()).unwrap();
    let issuer = Issuer::new(parameters, ca_key);

    let mut parameters =
        CertificateParams::new(vec!["127.0.0.1".into(), "caller.example".into()]).unwrap();
    parameters.not_after = date_time_ymd(1970, 1, 1) + until;
    let leaf_key = KeyPair::generate().unwrap();
    std::fs::write(&cert, parameters.signed_by(&leaf_key, &issuer).unwrap().pem()).unwrap();
    std::fs::write(&key, leaf_key.serialize_pem()).unwrap();

    let section = || "test".to_owned();
    let client = ClientFiles {
        section: section(),
        ca: ca.clone(),
        cert: cert.clone(),
        key: key.clone(),
        server_name: None,
    };
    (ServerFiles { section: section(), cert, key, client_ca: ca, has_passwords: false }, client)
}

/// Serves `GET /livez` over TLS. The tests send POST, so a working connection returns status 405.
async fn start(files: ServerFiles, tasks: &mut JoinSet<()>) -> SocketAddr {
    let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = tcp.local_addr().unwrap();
    let grants = [Grant { identity: "caller.example".into(), role: Role::Admin }];
    let keys = Arc::new(ServerKeys::load(files).unwrap());
    let routes = Router::new().route("/livez", get(async || "page"));
    let listener = Listener::with_tls(tcp, keys, &grants);
    tasks.spawn(async move { serve(listener, routes, std::future::pending()).await.unwrap() });
    address
}

/// Sends an HTTP/1 request, and returns the head and body of the response.
async fn post_http1(
    connection: &mut (impl AsyncReadExt + AsyncWriteExt + Unpin),
    path: &str,
) -> std::io::Result<String> {
    connection
        .write_all(
            format!("POST {path} HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n").as_bytes(),
        )
        .await?;

    let mut response = vec![0; 4_096];
    let read = connection.read(&mut response).await?;
    Ok(String::from_utf8(response[..read].to_vec()).unwrap())
}

#[tokio::test]
async fn a_connection_ends_when_the_certificate_of_its_caller_expires() {
    let dir = tempfile::tempdir().unwrap();
    let until = Duration::from_secs(since_epoch().as_secs() + 4);
    let (server, client) = files(dir.path(), until);
    let mut tasks = JoinSet::new();
    let address = start(server, &mut tasks).await;

    let connect = async || {
        let config = ClientKeys::load(client.clone()).unwrap().current();
        let mut config = (*config).clone();
        // Do not offer HTTP/2, because the request is written by hand.
        config.alpn_protocols.clear();
        let tcp = TcpStream::connect(address).await.unwrap();
        tokio_rustls::TlsConnector::from(Arc::new(config))
            .connect("127.0.0.1".try_into().unwrap(), tcp)
            .await
    };

    let mut connection = connect().await.expect("the certificate is valid for a few more seconds");
    // The status does not matter: any response shows that the connection works.
    assert!(post_http1(&mut connection, "/livez").await.unwrap().starts_with("HTTP/1.1 405"));

    // The server must close the connection when the certificate expires, and no earlier.
    let mut rest = Vec::new();
    let _ = timeout(TIMEOUT, connection.read_to_end(&mut rest))
        .await
        .expect("the connection outlives the certificate");
    assert!(since_epoch() >= until, "the connection closed too early");
    assert!(rest.is_empty());

    // The server's certificate expires too, so new connections fail once its last valid second has
    // passed.
    while since_epoch() < until + Duration::from_secs(1) {
        sleep(Duration::from_millis(50)).await;
    }
    let refused = connect().await.expect_err("an expired certificate was accepted");
    assert!(refused.to_string().contains("xpired"), "{refused}");
}

#[tokio::test]
async fn a_connection_ends_when_the_ca_of_its_peer_is_removed() {
    let dir = tempfile::tempdir().unwrap();
    let other_dir = tempfile::tempdir().unwrap();
    let until = since_epoch() + Duration::from_secs(86_400);
    let (server, mut client) = files(dir.path(), until);
    let (other, _) = files(other_dir.path(), until);

    // Each side gets its own copy of the CA, so that the test can replace them separately.
    client.ca = dir.path().join("servers.crt");
    std::fs::copy(&server.client_ca, &client.ca).unwrap();
    let mut tasks = JoinSet::new();
    let address = start(server.clone(), &mut tasks).await;

    // A hand-made HTTP/1 connection never checks the CA again, and so tests the server's check.
    let keys = Arc::new(ClientKeys::load(client.clone()).unwrap());
    let mut config = (*keys.current()).clone();
    config.alpn_protocols.clear();
    let tcp = TcpStream::connect(address).await.unwrap();
    let connection = tokio_rustls::TlsConnector::from(Arc::new(config))
        .connect("127.0.0.1".try_into().unwrap(), tcp);
    let mut connection = connection.await.unwrap();
    assert!(post_http1(&mut connection, "/livez").await.unwrap().starts_with("HTTP/1.1 405"));

    // A channel tests the client's check.
    let mut channel =
        Address::new(&format!("https://{address}"), Some(Arc::clone(&keys))).channel().unwrap();
    let mut call = async || {
        let request = http::Request::post(format!("https://{address}/livez"))
            .body(tonic::body::Body::empty());
        channel.ready().await?.call(request.unwrap()).await
    };
    assert_eq!(call().await.unwrap().status(), StatusCode::METHOD_NOT_ALLOWED);

    // Adding a second CA closes no connection.
    let both =
        [std::fs::read(&other.client_ca).unwrap(), std::fs::read(&server.client_ca).unwrap()]
            .concat();
    std::fs::write(&server.client_ca, both).unwrap();
    sleep(Duration::from_millis(CA_POLL_MS * 2)).await;
    assert!(post_http1(&mut connection, "/livez").await.unwrap().starts_with("HTTP/1.1 405"));

    // The client side: the client no longer trusts the server that it is connected to.
    std::fs::copy(&other.client_ca, &client.ca).unwrap();
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    while call().await.is_ok() {
        assert!(
            tokio::time::Instant::now() < deadline,
            "the client still uses a server that it must not trust"
        );
        sleep(Duration::from_millis(50)).await;
    }

    // The server side: the server no longer trusts the client, and closes its connection.
    std::fs::copy(&other.client_ca, &server.client_ca).unwrap();
    let mut rest = Vec::new();
    let _ = timeout(TIMEOUT, connection.read_to_end(&mut rest))
        .await
        .expect("the connection outlives its CA");
    assert!(rest.is_empty());
}

/// Requests a page, and returns the status code.
async fn status_code(address: SocketAddr, path: &str, headers: &str) -> String {
    let mut tcp = TcpStream::connect(address).await.unwrap();
    tcp.write_all(format!("GET {path} HTTP/1.0\r\n{headers}\r\n").as_bytes()).await.unwrap();
    let mut response = String::new();
    tcp.read_to_string(&mut response).await.unwrap();
    response[9..12].to_owned()
}

#[tokio::test]
async fn only_probes_are_served_without_a_credential_or_for_another_site() {
    let dir = tempfile::tempdir().unwrap();
    let token = Token::open(dir.path()).unwrap();
    let mut tasks = JoinSet::new();
    let mut start = |listener: Listener| {
        let address = listener.local_addr().unwrap();
        let routes = Router::new().fallback(async || "page");
        tasks.spawn(async move { serve(listener, routes, std::future::pending()).await.unwrap() });
        address
    };
    let bind = async || TcpListener::bind("127.0.0.1:0").await.unwrap();
    let closed = start(Listener::with_token(bind().await, token.clone()));
    let open = start(bind().await.into());

    let with_token = format!("Authorization: Bearer {}\r\n", token.secret().expose());
    let with_key = format!("Authorization: bearer {}\r\n", token.page_key().expose());
    let with_two = format!("Authorization: Bearer old\r\n{with_token}");
    for (address, path, headers, expected) in [
        (closed, "/status", "", "401"),
        (closed, "/status", "Authorization: Bearer \r\n", "401"),
        (closed, "/status", with_token.as_str(), "200"),
        (closed, "/status", with_two.as_str(), "200"),
        (closed, "/status", with_key.as_str(), "200"),
        (closed, "/other", with_key.as_str(), "401"),
        (closed, "/livez/../status", "", "401"),
        (closed, "/livez", "", "200"),
        (closed, "/", "", "200"),
        (open, "/status", "Host: localhost:7100\r\n", "200"),
        (open, "/status", "Host: [::1]:7100\r\n", "200"),
        (open, "/status", "Host: other.example\r\n", "403"),
        (open, "/metrics", "Host: other.example\r\n", "200"),
    ] {
        assert_eq!(status_code(address, path, headers).await, expected, "{path} {headers}");
    }
}

/// The listener stands for another user's, which has taken the port of a stopped process.
#[tokio::test]
async fn a_token_is_presented_only_while_its_process_has_the_port() {
    let dir = tempfile::tempdir().unwrap();
    let token = Token::open(dir.path()).unwrap();
    let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", tcp.local_addr().unwrap());
    let listener = Listener::with_token(tcp, token.clone());
    let routes = Router::new().fallback(async || "page");
    let mut tasks = JoinSet::new();
    tasks.spawn(async move { serve(listener, routes, std::future::pending()).await.unwrap() });

    let mut channel = Address::from(&url).with_data_dir(dir.path()).channel().unwrap();
    let mut call = async || {
        let request = http::Request::post(format!("{url}/untorn.admin.v1.AdminService/Status"));
        let request = request.body(tonic::body::Body::empty()).unwrap();
        let response = channel.ready().await.unwrap().call(request).await.unwrap();
        Status::from_header_map(response.headers()).map(|status| status.code())
    };
    assert_eq!(call().await, Some(tonic::Code::Unavailable));
    for _ in 0..2 {
        token.lock().unwrap();
        assert_eq!(call().await, None);
    }
}

/// A web page can make a local browser post to an unauthenticated port, but not over cleartext
/// HTTP/2. So gRPC is served only over HTTP/2.
#[tokio::test]
async fn grpc_is_served_over_http_2_only() {
    let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = tcp.local_addr().unwrap();
    let mut tasks = JoinSet::new();
    let handler = || get(async || "page").post(async || "done");
    let routes = Router::new()
        .route("/livez", handler())
        .route("/untorn.admin.v1.AdminService/Status", handler());
    tasks.spawn(async move { serve(tcp.into(), routes, std::future::pending()).await.unwrap() });

    // Over HTTP/1, a gRPC path returns 505 (HTTP Version Not Supported) without running a handler.
    for (path, code) in
        [("/livez", "200"), ("/untorn.admin.v1.AdminService/Status", "505"), ("/untorn.x/y", "505")]
    {
        let mut plain = TcpStream::connect(address).await.unwrap();
        let response = post_http1(&mut plain, path).await.unwrap();
        assert!(response.starts_with(&format!("HTTP/1.1 {code}")), "{path}: {response}");
        assert_eq!(response.contains("done"), code == "200", "{path}: {response}");
    }

    // Over HTTP/2, the call succeeds.
    let mut channel = Address::from(format!("http://{address}").as_str()).channel().unwrap();
    let request =
        http::Request::post(format!("http://{address}/untorn.admin.v1.AdminService/Status"));
    let request = request.body(tonic::body::Body::empty()).unwrap();
    assert_eq!(
        channel.ready().await.unwrap().call(request).await.unwrap().status(),
        StatusCode::OK
    );
}
