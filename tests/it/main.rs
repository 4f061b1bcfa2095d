//! The integration tests. They share one binary because linking dominates the build time.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "in tests, a failed call fails the test"
)]

/// Generates two tests from `async fn NAME(variant: Variant)`: one for what `untorn init` sets up, or
/// else for the named variant, and a long one for embedded tablets.
macro_rules! on_both_replicas {
    ($name:ident) => {
        on_both_replicas!($name, init = Init);
    };
    ($name:ident, $test:ident = $variant:ident) => {
        mod $name {
            use untorn_support::installation::Variant;

            #[tokio::test(flavor = "multi_thread")]
            async fn $test() {
                Box::pin(super::$name(Variant::$variant)).await;
            }

            #[tokio::test(flavor = "multi_thread")]
            #[ignore = "another variant: tests/prove long"]
            async fn embedded() {
                Box::pin(super::$name(Variant::Embedded)).await;
            }
        }
    };
}

mod access_rules;
mod backup_cut;
mod benchmarks;
mod cdc_chain;
mod cdc_source;
mod check_connect;
mod check_folder;
mod citus;
mod cli;
mod connections;
#[cfg(feature = "console")]
mod console;
#[cfg(feature = "sql")]
mod console_sql;
mod coordinator_golden;
mod coordinator_markers;
mod coordinator_props;
mod damaged_rows;
mod dashboards;
mod definitions_in_stream;
mod definitions_stored;
mod demo;
mod descriptions;
mod diskless;
mod distributed;
mod docs;
mod every_row;
mod examples;
mod failover;
mod features;
mod follow_schema;
mod full_disk;
mod green;
mod guides;
#[cfg(feature = "full")]
mod helm;
mod impact;
mod init;
mod instant_migrations;
mod kubernetes;
mod large_catalog;
mod local_anomalies;
mod local_life;
mod local_service;
mod local_values;
#[cfg(feature = "full")]
mod log_engines;
#[cfg(feature = "full")]
mod log_faults;
mod log_owners;
mod markers;
mod moved_rows;
mod one_writer;
mod operators;
mod ordinary_rows;
mod own_write;
mod package;
mod page;
mod pgdog;
mod postgres_copies;
mod postgres_e2e;
mod postgres_faults;
mod postgres_life;
mod postgres_waits;
mod power_cut;
mod processes;
mod protocol;
mod pullers;
mod released;
mod replica_copies;
mod replica_early;
mod replica_life;
mod replica_options;
mod replica_postgres;
mod replica_rows;
mod replica_servers;
mod replica_tables;
mod replica_tablet;
mod replica_values;
mod round_trips;
mod row_history;
mod runtime;
mod schema_objects;
mod script;
mod scripts;
mod secrets;
mod slot_life;
mod slot_ownership;
mod source_life;
mod source_postgres;
mod source_settings;
mod sql_file;
#[cfg(feature = "full")]
mod standby;
mod switchover;
mod tls;
mod unattended;
mod uninstall;
mod way_back;
