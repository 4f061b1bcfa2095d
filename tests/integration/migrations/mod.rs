//! Changes of the sources' schemas and roles on their way to the replica.

mod access_rules;
mod definitions_in_stream;
mod definitions_stored;
mod descriptions;
pub mod follow_schema;
mod instant_migrations;
mod large_catalog;
pub mod row_history;
mod schema_objects;
mod sql_file;
pub mod unreadable;
