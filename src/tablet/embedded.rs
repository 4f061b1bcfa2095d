//! The durable engine: tablets over one LSM store (fjall 3), in one folder.
//!
//! All tablets of a folder share one journal, so one durability barrier covers a group of calls on all of them.

use super::TabletError;
use super::engine::{Engine, TabletOptions, Worker, start};
use super::pieces::{Pieces, Sizes};
use super::store::{Read, Scanned, Space, Store, StoreBatch, StoreFailed};
use crate::limits::{
    OWNER_WAIT_MS, ROOM_BUSY_BYTES, ROOM_BYTES, STORE_CACHE_BYTES, STORE_JOURNAL_BYTES, STORE_MEMTABLE_BYTES_MAX,
    STORE_MEMTABLE_BYTES_MIN, STORE_MEMTABLES_BYTES, STORE_MERGED_AT_FILES, STORE_UNMERGED_FILES_MAX,
    STORE_UNWRITTEN_BYTES_MAX, VALUE_BYTES_WHOLE, VALUE_PIECE_BYTES,
};
use fjall::compaction::Leveled;
use fjall::config::FilterPolicy;
use fjall::{AbstractTree, Database, Keyspace, KeyspaceCreateOptions, PersistMode, Readable, Slice};
use std::panic::AssertUnwindSafe;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// How often a write that waits for table files looks again: short beside the writing of one.
const UNWRITTEN_CHECKED_EVERY: Duration = Duration::from_millis(2);

const SIZES: Sizes = Sizes { large: VALUE_BYTES_WHOLE, piece: VALUE_PIECE_BYTES };

/// How often a folder that somebody holds is asked for again.
const LOCK_ASKED_AGAIN_AFTER: Duration = Duration::from_millis(20);

/// What is smaller than a load by this goes through the journal: a table file takes several barriers, and many small tables
/// may be copied.
const SMALL_LOADS: usize = 16;

/// Bytes by which a folder is asked whether it takes anything: more than the last free blocks of a full disk.
const PROBE_BYTES: usize = 1 << 20;

/// One tablet's part of the folder.
#[derive(Clone)]
pub struct LsmStore {
    folder: Arc<Path>,
    database: Database,
    undecided: Keyspace,
    versions: Keyspace,
    wal: Keyspace,
    /// Bytes of all tablets of the folder in memory above which a write waits.
    unwritten_bytes_max: u64,
    /// Bytes of copied rows that make a table file.
    load_bytes: usize,
    /// Bytes that were written to the folder since it was opened, and when this tablet last looked for room.
    written_bytes: Arc<AtomicU64>,
    written_before: Arc<AtomicU64>,
}

/// A frozen state of one tablet's part.
pub struct LsmView {
    snapshot: fjall::Snapshot,
    store: LsmStore,
}

fn failed(what: &str) -> impl FnOnce(fjall::Error) -> StoreFailed + '_ {
    move |error| StoreFailed(format!("{what}: {error}"))
}

impl LsmStore {
    fn open(
        folder: &Arc<Path>,
        database: &Database,
        (place, name): (usize, &str),
        memtable_bytes: u64,
        unwritten_bytes_max: u64,
        written_bytes: &Arc<AtomicU64>,
    ) -> Result<Self, StoreFailed> {
        let name_of = |space: &str| format!("{name}.{space}");
        let space = |space: &str| {
            let options = || keyspace_options(place, memtable_bytes);
            database.keyspace(&name_of(space), options).map_err(failed("cannot open a keyspace"))
        };
        // The store takes a keyspace whose marker file is gone for one that was never finished, and removes it: then the
        // others hold what a tablet without it cannot. Where a crash cut their creation off, they hold nothing.
        let (there, missing): (Vec<_>, Vec<_>) =
            SPACE_NAMES.iter().partition(|space| database.keyspace_exists(&name_of(space)));
        for held in there {
            if !missing.is_empty() && !space(held)?.is_empty().map_err(failed("cannot read"))? {
                return Err(StoreFailed(format!(
                    "tablet {name} has lost its keyspaces {missing:?}: the folder is damaged; bring it back, or set up the \
                     replica again from a new copy"
                )));
            }
        }
        let [undecided, versions, wal] = SPACE_NAMES.map(space);
        let (folder, database) = (Arc::clone(folder), database.clone());
        let load_bytes = usize::try_from(memtable_bytes).unwrap_or(usize::MAX);
        Ok(Self {
            folder,
            database,
            undecided: undecided?,
            versions: versions?,
            wal: wal?,
            unwritten_bytes_max,
            load_bytes,
            written_bytes: Arc::clone(written_bytes),
            written_before: Arc::default(),
        })
    }

