//! The data directory, and the reserve file in it that lets recovery start on a full disk.
//!
//! Recovery must write before it can free any space. So a process deletes the reserve file when it
//! opens the directory, and creates it again after recovery.
//!
//! The directory has rows and the token, so only the process's user may enter it.
//!
//! The rest of this module inspects a directory without changing it, mainly for `untorn check`:
//! whether it is usable, and which process has locked it.

use crate::error::ServiceError;
use crate::limits::{DISK_CHECK_INTERVAL, RESERVE_BYTES};
use rustix::fs::{Access, FallocateFlags, access, fallocate, statvfs};
use std::fmt;
use std::fs::{self, Permissions, TryLockError};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use untorn_api::access::Token;
use untorn_api::metrics::{DISK_FREE, DISK_SIZE, WITHDRAWN};
use untorn_txn_log::lock;

/// The entries of a data directory that can contain rows or their keys.
const STORES: [&str; 4] = ["tablets", "scratch", "log", "log.sqlite"];

/// An open data directory.
pub(crate) struct DataDir {
    path: PathBuf,
    /// The directory itself, locked for the lifetime of the process. Only the lock's owner may
    /// delete the reserve file.
    _lock: fs::File,
    /// Whether this process has got the lock.
    pub(crate) is_ours: bool,
}

