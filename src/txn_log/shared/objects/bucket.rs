//! The requests that the log sends to an object store.
//!
//! `Bucket` wraps the `object_store` library with retries and the log's error types. Object names
//! are relative to the log's directory.

use super::connect::connect;
use super::refusal::{ALLOW_REMEDY, NO_CONDITIONAL_PUT, classify, if_allowed};
use crate::limits::LOG_OBJECTS_AT_ONCE;
use crate::shared::connection::{AttemptError, Connection, Connector};
use crate::{Hazard, ObjectStoreConfig, SharedConfig};
use async_trait::async_trait;
use bytes::Bytes;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use object_store::path::Path;
use object_store::{Error, ObjectStore, ObjectStoreExt, PutMode, PutResult};
use std::sync::Arc;
use untorn_api::txn_log::LogError;

#[async_trait]
impl Connector for ObjectStoreConfig {
    type Session = Arc<dyn ObjectStore>;

    fn addresses(&self) -> Vec<String> {
        if self.endpoints.is_empty() { vec![self.url.clone()] } else { self.endpoints.clone() }
    }

    async fn connect(&self, index: usize) -> Result<Self::Session, AttemptError> {
        let client = connect(self, self.endpoints.get(index))?;
        // Creating a client sends nothing, so a request must show that this endpoint works. The
        // object need not exist.
        if self.endpoints.len() > 1 {
            get(Arc::clone(&client), "probe".into()).await.map_err(|error| classify(&error))?;
        }
        Ok(client)
    }
}

pub(super) struct Bucket {
    pub(super) connection: Connection<ObjectStoreConfig>,
    store: ObjectStoreConfig,
    /// Whether the store has been seen to honor put-if-absent.
    has_conditional_put: bool,
}

impl Bucket {
    pub(super) fn new(store: &ObjectStoreConfig, config: &SharedConfig) -> Self {
        let connection = Connection::new(store.clone(), config);
        Self { connection, store: store.clone(), has_conditional_put: false }
    }

    /// Runs a request, and repeats it after transient failures.
    async fn request<T: 'static, F: Future<Output = Result<T, Error>> + Send + 'static>(
        &mut self,
        request: impl Fn(Arc<dyn ObjectStore>) -> F + Sync,
    ) -> Result<T, LogError> {
        let response = self.connection.request(&(), |client, ()| {
            request(Arc::clone(client))
                .map(|result| result.map_err(|error| classify(&error)))
                .boxed()
        });
        response.await
    }

    /// Checks the permissions and the bucket's versioning. This writes and deletes an object,
    /// because a store cannot be asked what it would allow.
    pub(super) async fn hazards(&mut self) -> Result<Vec<Hazard>, LogError> {
        const NAME: &str = "check";
        if self.store.is_directory() {
            return Ok(Vec::new());
        }
        let put = self.request(|client| async move {
            if_allowed(client.put(&NAME.into(), NAME.into()).await)
        });
        let Some(PutResult { version, .. }) = put.await? else {
            return Ok(vec![Hazard::error("the key cannot write objects", ALLOW_REMEDY)]);
        };

        let mut found = Vec::new();
        // A version ID shows that the bucket is versioned, except on Google Cloud Storage, which
        // returns one for every write.
        if version.is_some_and(|id| id != "null") && !self.store.url.starts_with("gs:") {
            found.push(Hazard::warning(
                "the bucket is versioned, so it keeps every heartbeat and trimmed entry",
                "suspend versioning, or expire noncurrent versions with a lifecycle rule",
            ));
        }

        let deleted =
            self.request(|client| delete(client, vec![NAME.into()]).map(if_allowed)).await?;
        if deleted.is_none() {
            found.push(Hazard::warning(
                "the key cannot delete objects, so the log will grow without limit",
                ALLOW_REMEDY,
            ));
        }
        Ok(found)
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
        self.request(|client| get(client, name.clone())).await
    }

    /// Reads objects concurrently. The results are in the order of `names`, with `None` for a
    /// missing object.
    pub(super) async fn get_all(
        &mut self,
        names: Vec<String>,
    ) -> Result<Vec<Option<Bytes>>, LogError> {
        self.request(|client| {
            let requests =
                Vec::from_iter(names.iter().map(|name| get(Arc::clone(&client), name.clone())));
            stream::iter(requests).buffered(LOG_OBJECTS_AT_ONCE).boxed().try_collect()
        })
        .await
    }

    pub(super) async fn put(&mut self, name: String, bytes: Bytes) -> Result<(), LogError> {
        self.put_as(PutMode::Overwrite, name, bytes).await.map(drop)
    }

    /// Fails if the store ignores put-if-absent.
    pub(super) async fn require_conditional_put(&mut self) -> Result<(), LogError> {
        if self.has_conditional_put {
            return Ok(());
        }
        // The first put may create the probe object, but then the second must be rejected.
        for _ in 0..2 {
            let is_stored = self.put_as(PutMode::Create, "probe".into(), "probe".into()).await?;
            if !is_stored {
                self.has_conditional_put = true;
                return Ok(());
            }
        }
        Err(LogError::Unusable(NO_CONDITIONAL_PUT.into()))
    }

    /// Creates an object unless it exists, and returns whether it was created.
    pub(super) async fn create(&mut self, name: String, bytes: Bytes) -> Result<bool, LogError> {
        self.require_conditional_put().await?;
        self.put_as(PutMode::Create, name, bytes).await
    }

    /// Writes an object. Returns `false` if the mode is `Create` and the object already exists.
    async fn put_as(
        &mut self,
        mode: PutMode,
        name: String,
        bytes: Bytes,
    ) -> Result<bool, LogError> {
        let put = self.request(|client| {
            let path = Path::from(name.as_str());
            let bytes = bytes.clone();
            let mode = mode.clone();
            async move {
                match client.put_opts(&path, bytes.into(), mode.into()).await {
                    Err(Error::AlreadyExists { .. }) => Ok(false),
                    result => result.map(|_| true),
                }
            }
        });
        let is_stored = put.await?;
        // A server that rejects a put without reading the body resets the connection, which would
        // fail the next request.
        if !is_stored {
            self.connection.close();
        }
        Ok(is_stored)
    }

    pub(super) async fn delete(&mut self, names: Vec<String>) -> Result<(), LogError> {
        self.request(|client| delete(client, names.clone())).await
    }
}

/// Deletes objects. A missing object is not an error, so the request can be repeated.
async fn delete(client: Arc<dyn ObjectStore>, names: Vec<String>) -> Result<(), Error> {
    let paths = Vec::from_iter(names.into_iter().map(|name| Ok(Path::from(name))));
    let results: Vec<_> = client.delete_stream(stream::iter(paths).boxed()).collect().await;
    for result in results {
        match result {
            Ok(_) | Err(Error::NotFound { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

async fn get(client: Arc<dyn ObjectStore>, name: String) -> Result<Option<Bytes>, Error> {
    match client.get(&name.into()).await {
        Err(Error::NotFound { .. }) => Ok(None),
        found => found?.bytes().await.map(Some),
    }
}
