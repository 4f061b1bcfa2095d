//! Fuzzes user input: configuration files, URLs, patterns, positions and times.

use untorn_control::admin::scan::ScanAt;
use untorn_control::config::{Configuration, Vars, value};
use untorn_core::record::{HybridTime, OpId};
use untorn_pg_client::Target;
use untorn_pg_client::parameters::ConnectionString;
use untorn_source::postgres::{GidPattern, Pattern, Rename};

/// Parses a configuration file whose last line is an environment variable. Every error must have a
/// message.
pub fn file(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    let (text, last) = text.rsplit_once('\n').unwrap_or((text, ""));
    let vars: Vars = last
        .split_once('=')
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .into_iter()
        .collect();
    match Configuration::parse(text, &vars) {
        Ok(configuration) => drop(configuration),
        Err(errors) => assert!(!errors.to_string().is_empty()),
    }
}

/// Seed inputs: the sample configuration, a CDC source and a tablet server.
pub fn files() -> Vec<Vec<u8>> {
    let sample = include_str!("../../docs/untorn.sample.toml");
    let cdc = "[source]\nkind = \"cdc\"\n[[source.tablets]]\nname = \"a\"\nurl = \
         \"http://127.0.0.1:7200\"\n[replica]\nkind = \"grpc\"\n[[replica.tablets]]\nname = \
         \"r\"\nurl = \"http://127.0.0.1:7300\"\n\n";
    let tablet = "data_dir = \"/tmp/x\"\n[tablet]\nlisten = \"127.0.0.1:7200\"\nnames = [\"r1\"]\n\
         UNTORN__MEMORY_BUDGET=1GiB";
    [sample, cdc, tablet].map(|text| text.as_bytes().to_vec()).into()
}

/// Runs every parser on one text. Connection strings, positions and times must round-trip.
pub fn address(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    if let Ok(target) = Target::parse("shard-a", text, None) {
        assert!(target.servers().count() > 0);
        let _ = target.label();
    }
    if let Ok(string) = ConnectionString::parse(text) {
        assert!(ConnectionString::parse(&string.to_url()).ok() == Some(string));
    }
    let _ = (
        value::postgres_url(text, &Vars::new()),
        value::http_host(text),
        value::listen(text),
        value::size(text),
    );
    let _ = (value::duration(text), value::is_loopback(text));
    let _ = (Pattern::parse(text), Rename::parse(text));
    if let Ok(pattern) = GidPattern::parse(text) {
        let _ = pattern.transaction("transfer_4711@a");
    }
    if let Ok(at) = text.parse::<OpId>() {
        assert_eq!(at.to_string().parse().ok(), Some(at));
    }
    if let Ok(time) = text.parse::<HybridTime>() {
        assert_eq!(time.to_string().parse().ok(), Some(time));
    }
    let _ = text.parse::<ScanAt>();
}

/// Seed inputs: one for each parser.
pub fn addresses() -> Vec<Vec<u8>> {
    let texts = [
        "postgres://replicator:secret@10.0.0.1:5432,10.0.0.2/app?sslmode=verify-full&sslrootcert=/ca.crt",
        "postgres://u@%2Ftmp%2Fsocket/db",
        "host=/tmp port=5432 user=u dbname=d",
        r"host = a,::1 port=1,2 password='b \'c\\' options=''",
        "http://[::1]:7200",
        "127.0.0.1:7100",
        "512MiB",
        "500ms",
        "^(?<txn>[^@]+)@.*$",
        "citus",
        "public.*",
        "shop.* -> public.*",
        "16.300",
        "7286720000000000000",
        "safe",
        "/untorn.admin.v1.AdminService/Scan",
    ];
    texts.map(|text| text.as_bytes().to_vec()).into()
}
