//! Gives a replica its sources' schema before replication starts, for `untorn init`.
//!
//! The build runs the same migrations as the daemon, and as the same role. It divides them into
//! batches, because a transaction can lock only a few thousand objects. Each batch leaves a valid
//! ledger, so a build can be interrupted and repeated.
//!
//! Some objects need an administrator, and may depend on those of untorn's role or the other way
//! around. So the two roles take turns, in *rounds*, until neither makes progress.

mod administrator;

pub use administrator::OtherDefinitions;

use crate::catalog::{Catalog, SourceCatalogs};
use crate::ddl::create_sql;
use crate::describe::Describer;
use crate::differences::{Difference, compare_changed};
use crate::extensions::create_as_owner_sql;
use crate::goal::{Stage, UnpublishedColumns};
use crate::ledger::Ledger;
use crate::merge::{SourceSchemas, merge, variants};
use crate::migrate::{is_transient, migrate};
use crate::object::{Id, Kind, Object, Schema};
use crate::order::by_dependencies;
use crate::roles::{self, Roles, SetupStep};
use crate::scope::{Extent, ObjectScope, SchemaInputs};
use crate::selection::Selection;
use crate::tokens::unquote;
use crate::unit_id::UnitId;
use crate::unreadable::mark_uncopied;
use administrator::Task;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use untorn_pg_client::{Failure, Sql, own_schema, quote};

/// About how many locks one transaction takes. A server has room for about 6,000 by default.
const BATCH_LOCKS: usize = 2000;
/// A table also locks its row type, and its TOAST table with that table's index.
const LOCKS_OF_UNIT: usize = 4;
/// A round resolves at least one level of dependencies between batches, or between the two roles.
const ROUNDS_MAX: usize = 10;

/// Returns the user tables whose files are not empty, and whether this role sees all their rows.
const TABLES_WITH_PAGES: &str = "SELECT oid,
        pg_catalog.has_schema_privilege(relnamespace, 'USAGE')
            AND pg_catalog.has_table_privilege(oid, 'SELECT')
            AND NOT pg_catalog.row_security_active(oid) AS is_readable
    FROM pg_catalog.pg_class
    WHERE oid >= 16384 AND relkind = 'r' AND pg_catalog.pg_relation_size(oid) > 0";

/// What has been read from the sources.
#[derive(Default)]
pub struct SourceDescriptions {
    pub catalogs: SourceCatalogs,
    pub roles: Vec<Arc<Roles>>,
    pub others: OtherDefinitions,
    pub unpublished: Arc<UnpublishedColumns>,
}

/// The schema that a replica is to get.
pub struct Blueprint<'a> {
    sources: SchemaInputs,
    /// The selected objects, with the replica's roles.
    schemas: SourceSchemas,
    others: &'a OtherDefinitions,
    /// The unquoted name of untorn's role.
    role: &'a str,
}

/// What a build would do.
#[derive(Default)]
pub struct Preview {
    pub tables: usize,
    /// Views, functions, types and the like, without what belongs to a table.
    pub other_objects: usize,
    pub statements: Vec<String>,
    /// The quoted names of the sources' tables that may have rows at the replica already.
    pub occupied: Vec<String>,
}

/// The replica at one moment, as untorn's role sees it.
struct Progress {
    catalog: Arc<Catalog>,
    /// The objects of `catalog`, in the sources' spelling.
    replica: Schema,
    ledger: Ledger,
    /// Whether replication has started.
    is_started: bool,
}

/// Whether replication has started. From then on, the schema may change only together with the rows.
async fn is_started(sql: &Sql) -> Result<bool, Failure> {
    // After a switchover, the former primary has no progress until the daemon takes it over.
    Ok(own_schema::has_rows(sql, "progress").await?
        || own_schema::has_rows(sql, "direction").await?)
}

