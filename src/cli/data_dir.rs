//! The data folder, and the reserve in it that lets recovery start on a full disk.

use super::CommandError;
use crate::limits::RESERVE_BYTES;
use crate::txn_log::lock;
use rustix::fs::{Access, access, statvfs};
use std::fmt;
use std::fs::{self, TryLockError};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// An open data folder.
pub(super) struct DataDir {
    path: PathBuf,
    /// The folder itself, locked while the process lives: whoever has it may take the reserve.
    _lock: fs::File,
}

impl DataDir {
    /// Makes the folder, and frees the reserve: whatever recovery needs to write has room even when the disk filled up.
    pub(super) fn open(path: &Path) -> Result<Self, CommandError> {
        let failed = |what, error| failed(path, what, &error);
        fs::create_dir_all(path).map_err(|error| failed("cannot be made", error))?;
        let held = fs::File::open(path).map_err(|error| failed("cannot be opened", error))?;
        // Some file systems know no locks; the log and the tablets have others.
        let is_ours = lock(&held).unwrap_or(true);
        let folder = Self { path: path.to_owned(), _lock: held };
        if !is_ours {
            // The log or the tablets say whose it is.
            return Ok(folder);
        }
        match fs::remove_file(folder.path.join("reserve")) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                Err(failed("holds a reserve file that cannot be removed", error))
            }
            _ => Ok(folder),
        }
    }

    /// Puts the reserve back, as far as there is room: a daemon runs without one, and says so.
    pub(super) fn reserve(&self) {
        let file = self.path.join("reserve");
        let written = fs::File::create(&file).and_then(|mut reserve| {
            let block = vec![0_u8; 1 << 20];
            (0..RESERVE_BYTES / block.len()).try_for_each(|_| reserve.write_all(&block))?;
            reserve.sync_data()
        });
        if let Err(error) = written {
            let _ = fs::remove_file(&file);
            tracing::warn!(folder = %self.path.display(), %error, "no room for the reserve file: free some before the disk is full");
        }
    }

    /// Adds to a storage failure what an operator needs: a full disk is named with its folder.
    pub(super) fn explain(&self, cause: &str) -> String {
        // SQLite has words of its own.
        if ["No space left", "os error 28", "disk is full"].iter().any(|words| cause.contains(words)) {
            return format!(
                "{cause}; no space is left in {} (or where log.path is): free some and start again, nothing is lost (a reserve of {} \
                 MiB lets recovery begin)",
                self.path.display(),
                RESERVE_BYTES >> 20
            );
        }
        cause.to_owned()
    }
}

fn failed(path: &Path, what: &str, error: &io::Error) -> CommandError {
    let remedy = if error.kind() == ErrorKind::PermissionDenied { format!("; {MAKE_IT}") } else { String::new() };
    CommandError::Failed(format!("data_dir {} {what}: {error}{remedy}", absolute(path).display()))
}

/// What to do where the folder cannot be had.
pub(super) const MAKE_IT: &str =
    "name another folder, or make this one for the user who runs untorn: sudo install -d -o USER FOLDER";

/// A path as it is from everywhere.
pub(super) fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

/// Why a process of this user could not keep its data there, if so. Nothing is made or changed.
pub(super) fn unusable(path: &Path) -> Option<String> {
    let path = absolute(path);
    let may =
        |place: &Path| access(place, Access::READ_OK | Access::WRITE_OK | Access::EXEC_OK).map_err(io::Error::from);
    match fs::metadata(&path) {
        Ok(found) if !found.is_dir() => Some(format!("{} is a file, not a folder", path.display())),
        Ok(_) => {
            let places = [path.clone(), path.join("log"), path.join("tablets")];
            let mut faults =
                places.iter().filter(|place| place.exists()).filter_map(|place| Some((place, may(place).err()?)));
            faults.next().map(|(place, error)| format!("{} cannot be written: {error}", place.display()))
        }
        Err(error) if error.kind() == ErrorKind::NotFound => {
            // It is made with all that is missing above it.
            let above = path.ancestors().skip(1).find(|above| above.exists())?;
            let error = access(above, Access::WRITE_OK | Access::EXEC_OK).map_err(io::Error::from).err()?;
            Some(format!("{} cannot be made in {}: {error}", path.display(), above.display()))
        }
        Err(error) => Some(format!("{} cannot be made: {error}", path.display())),
    }
}

