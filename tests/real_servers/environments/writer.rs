//! Collects the steps of a history while it is drawn, and draws new tables and columns.

use super::environment::{
    Compression, Environment, ExcludedColumns, Expressions, Generated, Identity, Key, Notes,
    Publication, Scope,
};
use super::history::{APPLICATION, Step};
use super::operations::require;
use super::table::{Column, LABEL, MARK, Role, Table, fixed_columns};
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use std::ops::Range;

/// There are few names for ordinary columns, so that they pass from one column to another.
const NAMES: [&str; 7] = ["a", "b", "c", "d", "e", "f", "g"];

pub struct Writer {
    pub environment: Environment,
    pub random: SmallRng,
    pub steps: Vec<Step>,
    /// The session that runs the next statements.
    pub session: usize,
    /// Whether a source has yet to be added, whose past untorn will never learn.
    pub lacks_source: bool,
    pub is_cache_logged: bool,
    /// The views that belong to no drawn table.
    pub other_views: Vec<String>,
    serial: u32,
    rows: u32,
}

impl Writer {
    pub fn new(environment: Environment, seed: u64) -> Self {
        let random = SmallRng::seed_from_u64(seed);
        let steps = Vec::new();
        Self {
            environment,
            random,
            steps,
            session: APPLICATION,
            lacks_source: false,
            is_cache_logged: false,
            other_views: Vec::new(),
            serial: 0,
            rows: 1,
        }
    }

    pub fn sources(&self) -> Range<usize> {
        0..self.environment.source_count()
    }

    pub fn run_at(&mut self, source: usize, sql: impl Into<String>) {
        self.steps.push(Step::Sql { source, session: self.session, sql: sql.into() });
    }

    /// Runs a statement at every source.
    pub fn run(&mut self, sql: impl Into<String>) {
        let sql = sql.into();
        for source in self.sources() {
            self.run_at(source, &sql);
        }
    }

    pub fn pause(&mut self) {
        self.steps.extend(self.sources().map(|source| Step::Pause { source }));
    }

    pub fn chance(&mut self, probability: f64) -> bool {
        self.random.random_bool(probability)
    }

    pub fn pick<T: Clone>(&mut self, choices: &[T]) -> Option<T> {
        choices.choose(&mut self.random).cloned()
    }

    /// Returns a number that no name has yet.
    pub fn serial(&mut self) -> u32 {
        self.serial += 1;
        self.serial
    }

    /// Reserves the numbers of new rows.
    pub fn new_rows(&mut self, count: u32) -> Range<u32> {
        self.rows += count;
        self.rows - count..self.rows
    }

    /// Returns a condition that some rows satisfy.
    pub fn some_rows(&mut self) -> String {
        let divisor = self.random.random_range(2..6);
        format!("n % {divisor} = {}", self.random.random_range(0..divisor))
    }

    /// Whether untorn must still keep the table's secret out after a change of names.
    pub fn can_follow_names(&self, table: &Table) -> bool {
        // Without event triggers, new columns are withheld. Those with which a source is added are
        // not new.
        let fails_closed = self.environment.notes == Notes::EventTriggers || !self.lacks_source;
        !table.hides_secret || table.is_known || fails_closed
    }

    /// Whether this session may add a table to the publication. An enclosing transaction may have
    /// locked that.
    pub fn can_publish(&self) -> bool {
        self.environment.publication == Publication::AllTables || self.session == APPLICATION
    }