impl<'a> Blueprint<'a> {
    /// Selects the sources' objects, and reads the replica's roles in the session `sql`.
    pub async fn new(
        sql: &mut Sql,
        described: &'a SourceDescriptions,
        selection: &Arc<Selection>,
        role: &'a str,
    ) -> Result<Self, Failure> {
        let sources = SchemaInputs {
            catalogs: described.catalogs.clone(),
            selection: Arc::clone(selection),
            unpublished: Arc::clone(&described.unpublished),
            roles: Arc::new(roles::compare(sql, &described.roles, role).await?),
            is_first_build: true,
            ..SchemaInputs::default()
        };
        let schemas = ObjectScope::ALL.of_sources(&sources, &Catalog::default()).sources;
        Ok(Self { sources, schemas, others: &described.others, role })
    }

    /// Returns the quoted names of the owners that are no superusers at their sources.
    #[must_use]
    pub fn owners(&self) -> BTreeSet<&str> {
        let ownerships =
            variants(&self.schemas).into_iter().filter(|(id, _)| id.kind == Kind::Owner);
        ownerships.flat_map(|(_, variants)| variants).map(|(_, object)| &*object.owner).collect()
    }

    /// Returns the unquoted name of each extension with the step that creates it, in the order of
    /// creation.
    #[must_use]
    pub fn extensions(&self) -> Vec<(String, SetupStep)> {
        let mut found: Vec<(String, SetupStep)> = Vec::new();
        for schema in self.schemas.values() {
            let mut extensions: Vec<_> = schema.of_kind("", Kind::Extension).collect();
            extensions.sort_by_key(|(_, extension)| extension.rank);
            for (id, extension) in extensions {
                let namespace = extension.namespace();
                let mut prelude = String::new();
                if schema.has(&Id::new("", Kind::Schema, namespace)) {
                    let role = quote(self.role);
                    prelude =
                        format!("CREATE SCHEMA IF NOT EXISTS {namespace} AUTHORIZATION {role}; ");
                }
                let mut step =
                    SetupStep::new(id.to_string(), format!("{prelude}{};", extension.definition));
                // Try the source's owner first, because an extension's owner cannot be changed
                // later.
                if !schema.is_superuser(&extension.owner) {
                    step.attempts
                        .insert(0, format!("{prelude}{};", create_as_owner_sql(extension)));
                }
                let name = unquote(&id.name);
                if found.iter().all(|(known, _)| *known != name) {
                    found.push((name, step));
                }
            }
        }
        found
    }

    /// Reads the replica's state. The session must be in a transaction, and have untorn's role.
    async fn progress(
        &self,
        sql: &mut Sql,
        describer: &mut Describer,
    ) -> Result<Progress, Failure> {
        let catalog = describer.describe(sql).await?;
        let mut ledger =
            Ledger::load_scope(sql, &self.sources, &ObjectScope::ALL, &catalog).await?;
        let replica = ledger.respell(catalog.schema(), &[]);
        let is_started = is_started(sql).await?;
        Ok(Progress { catalog, replica, ledger, is_started })
    }

    /// Returns what [`Self::build`] would do. The session must be in a transaction, and have
    /// untorn's role.
    pub async fn preview(&self, sql: &mut Sql) -> Result<Preview, Failure> {
        let Progress { catalog, replica, ledger, is_started } =
            self.progress(sql, &mut Describer::of_replica()).await?;
        let mut preview = Preview::default();
        for task in self.handovers(&replica, is_started) {
            preview.statements.push(format!("{};", task.statements));
        }
        if !is_started {
            preview.add_missing(&merge(&self.schemas, &replica).wanted, &replica);
            let is_sources =
                |table: &&str| self.schemas.values().any(|schema| schema.has_named(table));
            let populated = populated_tables(sql, &catalog).await?;
            preview.occupied =
                populated.into_iter().filter(is_sources).map(str::to_owned).collect();
        }

        for Task { id, statements, is_secret, .. } in
            self.administrator_tasks(&replica, &ledger, is_started)
        {
            preview.other_objects += 1;
            let shown =
                if is_secret { format!("-- create {id}") } else { format!("{statements};") };
            preview.statements.push(shown);
        }
        Ok(preview)
    }

