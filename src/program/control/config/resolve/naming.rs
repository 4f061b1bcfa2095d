//! Resolves the keys that make the replica's objects differ from the sources': a schema for each
//! source, moved extensions, excluded columns and the union.
//!
//! The streams and the replica must agree on them, so both get the same values here.

use super::{Resolver, labeled};
use crate::config::replica::PostgresReplicaConfig;
use crate::config::source::PostgresSourceConfig;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use untorn_capture::excluded_columns::Registry;
use untorn_core::naming::check_bases;
use untorn_pg_client::Target;
use untorn_replica::CommonRules;

impl Resolver<'_> {
    /// Adds these keys' values to the rules of each source, and to those of a replica that follows
    /// their schema.
    pub(super) fn naming(
        &mut self,
        source: &mut PostgresSourceConfig,
        replica: &mut PostgresReplicaConfig,
    ) {
        if source.tablets.iter().any(|server| !server.tables.rename.is_empty()) {
            let remedy = "remove it, or the sources' `rename` rules";
            self.report.error("replica.follow_schema", "does not support renamed tables", remedy);
        }

        // An invalid URL has been reported.
        let first = replica.servers.first().and_then(|server| {
            Target::parse(&server.name, server.url.expose(), server.password_file.clone()).ok()
        });
        let section = &self.file.source;
        let policy = section.column_policy();
        let common = CommonRules {
            extension_schemas: section.extension_schemas.iter().cloned().collect(),
            bases: self.bases(&source.key),
            excluded: (!policy.is_empty()).then(|| Registry::new(policy, first)),
        };
        let mut translations = BTreeMap::new();
        for (tablet, entry) in source.tablets.iter_mut().zip(&section.servers) {
            let base = entry.schema.as_deref();
            let search_path = entry.search_path.clone();
            if let Some(translation) = common.for_source(&tablet.name, base, search_path) {
                let rules = Arc::make_mut(&mut tablet.tables);
                rules.schemas.clone_from(&translation.mapping);
                rules.excluded_columns.clone_from(&translation.excluded);
                translations.insert(tablet.name.clone(), translation);
            }
        }

        if !translations.is_empty() && self.file.way_back.is_some() {
            let message = "requires a replica with the sources' own names and all their columns";
            let remedy = "remove it, or remove schema, exclude_columns, withhold_new_columns and \
                          extension_schemas";
            self.report.error("way_back", message, remedy);
        }
        let selection = Arc::make_mut(&mut replica.schemas);
        selection.translations = translations;
        selection.union.clone_from(&self.file.replica.union_schema);
    }

    /// Checks the schemas of the sources in `array`, and the union's, and returns them.
    fn bases(&mut self, array: &str) -> Vec<String> {
        let servers = labeled(array, &self.file.source.servers);
        let mut bases =
            BTreeSet::from_iter(servers.iter().filter_map(|(_, it)| it.schema.as_deref()));
        let Some((first, _)) = servers.iter().find(|(_, server)| server.schema.is_some()) else {
            return Vec::new();
        };
        let first = format!("{first}.schema");

        for (label, _) in servers.iter().filter(|(_, server)| server.schema.is_none()) {
            let message = "is missing, but another source has one";
            let remedy = "set it on all sources, or on none";
            self.report.error(&format!("{label}.schema"), message, remedy);
        }
        if self.file.replica.distribution_column.is_some() {
            let message = "requires a replica of one server, without a distribution column";
            self.report.error(&first, message, "remove one of the two");
        }
        if let Some(union) = &self.file.replica.union_schema
            && !bases.insert(union)
        {
            let message = format!("{union:?} is also a source's schema");
            self.report.error("replica.union_schema", message, "choose another name");
        }
        if let Err(error) = check_bases(&Vec::from_iter(bases.iter().copied())) {
            self.report.error(&first, error.cause(), error.remedy());
        }
        bases.into_iter().map(str::to_owned).collect()
    }
}