impl DataDir {
    /// Creates the directory if needed, and deletes the reserve file, so that recovery has space to
    /// write even if the disk filled up.
    pub(crate) fn open(path: &Path) -> Result<Self, ServiceError> {
        let failed = |action, error| failed(path, action, &error);
        create_private(path)?;
        let handle = fs::File::open(path).map_err(|error| failed("open", error))?;

        // Continue if the file system does not support this lock. The transaction log and the
        // tablets have locks of their own.
        let is_ours = lock(&handle).unwrap_or(true);
        let dir = Self { path: path.to_owned(), _lock: handle, is_ours };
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

    /// Completes the start, once recovery has opened or created the stores.
    pub(crate) fn finish_recovery(&self) {
        // This protects the rows where the directory itself could not be made private.
        for name in STORES {
            make_private(&self.path.join(name));
        }
        self.create_reserve();
    }

    /// Recreates the reserve file if there is space. Otherwise logs a warning, and the daemon runs
    /// without one.
    fn create_reserve(&self) {
        let file = self.path.join("reserve");
        if let Err(error) = allocate_reserve(&file) {
            // A partial file would take up the last free space.
            let _ = fs::remove_file(&file);
            tracing::warn!(
                folder = %self.path.display(),
                %error,
                "could not create the reserve file; free some space before the disk fills up"
            );
        }
    }

    /// Returns a task that keeps the disk's gauges current.
    pub(crate) fn report_space(&self) -> impl Future<Output = ()> + use<> {
        let path = self.path.clone();
        async move {
            loop {
                update_disk_gauges(&path);
                tokio::time::sleep(DISK_CHECK_INTERVAL).await;
            }
        }
    }

    /// Converts an error of the storage engines. For a full disk, it adds advice for the operator.
    pub(crate) fn storage_error(&self, cause: impl fmt::Display) -> ServiceError {
        // The engines' errors arrive as text, so they are matched by phrase. The last is SQLite's.
        const DISK_FULL: [&str; 3] = ["No space left", "os error 28", "disk is full"];

        let cause = cause.to_string();
        if !DISK_FULL.iter().any(|phrase| cause.contains(phrase)) {
            return ServiceError::other(cause);
        }
        ServiceError::other(format!(
            "{cause}; no space is left in {} (or in log.path): free some space and restart; no \
             data is lost (a {} MiB reserve file lets recovery start)",
            self.path.display(),
            RESERVE_BYTES >> 20
        ))
    }
}

/// Creates a data directory if needed, and closes it to other users.
fn create_private(path: &Path) -> Result<(), ServiceError> {
    fs::create_dir_all(path).map_err(|error| failed(path, "create", &error))?;
    make_private(path);
    Ok(())
}

/// Removes the permissions of the group and of others. It leaves a directory such as `/tmp`, which
/// is meant to be shared, and one of another owner, such as a volume's root.
fn make_private(path: &Path) {
    const STICKY: u32 = 0o1000;
    const GROUP_AND_OTHERS: u32 = 0o077;

    if let Ok(mode) = fs::metadata(path).map(|found| found.mode())
        && mode & GROUP_AND_OTHERS != 0
        && mode & STICKY == 0
    {
        fs::set_permissions(path, Permissions::from_mode(mode & !GROUP_AND_OTHERS)).ok();
    }
}

/// Returns a data directory's token, and creates both if needed.
pub(crate) fn open_token(path: &Path) -> Result<Token, ServiceError> {
    create_private(path)?;
    let mut token = Token::open(path);
    if token.as_ref().is_err_and(|error| error.kind() == ErrorKind::StorageFull) {
        fs::remove_file(path.join("reserve")).ok();
        token = Token::open(path);
    }
    token.map_err(|error| failed(path, "create the token in", &error))
}

/// Whether a data directory is missing, or has only a token. A process creates that already when it
/// reports why it cannot start.
pub fn is_unused(path: &Path) -> io::Result<bool> {
    if !path.try_exists()? {
        return Ok(true);
    }
    Ok(Token::file_in(path).exists() && fs::read_dir(path)?.count() == 1)
}

fn allocate_reserve(path: &Path) -> io::Result<()> {
    let mut reserve = fs::File::create(path)?;

    // The file must occupy real blocks. Writing zeros delays the first commits, so that is only the
    // fallback for file systems without `fallocate`.
    if fallocate(&reserve, FallocateFlags::empty(), 0, RESERVE_BYTES as u64).is_err() {
        let block = vec![0_u8; 1 << 20];
        for _ in 0..RESERVE_BYTES / block.len() {
            reserve.write_all(&block)?;
        }
    }
    reserve.sync_data()
}

fn update_disk_gauges(path: &Path) {
    match statvfs(path) {
        // A file system without a size limit reports zero blocks.
        Ok(disk) if disk.f_blocks > 0 => {
            let block_size = disk.f_frsize as f64;
            metrics::gauge!(DISK_SIZE).set(disk.f_blocks as f64 * block_size);
            metrics::gauge!(DISK_FREE).set(disk.f_bavail as f64 * block_size);
        }
        _ => {
            metrics::gauge!(DISK_SIZE).set(WITHDRAWN);
            metrics::gauge!(DISK_FREE).set(WITHDRAWN);
        }
    }
}

fn failed(path: &Path, action: &str, error: &io::Error) -> ServiceError {
    let remedy = if error.kind() == ErrorKind::PermissionDenied {
        format!("; {CREATE_DIR_REMEDY}")
    } else {
        String::new()
    };
    ServiceError::other(format!(
        "could not {action} data_dir {}: {error}{remedy}",
        absolute(path).display()
    ))
}

/// The remedy when the directory cannot be created or written.
pub(crate) const CREATE_DIR_REMEDY: &str = "\
    specify another directory, or create this one for the user who runs untorn: \
    sudo install -d -o USER DIR";

/// Makes a path absolute, or returns it unchanged if that fails.
pub(crate) fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

/// Returns the reason, if any, why a process of this user could not store its data in `path`.
/// Creates and changes nothing.
pub(crate) fn unusable_reason(path: &Path) -> Option<String> {
    let path = absolute(path);
    let check_access = |dir: &Path| {
        access(dir, Access::READ_OK | Access::WRITE_OK | Access::EXEC_OK).map_err(io::Error::from)
    };
    match fs::metadata(&path) {
        Ok(found) if !found.is_dir() => {
            Some(format!("{} is a file, not a directory", path.display()))
        }
        Ok(_) => {
            for dir in [path.clone(), path.join("log"), path.join("tablets")] {
                if dir.exists()
                    && let Err(error) = check_access(&dir)
                {
                    return Some(format!("cannot write to {}: {error}", dir.display()));
                }
            }
            None
        }
        Err(error) if error.kind() == ErrorKind::NotFound => {
            // The directory would be created with all its missing parents, so the nearest existing
            // ancestor must be writable.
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
pub(crate) fn needs_other_user(path: &Path) -> bool {
    let path = absolute(path);
    let Some(ancestor) = path.ancestors().find(|dir| dir.exists()) else { return false };
    if ancestor == path || !ancestor.is_dir() {
        return false;
    }
    access(ancestor, Access::WRITE_OK | Access::EXEC_OK) == Err(rustix::io::Errno::ACCESS)
}

/// Returns the free bytes on the directory's disk, if they are fewer than the reserve file needs.
pub(crate) fn low_free_space(path: &Path) -> Option<u64> {
    // The directory may not exist yet, so its nearest ancestor is used. A file system without a
    // size limit reports zero blocks.
    let disk = absolute(path)
        .ancestors()
        .find_map(|dir| statvfs(dir).ok())
        .filter(|disk| disk.f_blocks > 0)?;
    let free = disk.f_bavail.saturating_mul(disk.f_frsize);
    if free < RESERVE_BYTES as u64 { Some(free) } else { None }
}

/// The process that has locked a data directory.
pub struct DataDirOwner {
    /// Its process ID, if the system reveals it.
    pid: Option<u32>,
}

impl DataDirOwner {
    /// Returns the process that has locked a directory, if any.
    pub fn of(path: &Path) -> Option<Self> {
        let dir = fs::File::open(path).ok()?;

        // Test the lock by taking it. That does not disturb a daemon that is just starting, because
        // the lock is released at once, and the daemon waits for it.
        let is_locked = matches!(dir.try_lock_shared(), Err(TryLockError::WouldBlock));
        if !is_locked {
            return None;
        }

        // A failed `flock` does not say who has the lock, but Linux lists that by inode.
        let inode = dir.metadata().ok()?.ino().to_string();
        let locks = fs::read_to_string("/proc/locks").unwrap_or_default();
        Some(Self { pid: locking_pid(&locks, &inode) })
    }

    /// Whether the process listens on a port. Returns `true` if that cannot be determined.
    pub(crate) fn listens_on(&self, port: u16) -> bool {
        let Some(pid) = self.pid else { return true };
        let Ok(descriptors) = fs::read_dir(format!("/proc/{pid}/fd")) else { return true };
        let open_files: Vec<PathBuf> =
            descriptors.flatten().filter_map(|file| fs::read_link(file.path()).ok()).collect();

        // These tables give a socket's inode, but not its process. The process owns the socket if
        // one of its descriptors links to that inode.
        for table in ["/proc/net/tcp", "/proc/net/tcp6"] {
            let sockets = fs::read_to_string(table).unwrap_or_default();
            for inode in listeners(&sockets, port) {
                if open_files.contains(&PathBuf::from(format!("socket:[{inode}]"))) {
                    return true;
                }
            }
        }
        false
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
        // The file is written as MAJOR:MINOR:INODE.
        if file.rsplit(':').next() != Some(inode) {
            return None;
        }
        // A process in another container has no ID here.
        pid.parse().ok().filter(|pid| *pid > 0)
    };
    locks.lines().find_map(pid_of)
}

/// Returns the inodes of the sockets that listen on a port, given the contents of `/proc/net/tcp`.
fn listeners(table: &str, port: u16) -> impl Iterator<Item = &str> {
    table.lines().filter_map(move |line| {
        let fields: Vec<&str> = line.split_whitespace().collect();

        // State 0A is LISTEN. The local address is ADDRESS:PORT in hexadecimal.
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
    fn the_rows_become_private_also_in_a_shared_directory() {
        let mode = |path: &Path| path.metadata().unwrap().mode() & 0o7777;
        for (before, after) in [(0o755, 0o700), (0o1777, 0o1777)] {
            let dir = tempfile::tempdir().unwrap();
            let tablets = dir.path().join("tablets");
            fs::set_permissions(dir.path(), Permissions::from_mode(before)).unwrap();
            let data_dir = DataDir::open(dir.path()).ok().unwrap();
            fs::create_dir(&tablets).unwrap();
            data_dir.finish_recovery();
            assert_eq!((mode(dir.path()), mode(&tablets)), (after, 0o700));
        }
    }

    #[test]
    fn a_token_alone_does_not_show_that_a_daemon_has_run() {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join("data");
        assert!(is_unused(&dir).unwrap());
        open_token(&dir).ok().unwrap();
        assert!(is_unused(&dir).unwrap());
        fs::create_dir(dir.join("log")).unwrap();
        assert!(!is_unused(&dir).unwrap());
    }

    #[test]
    fn lock_and_port_owners_are_parsed_from_proc() {
        let locks = "1: POSIX  ADVISORY  WRITE 11 fe:01:131 0 EOF\n2: FLOCK  ADVISORY  WRITE 12 \
            fe:01:131 0 EOF\n2: -> FLOCK  ADVISORY  WRITE 13 fe:01:131 0 EOF\n3: FLOCK  ADVISORY  \
            WRITE -1 00:2f:77 0 EOF\n";
        assert_eq!(
            (locking_pid(locks, "131"), locking_pid(locks, "31"), locking_pid(locks, "77")),
            (Some(12), None, None)
        );
        let table = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when \
            retrnsmt   uid  timeout inode\n0: 0100007F:1BBC 00000000:0000 0A 00000000:00000000 \
            00:00000000 00000000     0        0 4711 1 0 100\n1: 0100007F:1BBC 0100007F:9999 01 \
            00000000:00000000 00:00000000 00000000     0        0 4712 1 0 100\n";
        assert_eq!(listeners(table, 7100).collect::<Vec<_>>(), ["4711"]);
        assert_eq!(listeners(table, 7101).count(), 0);
    }
}