    /// Creates what is missing, and returns what still differs. Neither session may be in a
    /// transaction. Once replication has started, only the administrator acts.
    pub async fn build(
        &self,
        writer: &mut Sql,
        administrator: &mut Sql,
    ) -> Result<Vec<Difference>, Failure> {
        let mut describer = Describer::of_replica();
        let mut failures = BTreeMap::new();
        for round in 0..ROUNDS_MAX {
            writer.text("BEGIN").await?;
            let progress = self.progress(writer, &mut describer).await?;
            let Progress { replica, ledger, is_started, .. } = &progress;
            if ledger.entries.is_empty() && !is_started {
                self.adopt_existing(writer, replica).await?;
            }
            writer.text("COMMIT").await?;

            let mut tasks = self.handovers(replica, *is_started);
            tasks.extend(self.administrator_tasks(replica, ledger, *is_started));
            // Failed tasks are planned again in each round, so only the last errors matter.
            failures.clear();
            let mut has_advanced = run_tasks(administrator, tasks, &mut failures).await?;
            if !is_started {
                let mut batches = self.batches(writer, &progress).await?;
                if round == 0 && batches.is_empty() {
                    // Even if nothing is missing, a migration may have to revoke something.
                    batches.push(BTreeSet::new());
                }
                for names in batches {
                    has_advanced |= self.migrate(writer, &mut describer, &names).await?;
                }
            }
            if !has_advanced {
                break;
            }
        }
        self.remaining_differences(writer, &mut describer, failures).await
    }

    /// Returns the differences that matter. `failures` has the errors of the administrator's tasks.
    async fn remaining_differences(
        &self,
        writer: &mut Sql,
        describer: &mut Describer,
        mut failures: BTreeMap<String, String>,
    ) -> Result<Vec<Difference>, Failure> {
        let is_started = is_started(writer).await?;
        let inputs = (&self.sources, None);
        let mut found =
            compare_changed(writer, describer, inputs, Some(self.role)).await?.differences;
        // Once replication has started, only failed tasks are reported here. Other differences may
        // just be waiting for their rows, and the daemon reports them.
        found.retain(|difference| {
            !difference.harmless && (!is_started || failures.contains_key(&difference.object))
        });

        for difference in &mut found {
            if let Some(reason) = failures.remove(&difference.object) {
                difference.cause = format!("could not be set up: {reason}");
            }
        }
        Ok(found)
    }

    /// Before the first migration, whatever has a source's name counts as that source's.
    async fn adopt_existing(&self, sql: &mut Sql, replica: &Schema) -> Result<(), Failure> {
        let mut ledger = Ledger::of_existing(&self.schemas, replica);
        // Every new database has the schema `public`, with a default privilege. The administrator
        // has not chosen that privilege, so it follows the sources.
        ledger.adopt_privileges(&self.schemas, replica, "\"public\"");
        ledger.save(sql).await
    }

    /// Divides the unfinished objects among transactions. Tables with rows are left to the daemon.
    async fn batches(
        &self,
        sql: &mut Sql,
        Progress { catalog, replica, ledger, .. }: &Progress,
    ) -> Result<Vec<BTreeSet<String>>, Failure> {
        let populated = populated_tables(sql, catalog).await?;
        let wanted = merge(&self.schemas, replica).wanted;

        // Estimate the locks of each top-level object, with one more for each of its unmet objects.
        let mut locks: BTreeMap<&str, usize> = BTreeMap::new();
        for (id, object) in wanted.iter() {
            // A table that Citus has refused to distribute has the right definition already.
            let has_failed = ledger.entries.get(id).is_some_and(|entry| entry.failure.is_some());
            if id.kind.is_followed()
                && (has_failed || !replica.satisfies(id, object))
                && !populated.contains(id.top_name())
            {
                *locks.entry(id.top_name()).or_insert(LOCKS_OF_UNIT) += 1;
            }
        }

        let mut units: Vec<(&Id, &Object)> =
            wanted.children("").filter(|(id, _)| locks.contains_key(&*id.name)).collect();
        // In the source's order of creation, most objects follow those that they need.
        units.sort_by_cached_key(|(_, object)| object.origin.parse::<u32>().ok());
        let mut batches: Vec<BTreeSet<String>> = Vec::new();

        // Starting at the limit makes the first object open a batch.
        let mut taken = BATCH_LOCKS;
        for (id, _) in by_dependencies(units) {
            if taken >= BATCH_LOCKS {
                batches.push(BTreeSet::new());
                taken = 0;
            }
            taken += locks[&*id.name];
            if let Some(batch) = batches.last_mut() {
                batch.insert(id.name.clone());
            }
        }
        Ok(batches)
    }

