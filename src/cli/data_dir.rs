//! The data directory, and the reserve file in it that lets recovery start on a full disk.

use super::CommandError;
use crate::limits::{DISK_CHECK_INTERVAL, RESERVE_BYTES};
use rustix::fs::{Access, FallocateFlags, access, fallocate, statvfs};
use std::fmt;
use std::fs::{self, TryLockError};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use untorn_api::metrics::{DISK_FREE, DISK_SIZE, WITHDRAWN};
use untorn_txn_log::lock;

/// An open data directory.
pub(super) struct DataDir {
    path: PathBuf,
    /// The directory itself, locked for the lifetime of the process. Only the lock's owner may
    /// delete the reserve file.
    _lock: fs::File,
}

impl DataDir {
    /// Creates the directory if needed, and deletes the reserve file, so that recovery has space to
    /// write even if the disk filled up.
    pub(super) fn open(path: &Path) -> Result<Self, CommandError> {
        let failed = |action, error| failed(path, action, &error);
        fs::create_dir_all(path).map_err(|error| failed("create", error))?;
        let handle = fs::File::open(path).map_err(|error| failed("open", error))?;
        // Some file systems do not support these locks. The transaction log and the tablets have
        // their own.
        let is_ours = lock(&handle).unwrap_or(true);
        let dir = Self { path: path.to_owned(), _lock: handle };
        if !is_ours {
            // Opening the transaction log or the tablets will report which process owns the
            // directory.
            return Ok(dir);
        }
        match fs::remove_file(dir.path.join("reserve")) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                Err(failed("remove the reserve file from", error))
            }
            _ => Ok(dir),
        }
    }

    /// Recreates the reserve file if there is space. Otherwise logs a warning, and the daemon runs
    /// without one.
    pub(super) fn create_reserve(&self) {
        let file = self.path.join("reserve");
        let written = fs::File::create(&file).and_then(|mut reserve| {
            // Writing the file would delay the first commits, but some file systems need that.
            if fallocate(&reserve, FallocateFlags::empty(), 0, RESERVE_BYTES as u64).is_err() {
                let block = vec![0_u8; 1 << 20];
                (0..RESERVE_BYTES / block.len()).try_for_each(|_| reserve.write_all(&block))?;
            }
            reserve.sync_data()
        });
        if let Err(error) = written {
            let _ = fs::remove_file(&file);
            tracing::warn!(
                folder = %self.path.display(),
                %error,
                "could not create the reserve file; free some space before the disk fills up"
            );
        }
    }

    /// Returns a task that keeps the disk's gauges current.
    pub(super) fn report_space(&self) -> impl Future<Output = ()> + use<> {
        let path = self.path.clone();
        async move {
            loop {
                // A file system without a size limit reports zero blocks.
                let disk = statvfs(&path).ok().filter(|disk| disk.f_blocks > 0);
                let [size, free] = disk.map_or([WITHDRAWN; 2], |disk| {
                    [disk.f_blocks, disk.f_bavail]
                        .map(|blocks| blocks as f64 * disk.f_frsize as f64)
                });
                metrics::gauge!(DISK_SIZE).set(size);
                metrics::gauge!(DISK_FREE).set(free);
                tokio::time::sleep(DISK_CHECK_INTERVAL).await;
            }
        }
    }

    /// Adds advice for the operator to a storage error. For a full disk, it names the directory.
    pub(super) fn explain(&self, cause: &str) -> String {
        // SQLite words this error differently.
        if ["No space left", "os error 28", "disk is full"]
            .iter()
            .any(|pattern| cause.contains(pattern))
        {
            return format!(
                "{cause}; no space is left in {} (or in log.path): free some space and restart; \
                 no data is lost (a {} MiB reserve file lets recovery start)",
                self.path.display(),
                RESERVE_BYTES >> 20
            );
        }
        cause.to_owned()
    }
}

fn failed(path: &Path, action: &str, error: &io::Error) -> CommandError {
    let remedy = if error.kind() == ErrorKind::PermissionDenied {
        format!("; {CREATE_DIR_REMEDY}")
    } else {
        String::new()
    };
    CommandError::Failed(format!(
        "could not {action} data_dir {}: {error}{remedy}",
        absolute(path).display()
    ))
}

/// The remedy when the directory cannot be created or written.
pub(super) const CREATE_DIR_REMEDY: &str = "\
    specify another directory, or create this one for the user who runs untorn: \
    sudo install -d -o USER DIR";

/// Makes a path absolute, or returns it unchanged if that fails.
pub(super) fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

/// Returns the reason, if any, why a process of this user could not store its data in `path`.
/// Creates and changes nothing.
pub(super) fn unusable_reason(path: &Path) -> Option<String> {
    let path = absolute(path);
    let check_access = |dir: &Path| {
        access(dir, Access::READ_OK | Access::WRITE_OK | Access::EXEC_OK).map_err(io::Error::from)
    };
    match fs::metadata(&path) {
        Ok(found) if !found.is_dir() => {
            Some(format!("{} is a file, not a directory", path.display()))
        }
        Ok(_) => {
            let dirs = [path.clone(), path.join("log"), path.join("tablets")];
            let mut errors = dirs
                .iter()
                .filter(|dir| dir.exists())
                .filter_map(|dir| Some((dir, check_access(dir).err()?)));
            errors.next().map(|(dir, error)| format!("cannot write to {}: {error}", dir.display()))
        }
        Err(error) if error.kind() == ErrorKind::NotFound => {
            // It would be created along with all its missing parents.
            let ancestor = path.ancestors().skip(1).find(|dir| dir.exists())?;
            let error = access(ancestor, Access::WRITE_OK | Access::EXEC_OK)
                .map_err(io::Error::from)
                .err()?;
            Some(format!("cannot create {} in {}: {error}", path.display(), ancestor.display()))
        }
        Err(error) => Some(format!("cannot create {}: {error}", path.display())),
    }
}

