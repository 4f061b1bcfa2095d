//! A small disk, to be filled up.

use std::path::PathBuf;
use std::process::Command;

/// A tmpfs that is unmounted on drop.
pub struct SmallDisk {
    /// The mount point.
    pub mounted: PathBuf,
}

impl SmallDisk {
    /// Creates the directory `at` and mounts a tmpfs on it.
    pub fn mount(at: PathBuf, size: &str) -> Self {
        std::fs::create_dir_all(&at).unwrap();
        mount(&["-t", "tmpfs", "-o", &format!("size={size}"), "tmpfs"], &at);
        Self { mounted: at }
    }

    pub fn resize(&self, size: &str) {
        mount(&["-o", &format!("remount,size={size}")], &self.mounted);
    }

    /// Makes `user` the owner of the mount point.
    pub fn chown(&self, user: &str) {
        let done = Command::new("chown")
            .arg(user)
            .arg(&self.mounted)
            .status()
            .expect("could not run chown");
        assert!(done.success());
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.mounted).status();
    }
}

fn mount(arguments: &[&str], at: &PathBuf) {
    let done = Command::new("mount").args(arguments).arg(at).status().expect("could not run mount");
    assert!(done.success(), "this test mounts a file system: run it as root on Linux");
}
