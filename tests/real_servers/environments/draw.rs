//! Draws a history: it composes operations into transactions, and those into periods that each end
//! with a comparison.

use super::environment::{
    Bounds, Clock, Delivery, Environment, ExcludedSchemas, Expressions, Isolation, Joining, Notes,
    Outage, Partitions, Publication, Scope, SourceVersion, Sources, Upgraded,
};
use super::history::{ADMINISTRATOR, APPLICATION, Step};
use super::invariants::{self, Transfer};
use super::operations::{self, ADDITIONS, Effect, MIGRATIONS, Operation, WRITES};
use super::table::Table;
use super::writer::Writer;
use super::{divergence, partitions, servers};
use rand::RngExt;
use rand::seq::SliceRandom;

const PERIODS: usize = 3;

/// Returns text that no method can compress.
const NOISE: &str = "CREATE FUNCTION noise(int, int) RETURNS text RETURN (SELECT string_agg(\
    encode(sha256(int4send($1) || int4send(g)), 'base64'), '') FROM generate_series(1, $2) g)";

/// Publishes generated columns as `untorn init` does.
const PUBLISH_GENERATED: &str = "\
    ALTER PUBLICATION untorn SET (publish_generated_columns = stored); \
    COMMENT ON PUBLICATION untorn IS 'untorn ignores generated columns'";

/// A row that the first two shards have for a while.
struct Overlap {
    table: u32,
    row: u32,
}

struct Drawing {
    writer: Writer,
    /// The tables that no open transaction has taken.
    tables: Vec<Table>,
    migrations: Vec<Operation>,
    overlaps: Vec<Overlap>,
    /// Whether a transaction has been prepared since this was last reset.
    has_prepared: bool,
}

pub fn history(environment: Environment, seed: u64) -> Vec<Step> {
    let mut writer = Writer::new(environment, seed);
    let mut migrations = Vec::new();
    for group in MIGRATIONS {
        let weight = writer.pick(&[1, 1, 4]).unwrap();
        migrations.extend(group.repeat(weight));
    }
    let tables = Vec::new();
    let mut drawing =
        Drawing { writer, tables, migrations, overlaps: Vec::new(), has_prepared: false };
    drawing.prepare_sources();
    drawing.create_tables();
    invariants::create(&mut drawing.writer, PERIODS);
    divergence::create(&mut drawing.writer);
    drawing.install();
    for period in 1..=PERIODS {
        drawing.period(period);
        if period == 1 && environment.upgraded == Upgraded::Replica {
            drawing.push(Step::UpgradeReplica);
        }
        if period == 2 && drawing.writer.lacks_source {
            drawing.push(Step::Install { sources: 2 });
            drawing.writer.lacks_source = false;
            drawing.compare();
        }
    }
    drawing.rename_without_copy();
    drawing.writer.steps
}

impl Drawing {
    fn push(&mut self, step: Step) {
        self.writer.steps.push(step);
    }

    fn prepare_sources(&mut self) {
        let writer = &mut self.writer;
        let environment = writer.environment;
        let target = match environment.scope {
            Scope::Database => "DATABASE postgres",
            Scope::Server => "SYSTEM",
            Scope::AllRoles => "ROLE ALL",
            Scope::ApplicationRole => "ROLE app",
        };
        writer.session = ADMINISTRATOR;
        for setting in environment.settings() {
            writer.run(format!("ALTER {target} SET {setting}"));
        }
        writer.run("SELECT pg_reload_conf()");
        writer.session = APPLICATION;

        // Applications often declare such a function immutable, although it is not.
        let label = match environment.expressions {
            Expressions::SettingDependent => "concat($1, $2, $3, $4)",
            Expressions::Immutable => "extract(epoch FROM $1) || md5(float8send($3) || $4)",
        };
        writer.run(format!(
            "CREATE FUNCTION label(timestamptz, interval, float8, bytea) RETURNS text IMMUTABLE \
             LANGUAGE plpgsql AS 'BEGIN RETURN {label}; END'"
        ));
        writer.run(NOISE);
        if let Some(sql) = super::table::prerequisite(environment.key) {
            writer.run(sql);
        }
        if environment.publication != Publication::AllTables {
            writer.run("CREATE PUBLICATION untorn");
            if environment.source_version == SourceVersion::V18 && environment.sends_whole_rows() {
                writer.run(PUBLISH_GENERATED);
            }
        }
        if environment.upgraded == Upgraded::Replica {
            writer.run(servers::KEPT_TABLES);
        }
        if environment.upgraded != Upgraded::Neither {
            writer.other_views.push("materialized_kept".to_owned());
            operations::publish(writer, "kept_1");
            for source in writer.sources() {
                writer.run_at(source, format!("INSERT INTO kept_1 VALUES ({source} + 1)"));
            }
        }
    }

