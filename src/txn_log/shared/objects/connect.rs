//! Creates the object store client. It uses a custom HTTP client, because the library's would add a
//! second TLS provider.

use super::refusal::Refusal;
use crate::ObjectStoreConfig;
use crate::shared::https::{WebConnector, connector};
use crate::shared::store::unavailable;
use async_trait::async_trait;
use http_body_util::BodyExt;
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use object_store::aws::AmazonS3Builder;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody,
    HttpResponse, HttpResponseBody, HttpService,
};
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ClientOptions, ObjectStore, RetryConfig};
use std::sync::Arc;
use untorn_api::txn_log::LogError;

/// The HTTP client that the library uses. It turns error responses into `Refusal` errors.
#[derive(Clone, Debug)]
struct Hyper(Client<WebConnector, HttpRequestBody>);

impl HttpConnector for Hyper {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for Hyper {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let is_post = request.method() == "POST";
        // If EC2 refuses a request for a metadata token, the library falls back to an older
        // protocol. It must therefore see that response unchanged.
        let is_exempt = request.headers().contains_key("x-aws-ec2-metadata-token-ttl-seconds");
        let response = self.0.request(request).await.map_err(|error| {
            let kind = if error.is_connect() {
                HttpErrorKind::Connect
            } else {
                HttpErrorKind::Interrupted
            };
            HttpError::new(kind, error)
        })?;

        let (head, body) = response.into_parts();
        let body = body.map_err(|error| HttpError::new(HttpErrorKind::Interrupted, error));
        // A batch of deletions is a POST, which reports errors in the body of a success response.
        if is_exempt || (head.status.is_success() && !is_post) {
            return Ok(HttpResponse::from_parts(head, HttpResponseBody::new(body)));
        }
        let body = body.collect().await?.to_bytes();
        match Refusal::of(head.status.as_u16(), &body) {
            Some(refusal) => Err(HttpError::new(HttpErrorKind::Unknown, refusal)),
            None => Ok(HttpResponse::from_parts(head, body.into())),
        }
    }
}

/// Returns a store rooted at the log's directory. Sends no request.
pub(super) fn connect(
    config: &ObjectStoreConfig,
    endpoint: Option<&String>,
) -> Result<Arc<dyn ObjectStore>, LogError> {
    let (scheme, location) = config.url.split_once("://").unwrap_or_default();
    let (bucket, dir) = location.split_once('/').unwrap_or_default();
    let dir = Path::parse(dir)
        .map_err(|error| LogError::Unusable(format!("{error}; correct log.url")))?;
    let http = Hyper(
        Client::builder(TokioExecutor::new()).build(connector(config.tls.as_ref(), "http/1.1")?),
    );
    // The library must not retry. A repeated put may be rejected because its first attempt
    // succeeded, so the log needs to know of every repetition.
    let retry = RetryConfig { max_retries: 0, ..RetryConfig::default() };

    let store: Box<dyn ObjectStore> = match scheme {
        "s3" => Box::new(
            s3(config, endpoint)?
                .with_bucket_name(bucket)
                .with_http_connector(http)
                .with_retry(retry)
                .build()
                .map_err(unavailable)?,
        ),
        "gs" => {
            let builder = GoogleCloudStorageBuilder::from_env().with_bucket_name(bucket);
            Box::new(
                builder.with_http_connector(http).with_retry(retry).build().map_err(unavailable)?,
            )
        }
        "az" => {
            let builder = MicrosoftAzureBuilder::from_env().with_container_name(bucket);
            Box::new(
                builder.with_http_connector(http).with_retry(retry).build().map_err(unavailable)?,
            )
        }
        // A `file:` URL names a local directory.
        _ => Box::new(LocalFileSystem::new().with_fsync(true)),
    };
    Ok(Arc::new(PrefixStore::new(store, dir)))
}

fn s3(config: &ObjectStoreConfig, endpoint: Option<&String>) -> Result<AmazonS3Builder, LogError> {
    let mut builder = match &config.credentials {
        // Ignore the environment: a session token or endpoint there belongs to another key.
        Some(key) => AmazonS3Builder::new()
            .with_access_key_id(&key.user)
            .with_secret_access_key(key.password().map_err(unavailable)?),
        None => AmazonS3Builder::from_env(),
    };
    if let Some(endpoint) = endpoint {
        builder = builder.with_endpoint(endpoint).with_allow_http(config.tls.is_none());
    }
    if let Some(region) = config.region.clone().or_else(|| std::env::var("AWS_REGION").ok()) {
        builder = builder.with_region(region);
    }
    Ok(builder)
}
