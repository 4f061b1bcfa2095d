//! The credential of a listener without TLS: a random token in the process's data directory.
//!
//! Whoever can read that file can also read the rows beside it, so the token grants every role.
//! A client that knows only an address finds the file by a link in its user's home directory, which
//! the process leaves for each address that it binds. So one user's processes reach each other
//! without any setting, and a token is sent only to the address that it belongs to.
//!
//! While a process is stopped, any user can listen on its port. So a process locks its token once
//! it has the port, and clients present a data directory's token only while it is locked.

use super::provider::crypto_provider;
use super::role::Role;
use super::secret::Secret;
use crate::limits::OWNER_WAIT_MS;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, Permissions, TryLockError};
use std::io::{self, ErrorKind, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use untorn_core::pg_text::scalar::hex;

/// The header in which a response tells the token's holder the key of the status page.
pub const PAGE_KEY_HEADER: &str = "untorn-page-key";

/// The size of a new token and of a page key. 128 bits cannot be guessed.
const SECRET_BYTES: usize = 16;

/// The length beyond which a file does not contain a token.
const TOKEN_CHARS_MAX: usize = 256;

/// The pause between attempts to lock a token. A client's test of the lock takes microseconds.
const LOCK_RETRY: Duration = Duration::from_millis(2);

/// The tokens that this process has locked, by device and inode. The locks last until it exits,
/// because its listeners share a token, and are bound again during the start.
static LOCKED: Mutex<BTreeMap<(u64, u64), File>> = Mutex::new(BTreeMap::new());

/// A place where a client may find a server's token.
#[derive(Clone, Debug)]
pub(super) enum TokenFile {
    /// A copy that the user has provided.
    Given(PathBuf),
    /// The server's own file.
    Own(PathBuf),
    /// An entry of `~/.untorn`, which is either a link to the server's own file, or a copy.
    Listed(PathBuf),
}

impl TokenFile {
    pub(super) fn path(&self) -> &Path {
        match self {
            Self::Given(path) | Self::Own(path) | Self::Listed(path) => path,
        }
    }

    /// Whether the file is a process's own, and that process does not run.
    pub(super) fn is_of_stopped_process(&self) -> bool {
        let is_own = match self {
            Self::Given(_) => false,
            Self::Own(_) => true,
            Self::Listed(path) => path.is_symlink(),
        };
        // A file system without locks returns an error here, which proves nothing.
        is_own && File::open(self.path()).is_ok_and(|file| file.try_lock_shared().is_ok())
    }
}

/// The secret that a process requires of its clients.
#[derive(Clone, Debug)]
pub struct Token {
    file: PathBuf,
    secret: Secret,
    /// It grants only [`Role::Viewer`], because `untorn status` prints it, and that output is often
    /// shared.
    page_key: Secret,
}

impl Token {
    /// Returns the path of a data directory's token.
    #[must_use]
    pub fn file_in(data_dir: &Path) -> PathBuf {
        data_dir.join("token")
    }

    /// Reads the token of an existing data directory, or creates it. Only the file's owner can read
    /// it afterward.
    pub fn open(data_dir: &Path) -> io::Result<Self> {
        let file = std::path::absolute(Self::file_in(data_dir))?;
        let secret = match Self::read(&file) {
            // Kubernetes opens a volume's files to its group at every mount.
            Some(secret) if fs::set_permissions(&file, Permissions::from_mode(0o600)).is_ok() => {
                secret
            }
            _ => create(&file)?,
        };
        let page_key = derive_page_key(&secret)?;
        Ok(Self { file, secret, page_key })
    }

    /// Returns the token in a file, or `None` if this user cannot read one there.
    #[must_use]
    pub fn read(file: &Path) -> Option<Secret> {
        let text = fs::read_to_string(file).ok()?;
        let text = text.trim();
        let is_valid = (2 * SECRET_BYTES..=TOKEN_CHARS_MAX).contains(&text.len())
            && text.bytes().all(|byte| byte.is_ascii_graphic());
        is_valid.then(|| Secret::new(text))
    }

    /// Returns the token itself, which is also the console's password.
    #[must_use]
    pub const fn secret(&self) -> &Secret {
        &self.secret
    }

    pub(super) const fn page_key(&self) -> &Secret {
        &self.page_key
    }

    /// Returns the role of a client that presents this credential.
    pub(super) fn role_of(&self, credential: &[u8]) -> Option<Role> {
        if is_same(credential, &self.secret) {
            Some(Role::Admin)
        } else if is_same(credential, &self.page_key) {
            Some(Role::Viewer)
        } else {
            None
        }
    }

    /// Returns the path at which this user's clients look for the token of an address.
    #[must_use]
    pub fn link_for(address: SocketAddr) -> Option<PathBuf> {
        let address = SocketAddr::new(address.ip().to_canonical(), address.port());
        Some(std::env::home_dir()?.join(".untorn").join(format!("{address}.token")))
    }

    /// Tells clients that this process has bound its address, and may receive the token.
    pub fn lock(&self) -> io::Result<()> {
        // NFS grants an exclusive lock only to a writer.
        let file = File::options().read(true).write(true).open(&self.file)?;
        let metadata = file.metadata()?;
        let id = (metadata.dev(), metadata.ino());
        let mut locked = LOCKED.lock();
        if locked.contains_key(&id) {
            return Ok(());
        }

        // If the wait ends, another process uses the directory, and opening the stores reports that.
        let deadline = Instant::now() + Duration::from_millis(OWNER_WAIT_MS);
        while matches!(file.try_lock(), Err(TryLockError::WouldBlock)) {
            if Instant::now() >= deadline {
                return Ok(());
            }
            std::thread::sleep(LOCK_RETRY);
        }
        locked.insert(id, file);
        Ok(())
    }

    /// Lets this user's clients find the token by an address that this process has bound.
    pub fn link(&self, address: SocketAddr) -> io::Result<()> {
        let link = Self::link_for(address).ok_or(ErrorKind::NotFound)?;
        if fs::read_link(&link).is_ok_and(|target| target == self.file) {
            return Ok(());
        }
        // A home directory that does not exist is not created.
        match DirBuilder::new().mode(0o700).create(link.parent().unwrap_or(&link)) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
        remove_if_exists(&link)?;
        symlink(&self.file, link)
    }
}

/// Returns the links at which this user may have the token of a URL's host and port. There are none
/// for another machine.
pub(super) fn links_for(host: &str, port: u16) -> Vec<PathBuf> {
    let hosts: Vec<IpAddr> = match host.parse::<IpAddr>() {
        Ok(ip) if ip.to_canonical().is_loopback() => vec![ip],
        Err(_) if host == "localhost" => {
            vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()]
        }
        _ => Vec::new(),
    };
    hosts.into_iter().filter_map(|ip| Token::link_for((ip, port).into())).collect()
}