    fn create_tables(&mut self) {
        let writer = &mut self.writer;
        let environment = writer.environment;
        for name in ["users", "events", "things"] {
            let mut table = writer.table(name);
            if name == "events" {
                table.partitions = partitions::draw_slot(writer, 0);
                table.has_default_partition = match environment.partitions {
                    Partitions::WithDefault => true,
                    Partitions::Flat => false,
                    Partitions::Nested => writer.chance(0.5),
                };
            }
            if name == "things" && environment.excluded_schemas == ExcludedSchemas::Yes {
                table.schema = "staging".to_owned();
            }
            operations::create(writer, &table);
            partitions::create_first(writer, &table);
            operations::insert(writer, &mut table);
            operations::insert(writer, &mut table);
            if writer.chance(0.3) {
                partitions::add(writer, &mut table);
            }
            if writer.chance(0.4) {
                operations::create_view(writer, &mut table);
            }
            self.tables.push(table);
        }
    }

    fn install(&mut self) {
        let environment = self.writer.environment;
        self.writer.lacks_source = environment.joining == Joining::Later;
        self.begin_overlap();
        let sources = environment.source_count() - usize::from(self.writer.lacks_source);
        self.push(Step::Install { sources });
        self.push(Step::UntilReadable);
        // The upgrade numbers these anew, and they then have the OIDs of the older tables.
        if environment.upgraded == Upgraded::Replica {
            self.writer.run(servers::KEPT_FUNCTIONS);
        }
        self.compare();
    }

    fn period(&mut self, number: usize) {
        self.shift_clock();
        let start = self.writer.steps.len();
        invariants::transfer(&mut self.writer);
        invariants::remove_member(&mut self.writer, number);
        for _ in 0..self.writer.random.random_range(2..=3) {
            self.begin_overlap();
            self.deployment();
        }
        // A fault often shows only in the next rows.
        for table in &mut self.tables {
            operations::insert(&mut self.writer, table);
        }
        self.add_outages(start);
        self.compare();
    }

    fn shift_clock(&mut self) {
        let sign = match self.writer.environment.clock {
            Clock::Right => return,
            Clock::Fast => 1,
            Clock::Slow => -1,
        };
        let seconds = sign * self.writer.pick(&[1, 5, 3600]).unwrap();
        self.writer.steps.extend([Step::Clock { seconds }, Step::Linger]);
    }

    /// Draws a few transactions. One source may run all of them before the other begins.
    fn deployment(&mut self) {
        let start = self.writer.steps.len();
        self.has_prepared = false;
        invariants::change_cache(&mut self.writer);
        divergence::change(&mut self.writer);
        for _ in 0..self.writer.random.random_range(1..=2) {
            self.transaction();
        }
        if !self.has_prepared && self.writer.chance(0.6) {
            let first = self.writer.random.random_range(self.writer.sources());
            self.push(Step::Pause { source: first });
            let is_later = |step: &Step| step.source().is_some_and(|source| source != first);
            self.writer.steps[start..].sort_by_key(is_later);
        }
    }

