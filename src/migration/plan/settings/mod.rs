//! The settings that a server's expressions can depend on (rule "source's settings").
//!
//! They are those that a new session gets from the server and from its database. No event trigger
//! reports a change, so they are polled. The replica's sessions switch to them as
//! [`untorn_pg_client::source_settings`] describes, and `report` lists where that is not enough.

mod report;
mod statements;

pub(crate) use report::differences;
pub(crate) use statements::as_source;

use crate::roles::Secret;
use crate::tokens::unquote;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use untorn_core::naming::SchemaMapping;
use untorn_core::naming::lexer::{paths, tokenize};
use untorn_pg_client::settings::fixed;
use untorn_pg_client::source_settings::{TEXT_SEARCH, Values, is_like_fixed};
use untorn_pg_client::{Failure, Sql, quote};

const COMPRESSION: &str = "default_toast_compression";
const SEARCH_PATH: &str = "search_path";

/// One server's settings.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Settings {
    server: String,
    /// The base of the server's schemas at the replica, if it has schemas of its own.
    base: Option<String>,
    values: Values,
    /// A function that a generated column, an index, a constraint or a materialized view calls.
    /// Only such a function can make a generated column or an index depend on a setting.
    function: Option<String>,
    has_citus: bool,
    /// The applications' own settings that policies or views read, and that come from the server's
    /// configuration, with the digests of their values.
    pub(crate) server_wide: BTreeMap<String, String>,
    /// Those values, by their digests.
    #[serde(skip_serializing)]
    pub(crate) server_wide_values: BTreeMap<String, Secret>,
    /// The names of those settings instead, if the server has schemas of its own.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) withheld: BTreeSet<String>,
}

impl Settings {
    /// Reads the settings with which a session has begun, and those of a later reload.
    pub(crate) async fn read(sql: &Sql) -> Result<Self, Failure> {
        let json = sql.shared_text(include_str!("read.sql")).await?.unwrap_or_default();
        serde_json::from_str(&json).map_err(Failure::connection)
    }

    /// Returns a source's settings as they apply at the replica.
    pub(crate) fn of_source(mut self, server: &str, mapping: Option<&SchemaMapping>) -> Self {
        server.clone_into(&mut self.server);
        let Some(mapping) = mapping.filter(|mapping| mapping.base.is_some()) else { return self };
        self.base.clone_from(&mapping.base);
        // The translation gives each function a path of its own.
        self.values.remove(SEARCH_PATH);
        // The replica's database is shared with unrelated sources.
        self.withheld = std::mem::take(&mut self.server_wide).into_keys().collect();
        if let Some(value) = self.values.get_mut(TEXT_SEARCH)
            && let Some(path) = paths(&tokenize(&value.clone())).first()
            && let [schema, name] = &path.names[..]
            && schema != "pg_catalog"
        {
            *value = format!("{}.{}", quote(&mapping.own_schema(schema)), quote(name));
        }
        self
    }

    /// Whether the replica could store a wrong value without an error, under other settings.
    #[must_use]
    pub fn affect_stored_values(&self) -> bool {
        self.function.is_some()
    }

    /// Returns the names of the settings that have other values in `other`.
    pub fn changes_in<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a str> {
        let changed = self.values.keys().filter(|name| self.differs_from(other, name));
        changed.map(String::as_str)
    }

    /// Whether both have a setting, with values that mean something else.
    pub(crate) fn differs_from(&self, other: &Self, name: &str) -> bool {
        let both = self.values.get(name).zip(other.values.get(name));
        both.is_some_and(|(own, others)| canonical(name, own) != canonical(name, others))
    }

    /// Whether both have a setting, with the same value.
    pub(crate) fn agrees_with(&self, other: &Self, name: &str) -> bool {
        self.values.contains_key(name)
            && other.values.contains_key(name)
            && !self.differs_from(other, name)
    }

    /// Returns the settings that `untorn init` gives to the replica's database, for its readers.
    /// A locale is not among them, because the replica's server may lack it.
    pub(crate) fn for_readers(&self) -> impl Iterator<Item = (&String, &String)> {
        self.values.iter().filter(|(name, _)| self.is_for_readers(name))
    }

    fn is_for_readers(&self, name: &str) -> bool {
        self.base.is_none() && !is_custom(name) && !name.starts_with("lc_")
    }
}

/// Whether a setting belongs to an application or an extension. Its value may be a secret.
pub(crate) fn is_custom(name: &str) -> bool {
    name.contains('.')
}

/// Returns one spelling for the values of a setting that mean the same.
fn canonical(name: &str, value: &str) -> String {
    if is_like_fixed(name, value) {
        return fixed(name).unwrap_or(value).to_owned();
    }
    match name {
        // The character set of a locale changes no format.
        "lc_monetary" | "lc_numeric" | "lc_time" => {
            value.split('.').next().unwrap_or(value).replace("POSIX", "C")
        }
        SEARCH_PATH => Vec::from_iter(value.split(',').map(|it| unquote(it.trim()))).join(","),
        _ => value.to_owned(),
    }
}

/// Groups sources by the schemas that they have at the replica, and keeps their order.
fn by_base<'a>(
    sources: impl IntoIterator<Item = &'a Settings>,
) -> BTreeMap<Option<String>, Vec<&'a Settings>> {
    let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for source in sources {
        groups.entry(source.base.clone()).or_default().push(source);
    }
    groups
}

/// Returns the values for the expressions in the schemas of each base. Shards share their indexes,
/// so they must share their settings too, and the first shard's count.
pub fn combine<'a>(
    sources: impl IntoIterator<Item = &'a Settings>,
) -> BTreeMap<Option<String>, Values> {
    let mut combined = BTreeMap::new();
    for (base, shards) in by_base(sources) {
        let mut values = Values::new();
        for (name, value) in shards.iter().flat_map(|shard| &shard.values) {
            // The method changes no value, but lz4 fits keys into an index that pglz gives up on.
            if !values.contains_key(name) || name == COMPRESSION && value == "lz4" {
                values.insert(name.clone(), value.clone());
            }
        }
        combined.insert(base, values);
    }
    combined
}

/// Shows whether a server's settings may have changed.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Fingerprint {
    /// A hash of `ALTER DATABASE … SET` and the like, which only a new session obeys.
    pub(crate) defaults: Option<String>,
    /// When the session has last loaded the server's configuration.
    pub(crate) loaded_at: Option<String>,
}

impl Fingerprint {
    pub(crate) async fn read(sql: &Sql) -> Result<Self, Failure> {
        const QUERY: &str = "SELECT pg_catalog.pg_conf_load_time()::text AS loaded_at,
                pg_catalog.sum(pg_catalog.hashtextextended(s::text, 0))::text AS defaults
            FROM pg_catalog.pg_db_role_setting s";
        let rows = sql.query_typed(QUERY, &[]).await?;
        let row = rows.first().ok_or_else(|| Failure::connection("the query returned no row"))?;
        Ok(Self { defaults: row.try_get("defaults")?, loaded_at: row.try_get("loaded_at")? })
    }
}
