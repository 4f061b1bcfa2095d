//! Exclusive ownership of a directory, through a locked file that names the owner.
//!
//! The operating system releases the lock when the process exits, so a crash leaves nothing to
//! clean up. The name in the file is used only in the error that a second process gets.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::{Read, Seek, SeekFrom, Write};
use std::path::Path;
use std::time::{Duration, Instant};
use untorn_api::limits::OWNER_WAIT_MS;
use untorn_api::txn_log::LogError;

/// Creates a directory, and syncs its parent to make the creation durable.
pub(super) fn create_durably(dir: &Path) -> std::io::Result<()> {
    // The parent of a bare file name is the empty path, which stands for the working directory.
    let dir = if dir.as_os_str().is_empty() {
        Path::new(".")
    } else {
        std::fs::create_dir_all(dir)?;
        dir
    };
    if let Some(parent) = std::fs::canonicalize(dir)?.parent() {
        File::open(parent)?.sync_all()?;
    }
    Ok(())
}

const FILE: &str = "owner";
/// The pause between attempts to take the lock.
const RETRY: Duration = Duration::from_millis(20);

/// Locks a file until it is dropped, waiting briefly for a previous owner to exit. Returns `false`
/// if the file stays locked.
///
/// # Errors
/// Fails if locking causes an I/O error.
pub fn lock(file: &File) -> std::io::Result<bool> {
    let deadline = Instant::now() + Duration::from_millis(OWNER_WAIT_MS);
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(true),
            Err(TryLockError::WouldBlock) if Instant::now() < deadline => std::thread::sleep(RETRY),
            Err(TryLockError::WouldBlock) => return Ok(false),
            Err(TryLockError::Error(error)) => return Err(error),
        }
    }
}

/// An exclusive lock on a directory, held until it is dropped or the process exits.
pub(super) struct DirLock(#[expect(dead_code, reason = "holding the file holds the lock")] File);

impl DirLock {
    /// Locks the directory, waiting briefly for a previous owner to exit.
    ///
    /// # Errors
    /// [`LogError::Unavailable`], naming the current owner; [`LogError::Poisoned`] if the file
    /// cannot be written.
    pub(super) fn acquire(dir: &Path, owner: &str) -> Result<Self, LogError> {
        let path = dir.join(FILE);
        let io = |e: std::io::Error| LogError::Poisoned(format!("{}: {e}", path.display()));
        // The file is not truncated before it is locked, because it names the current owner.
        let mut file = OpenOptions::new()
            .create(true)
            .truncate(false)
            .read(true)
            .write(true)
            .open(&path)
            .map_err(io)?;
        if !lock(&file).map_err(io)? {
            let mut current_owner = String::new();
            file.read_to_string(&mut current_owner).map_err(io)?;
            return Err(LogError::Unavailable(format!(
                "{} is in use by {}; stop it, or use another directory",
                dir.display(),
                current_owner.trim()
            )));
        }

        file.set_len(0).map_err(io)?;
        file.seek(SeekFrom::Start(0)).map_err(io)?;
        writeln!(file, "{owner} (process {})", std::process::id()).map_err(io)?;
        Ok(Self(file))
    }
}
