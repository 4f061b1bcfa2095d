//! A Secret that only one job at a time changes.

use super::api::{Refusal, Verb, request};
use axum::http::StatusCode;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

pub struct StoredSecret {
    name: String,
    account: PathBuf,
    /// `None` while it does not exist.
    version: Option<String>,
    files: BTreeMap<String, Vec<u8>>,
}

impl StoredSecret {
    /// Reads a Secret in the pod's namespace. A missing one has no files. `account` is the directory with
    /// the service account's files.
    ///
    /// # Errors
    /// The API refuses, or does not respond.
    pub async fn read(account: &Path, name: &str) -> Result<Self, String> {
        let mut secret = Self {
            name: name.to_owned(),
            account: account.to_owned(),
            version: None,
            files: BTreeMap::new(),
        };
        match secret.send(Verb::Get).await {
            Err(refusal) if refusal.status != Some(StatusCode::NOT_FOUND) => {
                Err(format!("could not read Secret {name}: {refusal}"))
            }
            _ => Ok(secret),
        }
    }

    #[must_use]
    pub fn files(&self) -> &BTreeMap<String, Vec<u8>> {
        &self.files
    }

    /// Stores files atomically, and removes those without contents. A missing Secret is created.
    ///
    /// # Errors
    /// As for [`Self::read`], or somebody else has changed it since it was read.
    pub async fn update(&mut self, changes: &[(String, Option<Vec<u8>>)]) -> Result<(), String> {
        if changes.iter().all(|(file, contents)| self.files.get(file) == contents.as_ref()) {
            return Ok(());
        }
        let name = self.name.clone();
        let failed = |refusal| format!("could not write Secret {name}: {refusal}");
        if self.version.is_none() {
            // Unlike a POST, this names the Secret in its URL, so a Role can allow it for this name alone.
            let empty = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}});
            self.send(Verb::Apply(empty)).await.map_err(failed)?;
            if !self.files.is_empty() {
                return Err(failed("another job has just created it".to_owned().into()));
            }
        }
        let encode = |(file, contents): &(String, Option<Vec<u8>>)| {
            (file.clone(), Value::from(contents.as_ref().map(|bytes| STANDARD.encode(bytes))))
        };
        let data: Map<String, Value> = changes.iter().map(encode).collect();
        let patch = json!({"metadata": {"resourceVersion": self.version}, "data": data});
        self.send(Verb::Merge(patch)).await.map_err(failed)
    }

    async fn send(&mut self, verb: Verb) -> Result<(), Refusal> {
        let secret = request(&self.account, &format!("secrets/{}", self.name), verb).await?;
        self.version = secret["metadata"]["resourceVersion"].as_str().map(str::to_owned);
        self.files.clear();
        for (file, contents) in secret["data"].as_object().into_iter().flatten() {
            let bytes = STANDARD.decode(contents.as_str().unwrap_or_default());
            self.files.insert(file.clone(), bytes.map_err(|error| format!("{file}: {error}"))?);
        }
        Ok(())
    }
}
