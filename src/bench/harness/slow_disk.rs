//! A model of a volume for a server whose data does not fit into memory: each page that is not in
//! `shared_buffers` takes a fixed time to read.
//!
//! A library that is preloaded into the server adds the delay. It shares a file of three 64-bit
//! integers with this process: the delay, the number of reads, and the time that they have taken.

use crate::process::run;
use crate::server::chown_to_server;
use std::ffi::OsStr;
use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

pub struct SlowDisk {
    library: PathBuf,
    state: PathBuf,
}

/// The delayed reads since the disk was created.
#[derive(Clone, Copy, Default)]
pub struct Reads {
    pub count: u64,
    /// The sum of their durations.
    pub waited: Duration,
}

impl SlowDisk {
    /// Compiles the library into a directory that the server can read. The disk begins without a
    /// delay.
    ///
    /// # Errors
    /// Fails without a C compiler.
    pub fn create(dir: &Path) -> io::Result<Self> {
        let source = dir.join("slow_disk.c");
        let library = dir.join("slow_disk.so");
        fs::write(&source, include_str!("slow_disk.c"))?;
        let mut compiler = Command::new("cc");
        compiler.args(["-O2", "-shared", "-fPIC", "-o"]).args([&library, &source]).arg("-ldl");
        run(&mut compiler).map_err(|error| {
            io::Error::other(format!("a slow disk needs a C compiler called cc: {error}"))
        })?;

        let state = dir.join("slow_disk.state");
        fs::write(&state, [0; 24])?;
        chown_to_server(&library)?;
        chown_to_server(&state)?;
        Ok(Self { library, state })
    }

    /// Returns the environment variables of a server on this disk.
    #[must_use]
    pub fn environment(&self) -> [(&str, &OsStr); 2] {
        [("LD_PRELOAD", self.library.as_os_str()), ("UNTORN_SLOW_DISK", self.state.as_os_str())]
    }

    /// Changes how long a read takes, also for a running server.
    pub fn set_delay(&self, delay: Duration) -> io::Result<()> {
        let nanoseconds = u64::try_from(delay.as_nanos()).map_err(io::Error::other)?;
        OpenOptions::new()
            .write(true)
            .open(&self.state)?
            .write_all_at(&nanoseconds.to_ne_bytes(), 0)
    }

    pub fn reads(&self) -> io::Result<Reads> {
        let bytes = fs::read(&self.state)?;
        let [_, count, waited] = *bytes.as_chunks().0 else {
            return Err(io::Error::other(format!("{} is damaged", self.state.display())));
        };
        let waited = Duration::from_nanos(u64::from_ne_bytes(waited));
        Ok(Reads { count: u64::from_ne_bytes(count), waited })
    }
}
