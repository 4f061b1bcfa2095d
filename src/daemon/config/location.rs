//! Resolves the paths in a configuration. A relative path is relative to the file that contains it.

use super::value::Vars;
use std::path::{Path, PathBuf, absolute};

/// The base directories for relative paths and for `~`.
pub(super) struct PathResolver {
    /// The configuration file's directory, or `None` if there is no file.
    dir: Option<PathBuf>,
    home: Option<PathBuf>,
}

impl PathResolver {
    pub(super) fn new(file: Option<&Path>, vars: &Vars) -> Self {
        let dir = file.and_then(|file| absolute(file).ok()?.parent().map(Path::to_owned));
        Self { dir, home: vars.get("HOME").filter(|home| !home.is_empty()).map(PathBuf::from) }
    }

    /// Resolves a configured path.
    ///
    /// # Errors
    /// Returns what is wrong with the path, and how to fix it.
    pub(super) fn resolve(&self, text: &str) -> Result<String, (String, String)> {
        let remedy = "use an absolute path, such as \"/var/lib/untorn\"";
        if let Some(rest) = text.strip_prefix('~') {
            return match (&self.home, rest.strip_prefix('/')) {
                (Some(home), Some(rest)) => Ok(path_string(&home.join(rest))),
                (Some(home), None) if rest.is_empty() => Ok(path_string(home)),
                _ => Err((format!("{text:?} refers to an unknown home directory"), remedy.into())),
            };
        }
        if text.starts_with('$') {
            let message =
                format!("{text:?} begins with a variable, but untorn does not expand variables");
            return Err((message, remedy.into()));
        }
        let (Some(dir), true) = (&self.dir, !text.is_empty() && Path::new(text).is_relative())
        else {
            return Ok(text.to_owned());
        };
        let in_config_dir = dir.join(text);
        // Version 0.1.0 resolved paths against the current directory, so data created there must
        // still be found.
        let Some(in_cwd) =
            absolute(text).ok().filter(|here| !is_same(here, &in_config_dir) && has_content(here))
        else {
            return Ok(path_string(&in_config_dir));
        };
        if !has_content(&in_config_dir) {
            return Ok(path_string(&in_cwd));
        }
        let message = format!(
            "{text:?} exists both next to the configuration file and in the current directory"
        );
        Err((
            message,
            format!(
                "specify which one is meant: {:?} or {:?}",
                path_string(&in_config_dir),
                path_string(&in_cwd)
            ),
        ))
    }
}

fn path_string(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

/// Whether two paths refer to the same file, also through `..` or a symlink.
fn is_same(one: &Path, other: &Path) -> bool {
    one.canonicalize().is_ok_and(|one| other.canonicalize().is_ok_and(|other| one == other))
}

fn has_content(path: &Path) -> bool {
    std::fs::read_dir(path).map_or_else(|_| path.exists(), |mut entries| entries.next().is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_path_to_the_current_directory_is_not_ambiguous() {
        let paths = PathResolver::new(Some(Path::new("admin/../untorn.toml")), &Vars::new());
        assert!(is_same(paths.resolve("config").unwrap().as_ref(), "config".as_ref()));
    }

    #[test]
    fn relative_paths_resolve_against_the_config_file() {
        let dir = tempfile::tempdir().unwrap();
        let vars = Vars::from([("HOME".to_owned(), "/home/ada".to_owned())]);
        let paths = PathResolver::new(Some(&dir.path().join("untorn.toml")), &vars);
        let in_config_dir = path_string(&dir.path().join("data"));
        assert_eq!(paths.resolve("data"), Ok(in_config_dir));
        assert_eq!(paths.resolve("/data").as_deref(), Ok("/data"));
        assert_eq!(paths.resolve("~/data").as_deref(), Ok("/home/ada/data"));
        assert_eq!(paths.resolve("~").as_deref(), Ok("/home/ada"));
        assert!(paths.resolve("~bob/data").is_err());
        assert!(paths.resolve("$HOME/data").unwrap_err().0.contains("variable"));
        // Tests run in the crate's directory, which contains `config`.
        let in_cwd = path_string(&absolute("config").unwrap());
        assert_eq!(paths.resolve("config"), Ok(in_cwd.clone()));
        std::fs::create_dir(dir.path().join("config")).unwrap();
        assert_eq!(paths.resolve("config"), Ok(in_cwd), "an empty directory is not ambiguous");
        std::fs::write(dir.path().join("config/log"), "x").unwrap();
        assert!(paths.resolve("config").unwrap_err().1.contains("which one is meant"));
    }
}