/// Whether the directory does not exist, and only this user's permissions prevent creating it.
pub(super) fn needs_other_user(path: &Path) -> bool {
    let path = absolute(path);
    let parent =
        path.ancestors().find(|dir| dir.exists()).filter(|dir| *dir != path && dir.is_dir());
    parent.is_some_and(|parent| {
        access(parent, Access::WRITE_OK | Access::EXEC_OK) == Err(rustix::io::Errno::ACCESS)
    })
}

/// Returns the free bytes on the directory's disk, if they are fewer than the reserve file needs.
pub(super) fn low_free_space(path: &Path) -> Option<u64> {
    // A file system without a size limit reports zero blocks.
    let disk = absolute(path)
        .ancestors()
        .find_map(|dir| statvfs(dir).ok())
        .filter(|disk| disk.f_blocks > 0)?;
    Some(disk.f_bavail.saturating_mul(disk.f_frsize)).filter(|free| *free < RESERVE_BYTES as u64)
}

/// The process that has locked a data directory.
pub(super) struct DataDirOwner {
    /// Its process ID, if the system reveals it.
    pid: Option<u32>,
}

impl DataDirOwner {
    /// Returns the process that has locked a directory, if any.
    pub(super) fn of(path: &Path) -> Option<Self> {
        let dir = fs::File::open(path).ok()?;
        // This lock is released immediately, and a daemon that starts in the meantime waits longer
        // than that for it.
        let is_locked = matches!(dir.try_lock_shared(), Err(TryLockError::WouldBlock));
        let inode = dir.metadata().ok()?.ino().to_string();
        is_locked.then(|| Self {
            pid: fs::read_to_string("/proc/locks")
                .ok()
                .and_then(|locks| locking_pid(&locks, &inode)),
        })
    }

    /// Whether the process listens on a port. Returns `true` if that cannot be determined.
    pub(super) fn listens_on(&self, port: u16) -> bool {
        let Some(open) = self.pid.and_then(|pid| fs::read_dir(format!("/proc/{pid}/fd")).ok())
        else {
            return true;
        };
        let open: Vec<PathBuf> =
            open.flatten().filter_map(|file| fs::read_link(file.path()).ok()).collect();
        let sockets = ["/proc/net/tcp", "/proc/net/tcp6"]
            .map(|table| fs::read_to_string(table).unwrap_or_default());
        let mut listening = sockets.iter().flat_map(|table| listeners(table, port));
        listening.any(|socket| open.contains(&PathBuf::from(format!("socket:[{socket}]"))))
    }
}

impl fmt::Display for DataDirOwner {
    /// Formats the process ID as a suffix for the program's name.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.pid.map_or(Ok(()), |pid| write!(f, " (process {pid})"))
    }
}

/// Finds the process that has locked a file, given the contents of `/proc/locks`.
fn locking_pid(locks: &str, inode: &str) -> Option<u32> {
    let pid_of = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let &[_, "FLOCK", _, _, pid, file, ..] = fields.as_slice() else { return None };
        // A process in another container has no ID here.
        (file.rsplit(':').next() == Some(inode)).then(|| pid.parse().ok().filter(|pid| *pid > 0))?
    };
    locks.lines().find_map(pid_of)
}

/// Returns the inodes of the sockets that listen on a port, given the contents of `/proc/net/tcp`.
fn listeners(table: &str, port: u16) -> impl Iterator<Item = &str> {
    table.lines().filter_map(move |line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let &[_, local, _, "0A", _, _, _, _, _, inode, ..] = fields.as_slice() else { return None };
        let bound = u16::from_str_radix(local.rsplit(':').next()?, 16).ok()?;
        (bound == port).then_some(inode)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reserve_occupies_space_until_the_next_start() {
        let dir = tempfile::tempdir().unwrap();
        let reserve = dir.path().join("reserve");
        DataDir::open(dir.path()).ok().unwrap().create_reserve();
        assert!(reserve.metadata().unwrap().blocks() * 512 >= RESERVE_BYTES as u64);
        assert!(DataDir::open(dir.path()).is_ok() && !reserve.exists());
    }

    #[test]
    fn lock_and_port_owners_are_parsed_from_proc() {
        let locks = "1: POSIX  ADVISORY  WRITE 11 fe:01:131 0 EOF\n2: FLOCK  ADVISORY  WRITE 12 \
             fe:01:131 0 EOF\n2: -> FLOCK  ADVISORY  WRITE 13 fe:01:131 0 EOF\n3: FLOCK  \
             ADVISORY  WRITE -1 00:2f:77 0 EOF\n";
        assert_eq!(
            (locking_pid(locks, "131"), locking_pid(locks, "31"), locking_pid(locks, "77")),
            (Some(12), None, None)
        );
        let table = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when \
             retrnsmt   uid  timeout inode\n\
             0: 0100007F:1BBC 00000000:0000 0A 00000000:00000000 00:00000000 \
             00000000     0        0 4711 1 0 100\n1: 0100007F:1BBC 0100007F:9999 01 \
             00000000:00000000 00:00000000 00000000     0        0 4712 1 0 100\n";
        assert_eq!(listeners(table, 7100).collect::<Vec<_>>(), ["4711"]);
        assert_eq!(listeners(table, 7101).count(), 0);
    }
}