    /// The store's one worker seals what is full, writes it to table files and merges these, one after another; a write
    /// does not wait for it, so whoever writes for long must. The tablets' worker is a thread of its own and may sleep.
    fn wait_for_table_files(&self) -> Result<(), StoreFailed> {
        while self.database.write_buffer_size() > self.unwritten_bytes_max {
            self.seal_where_nothing_is()?;
            self.wait_for_worker()?;
        }
        Ok(())
    }

    /// The store seals a part that is full when something is written to it, and only then. Where too much is in memory and nothing
    /// sealed, a write could wait for ever: for a part that a crash left full, for those of a tablet that is not served any more,
    /// or for many that are nearly full, because each keeps the bound that it was made with. So the largest is sealed.
    fn seal_where_nothing_is(&self) -> Result<(), StoreFailed> {
        let names = self.database.list_keyspace_names();
        let opened = names.iter().map(|name| self.database.keyspace(name, KeyspaceCreateOptions::default));
        let spaces = opened.collect::<Result<Vec<_>, _>>().map_err(self.broken("cannot write table files"))?;
        let in_memory = |space: &&Keyspace| space.tree.active_memtable().size();
        if spaces.iter().all(|space| space.sealed_memtable_count() == 0)
            && let Some(largest) = spaces.iter().max_by_key(in_memory)
        {
            largest.rotate_memtable().map_err(self.broken("cannot write table files"))?;
        }
        Ok(())
    }

    /// The store merges once for each new table file, and leaves the rest for the next one. Where that is too little, files pile up
    /// until it lets nothing in; then no next one comes, and it would stand still for ever. So it is asked for more merges, by an
    /// ingestion of nothing, which leaves an empty file until the next start. (To merge here, beside its worker, is no way out: two
    /// merges at once may lose sight of newer rows.)
    fn merge_what_piled_up(&self, space: &Keyspace) -> Result<(), StoreFailed> {
        while space.l0_table_count() >= STORE_UNMERGED_FILES_MAX {
            let merged = self.database.compactions_completed();
            let asked = space.start_ingestion().and_then(|nothing| nothing.finish());
            asked.map_err(self.broken("cannot merge table files"))?;
            while self.database.compactions_completed() == merged {
                self.wait_for_worker()?;
            }
        }
        Ok(())
    }

    fn wait_for_worker(&self) -> Result<(), StoreFailed> {
        std::thread::sleep(UNWRITTEN_CHECKED_EVERY);
        // Says so when that worker has failed, and will write nothing any more.
        self.database.persist(PersistMode::Buffer).map_err(self.broken("cannot write table files"))
    }

    /// Says which folder, and why. After its own worker has failed the store only says that it did: then the folder itself
    /// is asked whether it takes anything, because a full disk is the likeliest reason.
    fn broken<'a>(&'a self, what: &'a str) -> impl FnOnce(fjall::Error) -> StoreFailed + 'a {
        move |error| {
            let folder = self.folder.display();
            let reason = match &error {
                fjall::Error::Poisoned => probe(&self.folder).err().map_or_else(
                    || "the store's worker failed, and said why in the log".to_owned(),
                    |reason| reason.to_string(),
                ),
                _ => error.to_string(),
            };
            StoreFailed(format!("{folder}: {what}: {reason}"))
        }
    }

