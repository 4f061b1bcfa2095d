//! Resolves `[local]`, which configures the tables that clients write directly.

use super::Resolver;
use crate::limits::LOCAL_MEMORY_DIVISOR;
use std::time::Duration;
use untorn_core::coordinator::LocalSettings;
use untorn_core::limits::LOCAL_NAME_BYTES_MAX;

/// The valid range of `max_transaction_duration`. Below it, no commit over a network would finish
/// in time. Above it, outcomes would fill the memory, since they are retained twice as long.
const DURATION_RANGE: std::ops::RangeInclusive<Duration> =
    Duration::from_millis(100)..=Duration::from_secs(86_400);

impl Resolver<'_> {
    pub(super) fn local(&mut self) -> LocalSettings {
        let section = &self.file.local;
        self.check_local_schema(&section.schema);
        if !DURATION_RANGE.contains(&section.max_transaction_duration) {
            let remedy = "use a duration from 100ms to 1d";
            self.report.error("local.max_transaction_duration", "is out of range", remedy);
        }

        // The default shrinks with the process's memory limit, to leave room for the other budgets.
        let defaults = LocalSettings::default();
        let limit = self.vars.get("UNTORN_MEMORY_LIMIT").and_then(|bytes| bytes.parse().ok());
        let memory = (defaults.memory as u64).min(limit.unwrap_or(u64::MAX) / LOCAL_MEMORY_DIVISOR);
        let memory = section.memory.map_or(memory, |size| size.0);
        LocalSettings {
            schema: section.schema.clone(),
            max_transaction_duration: section.max_transaction_duration,
            max_versions: section.max_versions.0 as u32,
            max_clock_offset: section.max_clock_offset,
            memory: usize::try_from(memory).unwrap_or(usize::MAX),
            ..defaults
        }
    }

    fn check_local_schema(&mut self, schema: &str) {
        let is_reserved =
            ["untorn", "information_schema"].contains(&schema) || schema.starts_with("pg_");
        let is_name = (1..=LOCAL_NAME_BYTES_MAX).contains(&schema.len()) && !schema.contains('\0');
        if is_reserved || !is_name {
            let message = format!("{schema:?} cannot be the schema of local tables");
            let remedy = format!(
                "use a name of 1 to {LOCAL_NAME_BYTES_MAX} bytes that is not a source or system \
                 schema, such as \"local\""
            );
            self.report.error("local.schema", message, remedy);
        }
    }
}
