//! One run: draws what happens next, and checks the result.

use crate::history::{Change, Kinds, Migration, OldRows, Schema};
use crate::leader::Leader;
use crate::puller::{Delivery, Puller};
use crate::replica::{Replica, Values};
use crate::server::Server;
use crate::{Notes, Variant};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use untorn_core::coordinator::{Fence, TableCopy};
use untorn_core::record::LogPosition;

const DEPLOYMENTS: usize = 3;

#[derive(Clone, Copy, Default, Debug)]
pub struct Counts {
    /// Each shard's run of a migration counts.
    pub migrations: u64,
    pub row_copies: u64,
    pub key_copies: u64,
    pub backfills: u64,
}

struct World {
    variant: Variant,
    random: SmallRng,
    /// Draws `replica.hold`. It is separate, so that a seed has the same history with either value.
    switches: SmallRng,
    /// Draws the servers' sizes, and is separate for the same reason.
    sizes: SmallRng,
    /// Draws when the tables are checked, and is separate for the same reason.
    checks: SmallRng,
    leader: Leader,
    replica: Replica,
    shards: Vec<Puller>,
    schema: Schema,
    tables: usize,
    migrations: u64,
    backfills: u64,
}

/// Runs one history.
///
/// # Errors
/// The replica has wrong rows, is stuck, or has needed too many copies.
pub fn run(variant: Variant, seed: u64, is_traced: bool) -> Result<Counts, String> {
    let mut world = World::new(variant, seed, is_traced);
    let tables = world.tables;
    for deployment in 0..DEPLOYMENTS {
        let length = world.random.random_range(1..=variant.distance);
        let schema = world.schema.clone();
        let before = world.counts();
        let migrations = Vec::from_iter(
            (0..length).map(|_| world.schema.draw(&mut world.random, variant.kinds, tables)),
        );
        let done = if deployment == 0 {
            world.start(None, &migrations)?
        } else {
            vec![0; world.shards.len()]
        };
        world.roll(&migrations, done)?;
        if variant.has_strays {
            world.stray()?;
        }
        world.settle()?;
        world.check_rows()?;
        // A name that passes to another column needs a copy, unless no shard lags.
        if !reuses_name(&schema, &migrations) {
            world.check_copies(before)?;
        }
        if variant.has_exclusions {
            world.exclude()?;
        }
    }
    Ok(world.counts())
}

/// Whether these migrations of a schema give a column a name that another one has had.
fn reuses_name(schema: &Schema, migrations: &[Migration]) -> bool {
    let mut used = Vec::new();
    for (index, table) in schema.tables.iter().enumerate() {
        used.extend(table.columns.iter().map(|(name, _)| (index, *name)));
    }
    for Migration { table, changes, .. } in migrations {
        for change in changes {
            let (Change::Add(name, ..) | Change::Rename(_, name)) = change else { continue };
            if used.contains(&(*table, *name)) {
                return true;
            }
            used.push((*table, *name));
        }
    }
    false
}

/// Runs the given transactions, each on one of two shards, which must end with the same columns.
#[cfg(test)]
pub fn run_script(
    variant: Variant,
    seed: u64,
    script: &[(usize, &[Change])],
) -> Result<Counts, String> {
    let mut world = World::new(variant, seed, std::env::var_os("UNTORN_TRACE").is_some());
    world.start(Some(2), &[])?;
    for &(shard, changes) in script {
        let name = world.schema.tables[0].name.clone();
        world.migrate(shard, &Migration { table: 0, name, changes: changes.to_vec() });
        for _ in 0..world.random.random_range(0..20) {
            world.step()?;
        }
        if !world.has_fault(0.7) {
            world.settle()?;
        }
    }
    world.settle()?;
    world.schema = world.shards[0].server.schema.clone();
    world.check_rows()?;
    Ok(world.counts())
}

