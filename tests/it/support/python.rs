//! Python virtual environments with the packages that tests need.

use std::path::{Path, PathBuf};
use std::process::Command;

/// Returns the `bin` directory of a virtual environment with the packages in
/// `tests/{dir}/requirements.txt`. It is created once and cached under `target/`.
pub fn python(dir: &str) -> PathBuf {
    static INSTALLING: parking_lot::Mutex<()> = parking_lot::Mutex::new(());
    let _one_at_a_time = INSTALLING.lock();
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let requirements = root.join("tests").join(dir).join("requirements.txt");
    let required = std::fs::read_to_string(&requirements).unwrap();
    let home = root.join(format!("target/{dir}-python"));
    let installed = home.join("installed");
    if std::fs::read_to_string(&installed).ok().as_ref() != Some(&required) {
        let venv = Command::new("python3").args(["-m", "venv"]).arg(&home).output().unwrap();
        assert!(
            venv.status.success(),
            "this test needs python3 with venv (apt-get install python3-venv): {}",
            String::from_utf8_lossy(&venv.stdout)
        );
        let mut pip = Command::new(home.join("bin/python"));
        pip.args(["-m", "pip", "install", "--quiet", "--requirement"]).arg(&requirements);
        let pip = pip.output().unwrap();
        assert!(pip.status.success(), "pip: {}", String::from_utf8_lossy(&pip.stderr));
        std::fs::write(&installed, required).unwrap();
    }
    home.join("bin")
}
