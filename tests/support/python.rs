//! Python virtual environments with the packages that tests need.

use crate::cache::cached;
use std::path::PathBuf;
use std::process::Command;

/// Returns the `bin` directory of a virtual environment with the packages in
/// `tests/{dir}/requirements.txt`. It is created once and cached under `target/`.
pub fn python(dir: &str) -> PathBuf {
    let requirements = crate::repository().join("tests").join(dir).join("requirements.txt");
    let required = std::fs::read_to_string(&requirements).unwrap();
    let home = cached(&format!("{dir}-python"), &required, |home| {
        let venv = Command::new("python3").args(["-m", "venv"]).arg(home).output().unwrap();
        assert!(
            venv.status.success(),
            "this test needs python3 with venv (apt-get install python3-venv): {}",
            String::from_utf8_lossy(&venv.stdout)
        );
        let mut pip = Command::new(home.join("bin/python"));
        pip.args(["-m", "pip", "install", "--quiet", "--no-compile", "--requirement"])
            .arg(&requirements);
        let pip = pip.output().unwrap();
        assert!(pip.status.success(), "pip: {}", String::from_utf8_lossy(&pip.stderr));
    });
    home.join("bin")
}