    pub fn free_name(&mut self, table: &Table) -> Option<&'static str> {
        let is_free = |name: &&str| table.columns.iter().all(|column| column.name != *name);
        self.pick(&Vec::from_iter(NAMES.into_iter().filter(is_free)))
    }

    /// Most columns are `text`, so that a value in the wrong column causes no error.
    pub fn plain_column(&mut self, table: &Table) -> Option<Column> {
        let name = self.free_name(table)?;
        let serial = self.serial();
        let (sql_type, value) = match self.random.random_range(0..8) {
            0 => ("int", format!("# + {serial}")),
            1 => ("text", "CASE WHEN # % 9 = 0 THEN noise(#, 60) END".to_owned()),
            _ => ("text", format!("'v{serial}-' || #")),
        };
        Some(Column::new(name, Role::Plain, sql_type, &value))
    }

    pub fn can_add_stored(&self, table: &Table) -> bool {
        !table.sends_whole_rows() || self.environment.allows_stored_in_identity()
    }

    pub fn generated_column(&mut self, table: &Table) -> Option<Column> {
        let name = self.free_name(table)?;
        require(self.can_add_stored(table))?;
        let may_be_virtual = !table.sends_whole_rows() && self.chance(0.7);
        let role = match self.environment.generated {
            Generated::Absent => return None,
            Generated::Virtual if may_be_virtual => Role::Virtual,
            Generated::Virtual | Generated::Stored => Role::Stored,
        };
        // A virtual column cannot call a user's function.
        let mut value = format!("'g{}-' || #::text", self.serial());
        if role == Role::Stored && self.chance(0.6) {
            value = LABEL.to_owned();
        }
        Some(Column::new(name, role, "text", &value))
    }

    pub fn secret_column(&self, table: &Table) -> Option<Column> {
        let secret = Column::new("secret", Role::Secret, "text", &format!("'{MARK}-' || #"));
        (table.hides_secret && !table.has(Role::Secret)).then_some(secret)
    }

    /// Draws a table without partitions. The environment decides about most of its properties.
    pub fn table(&mut self, name: &str) -> Table {
        let environment = self.environment;
        let is_typical = name == "users" || self.chance(0.7);
        let mut table = Table {
            number: self.serial(),
            schema: "public".to_owned(),
            name: name.to_owned(),
            columns: Vec::new(),
            key: if is_typical { environment.key } else { Key::Int },
            key_columns: vec!["id"],
            is_key_dropped: false,
            identity: environment.identity,
            publication: environment.publication,
            has_check: environment.expressions == Expressions::SettingDependent && self.chance(0.5),
            partitions: Vec::new(),
            has_default_partition: false,
            views: Vec::new(),
            hides_secret: match environment.excluded_columns {
                ExcludedColumns::No => false,
                ExcludedColumns::OfNamedTables => ["users", "events"].contains(&name),
                ExcludedColumns::OfAllTables => true,
            },
            is_known: false,
        };
        // Filters and lists on a partitioned table would need `publish_via_partition_root`.
        let is_partitioned = name == "events";
        let is_whole = is_partitioned || (name != "users" && self.chance(0.5));
        if is_whole && table.publication != Publication::AllTables {
            table.publication = Publication::TableList;
        }
        if is_partitioned && table.identity == Identity::Index {
            table.identity = Identity::Default;
        }
        // Without a key, a table needs the event triggers, which do not exist before `init`.
        let gets_identity = environment.notes == Notes::EventTriggers
            && environment.publication == Publication::AllTables;
        if table.key == Key::Absent && !gets_identity {
            table.identity = Identity::Full;
        }
        if is_partitioned || table.publication == Publication::RowFilters || self.chance(0.2) {
            table.key_columns.push("day");
        }
        self.draw_columns(&mut table);
        table
    }

    fn draw_columns(&mut self, table: &mut Table) {
        table.columns = fixed_columns(table.key);
        // untorn cannot know the compression of a role's sessions.
        let has_lz4 = self.environment.compression == Compression::Lz4
            && self.environment.scope != Scope::ApplicationRole;
        if table.key == Key::Temporal {
            table.key_columns.push("valid");
        } else if has_lz4 && self.chance(0.3) {
            // Only lz4 compresses this enough for an index.
            let value = "CASE WHEN # % 8 = 0 THEN repeat(noise(#, 50), 2) ELSE '' END";
            table.columns.push(Column::new("url", Role::Fixed, "text NOT NULL", value));
            table.key_columns.push("url");
        }
        for _ in 0..self.random.random_range(2..=3) {
            table.columns.extend(self.plain_column(table));
        }
        for _ in 0..self.random.random_range(1..=2) {
            table.columns.extend(self.generated_column(table));
        }
        let is_named = ["users", "events"].contains(&table.name.as_str());
        if is_named || self.chance(0.6) {
            table.columns.extend(self.secret_column(table));
        }
        table.columns.shuffle(&mut self.random);
        if table.publication == Publication::ColumnLists {
            for column in &mut table.columns {
                let is_optional = column.role != Role::Fixed;
                column.is_listed = column.is_written() && (!is_optional || self.chance(0.6));
            }
        }
    }
}