    fn add_outages(&mut self, start: usize) {
        let Writer { environment, random, steps, .. } = &mut self.writer;
        match environment.outage {
            Outage::Never => {}
            Outage::Stopped => {
                let middle = start.midpoint(steps.len());
                steps.insert(random.random_range(middle..=steps.len()), Step::Start);
                steps.insert(random.random_range(start..=start.midpoint(middle)), Step::Stop);
            }
            Outage::Killed => steps.insert(random.random_range(start..=steps.len()), Step::Kill),
        }
    }

    /// Gives two shards the same key, in different spellings if it has any.
    fn begin_overlap(&mut self) {
        let writer = &mut self.writer;
        if writer.environment.sources != Sources::Shards || writer.chance(0.3) {
            return;
        }
        let Some(table) = writer.pick(&self.tables) else { return };
        let rows = writer.new_rows(1);
        let row = rows.start;
        let insert = table.insert_sql(rows, &[1]);
        writer.run_at(0, &insert);
        match table.respelled_id() {
            Some(id) => {
                let respell = format!("UPDATE {} SET id = {id} WHERE n = {row}", table.qualified());
                writer.run_at(1, format!("{insert}; {respell}"));
            }
            None => writer.run_at(1, insert),
        }
        self.overlaps.push(Overlap { table: table.number, row });
    }

    /// Leaves each of those rows to one shard, because the status is not green while they differ.
    fn end_overlaps(&mut self) {
        for Overlap { table, row } in std::mem::take(&mut self.overlaps) {
            let Some(table) = self.tables.iter().find(|it| it.number == table) else { continue };
            let name = table.qualified();
            let loser = self.writer.random.random_range(0..2);
            self.writer.run_at(loser, format!("DELETE FROM {name} WHERE n = {row}"));
            if self.writer.chance(0.5) {
                self.writer
                    .run_at(1 - loser, format!("UPDATE {name} SET ratio = 1 WHERE n = {row}"));
            }
        }
    }

    fn compare(&mut self) {
        self.end_overlaps();
        // The replica's materialized views may have newer rows than an earlier refresh has seen.
        let mut views = Vec::from_iter(self.tables.iter().flat_map(|table| table.views.clone()));
        views.extend_from_slice(&self.writer.other_views);
        for view in views.iter().filter(|view| view.starts_with("materialized")) {
            self.writer.run(format!("REFRESH MATERIALIZED VIEW {view}"));
        }
        if self.writer.environment.withholds_new_columns() {
            self.push(Step::Admit);
        }
        self.push(Step::Compare);
        for table in &mut self.tables {
            table.is_known = true;
        }
    }

    /// No switch may make a rename cost a copy.
    fn rename_without_copy(&mut self) {
        // The manual lists filters, lists, and partitions of only one source as reasons for a copy.
        let has_equal_bounds = self.writer.environment.bounds == Bounds::Equal;
        let is_whole = |table: &&mut Table| {
            matches!(table.publication, Publication::AllTables | Publication::TableList)
                && (has_equal_bounds || !table.is_partitioned())
        };
        let Some(table) = self.tables.iter_mut().find(is_whole) else { return };
        if self.writer.environment.notes == Notes::EventTriggers {
            // The manual also allows a copy for the first migration after a large or prepared one
            // has rolled back, so only the second rename counts.
            for _ in 0..2 {
                operations::rename_column(&mut self.writer, table);
                self.writer.steps.push(Step::Compare);
            }
            self.writer.steps.push(Step::ExpectNoCopy);
        }
    }