    /// Whether much of a part was deleted, or may have been.
    fn wants_room(&self, space: &Keyspace) -> bool {
        let bytes = space.disk_space();
        ROOM_BYTES.contains(&bytes) && (space.tree.active_memtable().size() >= bytes / 4 || Self::is_deleted(space))
    }

    /// Whether a quarter of what its files hold is of deleted keys: each has an entry more.
    fn is_deleted(space: &Keyspace) -> bool {
        space.tree.tombstone_count() * 8 >= space.approximate_len() as u64
    }

    fn spaces(&self) -> [&Keyspace; 3] {
        [&self.undecided, &self.versions, &self.wal]
    }

    fn space(&self, space: Space) -> &Keyspace {
        match space {
            Space::Undecided => &self.undecided,
            Space::Versions => &self.versions,
            Space::Wal => &self.wal,
        }
    }
}

/// Whether a folder takes a file.
fn probe(folder: &Path) -> std::io::Result<()> {
    let probe = folder.join("probe");
    let written = std::fs::write(&probe, [0; PROBE_BYTES]);
    // What is left of it is empty, and written over by the next.
    let _ = std::fs::remove_file(&probe);
    written
}

fn entries(mut range: Option<fjall::Iter>) -> impl Iterator<Item = Result<(Slice, Slice), StoreFailed>> {
    std::iter::from_fn(move || Some(range.as_mut()?.next()?.into_inner().map_err(failed("cannot read"))))
}

impl Read for LsmView {
    type Slice = Slice;

    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Slice>, StoreFailed> {
        self.snapshot.get(self.store.space(space), key).map_err(failed("cannot read"))
    }

    fn scan<'a>(&'a self, space: Space, from: &[u8], below: &[u8]) -> impl Iterator<Item = Scanned<Self>> + use<'a> {
        entries((from < below).then(|| self.snapshot.range(self.store.space(space), from..below)))
    }
}

impl Read for LsmStore {
    type Slice = Slice;

    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Slice>, StoreFailed> {
        self.space(space).get(key).map_err(failed("cannot read"))
    }

    fn scan<'a>(&'a self, space: Space, from: &[u8], below: &[u8]) -> impl Iterator<Item = Scanned<Self>> + use<'a> {
        entries((from < below).then(|| self.space(space).range(from..below)))
    }
}

impl Store for LsmStore {
    type View = LsmView;

    fn view(&self) -> LsmView {
        LsmView { snapshot: self.database.snapshot(), store: self.clone() }
    }

    fn write(&self, mut batch: StoreBatch) -> Result<(), StoreFailed> {
        self.spaces().into_iter().try_for_each(|space| self.merge_what_piled_up(space))?;
        self.written_bytes.fetch_add(batch.bytes as u64, Relaxed);
        // Neighbours one after another: each finds its place, and is later written to a table file, in what the processor still
        // has at hand. That is a quarter of the store's time. Of two changes of one key the later still comes later.
        batch.changes.sort_by(|(space, key, _), (other, than, _)| (space, key).cmp(&(other, than)));
        let mut writes = fjall::OwnedWriteBatch::with_capacity(self.database.clone(), batch.changes.len());
        for (space, key, value) in batch.changes {
            match value {
                Some(value) => writes.insert(self.space(space), key, value),
                None => writes.remove(self.space(space), key),
            }
        }
        writes.commit().map_err(self.broken("cannot write"))?;
        self.wait_for_table_files()
    }

    /// Half as many as the newest writes of one kind take.
    fn run_bytes_in_memory(&self) -> usize {
        self.load_bytes / 2
    }

    fn load_bytes(&self) -> usize {
        self.load_bytes
    }