/// Whether the directory is not there, and only this user's privileges keep it from being created.
pub(super) fn needs_other_user(path: &Path) -> bool {
    let path = absolute(path);
    let parent = path.ancestors().find(|place| place.exists()).filter(|place| *place != path && place.is_dir());
    parent.is_some_and(|parent| access(parent, Access::WRITE_OK | Access::EXEC_OK) == Err(rustix::io::Errno::ACCESS))
}

/// The free bytes of the folder's disk, if they are fewer than the reserve takes.
pub(super) fn little_space(path: &Path) -> Option<u64> {
    // A file system without a limit has no blocks.
    let disk = absolute(path).ancestors().find_map(|place| statvfs(place).ok()).filter(|disk| disk.f_blocks > 0)?;
    Some(disk.f_bavail.saturating_mul(disk.f_frsize)).filter(|free| *free < RESERVE_BYTES as u64)
}

/// A process that uses a data folder.
pub(super) struct Holder {
    /// Its number, where the system tells.
    pid: Option<u32>,
}

impl Holder {
    /// Who uses a folder, if anybody.
    pub(super) fn of(path: &Path) -> Option<Self> {
        let folder = fs::File::open(path).ok()?;
        // Let go of at once: whoever starts meanwhile waits for longer than that.
        let is_held = matches!(folder.try_lock_shared(), Err(TryLockError::WouldBlock));
        let number = folder.metadata().ok()?.ino().to_string();
        is_held.then(|| Self { pid: fs::read_to_string("/proc/locks").ok().and_then(|locks| locker(&locks, &number)) })
    }

    /// Whether it listens on a port, as far as can be told.
    pub(super) fn listens(&self, port: u16) -> bool {
        let Some(open) = self.pid.and_then(|pid| fs::read_dir(format!("/proc/{pid}/fd")).ok()) else { return true };
        let open: Vec<PathBuf> = open.flatten().filter_map(|file| fs::read_link(file.path()).ok()).collect();
        let sockets = ["/proc/net/tcp", "/proc/net/tcp6"].map(|table| fs::read_to_string(table).unwrap_or_default());
        let mut listening = sockets.iter().flat_map(|table| listeners(table, port));
        listening.any(|socket| open.contains(&PathBuf::from(format!("socket:[{socket}]"))))
    }
}

impl fmt::Display for Holder {
    /// Behind its name.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.pid.map_or(Ok(()), |pid| write!(f, " (process {pid})"))
    }
}

/// Which process has locked a file, from the lines of `/proc/locks`.
fn locker(locks: &str, inode: &str) -> Option<u32> {
    let of = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let &[_, "FLOCK", _, _, pid, file, ..] = fields.as_slice() else { return None };
        // A process of another container has no number here.
        (file.rsplit(':').next() == Some(inode)).then(|| pid.parse().ok().filter(|pid| *pid > 0))?
    };
    locks.lines().find_map(of)
}

/// The sockets that listen on a port, from the lines of `/proc/net/tcp`.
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
    fn who_holds_a_folder_and_a_port_is_read_from_the_system() {
        let locks = "1: POSIX  ADVISORY  WRITE 11 fe:01:131 0 EOF\n2: FLOCK  ADVISORY  WRITE 12 fe:01:131 0 EOF\n\
                     2: -> FLOCK  ADVISORY  WRITE 13 fe:01:131 0 EOF\n3: FLOCK  ADVISORY  WRITE -1 00:2f:77 0 EOF\n";
        assert_eq!((locker(locks, "131"), locker(locks, "31"), locker(locks, "77")), (Some(12), None, None));
        let table = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode\n\
                     0: 0100007F:1BBC 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 4711 1 0 100\n\
                     1: 0100007F:1BBC 0100007F:9999 01 00000000:00000000 00:00000000 00000000     0        0 4712 1 0 100\n";
        assert_eq!(listeners(table, 7100).collect::<Vec<_>>(), ["4711"]);
        assert_eq!(listeners(table, 7101).count(), 0);
    }
}
