//! The configuration of a CDC service's tablets.

use super::key_format::KeyFormat;
use std::collections::BTreeMap;
use std::sync::Arc;
use untorn_api::access::ClientKeys;

/// Maps the service's tablet names, which Commit and Split records use, to stream names.
pub type ServiceNames = BTreeMap<String, String>;

/// One `[[source.tablets]]` of a `cdc` source.
#[derive(Clone, Debug)]
pub struct CdcTablet {
    /// The stream's name.
    pub name: String,
    /// The tablet's possible addresses: `http://host:port`, or `https://host:port` with keys.
    pub urls: Vec<String>,
    /// The TLS keys, or `None` for a connection without TLS.
    pub keys: Option<Arc<ClientKeys>>,
    /// The tablet's name at the service.
    pub tablet: String,
    pub key_format: KeyFormat,
}

impl CdcTablet {
    /// A tablet that is read under its own name, without TLS.
    #[must_use]
    pub fn at(url: &str, name: &str) -> Self {
        Self {
            name: name.to_owned(),
            urls: vec![url.to_owned()],
            keys: None,
            tablet: name.to_owned(),
            key_format: KeyFormat::AsSent,
        }
    }

    /// Resolves the tablet names in this tablet's records. If two stores use the same name, the
    /// entry that shares a server with this one wins.
    pub(super) fn stream_names(&self, all: &[Self]) -> ServiceNames {
        let neighbors =
            all.iter().filter(|other| other.urls.iter().any(|url| self.urls.contains(url)));

        // The neighbors come last, so that they overwrite other entries in the map.
        all.iter()
            .chain(neighbors)
            .map(|entry| (entry.tablet.clone(), entry.name.clone()))
            .collect()
    }
}