impl World {
    fn new(variant: Variant, seed: u64, is_traced: bool) -> Self {
        let mut random = SmallRng::seed_from_u64(seed);
        let tables = if variant.kinds == Kinds::Copying { 1 } else { random.random_range(1..=2) };
        let mut switches = SmallRng::seed_from_u64(!seed);
        let holds = switches.random_bool(0.75);
        let leader = Leader::new(holds, is_traced);
        Self {
            variant,
            random,
            switches,
            sizes: SmallRng::seed_from_u64(seed.rotate_left(32)),
            checks: SmallRng::seed_from_u64(seed.rotate_left(16)),
            leader,
            replica: Replica::new(holds),
            shards: Vec::new(),
            schema: Schema::default(),
            tables,
            migrations: 0,
            backfills: 0,
        }
    }

    fn trace(&self, line: std::fmt::Arguments<'_>) {
        if self.leader.is_traced {
            println!("{line}");
        }
    }

    fn has_fault(&mut self, probability: f64) -> bool {
        self.variant.has_faults && self.random.random_bool(probability)
    }

    /// Makes the first copies. Returns how many of the migrations each shard had run before.
    fn start(
        &mut self,
        shards: Option<usize>,
        migrations: &[Migration],
    ) -> Result<Vec<usize>, String> {
        let mut done = Vec::new();
        let has_dumps = self.has_fault(0.3);
        let common = self.random.random();
        let drawn = if self.variant.has_faults { self.random.random_range(1..=4) } else { 3 };
        for number in 0..shards.unwrap_or(drawn) {
            let dropped = if has_dumps { self.random.random_range(0..3) } else { 0 };
            let mut server =
                Server::new(number, self.tables, dropped, self.variant.notes != Notes::None);
            server.is_large = self.sizes.random_bool(0.4);
            server.insert_equal_rows(&mut SmallRng::seed_from_u64(common));
            (0..6).for_each(|_| server.write(&mut self.random));
            let count = if self.variant.has_strays {
                self.random.random_range(0..=migrations.len())
            } else {
                0
            };
            // The model has no operator who would accept the loss of a table under its old name.
            let earlier = migrations[..count]
                .iter()
                .take_while(|one| !matches!(one.changes[0], Change::RenameTable(_)));
            done.push(earlier.inspect(|migration| server.migrate(migration)).count());
            self.shards.push(Puller::new(server, &format!("shard{number}"), &mut self.leader));
        }
        let positions =
            Vec::from_iter(self.shards.iter().map(|shard| (shard.stream, shard.flushed())));
        self.leader.machine.handle_fence(
            self.leader.now(),
            Some(Fence { before: positions.clone(), prepared: Vec::new(), positions }),
        );
        self.settle()?;
        Ok(done)
    }

    fn roll(&mut self, migrations: &[Migration], mut done: Vec<usize>) -> Result<(), String> {
        // The daemon may be much faster or much slower than the migrations.
        let pace = [0, 2, 10, 25][self.random.random_range(0..4)];
        let mut shard = 0;
        while done.iter().any(|count| *count < migrations.len()) {
            if self.random.random_bool(0.4) {
                shard = self.random.random_range(0..self.shards.len());
            }
            let Some(migration) = migrations.get(done[shard]) else { continue };
            done[shard] += 1;
            self.migrate(shard, migration);
            for _ in 0..self.random.random_range(0..=pace) {
                self.step()?;
            }
            if self.variant.kinds == Kinds::Copying {
                self.settle()?;
            }
        }
        (0..20).try_for_each(|_| self.step())
    }

    fn migrate(&mut self, shard: usize, migration: &Migration) {
        self.trace(format_args!(
            "shard {shard} at {}: {migration}",
            self.shards[shard].flushed().term + 1
        ));
        self.migrations += 1;
        self.shards[shard].server.migrate(migration);
        if self.random.random_bool(0.6) {
            self.shards[shard].server.write(&mut self.random);
        }
    }

