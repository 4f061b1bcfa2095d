//! Directories that are expensive to create, shared by all test processes and kept in `target/`.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

/// Returns the directory `target/cache/{name}`. It is filled by `create` unless it already exists
/// for the same `version`.
pub fn cached(name: &str, version: &str, create: impl FnOnce(&Path)) -> PathBuf {
    let cache = crate::repository().join("target/cache");
    fs::create_dir_all(&cache).unwrap();
    let lock = File::create(cache.join(format!("{name}.lock"))).unwrap();
    lock.lock().unwrap();
    let directory = cache.join(name);
    let stamp = cache.join(format!("{name}.version"));
    if fs::read_to_string(&stamp).ok().as_deref() != Some(version) {
        // The stamp is removed first and written last, so an interrupted `create` is repeated.
        fs::remove_file(&stamp).ok();
        fs::remove_dir_all(&directory).ok();
        create(&directory);
        fs::write(&stamp, version).unwrap();
    }
    // A child that another thread has just forked shares the lock, so closing is not enough.
    lock.unlock().unwrap();
    directory
}
