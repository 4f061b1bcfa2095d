//! `GROUP BY` and `DISTINCT`. DataFusion tells which group a row belongs to.

use super::evaluate::Row;
use super::fold::State;
use super::memory::{Budget, Held};
use super::operators::schema;
use super::{Chunk, Chunks, Env, columnwise};
use crate::console::error::Result;
use crate::console::sql::errors::internal;
use crate::console::sql::expr::{Column, Expr};
use crate::console::sql::plan::Aggregate;
use datafusion_physical_plan::aggregates::group_values::{GroupValues, new_group_values};
use datafusion_physical_plan::aggregates::order::GroupOrdering;

struct Groups {
    env: Env,
    aggregates: Vec<(Column, Aggregate)>,
    /// For each group in the order of their first rows, one for each aggregate.
    states: Vec<State>,
    budget: Budget,
}

/// Gives each key its place in the order in which they come.
struct Places {
    known: Box<dyn GroupValues>,
    bytes: usize,
    /// By DataFusion's numbers, which need not rise within a chunk.
    by_number: Vec<Option<u32>>,
    count: u32,
}

pub fn group(
    env: &Env,
    input: Chunks,
    keys: &[Expr],
    aggregates: &[(Column, Aggregate)],
    needed: &[Column],
) -> Result<Chunks> {
    let mut groups =
        Groups { env: env.clone(), aggregates: aggregates.to_vec(), states: Vec::new(), budget: env.budget() };
    let firsts = if keys.is_empty() { groups.read_as_one(input)? } else { groups.read(input, keys, needed)? };
    let columns: Vec<_> = aggregates.iter().map(|(column, _)| *column).collect();
    let (mut done, zone) = (0, env.execution.caller.zone);
    Ok(Box::new(firsts.map(move |chunk| {
        let (chunk, start) = (chunk?, done);
        done += chunk.rows;
        chunk.with(&columns, &mut groups.env.budget(), &mut |_, index, row| {
            let (column, aggregate) = &groups.aggregates[index];
            std::mem::take(&mut groups.states[(start + row) * columns.len() + index]).finish(aggregate, column.ty, zone)
        })
    })))
}

impl Groups {
    fn read_as_one(&mut self, input: Chunks) -> Result<Chunks> {
        self.states.resize_with(self.aggregates.len(), State::default);
        for chunk in input {
            self.add(&chunk?, |_| 0)?;
        }
        Ok(Box::new(std::iter::once(Ok(Chunk { rows: 1, columns: Vec::new() }))))
    }

    /// Answers the first row of each group.
    fn read(&mut self, input: Chunks, keys: &[Expr], needed: &[Column]) -> Result<Chunks> {
        let known = new_group_values(schema(keys.iter().map(|key| key.ty)), &GroupOrdering::None).map_err(internal)?;
        let mut places = Places { known, bytes: 0, by_number: Vec::new(), count: 0 };
        let carried: Vec<_> =
            needed.iter().filter(|it| self.aggregates.iter().all(|(own, _)| own != *it)).copied().collect();
        let (mut firsts, mut numbers) = (Held::new(self.env.budget()), Vec::new());
        for chunk in input {
            let chunk = chunk?;
            places.known.intern(&self.env.arrays(&chunk, keys)?, &mut numbers).map_err(internal)?;
            let new = places.assign(&mut numbers, &mut self.budget)?;
            if !new.is_empty() {
                self.budget.add(new.len() * self.aggregates.len() * size_of::<State>())?;
                self.states.resize_with(places.count as usize * self.aggregates.len(), State::default);
                firsts.push(chunk.keep(&carried)?.take(new)?)?;
            }
            self.add(&chunk, |row| numbers[row])?;
        }
        Ok(firsts.drain())
    }

    fn add(&mut self, chunk: &Chunk, group_of: impl Fn(usize) -> usize) -> Result {
        for (index, (column, aggregate)) in self.aggregates.iter().enumerate() {
            let place = |row| group_of(row) * self.aggregates.len() + index;
            for row in columnwise::fold(chunk, aggregate, &mut self.states, place) {
                self.states[place(row)].add(aggregate, column.ty, Row::new(&self.env, chunk, row), &mut self.budget)?;
            }
        }
        Ok(())
    }
}

impl Places {
    /// Turns DataFusion's numbers into places, and answers the rows that begin a group.
    fn assign(&mut self, numbers: &mut [usize], budget: &mut Budget) -> Result<Vec<u32>> {
        self.by_number.resize(self.known.len(), None);
        let bytes = self.known.size() + self.by_number.capacity() * size_of::<Option<u32>>();
        budget.add(bytes.saturating_sub(self.bytes))?;
        self.bytes = self.bytes.max(bytes);
        let mut new = Vec::new();
        for (row, number) in numbers.iter_mut().enumerate() {
            *number = *self.by_number[*number].get_or_insert_with(|| {
                new.push(row as u32);
                self.count += 1;
                self.count - 1
            }) as usize;
        }
        Ok(new)
    }
}
