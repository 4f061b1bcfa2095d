//! A test CA, and the certificate files that it issues to processes.

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, date_time_ymd};
use std::path::{Path, PathBuf};
use untorn_api::access::{Address, ClientFiles, ClientKeys};

/// A self-signed certificate authority.
pub struct TestCa {
    issuer: Issuer<'static, KeyPair>,
    pub pem: String,
}

impl TestCa {
    pub fn new() -> Self {
        let mut parameters = CertificateParams::new(vec![]).unwrap();
        parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        // OpenSSL treats a certificate that has its issuer's name as self-signed.
        parameters.distinguished_name.push(DnType::CommonName, "authority");
        let key = KeyPair::generate().unwrap();
        let pem = parameters.self_signed(&key).unwrap().pem();
        Self { issuer: Issuer::new(parameters, key), pem }
    }

    /// Writes `name.crt` and `name.key`: a certificate for `names` that is valid until the end of
    /// `last_year`.
    pub fn issue(&self, dir: &Path, name: &str, names: &[&str], last_year: i32) {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let mut parameters = CertificateParams::new(names).unwrap();
        parameters.not_after = date_time_ymd(last_year, 12, 31);
        let key = KeyPair::generate().unwrap();
        let certificate = parameters.signed_by(&key, &self.issuer).unwrap();
        write_atomically(&dir.join(format!("{name}.crt")), &certificate.pem());
        write_atomically(&dir.join(format!("{name}.key")), &key.serialize_pem());
    }
}

/// Replaces a file atomically, as certificate rotation does, so that no reader sees a partial file.
pub fn write_atomically(file: &Path, text: &str) {
    let temp_file = file.with_extension("new");
    std::fs::write(&temp_file, text).unwrap();
    std::fs::rename(temp_file, file).unwrap();
}

/// Returns the TLS files with which client `name` connects.
pub fn files(dir: &Path, name: &str) -> ClientFiles {
    let file = |file: &str| -> PathBuf { dir.join(file) };
    let cert = file(&format!("{name}.crt"));
    let key = file(&format!("{name}.key"));
    ClientFiles { section: name.to_owned(), ca: file("ca.crt"), cert, key, server_name: None }
}

/// Returns the address of a local server, with the TLS keys of client `name`.
pub fn address(dir: &Path, name: &str, port: u16) -> Address {
    let keys = ClientKeys::load(files(dir, name)).unwrap();
    Address::new(&format!("https://127.0.0.1:{port}"), Some(keys.into()))
}
