//! Writes the configuration and the password files durably. Existing contents are never replaced.

use crate::error::SetupError;
use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// Creates a file unless it exists. After a crash, the file is either complete or absent.
pub(crate) fn create_file(path: &Path, mode: u32, text: &str) -> Result<(), SetupError> {
    if path.exists() {
        return Ok(());
    }
    create_atomically(path, mode, text).map_err(SetupError::in_file(path))
}

/// Creates the configuration, or appends to it.
pub(crate) fn write_configuration(path: &Path, text: &str) -> Result<(), SetupError> {
    if !path.exists() {
        return create_file(path, 0o644, text);
    }
    if text.is_empty() {
        return Ok(());
    }
    append(path, text).map_err(SetupError::in_file(path))
}

fn create_atomically(path: &Path, mode: u32, text: &str) -> io::Result<()> {
    let dir = std::path::absolute(path)?.parent().map(Path::to_owned).unwrap_or_default();
    fs::create_dir_all(&dir)?;

    // The temporary file is in the same directory, because a rename cannot cross file systems.
    let mut file =
        tempfile::Builder::new().permissions(Permissions::from_mode(mode)).tempfile_in(&dir)?;
    file.write_all(text.as_bytes())?;
    file.as_file().sync_all()?;

    file.persist_noclobber(path)?;
    // The new name is durable only after the directory has been synced.
    File::open(dir)?.sync_all()
}

fn append(path: &Path, text: &str) -> io::Result<()> {
    let mut file = File::options().append(true).open(path)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()
}