    /// Draws a transaction on one or two tables. Other sessions may use the rest meanwhile.
    fn transaction(&mut self) {
        let environment = self.writer.environment;
        let delivery = self.usually(environment.delivery, Delivery::ALL);
        let is_streamed = delivery == Delivery::Streamed || self.writer.chance(0.1);
        let isolation = match self.usually(environment.isolation, Isolation::ALL) {
            Isolation::ReadCommitted => "READ COMMITTED",
            Isolation::RepeatableRead => "REPEATABLE READ",
            Isolation::Serializable => "SERIALIZABLE",
        };
        self.writer.run(format!("BEGIN ISOLATION LEVEL {isolation}; SELECT pg_current_xact_id()"));
        let commits = self.writer.chance(if is_streamed { 0.7 } else { 0.9 });
        let transfer = Transfer::begin(&mut self.writer, delivery == Delivery::TwoPhase, commits);
        self.tables.shuffle(&mut self.writer.random);
        let count = self.writer.random.random_range(1..=2).min(self.tables.len());
        let mut own = self.tables.split_off(self.tables.len() - count);
        if delivery == Delivery::Concurrent {
            self.change_after_snapshot(&mut own);
        }

        let before = own.clone();
        for _ in 0..self.writer.random.random_range(1..=2) {
            self.subtransaction(&mut own, is_streamed);
            if delivery == Delivery::Concurrent {
                self.run_concurrently();
            }
        }
        for table in &mut own {
            if self.writer.chance(0.8) {
                operations::restore_key(&mut self.writer, table);
            }
        }

        transfer.prepare(&mut self.writer);
        if delivery == Delivery::TwoPhase {
            self.has_prepared = true;
            self.run_concurrently();
        }
        transfer.end(&mut self.writer);
        self.tables.extend(if commits { own } else { before });
    }

    fn usually<T: Copy>(&mut self, usual: T, all: &[T]) -> T {
        if self.writer.chance(0.75) { usual } else { self.writer.pick(all).unwrap() }
    }

    /// Lets another session change tables that the transaction has not locked yet.
    fn change_after_snapshot(&mut self, own: &mut [Table]) {
        self.writer.session += 1;
        for table in own.iter_mut().filter(|table| !table.is_partitioned()) {
            let operation = self.writer.pick(ADDITIONS).unwrap();
            operation(&mut self.writer, table);
        }
        self.writer.session -= 1;
    }

    fn run_concurrently(&mut self) {
        let is_outermost = self.writer.session == APPLICATION;
        if is_outermost && !self.tables.is_empty() && self.writer.chance(0.5) {
            self.writer.session += 1;
            self.transaction();
            self.writer.session -= 1;
        }
        if self.writer.chance(0.5) {
            self.writer.pause();
        }
    }

    fn subtransaction(&mut self, own: &mut Vec<Table>, is_streamed: bool) {
        let before = own.clone();
        let has_savepoint = self.writer.chance(0.3);
        if has_savepoint {
            self.writer.run("SAVEPOINT part");
        }
        let count = self.writer.random.random_range(2..=5);
        let bulk_after = self.writer.random.random_range(0..count * 3 / 2);
        for done in 0..count {
            self.operate(own);
            if is_streamed
                && done == bulk_after
                && let Some(table) = own.last()
            {
                operations::insert_bulk(&mut self.writer, table);
            }
        }
        if has_savepoint && self.writer.chance(0.5) {
            self.writer.run("ROLLBACK TO part");
            *own = before;
        }
    }

    /// Applies one operation to one of the transaction's tables.
    fn operate(&mut self, own: &mut Vec<Table>) {
        let choices = if self.writer.chance(0.45) { WRITES } else { &self.migrations };
        while !own.is_empty() {
            let index = self.writer.random.random_range(0..own.len());
            let operation = self.writer.pick(choices).unwrap();
            match operation(&mut self.writer, &mut own[index]) {
                None => continue,
                Some(Effect::Same) => {}
                Some(Effect::Created(table)) => own.push(*table),
                Some(Effect::Dropped) => drop(own.remove(index)),
            }
            return;
        }
    }
}
