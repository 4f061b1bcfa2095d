//! Window functions, over rows that are sorted by partition and order.

use super::evaluate::{Arguments, Row};
use super::fold::State;
use super::memory::{Budget, Held};
use super::{Chunk, Chunks, Env};
use crate::console::error::Result;
use crate::console::sql::errors::fail;
use crate::console::sql::expr::Expr;
use crate::console::sql::functions::Rank;
use crate::console::sql::plan::Window;
use crate::console::sql::types::Value;
use crate::limits::SQL_CHUNK_ROWS;
use std::ops::Range;

struct Walk {
    env: Env,
    window: Window,
    rows: Chunk,
    order: Vec<Expr>,
    partition: Range<usize>,
    /// The rows that are equal to the current one in the window's order, and how many such runs the partition had.
    peers: Range<usize>,
    runs: i64,
    /// The aggregate of the rows `folded`.
    state: (State, Budget),
    folded: Range<usize>,
}

pub fn window(env: &Env, input: Chunks, window: &Window) -> Result<Chunks> {
    let (rows, budget) = Held::whole(input, env.budget())?;
    let mut walk = Walk {
        env: env.clone(),
        window: window.clone(),
        rows: rows.clone(),
        order: window.order.iter().map(|order| order.key.clone()).collect(),
        partition: 0..0,
        peers: 0..0,
        runs: 0,
        state: (State::default(), env.budget()),
        folded: 0..0,
    };
    Ok(Box::new(rows.pieces(SQL_CHUNK_ROWS).enumerate().map(move |(number, piece)| {
        let _until_the_last_piece = &budget;
        piece.with(&[walk.window.column], &mut walk.env.budget(), &mut |_, _, row| {
            walk.value(number * SQL_CHUNK_ROWS + row)
        })
    })))
}

impl Walk {
    fn row(&self, index: usize) -> Row<'_> {
        Row::new(&self.env, &self.rows, index)
    }

    /// The rows from `start` on that have its keys.
    fn run_from(&self, start: usize, end: usize, keys: &[Expr]) -> Result<Range<usize>> {
        let first: Arguments = self.row(start).values(keys)?;
        for index in start + 1..end {
            if self.row(index).values(keys)? != first {
                return Ok(start..index);
            }
        }
        Ok(start..end)
    }

    /// Rows are asked for in their order.
    fn value(&mut self, index: usize) -> Result<Value> {
        if index == self.partition.end {
            (self.partition, self.runs) = (self.run_from(index, self.rows.rows, &self.window.partition)?, 0);
        }
        if index == self.peers.end {
            (self.peers, self.runs) = (self.run_from(index, self.partition.end, &self.order)?, self.runs + 1);
        }
        match self.window.rank {
            Some(rank) => self.rank(rank, index),
            None => self.aggregate(self.frame(index)),
        }
    }

    fn frame(&self, index: usize) -> Range<usize> {
        let (frame, partition) = (self.window.frame, &self.partition);
        let current = if frame.with_peers { self.peers.clone() } else { index..index + 1 };
        let moved =
            |from: usize, by: i64| from.saturating_add_signed(by as isize).clamp(partition.start, partition.end);
        let start = frame.start.map_or(partition.start, |by| moved(current.start, by));
        start..frame.end.map_or(partition.end, |by| moved(current.end, by)).max(start)
    }

    fn aggregate(&mut self, frame: Range<usize>) -> Result<Value> {
        if frame.start != self.folded.start || frame.end < self.folded.end {
            self.env.tick()?;
            (self.state, self.folded) = ((State::default(), self.env.budget()), frame.start..frame.start);
        }
        let (Window { call, column, .. }, (state, budget)) = (&self.window, &mut self.state);
        for index in self.folded.end..frame.end {
            state.add(call, column.ty, Row::new(&self.env, &self.rows, index), budget)?;
        }
        self.folded = frame;
        state.so_far(call.fold, column.ty)
    }

    fn rank(&self, rank: Rank, index: usize) -> Result<Value> {
        let (args, start, size) = (&self.window.call.args, self.partition.start, self.partition.len());
        let argument =
            |number: usize, row: usize| args.get(number).map_or(Ok(Value::Null), |arg| self.row(row).value(arg));
        let first_at = |row: Option<usize>| row.map_or(Ok(Value::Null), |row| argument(0, row));
        match rank {
            Rank::RowNumber => Ok(((index - start + 1) as i64).into()),
            Rank::WithGaps => Ok(((self.peers.start - start + 1) as i64).into()),
            Rank::Dense => Ok(self.runs.into()),
            Rank::Percent => Ok(((self.peers.start - start) as f64 / (size - 1).max(1) as f64).into()),
            Rank::Cumulative => Ok(((self.peers.end - start) as f64 / size as f64).into()),
            Rank::Tile => tile(&argument(0, start)?, (index - start) as i64, size as i64),
            Rank::First => first_at(self.frame(index).next()),
            Rank::Last => first_at(self.frame(index).next_back()),
            Rank::Neighbour(direction) => match if args.len() > 1 { argument(1, index)? } else { Value::Int(1) } {
                Value::Null => Ok(Value::Null),
                distance => match index.checked_add_signed((distance.int() * direction) as isize) {
                    Some(other) if self.partition.contains(&other) => argument(0, other),
                    _ => argument(2, index),
                },
            },
        }
    }
}

/// The first tiles have one row more.
fn tile(tiles: &Value, row: i64, rows: i64) -> Result<Value> {
    match *tiles {
        Value::Int(..=0) => fail("22014", "argument of ntile must be greater than zero"),
        Value::Int(tiles) => {
            let (size, larger) = (rows / tiles, rows % tiles);
            Ok((1 + if row < larger * (size + 1) { row / (size + 1) } else { (row - larger) / size }).into())
        }
        _ => Ok(Value::Null),
    }
}
