//! Recognizes the migration histories of common frameworks by their names.

use untorn_core::record::split_table_name;

/// The tables in which frameworks record their migrations. The shards have the same keys there, but
/// different timestamps. Do not add a name that an application could use for its own data, such as
/// `migrations`.
pub const MIGRATION_HISTORIES: [&str; 28] = [
    "SequelizeMeta",
    "__EFMigrationsHistory",
    "__diesel_schema_migrations",
    "__drizzle_migrations",
    "_prisma_migrations",
    "_sqlx_migrations",
    "alembic_version",
    "ar_internal_metadata",
    "atlas_schema_revisions",
    "databasechangelog",
    "databasechangeloglock",
    "django_migrations",
    "doctrine_migration_versions",
    "flyway_schema_history",
    "goose_db_version",
    "gorp_migrations",
    "knex_migrations",
    "knex_migrations_lock",
    "kysely_migration",
    "kysely_migration_lock",
    "mikro_orm_migrations",
    "pgmigrations",
    "refinery_schema_history",
    "river_migration",
    "schema_migration",
    "schema_migrations",
    "seaql_migrations",
    "sqlx_migrations",
];

/// Whether a table, given as `schema.table`, is one in which a framework records its migrations.
#[must_use]
pub fn is_migration_history(table: &str) -> bool {
    split_table_name(table).is_some_and(|(_, name)| MIGRATION_HISTORIES.contains(&name))
}
