//! The circumstances in which a history runs. Any [`CYCLE`] consecutive seeds have every feasible
//! pair of them.

use super::covering::{Row, Space};
use std::sync::LazyLock;

pub const CYCLE: u64 = 36;

/// Declares [`Environment`], and an enum for each of its fields.
macro_rules! dimensions {
    ($($(#[$about:meta])* $field:ident: $name:ident { $($(#[$of:meta])* $value:ident,)* })*) => {
        $(
            $(#[$about])*
            #[derive(Clone, Copy, PartialEq, Debug)]
            pub enum $name { $($(#[$of])* $value,)* }

            impl $name {
                pub const ALL: &[Self] = &[$(Self::$value,)*];
            }
        )*

        #[derive(Clone, Copy, Debug)]
        pub struct Environment { $(pub $field: $name,)* }

        const SIZES: &[usize] = &[$($name::ALL.len(),)*];

        impl Environment {
            fn of_row(row: &[usize]) -> Self {
                let mut values = row.iter();
                Self { $($field: $name::ALL[*values.next().unwrap()],)* }
            }
        }
    };
}

// The first value of each dimension must be compatible with all values of the others.
dimensions! {
    source_version: SourceVersion { V18, V15, }
    replica_version: ReplicaVersion { V18, V15, }
    /// The servers that go through `pg_upgrade`, after which their OIDs collide.
    upgraded: Upgraded {
        Neither,
        /// Before the history.
        Sources,
        /// In the middle of the history.
        Replica,
    }
    zone: Zone { Utc, Tokyo, Newfoundland, }
    /// The sources' settings for printing dates, intervals, floats and bytes.
    formats: Formats { Usual, Unusual, }
    compression: Compression { Pglz, Lz4, }
    /// Where the sources have those settings.
    scope: Scope { Database, Server, AllRoles, ApplicationRole, }
    /// The time zone and the formats of the replica's server.
    replica_settings: ReplicaSettings { Usual, Unusual, }
    /// Whether generated columns, indexes, checks and views depend on the settings.
    expressions: Expressions { Immutable, SettingDependent, }
    generated: Generated { Stored, Virtual, Absent, }
    key: Key { Int, Citext, Nondeterministic, Numeric, Temporal, Absent, }
    identity: Identity { Default, Full, Index, }
    publication: Publication { AllTables, TableList, RowFilters, ColumnLists, }
    sources: Sources { Shards, One, SchemaPerSource, }
    /// When the second source is added.
    joining: Joining { AtOnce, Later, }
    partitions: Partitions { WithDefault, Flat, Nested, }
    bounds: Bounds { Equal, Differing, }
    /// How most transactions run.
    delivery: Delivery { Plain, Streamed, Concurrent, TwoPhase, }
    /// What joins the parts of a transaction.
    gids: Gids {
        Equal,
        /// Each session has one gid, and unrelated transactions share another.
        Reused,
        Unmatched,
        PgDog,
        /// Equal gids, and markers in all transactions that are not prepared.
        Markers,
    }
    /// How the last source's clock drifts after the first copy.
    clock: Clock { Right, Fast, Slow, }
    /// When the table `cache` is first unlogged.
    unlogged: Unlogged { Never, AtFirst, Later, }
    /// Roles that can log in at the replica, and read through a group.
    members: Members { Absent, Leaving, }
    isolation: Isolation { ReadCommitted, RepeatableRead, Serializable, }
    /// What happens to the daemon between two comparisons.
    outage: Outage { Never, Stopped, Killed, }
    excluded_schemas: ExcludedSchemas { No, Yes, }
    excluded_columns: ExcludedColumns { No, OfNamedTables, OfAllTables, }
    notes: Notes {
        EventTriggers,
        Polling,
        /// Polling, and an operator who admits new columns before each comparison.
        Withholding,
    }
    hold: Hold { On, Off, }
    source_column: SourceColumn { Off, On, }
    log: Log { AtReplica, Local, }
}

const SPACE: Space =
    Space { sizes: SIZES, is_feasible: |row| Environment::of_row(row).is_feasible() };

fn row_of(seed: u64) -> &'static Row {
    static ROWS: LazyLock<Vec<Row>> = LazyLock::new(|| SPACE.cover(CYCLE as usize));
    &ROWS[(seed % CYCLE) as usize]
}

impl Environment {
    pub fn of_seed(seed: u64) -> Self {
        Self::of_row(row_of(seed))
    }

    /// Whether an operator must admit every new column.
    pub fn withholds_new_columns(&self) -> bool {
        match self.notes {
            Notes::EventTriggers => false,
            Notes::Polling => self.excluded_columns != ExcludedColumns::No,
            Notes::Withholding => true,
        }
    }

    fn is_feasible(&self) -> bool {
        let has_15 = self.source_version == SourceVersion::V15
            || self.replica_version == ReplicaVersion::V15;
        let is_virtual = self.generated == Generated::Virtual;
        let needs_two = self.bounds == Bounds::Differing || self.joining == Joining::Later;
        let conflicts = [
            has_15 && (is_virtual || self.key == Key::Temporal),
            // PostgreSQL rejects updates if it cannot publish all columns of the identity.
            self.sends_whole_rows() && (is_virtual || self.publication == Publication::ColumnLists),
            self.key == Key::Absent && self.identity == Identity::Index,
            self.sources == Sources::One && needs_two,
            self.unlogged == Unlogged::Later && self.publication != Publication::AllTables,
            // The stream does not say which role has written a row.
            self.scope == Scope::ApplicationRole
                && self.expressions == Expressions::SettingDependent,
        ];
        !conflicts.contains(&true)
    }

    /// Whether tables usually have `REPLICA IDENTITY FULL`.
    pub fn sends_whole_rows(&self) -> bool {
        self.identity == Identity::Full || self.key == Key::Absent
    }

    /// Whether a table with that identity may have stored generated columns. Version 18 requires
    /// that they are published, which the application's own publication does only if it must.
    pub fn allows_stored_in_identity(&self) -> bool {
        self.source_version == SourceVersion::V15
            || self.publication == Publication::AllTables
            || self.sends_whole_rows()
    }

    pub fn source_count(&self) -> usize {
        if self.sources == Sources::One { 1 } else { 2 }
    }

    /// Returns the settings of the application's sessions, each as `name = 'value'`.
    pub fn settings(&self) -> Vec<&'static str> {
        let mut settings = vec![match self.zone {
            Zone::Utc => "TimeZone = 'UTC'",
            Zone::Tokyo => "TimeZone = 'Asia/Tokyo'",
            Zone::Newfoundland => "TimeZone = 'America/St_Johns'",
        }];
        if self.formats == Formats::Unusual {
            settings.extend([
                "DateStyle = 'SQL, DMY'",
                "IntervalStyle = 'sql_standard'",
                "extra_float_digits = '-3'",
                "bytea_output = 'escape'",
            ]);
        }
        if self.compression == Compression::Lz4 {
            settings.push("default_toast_compression = 'lz4'");
        }
        settings
    }

    pub fn init_options(&self) -> Vec<&'static str> {
        let of_named_tables = self.excluded_columns == ExcludedColumns::OfNamedTables;
        let options = [
            (self.sources == Sources::SchemaPerSource, "--schema-per-source"),
            (self.sources == Sources::SchemaPerSource, "--union=all_tenants"),
            (self.excluded_schemas == ExcludedSchemas::Yes, "--exclude=staging*"),
            // A later `init` would refuse a pattern without a `*` once the column is renamed.
            (of_named_tables && self.joining == Joining::Later, "--exclude-column=users.secre*"),
            (of_named_tables && self.joining == Joining::AtOnce, "--exclude-column=users.secret"),
            (of_named_tables, "--exclude-column=public.events.secre*"),
            (self.excluded_columns == ExcludedColumns::OfAllTables, "--exclude-column=*.secret"),
            (self.notes != Notes::EventTriggers, "--no-event-triggers"),
            (self.notes == Notes::Withholding, "--withhold-new-columns"),
            (self.source_column == SourceColumn::On, "--source-column"),
            (self.log == Log::Local, "--local-log"),
        ];
        options.into_iter().filter(|(applies, _)| *applies).map(|(_, option)| option).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_cycle_of_seeds_has_every_feasible_pair() {
        let pairs = SPACE.pairs();
        assert!(pairs.len() > 2000, "the conflicts leave only {} pairs", pairs.len());
        for first in [0, 1, 17, 1_800_000_007] {
            let rows = Vec::from_iter((first..first + CYCLE).map(row_of));
            assert!(rows.iter().all(|row| Environment::of_row(row).is_feasible()));
            for pair in &pairs {
                let has_pair = |row: &&Row| pair.iter().all(|(at, value)| row[*at] == *value);
                assert!(rows.iter().any(has_pair), "{pair:?} is missing from seed {first} on");
            }
        }
    }
}
