//! A reader of one stream that checks the contract on positions, renders records as text, and
//! applies them to in-memory rows, as a replica of this one stream would.

use async_trait::async_trait;
use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use untorn_api::source::{
    Catalog, NewSlot, OpenBranch, Resume, Source, SourceError, Stream, StreamEvent,
};
use untorn_core::coordinator::RelationInfo;
use untorn_core::record::{
    Cell, Column, DroppedChunks, Involved, Key, OpId, Record, SourceBatch, SourceTabletId,
    SourceTransactionId, StagedChunk, TableId, TableSchema, Write, WriteOp,
};

/// How long a test waits for an expected event. Only a broken stream takes this long.
const TIMEOUT: Duration = Duration::from_secs(60);

/// An in-memory substitute for the transaction log's catalog.
#[derive(Default)]
pub struct MemoryCatalog(Mutex<Vec<TableSchema>>);

#[async_trait]
impl Catalog for MemoryCatalog {
    async fn table(
        &self,
        name: &str,
        columns: Vec<Column>,
        _: Option<RelationInfo>,
    ) -> Result<TableSchema, SourceError> {
        let mut known = self.0.lock().unwrap();
        if let Some(schema) =
            known.iter().find(|schema| schema.name == name && schema.columns == columns)
        {
            return Ok(schema.clone());
        }
        let before =
            known.iter().filter(|schema| schema.name == name).max_by_key(|schema| schema.version);
        let fresh = || TableId(known.iter().map(|schema| schema.table.0).max().unwrap_or(0) + 1);
        let table = before.map_or_else(fresh, |schema| schema.table);
        let version = before.map_or(1, |schema| schema.version + 1);
        let schema = TableSchema { table, name: name.into(), version, columns };
        known.push(schema.clone());
        Ok(schema)
    }
}

impl MemoryCatalog {
    /// Returns the newest schema of a table.
    pub fn newest(&self, table: TableId) -> TableSchema {
        let known = self.0.lock().unwrap();
        known
            .iter()
            .filter(|schema| schema.table == table)
            .max_by_key(|schema| schema.version)
            .unwrap()
            .clone()
    }
}

/// A stream, and what has been received from it.
pub struct Replay {
    pub catalog: Arc<MemoryCatalog>,
    /// The resume point, maintained as the transaction log would.
    pub resume: Resume,
    /// The records as text, without positions. Ordinary transactions appear as `NAME:#`.
    pub transcript: Vec<String>,
    /// The positions of the records, in the same order.
    pub positions: Vec<OpId>,
    /// The rows of all tables by name and key.
    pub rows: BTreeMap<(String, Key), Vec<Cell>>,
    /// The size of the largest event, in bytes.
    pub largest: usize,
    /// The number of chunks received.
    pub chunks: usize,
    /// The highest head position received.
    pub head: OpId,
    stream: Option<Box<dyn Stream>>,
    /// The writes of the transactions that have not ended yet.
    pending: HashMap<SourceTransactionId, Vec<Write>>,
    /// The chunks that no transaction has adopted yet, by connection and transaction ID.
    staged: HashMap<(u64, u32), Vec<StagedChunk>>,
}

impl Replay {
    pub fn new() -> Self {
        Self {
            catalog: Arc::default(),
            resume: Resume { stream: SourceTabletId(7), ..Resume::default() },
            transcript: Vec::new(),
            positions: Vec::new(),
            rows: BTreeMap::new(),
            largest: 0,
            chunks: 0,
            head: OpId::ZERO,
            stream: None,
            pending: HashMap::new(),
            staged: HashMap::new(),
        }
    }

    /// Creates the slot, reads its copy, and opens the stream at the slot's start.
    pub async fn begin(&mut self, source: &dyn Source) {
        // The session of a previous attempt may still exist on the server.
        let deadline = std::time::Instant::now() + TIMEOUT;
        let slot = loop {
            match source.create_slot().await {
                Err(SourceError::Retry(_)) if std::time::Instant::now() < deadline => {
                    tokio::time::sleep(Duration::from_millis(50)).await
                }
                slot => break slot.unwrap(),
            }
        };
        self.copy(slot).await;
        self.open(source).await.unwrap();
    }

    /// Reads a slot's copy.
    pub async fn copy(&mut self, slot: NewSlot) {
        self.resume.after = slot.start;
        self.resume.identity = slot.identity;
        let snapshot = slot.snapshot.unwrap();
        assert_eq!(snapshot.position(), slot.start);
        for table in snapshot.tables() {
            let mut reader =
                snapshot.read(&table.published.name, self.catalog.clone()).await.unwrap();
            let name = reader.schema().name.clone();
            while let Some((rows, _)) = reader.next().await.unwrap() {
                for (key, row) in rows {
                    let before = self.rows.insert((name.clone(), key), row.cells);
                    assert!(before.is_none(), "a row was copied twice");
                }
            }
        }
    }

