//! Connectors for HTTP and gRPC clients that use untorn's single TLS provider.

use super::store::unavailable;
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::connect::HttpConnector;
use std::time::Duration;
use untorn_api::access::ThirdPartyTls;
use untorn_api::limits::GRPC_CONNECT_MS;
use untorn_api::txn_log::LogError;

pub(super) type WebConnector = HttpsConnector<HttpConnector>;

/// Creates a connector that uses TLS for `https` URLs, and requests `protocol` through ALPN.
pub(super) fn connector(
    tls: Option<&ThirdPartyTls>,
    protocol: &str,
) -> Result<WebConnector, LogError> {
    let mut tcp = HttpConnector::new();
    // By default, the TCP connector would reject `https` URLs.
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(Some(Duration::from_millis(GRPC_CONNECT_MS)));

    // The connector's type needs a TLS configuration even for plain HTTP.
    let mut tls =
        tls.map_or_else(ThirdPartyTls::without_roots, ThirdPartyTls::load).map_err(unavailable)?;
    tls.alpn_protocols = vec![protocol.into()];
    Ok((tcp, tls).into())
}