    /// One shard undoes a migration and repeats it, which the others never will.
    fn stray(&mut self) -> Result<(), String> {
        let table = &self.schema.tables[0];
        let &(column, of) = table.columns.last().unwrap();
        let changes = vec![Change::Drop(column), Change::Add(column, of, OldRows::Null)];
        self.migrate(0, &Migration { table: 0, name: table.name.clone(), changes });
        self.settle()
    }

    /// The operator excludes a column that has been replicated so far.
    fn exclude(&mut self) -> Result<(), String> {
        let table = self.random.random_range(0..self.tables);
        let columns = &mut self.schema.tables[table].columns;
        if columns.len() < 2 {
            return Ok(());
        }
        let (name, _) = columns.remove(self.random.random_range(0..columns.len()));
        self.trace(format_args!("exclude {name} of table {table}"));
        for shard in &mut self.shards {
            shard.server.exclude(table, name);
            shard.restart(&mut self.leader);
        }
        self.settle()
    }

    fn pull(&mut self, shard: usize) {
        let is_signed = self.variant.notes == Notes::Signed && !self.has_fault(0.1);
        let delivery = Delivery {
            is_signed,
            is_early: self.has_fault(0.1),
            loses_drop_notes: self.has_fault(0.05),
            is_in_doubt: self.variant.has_exclusions && !is_signed && self.has_fault(0.05),
        };
        if !self.shards[shard].is_caught_up() {
            self.trace(format_args!("  pull {shard}: {delivery:?}"));
        }
        self.shards[shard].pull(&mut self.leader, &mut self.replica, delivery);
    }

    fn poll(&mut self, shard: usize) {
        let shard = &mut self.shards[shard];
        if self.leader.machine.must_reopen(shard.stream) {
            shard.reopen(&mut self.leader);
        }
        // With signed notes, a reading is held back until the stream has passed it.
        if shard.is_caught_up() || self.variant.notes != Notes::Signed {
            shard.read(&mut self.leader);
        }
    }

    fn apply(&mut self) -> Result<(), String> {
        self.replica.apply()?;
        let Some((table, stream)) = self.replica.lacking.take() else { return Ok(()) };
        // Only polling can learn of a migration after the rows that follow it. Without a hold, those
        // rows do not wait for their copy.
        if self.variant.notes != Notes::None && self.replica.has_always_held {
            return Err(format!("a change to {table} of {stream} did not find its row"));
        }
        self.trace(format_args!("  {table} of {stream} lacks a row"));
        let reply = self.leader.machine.handle_missing_row(self.leader.now(), stream, table).value;
        if reply.is_held {
            self.replica.inconsistent_until = reply.position;
        } else if self.leader.holds {
            return Err(format!("readers see an old row of {table} next to the new one"));
        } else {
            self.replica.tolerated.insert((table, stream), reply.position);
        }
        self.leader.flush(&mut self.replica);
        Ok(())
    }

    fn step(&mut self) -> Result<(), String> {
        let shard = self.random.random_range(0..self.shards.len());
        match self.random.random_range(0..12) {
            0 => self.shards[shard].server.write(&mut self.random),
            1..6 => self.pull(shard),
            6..10 => self.shards[shard].copy(&mut self.leader, &mut self.replica),
            10 => self.poll(shard),
            _ => self.apply()?,
        }
        // An early check can only cost copies, so it runs where they are counted.
        if self.variant.copies.is_some() && self.checks.random_bool(0.1) {
            self.shards[shard].check_tables(&mut self.leader);
        }
        if self.has_fault(0.01) {
            self.leader.holds ^= self.switches.random_bool(0.25);
            self.replica.has_always_held &= self.leader.holds;
            self.trace(format_args!("  crash; then hold = {}", self.leader.holds));
            self.leader.restart(self.random.random_range(0..3));
            self.replica.inconsistent_until = LogPosition::default();
            self.replica.tolerated.clear();
            self.shards.iter_mut().for_each(|shard| shard.restart(&mut self.leader));
        }
        self.leader.flush(&mut self.replica);
        Ok(())
    }