    /// As table files, beside the journal: less than half of the processor's time, and half of the disk's.
    fn load(&self, space: Space, entries: &[(&[u8], &[u8])]) -> Result<(), StoreFailed> {
        let bytes: usize = entries.iter().map(|(key, value)| key.len() + value.len()).sum();
        if bytes < self.load_bytes / SMALL_LOADS {
            return self.write(StoreBatch::of(space, entries));
        }
        let keyspace = self.space(space);
        // The store writes what is in memory to a table file first, but counts it as unwritten for ever unless its worker
        // does. And it does not wait for that worker to merge files, as its other writes do.
        keyspace.rotate_memtable().map_err(self.broken("cannot write"))?;
        while keyspace.sealed_memtable_count() > 0 {
            self.wait_for_worker()?;
        }
        self.merge_what_piled_up(keyspace)?;
        let mut ingestion = keyspace.start_ingestion().map_err(self.broken("cannot write table files"))?;
        for (key, value) in entries {
            ingestion.write(*key, *value).map_err(self.broken("cannot write table files"))?;
        }
        ingestion.finish().map_err(self.broken("cannot write table files"))
    }

    fn sync(&self) -> Result<(), StoreFailed> {
        self.database.persist(PersistMode::SyncData).map_err(self.broken("the durability barrier failed"))
    }

    fn give_room_back(&self) -> Result<(), StoreFailed> {
        let written = self.written_bytes.load(Relaxed);
        if written - self.written_before.swap(written, Relaxed) > ROOM_BUSY_BYTES {
            return Ok(());
        }
        let spaces: Vec<_> = self.spaces().into_iter().filter(|space| self.wants_room(space)).collect();
        if spaces.is_empty() {
            return Ok(());
        }
        // What was deleted counts once it is in a file. The journal can go then, too, and the store forgets who read before.
        for space in self.spaces() {
            space.rotate_memtable().map_err(self.broken("cannot write table files"))?;
        }
        while self.spaces().iter().any(|space| space.sealed_memtable_count() > 0) {
            self.wait_for_worker()?;
        }
        // Nothing else of a part is merged meanwhile, and what is written to it stays in memory.
        let mut deleted = spaces.into_iter().filter(|space| Self::is_deleted(space));
        deleted.try_for_each(|space| space.major_compact().map_err(self.broken("cannot merge table files")))
    }

    /// Of its table files; what only the shared journal holds is not any one tablet's.
    fn bytes(&self) -> u64 {
        self.spaces().iter().map(|space| space.disk_space()).sum()
    }
}

/// Tablets of a folder.
pub type Engines = Vec<Engine<Pieces<LsmStore>>>;

/// Opens the tablets of these names in a folder, creating what is missing, and hands out the workers that the caller
/// runs on threads of their own. The folder is free again once the engines are dropped and the workers have ended.
///
/// # Errors
/// [`TabletError::Poisoned`] when the folder cannot be opened or holds what cannot be read.
pub fn open(folder: &Path, names: &[&str], options: TabletOptions) -> Result<(Engines, Vec<Worker>), TabletError> {
    let at = |error: StoreFailed| TabletError::Poisoned(format!("{}: {error}", folder.display()));
    let database = open_database(folder).map_err(at)?;
    let memtable_bytes = memtable_bytes(names.len());
    // Above what all may gather before any of them is full.
    let gathered = SPACE_NAMES.len() as u64 * names.len() as u64 * memtable_bytes;
    let unwritten_bytes_max = STORE_UNWRITTEN_BYTES_MAX.max(gathered);
    let (shared, written_bytes): (Arc<Path>, _) = (folder.into(), Arc::default());
    let store = |(place, name): (usize, &&str)| {
        let store =
            LsmStore::open(&shared, &database, (place, name), memtable_bytes, unwritten_bytes_max, &written_bytes)?;
        Ok(((*name).to_owned(), Pieces::open(store, SIZES)?))
    };
    let stores = names.iter().enumerate().map(store).collect::<Result<Vec<_>, _>>().map_err(at)?;
    start(stores, options)
}

/// Kinds of data of a tablet, each with newest writes of its own.
const SPACE_NAMES: [&str; 3] = ["undecided", "versions", "wal"];