    /// Migrates one batch in a transaction of its own, and returns whether the replica has changed.
    async fn migrate(
        &self,
        sql: &mut Sql,
        describer: &mut Describer,
        names: &BTreeSet<String>,
    ) -> Result<bool, Failure> {
        // A daemon may have started since the round began.
        sql.text("BEGIN").await?;
        if is_started(sql).await? {
            sql.text("COMMIT").await?;
            return Ok(false);
        }

        let inputs = (&self.sources, Extent::Named(names));
        let outcome = migrate(sql, describer, inputs, self.role, &Stage::CaughtUp).await?;
        if let Some(refusal) = outcome.refusal {
            return Err(Failure::connection(refusal));
        }
        mark_uncopied(sql, describer.catalog(), names).await?;
        sql.text("COMMIT").await?;
        Ok(outcome.has_changed)
    }
}

impl Preview {
    /// Adds the statements for the missing objects. Extensions and default privileges are left out,
    /// because the administrator creates them.
    fn add_missing(&mut self, wanted: &Schema, replica: &Schema) {
        let is_missing = |id: &Id| {
            id.kind.is_followed()
                && !matches!(id.kind, Kind::Extension | Kind::Version | Kind::DefaultPrivileges)
                && !replica.has(id)
                // The table's own statement has its columns.
                && (!matches!(id.kind, Kind::Column | Kind::Generated) || replica.has_parent_of(id))
        };
        let mut missing: Vec<_> = wanted.iter().filter(|(id, _)| is_missing(id)).collect();
        missing.sort_by_key(|(id, object)| (id.kind, object.rank));
        for (id, object) in by_dependencies(missing) {
            if id.kind == Kind::Table {
                self.tables += 1;
            } else if id.parent.is_empty() {
                self.other_objects += 1;
            }
            let statement = create_sql(wanted, id, object, replica);
            self.statements.push(format!("{};", statement.trim_end_matches([';', '\n'])));
        }
    }
}

/// Returns the names of the tables that have rows, or may have some that this role cannot see.
async fn populated_tables<'a>(
    sql: &mut Sql,
    catalog: &'a Catalog,
) -> Result<BTreeSet<&'a str>, Failure> {
    let mut names = BTreeSet::new();
    for row in sql.query(TABLES_WITH_PAGES, &[]).await? {
        let unit = catalog.unit(UnitId::relation(row.try_get("oid")?));
        let Some(name) = unit.and_then(|unit| unit.name.as_deref()) else { continue };

        // A table that has pages may still contain only dead rows.
        let first_row = format!("SELECT true FROM ONLY {name} LIMIT 1");
        if !row.try_get::<_, bool>("is_readable")? || sql.text(&first_row).await?.is_some() {
            names.insert(name);
        }
    }
    Ok(names)
}

/// Runs each task in a transaction of its own, and returns whether any has succeeded.
async fn run_tasks(
    sql: &mut Sql,
    tasks: Vec<Task>,
    failures: &mut BTreeMap<String, String>,
) -> Result<bool, Failure> {
    let mut has_advanced = false;
    for Task { id, statements, .. } in tasks {
        match sql.text(&format!("SET LOCAL check_function_bodies = off; {statements}")).await {
            Ok(_) => has_advanced = true,
            Err(failure) if is_transient(&failure) => return Err(failure),
            Err(failure) => {
                failures.insert(id.to_string(), failure.message);
            }
        }
    }
    Ok(has_advanced)
}