    /// Runs until the status would be green.
    fn settle(&mut self) -> Result<(), String> {
        for _ in 0..200 {
            let was_caught_up = self.shards.iter().all(Puller::is_caught_up);
            for shard in 0..self.shards.len() {
                (0..3).for_each(|_| self.pull(shard));
                self.poll(shard);
                self.shards[shard].copy(&mut self.leader, &mut self.replica);
            }
            self.leader.flush(&mut self.replica);
            if self.leader.machine.state().commits.safe.is_some() {
                self.apply()?;
            }
            let state = self.leader.machine.state();
            let mut copies = self.shards.iter().flat_map(|shard| state.copies(shard.stream));
            if was_caught_up && self.replica.queue.is_empty() && copies.all(TableCopy::is_complete)
            {
                for Puller { stream, server, .. } in &self.shards {
                    self.backfills += self.replica.backfill(*stream, |mapping| {
                        let name = mapping.source_names.get(stream).unwrap_or(&mapping.name);
                        server.read(name).unwrap()
                    });
                }
                return Ok(());
            }
        }
        Err(format!("stuck, awaiting {:?}", self.leader.machine.state().parts.holds.awaited))
    }

    /// Compares the rows by the names that all shards have by now.
    fn check_rows(&self) -> Result<(), String> {
        for table in &self.schema.tables[..self.tables] {
            let name = &table.name;
            let mut expected: Vec<Values> = Vec::new();
            for shard in &self.shards {
                let (relation, rows) = shard.server.read(name).unwrap();
                let named = |row: Vec<_>| {
                    relation
                        .columns
                        .iter()
                        .zip(row)
                        .filter_map(|(column, value)| Some((column.name.clone(), value?)))
                        .collect()
                };
                expected.extend(rows.into_iter().map(|row| -> Values { named(row) }));
            }
            let (id, _) = self
                .leader
                .machine
                .state()
                .tables
                .find(name)
                .ok_or(format!("{name} is missing"))?;
            let mut found = Vec::from_iter(self.replica.rows(id).cloned());
            for row in &mut found {
                row.retain(|name, _| {
                    ["id", "tenant"].contains(&&**name)
                        || table.columns.iter().any(|(own, _)| own == name)
                });
            }
            let count = |rows: &[Values], row| rows.iter().filter(|other| *other == row).count();
            let missing = expected.iter().find(|row| count(&found, *row) < count(&expected, *row));
            if missing.is_some() || found.len() != expected.len() {
                let extra = found.iter().find(|row| {
                    missing.map_or(!expected.contains(row), |missing| {
                        missing.get("id") == row.get("id")
                    })
                });
                self.trace(format_args!("expected: {expected:?}\nfound: {found:?}"));
                return Err(format!("{name} lacks {missing:?}, and has {extra:?}"));
            }
        }
        self.replica
            .missed
            .first()
            .map_or(Ok(()), |part| Err(format!("a change to {part:?} did not find its row")))
    }

    fn counts(&self) -> Counts {
        Counts {
            migrations: self.migrations,
            backfills: self.backfills,
            row_copies: self.shards.iter().map(|shard| shard.row_copies).sum(),
            key_copies: self.shards.iter().map(|shard| shard.key_copies).sum(),
        }
    }

    /// Fails if the migrations since `before` have cost more copies than the variant allows.
    fn check_copies(&self, before: Counts) -> Result<(), String> {
        let Some(each) = self.variant.copies else { return Ok(()) };
        let now = self.counts();
        if now.row_copies - before.row_copies > each * (now.migrations - before.migrations)
            || each == 0 && now.key_copies > before.key_copies
        {
            return Err(format!("too many copies: {now:?} after {before:?}"));
        }
        Ok(())
    }
}