/// Each tablet's share of the memory for newest writes. A write stands in two of its kinds: undecided, then a version.
pub(crate) fn memtable_bytes(tablets: usize) -> u64 {
    (STORE_MEMTABLES_BYTES / (2 * tablets.max(1) as u64)).clamp(STORE_MEMTABLE_BYTES_MIN, STORE_MEMTABLE_BYTES_MAX)
}

/// How a new part of the tablet in this place is kept in table files. One that is there keeps what it was made with.
///
/// Tablets fill alike. So that they are not all merged at the same time, while nobody's newest writes can go to table files,
/// neighbours are merged at different numbers of files.
pub(crate) fn keyspace_options(place: usize, memtable_bytes: u64) -> KeyspaceCreateOptions {
    let merging = Leveled::default().with_l0_threshold(STORE_MERGED_AT_FILES + (place % 4) as u8);
    KeyspaceCreateOptions::default()
        .max_memtable_size(memtable_bytes)
        .compaction_strategy(Arc::new(merging))
        // Rows are found by the range of their versions, which no filter answers. What is asked for by its whole key is there, or
        // is looked for while a table is copied.
        .filter_policy(FilterPolicy::disabled())
}

/// Whether the store was being made in a folder when its process died: its first journal is there, and neither its version nor any
/// data.
fn was_cut_off(folder: &Path) -> bool {
    let has_version = std::fs::metadata(folder.join("version")).is_ok_and(|file| file.len() > 0);
    let has_data = std::fs::read_dir(folder.join("keyspaces")).is_ok_and(|mut entries| entries.next().is_some());
    folder.join("0.jnl").exists() && !has_version && !has_data
}

