//! The section `[local]`: tables of one's own.

use super::Build;
use super::section::Section;
use crate::coordinator::LocalSettings;
use crate::limits::LOCAL_NAME_BYTES_MAX;
use std::time::Duration;
use toml::Value;

/// Below it, no commit over a network would be in time. Above, outcomes of twice as long fill the memory.
const DURATIONS: std::ops::RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_secs(86_400);

impl Build<'_> {
    pub(super) fn local(&mut self, section: &Section<'_>) -> LocalSettings {
        let usual = LocalSettings::default();
        let schema = section.text("schema").unwrap_or(&usual.schema).to_owned();
        let is_taken = ["untorn", "information_schema"].contains(&schema.as_str()) || schema.starts_with("pg_");
        if is_taken || !(1..=LOCAL_NAME_BYTES_MAX).contains(&schema.len()) || schema.contains('\0') {
            let mend = format!(
                "write a name of 1 to {LOCAL_NAME_BYTES_MAX} bytes that no source and no catalogue has: \"local\""
            );
            self.faults.push(&section.key("schema"), format!("{schema:?} cannot be their schema"), mend);
        }
        let max_transaction_duration =
            self.duration(section, "max_transaction_duration", usual.max_transaction_duration);
        if !DURATIONS.contains(&max_transaction_duration) {
            self.faults.push(
                &section.key("max_transaction_duration"),
                "is out of range",
                "write a duration from 100ms to 1d",
            );
        }
        let versions = section.get("max_versions").and_then(Value::as_integer).unwrap_or(usual.max_versions.into());
        let max_versions = u32::try_from(versions).ok().filter(|versions| *versions > 0).unwrap_or_else(|| {
            self.faults.push(
                &section.key("max_versions"),
                format!("{versions} is out of range"),
                "write 1 or more: the newest version counts, too",
            );
            usual.max_versions
        });
        LocalSettings {
            schema,
            max_transaction_duration,
            max_versions,
            max_clock_offset: self.duration(section, "max_clock_offset", usual.max_clock_offset),
            memory: usize::try_from(self.size(section, "memory", usual.memory as u64)).unwrap_or(usize::MAX),
            ..usual
        }
    }
}
