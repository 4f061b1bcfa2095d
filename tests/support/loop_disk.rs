//! A small dedicated ext4 file system on which a power cut can be simulated (`EXT4_IOC_SHUTDOWN`).

use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// What happens to the file system's journal in a power cut. The values are the ioctl's flags.
#[derive(Clone, Copy, Debug)]
pub enum Cut {
    /// The in-memory journal is written: file sizes and names survive, unsynced data does not.
    JournalFlushed = 1,
    /// Nothing that was in memory is written.
    NothingFlushed = 2,
}

/// A mounted loop device.
pub struct LoopDisk {
    image: PathBuf,
    /// The mount point.
    pub mounted: PathBuf,
    _dir: tempfile::TempDir,
}

/// A process that cuts the power on request.
pub struct PowerSwitch(Child);

impl PowerSwitch {
    /// Starts the power cut without waiting for it to complete.
    pub fn begin(&mut self) {
        drop(self.0.stdin.take());
    }

    /// Cuts the power. After this returns, no write reaches the disk, and every call on it fails.
    pub fn cut(mut self) {
        self.begin();
        assert!(self.0.wait().unwrap().success(), "the power was not cut");
    }
}

impl LoopDisk {
    /// Creates and mounts an empty disk of size `bytes`.
    pub fn new(bytes: u64) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let disk = Self {
            image: dir.path().join("image"),
            mounted: dir.path().join("mounted"),
            _dir: dir,
        };
        std::fs::File::create(&disk.image).unwrap().set_len(bytes).unwrap();
        std::fs::create_dir(&disk.mounted).unwrap();
        run(Command::new("mkfs.ext4").arg("-q").arg(&disk.image));
        run(Command::new("mount").args(["-o", "loop"]).arg(&disk.image).arg(&disk.mounted));
        disk
    }

    /// Starts a process that waits to cut the power. That takes an ioctl, and Python is the
    /// shortest way to call one without `unsafe`.
    pub fn power_switch(&self, cut: Cut) -> PowerSwitch {
        // The script waits until its standard input is closed. 0x8004587D is `EXT4_IOC_SHUTDOWN`.
        let ioctl = "import fcntl, os, struct, sys\n\
                     folder = os.open(sys.argv[1], os.O_RDONLY)\n\
                     print('ready', flush=True)\n\
                     sys.stdin.read()\n\
                     fcntl.ioctl(folder, 0x8004587D, struct.pack('I', int(sys.argv[2])))";
        let mut switch = Command::new("python3")
            .args(["-c", ioctl])
            .arg(&self.mounted)
            .arg((cut as u32).to_string())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("this test needs python3 (apt install python3)");
        let mut ready = String::new();
        BufReader::new(switch.stdout.take().unwrap()).read_line(&mut ready).unwrap();
        assert_eq!(ready, "ready\n");
        PowerSwitch(switch)
    }

    /// Mounts the disk again, as after a power cut.
    pub fn mount_again(&self) {
        for _ in 0..100 {
            if Command::new("umount")
                .arg(&self.mounted)
                .stderr(Stdio::null())
                .status()
                .unwrap()
                .success()
            {
                return run(Command::new("mount")
                    .args(["-o", "loop"])
                    .arg(&self.image)
                    .arg(&self.mounted));
            }
            // Some process still has a file open.
            std::thread::sleep(Duration::from_millis(20));
        }
        panic!("{} is still busy", self.mounted.display());
    }
}

impl Drop for LoopDisk {
    fn drop(&mut self) {
        let _ =
            Command::new("umount").arg("--lazy").arg(&self.mounted).stderr(Stdio::null()).status();
    }
}

fn run(command: &mut Command) {
    let done = command.output().map(|output| output.status.success());
    assert!(
        matches!(done, Ok(true)),
        "{command:?}: {done:?}; this test needs root, e2fsprogs and util-linux (apt install \
         e2fsprogs mount), and a kernel that mounts loop devices (docker run --privileged)"
    );
}