/// Writes a new token. After a crash, the file is either complete or as it was.
fn create(file: &Path) -> io::Result<Secret> {
    let mut random = [0; SECRET_BYTES];
    let filled = crypto_provider().secure_random.fill(&mut random);
    filled.map_err(|_| io::Error::other("the system provides no random numbers"))?;
    let text = hex(&random);

    let new_file = file.with_extension("new");
    remove_if_exists(&new_file)?;
    let mut written = File::options().write(true).create_new(true).mode(0o600).open(&new_file)?;
    written.write_all(format!("{text}\n").as_bytes())?;
    written.sync_all()?;
    fs::rename(new_file, file)?;
    Ok(Secret::new(text))
}

/// Hashes the token, so that the key lasts as long as the token, and does not reveal it.
fn derive_page_key(secret: &Secret) -> io::Result<Secret> {
    let suite = crypto_provider().cipher_suites.iter().find_map(|suite| suite.tls13());
    let suite = suite.ok_or_else(|| io::Error::other("no hash function is available"))?;
    let text = format!("the status page of {}", secret.expose());
    let hash = suite.common.hash_provider.hash(text.as_bytes());
    Ok(Secret::new(hex(&hash.as_ref()[..SECRET_BYTES])))
}

/// Compares in a time that does not depend on where the two differ.
fn is_same(credential: &[u8], secret: &Secret) -> bool {
    let secret = secret.expose().as_bytes();
    let mut difference = u8::from(credential.len() != secret.len());
    for (one, other) in credential.iter().zip(secret) {
        difference = std::hint::black_box(difference | (one ^ other));
    }
    difference == 0
}

fn remove_if_exists(file: &Path) -> io::Result<()> {
    match fs::remove_file(file) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_private_and_lasts_until_it_is_damaged() {
        let dir = tempfile::tempdir().unwrap();
        let file = Token::file_in(dir.path());
        let mode = || file.metadata().unwrap().permissions().mode() & 0o777;
        let first = Token::open(dir.path()).unwrap();
        assert_eq!(mode(), 0o600);

        fs::set_permissions(&file, Permissions::from_mode(0o660)).unwrap();
        let second = Token::open(dir.path()).unwrap();
        assert_eq!((&second.secret, &second.page_key), (&first.secret, &first.page_key));
        assert_eq!(mode(), 0o600);

        for damaged in ["", "short", &"\0".repeat(33)] {
            fs::write(&file, damaged).unwrap();
            let new = Token::open(dir.path()).unwrap();
            assert_ne!(new.secret, first.secret);
            assert_eq!(Token::read(&file), Some(new.secret));
        }
    }

    #[test]
    fn only_the_whole_token_grants_every_role() {
        let dir = tempfile::tempdir().unwrap();
        let token = Token::open(dir.path()).unwrap();
        let secret = token.secret.expose();
        assert_eq!(token.role_of(secret.as_bytes()), Some(Role::Admin));
        assert_eq!(token.role_of(token.page_key.expose().as_bytes()), Some(Role::Viewer));
        for wrong in ["", &secret[..31], &format!("{secret}0")] {
            assert_eq!(token.role_of(wrong.as_bytes()), None, "{wrong}");
        }
    }

    #[test]
    fn no_token_is_found_for_another_machine() {
        for host in ["10.0.0.7", "localhost.example", ""] {
            assert!(links_for(host, 7100).is_empty(), "{host}");
        }
        assert!(links_for("localhost", 7100).contains(&links_for("127.0.0.1", 7100)[0]));
        assert_ne!(links_for("127.0.0.2", 7100), links_for("127.0.0.1", 7100));
    }
}