    /// Opens the stream at the resume point.
    pub async fn open(&mut self, source: &dyn Source) -> Result<(), SourceError> {
        let (stream, connection) = source.open(self.resume.clone(), self.catalog.clone()).await?;
        tokio::spawn(connection);
        self.staged.clear();
        self.stream = Some(stream);
        Ok(())
    }

    /// Opens the stream at the resume point, retrying as long as the source returns a retryable
    /// error.
    pub async fn reopen(&mut self, source: &dyn Source) {
        let again = async {
            while let Err(error) = self.open(source).await {
                assert!(matches!(error, SourceError::Retry(_)), "{error}");
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, again).await.expect("could not reopen the stream");
    }

    /// Drops the connection and rewinds to an earlier resume point, discarding the records received
    /// so far.
    pub fn rewind(&mut self, resume: Resume) {
        self.close();
        self.pending.retain(|transaction, _| {
            resume.open_branches.iter().any(|open| open.transaction == *transaction)
        });
        self.resume = resume;
        self.take_transcript();
    }

    /// Drops the connection.
    pub fn close(&mut self) {
        self.stream = None;
        self.staged.clear();
    }

    /// The open stream.
    pub fn stream(&mut self) -> &mut dyn Stream {
        self.stream.as_deref_mut().unwrap()
    }

    /// Receives and processes one event.
    pub async fn step(&mut self) -> Result<(), SourceError> {
        let event = tokio::time::timeout(TIMEOUT, self.stream().next()).await;
        match event.unwrap_or_else(|_| {
            panic!(
                "timed out waiting for an event; received so far:\n{}",
                self.transcript.join("\n")
            )
        })? {
            StreamEvent::Notice(notice) => {
                panic!("unexpected notice from a PostgreSQL server: {notice:?}")
            }
            StreamEvent::Batch(batch) => self.process_batch(batch),
            StreamEvent::Chunk(chunk) => {
                self.largest = self.largest.max(chunk.bytes);
                self.chunks += 1;
                self.staged.entry((chunk.connection, chunk.xid)).or_default().push(chunk);
            }
            StreamEvent::Dropped(DroppedChunks { connection, xid, sub_xid }) => {
                let staged = self.staged.entry((connection, xid)).or_default();
                // Without a `sub_xid`, all of the transaction's chunks are dropped.
                staged.retain(|chunk| sub_xid.is_some_and(|sub_xid| sub_xid != chunk.sub_xid));
            }
        }
        Ok(())
    }

    /// Processes events until a new record's text contains `text`.
    pub async fn until(&mut self, text: &str) {
        let from = self.transcript.len();
        while !self.transcript[from..].iter().any(|line| line.contains(text)) {
            self.step().await.unwrap();
        }
    }

    /// Processes events until the stream is known to have reached this position.
    pub async fn until_head(&mut self, position: OpId) {
        while self.head.max(self.resume.after) < position {
            self.step().await.unwrap();
        }
    }

    /// Processes events until the stream has reached the server's current position.
    pub async fn catch_up(&mut self, source: &dyn Source) {
        // An empty message moves the flush position to the end of a record.
        source.nudge().await.unwrap();
        let position = source.flushed().await.unwrap().unwrap();
        self.until_head(position).await;
    }

    /// Returns the transcript since the last call, and clears it.
    pub fn take_transcript(&mut self) -> Vec<String> {
        self.positions.clear();
        std::mem::take(&mut self.transcript)
    }

    /// Returns a table's rows, sorted as text, with columns joined by `|`.
    pub fn table(&self, name: &str) -> Vec<String> {
        let rows = self.rows.iter().filter(|((table, _), _)| table == name);
        let mut rows: Vec<String> = rows.map(|(_, cells)| text(cells)).collect();
        rows.sort();
        rows
    }

    fn process_batch(&mut self, batch: SourceBatch) {
        assert!(
            batch.head == OpId::ZERO || batch.head >= batch.upto,
            "head {} is below {}",
            batch.head,
            batch.upto
        );
        assert!(batch.upto >= self.resume.after, "the batch's position moved backward");
        // Positions must increase. Only a Schema record may repeat the previous position.
        let mut last = self.resume.after;
        for (at, record) in &batch.records {
            let is_schema = matches!(record, Record::Schema(_));
            assert!(*at > last || is_schema && *at == last, "{at} follows {last}");
            last = *at;
        }
        assert!(batch.upto >= last);
        self.head = self.head.max(batch.head);
        self.largest = self.largest.max(batch.bytes);

        // A large transaction adopts the chunks that were sent ahead of it, except those of
        // subtransactions that were rolled back.
        for adopted in batch.adopted {
            let chunks = self.staged.remove(&(adopted.connection, adopted.xid)).unwrap_or_default();
            let counted =
                chunks.into_iter().filter(|chunk| !adopted.rolled_back.contains(&chunk.sub_xid));
            let mut writes: Vec<Write> = counted.flat_map(|chunk| chunk.writes).collect();
            writes.sort_by_key(|write| write.at);
            assert!(
                writes.windows(2).all(|pair| pair[0].at < pair[1].at),
                "two writes at one position"
            );
            assert_eq!(writes.len() as u64, adopted.records, "the number of staged writes");
            self.pending.entry(adopted.transaction).or_default().extend(writes);
        }

        let stream = self.resume.stream;
        let records = batch.records.into_iter().flat_map(|(at, record)| match record {
            Record::Schema(_) => Vec::new(),
            Record::Ordinary(ordinary) => ordinary.into_records(stream),
            record => vec![(at, record)],
        });
        for (at, record) in records {
            let line = self.record(at, record);
            self.transcript.push(line);
            self.positions.push(at);
        }
        self.resume.after = batch.upto;
    }

    /// Checks and applies a record, and returns its line of the transcript.
    fn record(&mut self, at: OpId, record: Record) -> String {
        match record {
            Record::Write { transaction, write } => {
                assert_eq!(write.at, at);
                let name = self.catalog.newest(write.table).name;
                let what = match &write.op {
                    WriteOp::Put { row, fill_from: None, .. } => {
                        format!("put {name}{:?} {}", write.key, text(&row.decode().cells))
                    }
                    WriteOp::Put { row, fill_from: Some(from), .. } => {
                        format!(
                            "put {name}{:?} {} from {from:?}",
                            write.key,
                            text(&row.decode().cells)
                        )
                    }
                    WriteOp::Delete => format!("delete {name}{:?}", write.key),
                    WriteOp::Truncate => format!("truncate {name}"),
                    WriteOp::Remove(row) => {
                        format!("remove {name}{:?} {}", write.key, text(&row.decode().cells))
                    }
                };
                let line = format!("{} {what}", stable_name(&transaction));
                self.pending.entry(transaction).or_default().push(write);
                line
            }
            Record::Applying { transaction, records, prepared_at, label } => {
                let received = self.pending.get(&transaction).map_or(0, Vec::len) as u64;
                assert_eq!(records, Some(received), "the record count of {transaction}");
                let line = format!("{} applying {received}", stable_name(&transaction));
                // A prepared transaction stays in the resume point until it ends.
                if prepared_at.is_some() {
                    let opened = OpId::new(at.term, 1);
                    let branch = OpenBranch {
                        transaction,
                        label,
                        opened,
                        records: received,
                        applying: true,
                    };
                    self.resume.open_branches.push(branch);
                }
                line
            }
            Record::Commit { transaction, branch, time, involved } => {
                assert!(time.micros() > 1_600_000_000_000_000, "a commit time of {time}");
                let branch = branch.expect("every commit of a PostgreSQL server ends a branch");
                match involved {
                    Involved::Discovered => self.close_branch(branch.opened),
                    _ => assert_eq!(
                        branch.opened,
                        OpId::new(at.term, 1),
                        "an ordinary commit ends its own branch"
                    ),
                }
                for write in self.pending.remove(&transaction).unwrap_or_default() {
                    self.apply(write);
                }
                format!("{} commit {involved:?}", stable_name(&transaction))
            }
            Record::Aborted { transaction, branch } => {
                self.close_branch(branch.unwrap().opened);
                self.pending.remove(&transaction);
                format!("{} aborted", stable_name(&transaction))
            }
            other => panic!("unexpected record from a PostgreSQL stream: {other:?}"),
        }
    }

    fn close_branch(&mut self, opened: OpId) {
        let before = self.resume.open_branches.len();
        self.resume.open_branches.retain(|branch| branch.opened != opened);
        assert_eq!(self.resume.open_branches.len() + 1, before, "no branch opened at {opened}");
    }

    fn apply(&mut self, write: Write) {
        let table = self.catalog.newest(write.table).name;
        match write.op {
            WriteOp::Put { row, fill_from, .. } => {
                let from = fill_from.unwrap_or_else(|| write.key.clone());
                let old = self.rows.get(&(table.clone(), from)).cloned();
                let cells =
                    row.decode().cells.into_iter().enumerate().map(|(index, cell)| match cell {
                        Cell::Unchanged => {
                            old.as_ref().expect("the row to fill from")[index].clone()
                        }
                        other => other,
                    });
                let cells = cells.collect();
                self.rows.insert((table, write.key), cells);
            }
            WriteOp::Delete | WriteOp::Remove(_) => {
                self.rows.remove(&(table, write.key));
            }
            WriteOp::Truncate => self.rows.retain(|(name, _), _| *name != table),
        }
    }
}

/// Returns a transaction's name, with `#` in place of an ordinary transaction's number, which
/// differs between runs.
fn stable_name(transaction: &SourceTransactionId) -> String {
    let name = transaction.to_string();
    match name.split_once(':') {
        Some((stream, number)) if number.chars().all(|c| c.is_ascii_digit()) => {
            format!("{stream}:#")
        }
        _ => name,
    }
}

fn text(cells: &[Cell]) -> String {
    let cell = |cell: &Cell| match cell {
        Cell::Null => "NULL".to_owned(),
        Cell::Unchanged => "~".to_owned(),
        Cell::Text(text) => String::from_utf8_lossy(text).into_owned(),
    };
    cells.iter().map(cell).collect::<Vec<_>>().join("|")
}
