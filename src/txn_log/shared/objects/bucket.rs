//! The requests that the log sends to an object store.

use super::connect::connect;
use crate::ObjectStoreConfig;
use crate::limits::LOG_OBJECTS_AT_ONCE;
use crate::shared::store::{connection_remedy, unavailable, with_timeout};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use object_store::path::Path;
use object_store::{Error, ObjectStore, ObjectStoreExt, PutMode};
use std::sync::Arc;
use untorn_api::proto::transport::with_causes;
use untorn_api::txn_log::LogError;

const NO_CONDITIONAL_PUT: &str = "the store does not support conditional put (If-None-Match), so \
    two daemons could both commit; use one that does, or another log.kind";

pub(super) struct Bucket {
    config: ObjectStoreConfig,
    /// Taken out for each request, so the key file is read again after a failure.
    client: Option<Arc<dyn ObjectStore>>,
    has_conditional_put: bool,
}

impl Bucket {
    pub(super) fn new(config: &ObjectStoreConfig) -> Self {
        Self { config: config.clone(), client: None, has_conditional_put: false }
    }

    async fn request<T, F: Future<Output = Result<T, Error>>>(
        &mut self,
        request: impl FnOnce(Arc<dyn ObjectStore>) -> F,
    ) -> Result<T, LogError> {
        let client = self.client.take().map_or_else(|| connect(&self.config), Ok)?;
        let result = with_timeout(request(Arc::clone(&client)))
            .await?
            .map_err(|error| to_log_error(&error))?;
        self.client = Some(client);
        Ok(result)
    }

    /// Lists the object names in a directory, sorted.
    pub(super) async fn list(&mut self, dir: &str) -> Result<Vec<String>, LogError> {
        let listed =
            self.request(|client| client.list(Some(&dir.into())).try_collect::<Vec<_>>()).await?;
        let mut names = Vec::from_iter(
            listed.iter().filter_map(|object| object.location.filename()).map(str::to_owned),
        );
        names.sort_unstable();
        Ok(names)
    }

    pub(super) async fn get(&mut self, name: String) -> Result<Option<Bytes>, LogError> {
        self.request(|client| get(client, name)).await
    }

    pub(super) async fn get_all(
        &mut self,
        names: Vec<String>,
    ) -> Result<Vec<Option<Bytes>>, LogError> {
        self.request(|client| {
            let requests =
                Vec::from_iter(names.into_iter().map(|name| get(Arc::clone(&client), name)));
            stream::iter(requests).buffered(LOG_OBJECTS_AT_ONCE).boxed().try_collect()
        })
        .await
    }

    pub(super) async fn put(&mut self, name: String, bytes: Bytes) -> Result<(), LogError> {
        self.put_as(PutMode::Overwrite, name, bytes).await.map(drop)
    }

    /// Fails if the store ignores put-if-absent.
    pub(super) async fn require_conditional_put(&mut self) -> Result<(), LogError> {
        for _ in 0..2 {
            self.has_conditional_put = self.has_conditional_put
                || !self.put_as(PutMode::Create, "probe".into(), "probe".into()).await?;
        }
        if self.has_conditional_put {
            Ok(())
        } else {
            Err(LogError::Unusable(NO_CONDITIONAL_PUT.into()))
        }
    }

    /// Put-if-absent. Returns whether the object was created.
    pub(super) async fn create(&mut self, name: String, bytes: Bytes) -> Result<bool, LogError> {
        self.require_conditional_put().await?;
        self.put_as(PutMode::Create, name, bytes).await
    }

    async fn put_as(
        &mut self,
        mode: PutMode,
        name: String,
        bytes: Bytes,
    ) -> Result<bool, LogError> {
        let put = self.request(|client| async move {
            match client.put_opts(&name.into(), bytes.into(), mode.into()).await {
                Err(Error::AlreadyExists { .. }) => Ok(false),
                result => result.map(|_| true),
            }
        });
        let is_stored = put.await?;
        // A server that rejects a put without reading the body resets the connection, which would
        // fail the next request.
        self.client.take_if(|_| !is_stored);
        Ok(is_stored)
    }

    pub(super) async fn delete(&mut self, names: Vec<String>) -> Result<(), LogError> {
        let paths = stream::iter(Vec::from_iter(names.into_iter().map(Path::from).map(Ok))).boxed();
        self.request(|client| async move {
            let results: Vec<_> = client.delete_stream(paths).collect().await;
            results
                .into_iter()
                .filter_map(Result::err)
                .find(|error| !matches!(error, Error::NotFound { .. }))
                .map_or(Ok(()), Err)
        })
        .await
    }
}

async fn get(client: Arc<dyn ObjectStore>, name: String) -> Result<Option<Bytes>, Error> {
    match client.get(&name.into()).await {
        Err(Error::NotFound { .. }) => Ok(None),
        found => found?.bytes().await.map(Some),
    }
}

fn to_log_error(error: &Error) -> LogError {
    let full_text = with_causes(error.to_string(), std::error::Error::source(error));
    // S3's full response is a page of XML, which may include the request's signature.
    let between = |from: &str| Some(full_text.split_once(from)?.1.split_once("</")?.0);
    let summary = between("<Code>")
        .zip(between("<Message>"))
        .map_or_else(|| full_text.clone(), |(code, message)| format!("{code}: {message}"));
    let mentions = |words: &[&str]| words.iter().any(|word| full_text.contains(word));
    let remedy = match error {
        Error::NotImplemented { .. } => return LogError::Unusable(NO_CONDITIONAL_PUT.into()),
        _ if mentions(&["NotImplemented"]) => return LogError::Unusable(NO_CONDITIONAL_PUT.into()),
        _ if mentions(&["NoSuchBucket"]) => "create the bucket, or correct log.url",
        _ if mentions(&["SignatureDoesNotMatch", "InvalidAccessKeyId"]) => {
            "check log.user and log.password_file"
        }
        _ if mentions(&["Forbidden", "Permission denied"]) => {
            "allow untorn to list, read, write and delete in that directory"
        }
        _ if mentions(&["StorageFull", "Quota", "No space left"]) => "free some space in the store",
        _ => connection_remedy(&full_text),
    };
    unavailable(format!("{summary}; {remedy}"))
}
