//! The store alone, kept as the tablets keep it: one atomic batch a transaction, and one barrier for all that wait.

use super::{Contender, ROWS_EACH, VALUE};
use crate::tablet::embedded::{keyspace_options, memtable_bytes, open_database};
use fjall::{Database, Keyspace, PersistMode};
use std::io;
use std::path::Path;
use std::sync::{Arc, mpsc};
use tokio::sync::oneshot;

type Commit = ([u64; ROWS_EACH], oneshot::Sender<()>);

pub(super) struct BareStore {
    spaces: Vec<Keyspace>,
    commits: mpsc::Sender<Commit>,
}

fn space_of(spaces: &[Keyspace], key: u64) -> &Keyspace {
    &spaces[key as usize % spaces.len()]
}

impl BareStore {
    pub(super) fn filled(folder: &Path, tablets: u16, rows: u64) -> io::Result<Self> {
        std::fs::create_dir_all(folder)?;
        let database = open_database(folder).map_err(io::Error::other)?;
        let options = |number: u16| keyspace_options(number.into(), memtable_bytes(tablets.into()));
        let space = |number: u16| database.keyspace(&format!("tablet-{number}"), || options(number));
        let spaces = (0..tablets).map(space).collect::<Result<Vec<_>, _>>().map_err(io::Error::other)?;
        (0..rows)
            .try_for_each(|key| space_of(&spaces, key).insert(key.to_be_bytes(), VALUE))
            .map_err(io::Error::other)?;
        let ((commits, waiting), written) = (mpsc::channel(), spaces.clone());
        // Whoever waits hears of a failure by getting no answer.
        std::thread::Builder::new().name("bare".into()).spawn(move || write(&database, &written, &waiting).ok())?;
        Ok(Self { spaces, commits })
    }
}

fn write(database: &Database, spaces: &[Keyspace], waiting: &mpsc::Receiver<Commit>) -> fjall::Result<()> {
    while let Ok(first) = waiting.recv() {
        let mut answers = Vec::new();
        for (keys, answer) in std::iter::once(first).chain(waiting.try_iter()) {
            let mut batch = database.batch();
            keys.into_iter().for_each(|key| batch.insert(space_of(spaces, key), key.to_be_bytes(), VALUE));
            batch.commit()?;
            answers.push(answer);
        }
        database.persist(PersistMode::SyncData)?;
        answers.into_iter().for_each(|answer| _ = answer.send(()));
    }
    Ok(())
}

#[async_trait::async_trait]
impl Contender for BareStore {
    async fn transact(&self, keys: [u64; ROWS_EACH]) -> io::Result<bool> {
        for key in keys {
            let row = space_of(&self.spaces, key).get(key.to_be_bytes()).map_err(io::Error::other)?;
            row.ok_or_else(|| io::Error::other(format!("the store has no row {key}")))?;
        }
        let (answer, durable) = oneshot::channel();
        self.commits.send((keys, answer)).map_err(io::Error::other)?;
        durable.await.map(|()| true).map_err(io::Error::other)
    }

    /// Part by part: it is spared the merging.
    async fn scan(self: Arc<Self>) -> io::Result<u64> {
        let count = move || {
            let mut entries = self.spaces.iter().flat_map(Keyspace::iter);
            entries.try_fold(0, |rows, entry| {
                entry.into_inner().map(|(_, value)| rows + u64::from(value.len() == VALUE.len()))
            })
        };
        tokio::task::spawn_blocking(count).await?.map_err(io::Error::other)
    }
}