/// The store of a folder, with its bounds of memory.
pub(crate) fn open_database(folder: &Path) -> Result<Database, StoreFailed> {
    let open = || {
        Database::builder(folder)
            // Every barrier is asked for by name, so a batch need not be handed to the kernel by itself.
            .manual_journal_persist(true)
            .worker_threads(1)
            .cache_size(STORE_CACHE_BYTES)
            .max_journaling_size(STORE_JOURNAL_BYTES)
            .open()
    };
    // The store takes some damage of its journal for a mistake of its own, and panics.
    let open = || {
        std::panic::catch_unwind(AssertUnwindSafe(open)).map_err(|_| {
            let what = "the store cannot read its journal: the folder is damaged; bring it back, or set up the replica again \
                        from a new copy";
            StoreFailed(what.to_owned())
        })
    };
    let patience = Instant::now() + Duration::from_millis(OWNER_WAIT_MS);
    let mut is_begun_anew = false;
    let database = loop {
        match open()? {
            // Perhaps by an owner that is going away.
            Err(fjall::Error::Locked) if Instant::now() < patience => std::thread::sleep(LOCK_ASKED_AGAIN_AFTER),
            Err(fjall::Error::Locked) => {
                return Err(StoreFailed("is in use by another process; stop it, or use another folder".into()));
            }
            // Nothing was ever stored there. Had another process been at it, the folder would be locked.
            Err(_) if !is_begun_anew && was_cut_off(folder) => {
                for name in ["0.jnl", "version"] {
                    std::fs::remove_file(folder.join(name)).ok();
                }
                is_begun_anew = true;
            }
            opened => break opened.map_err(failed("cannot open the tablets' storage"))?,
        }
    };
    // The store makes its own folders durable, but not its own folder's name in the one above it.
    if let Some(above) = folder.parent().filter(|above| !above.as_os_str().is_empty()) {
        let synced = std::fs::File::open(above).and_then(|folder| folder.sync_all());
        synced.map_err(|error| StoreFailed(format!("{}: {error}", above.display())))?;
    }
    Ok(database)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tablet::conformance::{Rig, tablet_conformance};
    use rand::rngs::SmallRng;
    use rand::{Rng, SeedableRng};
    use std::sync::Arc;

    fn rig() -> Rig {
        let folder = tempfile::tempdir().unwrap();
        Rig::new(move || {
            let (engines, workers) = open(folder.path(), &["r1"], TabletOptions::default()).unwrap();
            let engine = engines.into_iter().next().unwrap();
            (Arc::new(engine), workers.into_iter().map(|worker| std::thread::spawn(|| worker.run())).collect())
        })
    }

    #[test]
    fn a_folder_that_was_being_made_when_its_process_died_is_made_anew() {
        for version in [None, Some("")] {
            let folder = tempfile::tempdir().unwrap();
            std::fs::create_dir(folder.path().join("keyspaces")).unwrap();
            std::fs::write(folder.path().join("0.jnl"), vec![0; 100]).unwrap();
            if let Some(text) = version {
                std::fs::write(folder.path().join("version"), text).unwrap();
            }
            open_database(folder.path()).unwrap();
            // It is whole by now.
            assert!(!was_cut_off(folder.path()));
            open_database(folder.path()).unwrap();
        }
    }

    tablet_conformance!(rig);

    #[test]
    fn of_two_changes_of_a_key_in_one_batch_the_later_counts() {
        let home = tempfile::tempdir().unwrap();
        let database = open_database(home.path()).unwrap();
        let (folder, bytes) = (home.path().into(), STORE_MEMTABLE_BYTES_MIN);
        let store =
            LsmStore::open(&folder, &database, (0, "r1"), bytes, STORE_UNWRITTEN_BYTES_MAX, &Arc::default()).unwrap();
        let mut batch = StoreBatch::default();
        for (key, value) in
            [("z", Some("1")), ("a", Some("2")), ("z", None), ("a", Some("3")), ("m", None), ("m", Some("4"))]
        {
            batch.changes.push((Space::Versions, key.into(), value.map(Into::into)));
        }
        store.write(batch).unwrap();
        let held = store.scan(Space::Versions, b"a", b"zz").map(|entry| entry.unwrap().1.to_vec());
        assert_eq!(held.collect::<Vec<_>>(), [b"3", b"4"]);
    }

    #[test]
    fn rows_in_no_order_do_not_pile_up_until_the_store_stands_still() {
        let home = tempfile::tempdir().unwrap();
        let database = open_database(home.path()).unwrap();
        // As a folder of tens of gigabytes, a thousand times smaller.
        let merging = || Arc::new(Leveled::default().with_table_target_size(64 << 10));
        let small = || KeyspaceCreateOptions::default().compaction_strategy(merging());
        database.keyspace("r1.versions", small).unwrap();
        let folder = home.path().into();
        let opened = |database: &Database| {
            LsmStore::open(
                &folder,
                database,
                (0, "r1"),
                STORE_MEMTABLE_BYTES_MIN,
                STORE_UNWRITTEN_BYTES_MAX,
                &Arc::default(),
            )
            .unwrap()
        };
        let held = |store: &LsmStore| store.scan(Space::Versions, &[0], &[255; 9]).map(Result::unwrap).count();
        let (store, (done, ended)) = (opened(&database), std::sync::mpsc::channel());
        std::thread::spawn(move || {
            let mut random = SmallRng::seed_from_u64(1);
            for _ in 0..300 {
                let mut rows: Vec<([u8; 8], [u8; 1_024])> = (0..250).map(|_| random.random()).collect();
                rows.sort();
                let entries: Vec<(&[u8], &[u8])> = rows.iter().map(|(key, value)| (&key[..], &value[..])).collect();
                store.load(Space::Versions, &entries).unwrap();
            }
            done.send(store).unwrap();
        });
        let store = ended.recv_timeout(Duration::from_secs(240)).expect("it goes on");
        assert_eq!(held(&store), 300 * 250);
        drop((store, database));
        let database = open_database(home.path()).unwrap();
        assert_eq!(held(&opened(&database)), 300 * 250);
    }

    #[test]
    fn what_a_crash_left_in_memory_does_not_hold_up_the_next_start() {
        let home = tempfile::tempdir().unwrap();
        let folder = home.path().join("tablets");
        let (names, above) = (["r1", "r2"], 2 * usize::try_from(STORE_UNWRITTEN_BYTES_MAX).unwrap());
        drop(open(&folder, &names, TabletOptions::default()).unwrap());
        // The store is stopped before its worker has looked at a part that is too full.
        let database = Database::builder(&folder).worker_threads_unchecked(0).open().unwrap();
        let space = database.keyspace("r2.undecided", KeyspaceCreateOptions::default).unwrap();
        space.insert("chunk", vec![1; above]).unwrap();
        database.persist(PersistMode::SyncData).unwrap();
        drop((space, database));
        let (opened, answer) = std::sync::mpsc::channel();
        std::thread::spawn(move || opened.send(open(&folder, &names, TabletOptions::default()).map(drop)));
        answer.recv_timeout(Duration::from_secs(60)).expect("it starts").unwrap();
    }

    #[test]
    fn a_tablet_that_is_added_stops_no_other() {
        let home = tempfile::tempdir().unwrap();
        let database = open_database(home.path()).unwrap();
        let (folder, mib) = (Arc::from(home.path()), 1 << 20);
        let opened = |place, name, memtable_bytes| {
            LsmStore::open(
                &folder,
                &database,
                (place, name),
                memtable_bytes,
                STORE_UNWRITTEN_BYTES_MAX,
                &Arc::default(),
            )
            .unwrap()
        };
        // Each keeps its bound, and none is full.
        let stores = [opened(0, "r1", memtable_bytes(1)), opened(1, "r2", memtable_bytes(2))];
        let (done, ended) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            for (store, bytes) in stores.iter().zip([11 * mib, 4 * mib]) {
                for space in [Space::Undecided, Space::Versions, Space::Wal] {
                    let mut batch = StoreBatch::default();
                    batch.put(space, "key".into(), vec![1; bytes]);
                    store.write(batch).unwrap();
                }
            }
            done.send(stores).unwrap();
        });
        ended.recv_timeout(Duration::from_secs(60)).expect("it goes on");
    }

    #[test]
    fn a_journal_that_the_store_cannot_read_is_refused_by_name() {
        let home = tempfile::tempdir().unwrap();
        let folder = home.path().join("tablets");
        drop(open(&folder, &["r1"], TabletOptions::default()).unwrap());
        let database = Database::builder(&folder).open().unwrap();
        let space = database.keyspace("r1.undecided", KeyspaceCreateOptions::default).unwrap();
        space.insert("needle", "haystack").unwrap();
        database.persist(PersistMode::SyncData).unwrap();
        drop((space, database));
        // Its length stands before it twice: as it is, and as it is on disk.
        let journal = folder.join("0.jnl");
        let mut bytes = std::fs::read(&journal).unwrap();
        let found = bytes.windows(14).position(|found| found == b"needlehaystack").unwrap();
        bytes[found - 4] ^= 1;
        std::fs::write(&journal, bytes).unwrap();
        let refused = open(&folder, &["r1"], TabletOptions::default()).err().unwrap().to_string();
        assert!(refused.contains(&folder.display().to_string()) && refused.contains("damaged"), "{refused}");
    }

    #[test]
    fn a_tablet_that_lost_a_part_is_refused_by_name() {
        let home = tempfile::tempdir().unwrap();
        let folder = home.path().join("tablets");
        let made = || {
            let database = open_database(&folder)?;
            let path: Arc<Path> = folder.as_path().into();
            LsmStore::open(
                &path,
                &database,
                (0, "r1"),
                STORE_MEMTABLE_BYTES_MIN,
                STORE_UNWRITTEN_BYTES_MAX,
                &Arc::default(),
            )
        };
        let store = made().unwrap();
        for space in store.spaces() {
            space.insert("key", "value").unwrap();
        }
        store.sync().unwrap();
        drop(store);
        std::fs::remove_file(folder.join("keyspaces/2/current")).unwrap();
        for _ in 0..2 {
            let refused = made().err().unwrap().to_string();
            assert!(refused.contains("tablet r1 has lost its keyspaces [\"versions\"]"), "{refused}");
        }
    }
}
