//! Tests how a configuration file and the environment are parsed, and what each mistake reports.

use super::*;
use std::path::PathBuf;
use untorn_api::access::Role;
use untorn_core::coordinator::CommitOrder;
use untorn_txn_log::EngineConfig;

fn vars(pairs: &[(&str, &str)]) -> Vars {
    pairs.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// Returns the errors of a file in an empty environment, without their lines. A valid file has
/// none.
fn errors_of(text: &str) -> Vec<String> {
    let errors = Configuration::parse(text, &Vars::new()).err().unwrap_or_default();
    let without_origin = |error: &ConfigError| ConfigError { origin: None, ..error.clone() };
    errors.list().iter().map(|error| without_origin(error).to_string()).collect()
}

/// Parses a daemon's file with these environment variables. Panics if it is invalid.
fn daemon(text: &str, pairs: &[(&str, &str)]) -> DaemonConfig {
    Configuration::parse(text, &vars(pairs)).unwrap().daemon().unwrap()
}

#[test]
fn the_sample_is_valid_and_has_every_key() {
    let sample = keys::sample();
    let config = daemon(&sample, &[]);
    assert_eq!(config.source.names(), ["shard-a"]);
    assert_eq!(config.poll, ["shard-a"]);
    assert_eq!(config.commit_order(), CommitOrder::Ordered);
    assert!(
        !sample.contains("\ngid_pattern"),
        "a pattern disables the known coordinators' patterns"
    );

    // Each line that is commented out sets its key to a valid value.
    let lines = sample.lines().filter(|line| !line.starts_with("# "));
    let text = Vec::from_iter(lines.map(|line| line.trim_start_matches('#'))).join("\n");
    let parsed = settings::parse(None, &text, &Vars::new(), None).unwrap();
    for (path, _) in keys::all() {
        let label = path.replace("[]", "[0]");
        assert!(parsed.settings.has(&label) && !parsed.settings.is_blank(&label), "{label}");
    }
    assert_eq!(parsed.report.into_errors().to_string(), "");
}

#[test]
fn the_documented_defaults_are_the_real_ones() {
    // Leaving out a key means the same as setting it to its default.
    let base = format!(
        "data_dir='d'\nsource.kind='postgres'\nreplica.kind='postgres'\n\
         {SOURCE_A}{REPLICA_P}{POSTGRES_LOG}"
    );
    let expected = daemon(&base, &[]);
    let mut compared = 0;
    for (path, default) in keys::defaults() {
        let name = format!("UNTORN__{}", path.replace('.', "__").to_uppercase());
        let is_constant = keys::all().iter().any(|(it, key)| *it == path && key.default.is_some());
        if (is_constant || path == "local.memory")
            && !path.ends_with(".kind")
            && let Ok(config) = Configuration::parse(&base, &vars(&[(&name, &default)]))
        {
            assert_eq!(config.daemon().unwrap(), expected, "{path} = {default}");
            compared += 1;
        }
    }
    assert!(compared > 30, "only {compared} keys apply to this file");
}

#[test]
fn errors_name_the_file_and_the_line_in_order() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("untorn.toml");
    let text = "memory_budget = '1MiB'\n[source]\nkind = 'cdc'\n\n[[source.servers]]\n\
                name = 'a'\n\n[[source.servers]]\nname = 'b'\nurl = 3\n\
                [tracing]\nformat = 'xml'\n";
    std::fs::write(&file, text).unwrap();
    let pairs = [("UNTORN__LOCAL__MEMORY", "much")];
    let errors = Configuration::load(&file, &vars(&pairs)).unwrap_err();
    let origins = errors.list().iter().map(|error| (&*error.key, error.origin.clone().unwrap()));
    let file = file.display();
    assert_eq!(
        Vec::from_iter(origins),
        [
            ("memory_budget", format!("{file}, line 1")),
            // A missing key has the line of its entry.
            ("source.servers[0].url", format!("{file}, line 5")),
            ("source.servers[1].url", format!("{file}, line 10")),
            ("tracing.format", format!("{file}, line 12")),
            ("local.memory", "from UNTORN__LOCAL__MEMORY".to_owned()),
            ("data_dir", file.to_string()),
        ]
    );
}

#[test]
fn a_client_uses_what_is_valid() {
    let pairs = [("UNTORN__ADMIN__LISTEN", "0.0.0.0:7000"), ("UNTORN__MEMORY_BUDGET", "much")];
    let (config, has_tls) = Configuration::for_client(None, &vars(&pairs)).unwrap();
    assert_eq!((config.admin.to_string(), has_tls), ("0.0.0.0:7000".to_owned(), false));
    assert!(Configuration::for_client(None, &vars(&[("UNTORN__ADMIN__LISTEN", "7000")])).is_err());
}

#[test]
fn a_file_can_be_read_as_it_is_written() {
    let parse = |text: &str| file::ConfigFile::parse("/etc/u.toml".as_ref(), text, &["source"]);
    let text = format!("admin.listen='later'\n{SOURCE_A}password_file='missing'");
    let server = &parse(&text).unwrap().source.servers[0];
    assert_eq!(server.password_file, Some("missing".into()));
    let errors = parse("source.copy_rate=1").err().unwrap().to_string();
    assert!(errors.ends_with("(/etc/u.toml, line 1)"), "{errors}");
}

#[test]
fn a_file_with_only_data_dir_is_a_replica_without_a_source() {
    let config = daemon("data_dir = 'd'", &[]);
    assert_eq!(config.source, SourceConfig::None);
    assert_eq!(config.replica, ReplicaConfig::Embedded { tablet_count: 3 });
    assert_eq!(
        config.leader,
        LeaderConfig::InProcess { log: EngineConfig::Sled { dir: "d/log".into() }, listen: None }
    );
    assert_eq!(config.admin.to_string(), "127.0.0.1:7100");
    assert_eq!(config.metrics.to_string(), "127.0.0.1:9464");
    assert_eq!(config.memory_budget, 512 << 20);
    assert_eq!(config.commit_order(), CommitOrder::CommonClock);
}

#[test]
fn all_errors_are_reported_together() {
    let text = r#"
        data_dir = 7
        memory_budget = "512 pages"
        colour = "red"
        [source]
        kind = "postgres"
        gid_pattern = '^(.+)$'
        clock_skew = "soon"
        poll = ["a", "nobody"]
        [[source.tablets]]
        name = "a"
        url = "postgres://u@10.0.0.1:5432/app"
        publication = "p"
        slot = "Slot-A"
        [[source.tablets]]
        name = "a"
        url = "mysql://127.0.0.1/app"
        publication = ""
        tablet = "t"
        password_file = "/nonexistent/password"
        [replica]
        kind = "grpc"
        tablet_count = 3
        release = "sometimes"
        [[replica.tablets]]
        name = "r 0"
        url = "https://127.0.0.1:1"
        [[replica.tablets]]
        name = "r1"
        url = "http://10.0.0.1:7300"
        [log]
        kind = "postgres"
        [leader]
        listen = "nowhere"
        [admin]
        listen = "0.0.0.0:7100"
        insecure = "true"
        [metrics]
        port = 9464
        [console]
        listen = "0.0.0.0:5433"
        [tracing]
        format = "xml"
        filter = "untorn=loud"
    "#;

    let reported = errors_of(text);
    let expected = [
        "data_dir: must be a string, not an integer; put it in quotes",
        "colour: is not a known key; remove it, or use one of: data_dir, memory_budget, source, \
         replica, local, way_back, log, leader, admin, metrics, console, tablet, tracing",
        "admin.insecure: must be true or false, not a string; write true or false without quotes",
        "metrics.port: is not a known key; remove it, or use one of: listen, insecure, tls, access",
        if cfg!(feature = "console") {
            "console.listen: is a non-loopback address without TLS and credentials; listen on \
             127.0.0.1, add [console.tls] and [[console.access]], or set console.insecure = true"
        } else {
            "console: this untorn was built without the feature `console`; build it with \
             --features sql, use the image, or remove the section"
        },
        "source.tablets[1].name: \"a\" is already used by source.tablets[0].name; use unique names",
        "source.gid_pattern: has no group named txn; use the form '^(?<txn>.+)$'",
        "source.clock_skew: \"soon\" is not a duration; use a number with ms, s, m, h or d, such \
         as \"500ms\"",
        "source.tablets[0].slot: \"Slot-A\" is not a valid slot name; use at most 63 characters \
         from a-z, 0-9 and _",
        "source.tablets[0].url: is a non-loopback address without TLS server verification; add \
         ?sslmode=verify-full to the URL, or set source.tablets[0].insecure = true (or \
         UNTORN_INSECURE=true)",
        "source.tablets[0].url: is a non-loopback address without credentials; set password_file \
         (or PGPASSFILE), or set source.tablets[0].insecure = true",
        "source.tablets[1].tablet: requires source.kind = \"cdc\"; set that, or remove the key",
        "source.tablets[1].slot: is missing; set it, as in slot = \"untorn_a\"",
        "source.tablets[1].publication: is empty; set it, as in publication = \"untorn\"",
        "source.tablets[1].password_file: could not read /nonexistent/password: No such file or \
         directory (os error 2); specify a file that this user can read",
        "source.tablets[1].url: does not begin with postgres://, or with a keyword such as host=; \
         use the form postgres://user@host:5432/database?sslmode=verify-full",
        "source.poll[1]: \"nobody\" is not a configured source; use a name from [[source.tablets]]",
        "replica.tablet_count: requires replica.kind = \"embedded\"; set that, or remove the key",
        "replica.tablets[0].name: \"r 0\" is not a valid name; use at most 63 letters, digits, \
         `_`, `-` and `.`",
        "replica.tablets[0].url: uses TLS, but no certificates are configured; add \
         replica.tablets[0].tls with ca, cert and key",
        "replica.tablets[1].url: is a non-loopback address without TLS and credentials; use \
         https:// and replica.tablets[1].tls with ca, cert and key, or set \
         replica.tablets[1].insecure = true",
        "replica.release: \"sometimes\" is not a valid value; use \"ordered\" or \"atomic\"",
        "leader.listen: \"nowhere\" is not a valid listen address; use an IP address and a port, \
         such as \"127.0.0.1:7200\" or \"[::1]:7200\"",
        "log.url: is missing; set it, as in url = \"postgres://untorn@127.0.0.1:5434/log\"",
        "memory_budget: \"512 pages\" is not a size; use a number with B, KiB, MiB, GiB or TiB, \
         such as \"512MiB\"",
        "admin.listen: is a non-loopback address without TLS and credentials; listen on \
         127.0.0.1, add [admin.tls] and [[admin.access]], or set admin.insecure = true",
        "tracing.format: \"xml\" is not a valid value; use \"text\" or \"json\"",
        "tracing.filter: is not a valid log filter: error parsing level filter: expected one of \
         \"off\", \"error\", \"warn\", \"info\", \"debug\", \"trace\", or a number 0-5; use a \
         filter such as \"info,untorn::source=debug\"",
    ];

    for error in expected {
        assert!(
            reported.contains(&error.to_owned()),
            "missing: {error}\nreported:\n{}",
            reported.join("\n")
        );
    }
    assert_eq!(reported.len(), expected.len(), "reported:\n{}", reported.join("\n"));
}

#[test]
fn each_mistake_gives_one_error() {
    let postgres = "data_dir = 'd'\n[source]\nkind = 'postgres'\n";
    let cdc = "data_dir = 'd'\n[source]\nkind = 'cdc'\n";
    // Three replica servers, `p`, `q` and `r`, and a sharding entry that each case completes.
    let shards = format!(
        "data_dir='d'\n[replica]\nkind='postgres'\n{REPLICA_P}tables=['s.t']\n\
         {}{}tables=['s.r']\n\
         [[replica.sharded]]\n",
        REPLICA_P.replace("'p'", "'q'"),
        REPLICA_P.replace("'p'", "'r'")
    );

    // Each case has a description, a file, and the beginning of its only error.
    let cases: &[(&str, String, &str)] = &[
        ("not TOML", "data_dir = ".into(), "line 1: is not valid TOML"),
        (
            "not TOML further down",
            "data_dir = 'd'\n\n[source\n".into(),
            "line 3: is not valid TOML",
        ),
        ("no directory", String::new(), "data_dir: is missing"),
        (
            "no kind",
            "data_dir='d'\n[[source.tablets]]\nname='a'\nurl='http://localhost:1'".into(),
            "source.kind: is missing",
        ),
        (
            "an unknown kind",
            "data_dir='d'\n[source]\nkind='mysql'".into(),
            "source.kind: \"mysql\" is not a valid source kind",
        ),
        (
            "a section of the wrong type",
            "data_dir='d'\nsource=3".into(),
            "source: must be a section, not an integer",
        ),
        (
            "entries of the wrong type",
            "data_dir='d'\n[source]\ntablets='a'".into(),
            "source.tablets: must be an array of tables",
        ),
        (
            "an entry of the wrong type",
            format!("{cdc}tablets=[3]"),
            "source.tablets[0]: must be a table, not an integer",
        ),
        (
            "names of the wrong type",
            "data_dir='d'\n[source]\npoll=['a', 3]".into(),
            "source.poll: must be an array of strings",
        ),
        (
            "cdc with a pattern",
            format!("{cdc}gid_pattern='xa'"),
            "source.gid_pattern: requires source.kind = \"postgres\"",
        ),
        (
            "a broken pattern",
            format!("{postgres}gid_pattern='('\n{SOURCE_A}"),
            "source.gid_pattern: is not a valid regular expression",
        ),
        (
            "one slot twice",
            format!("{postgres}{SOURCE_A}{}", SOURCE_A.replace("'a'", "'b'")),
            "source.tablets[1].slot: is also the slot of",
        ),
        (
            "a stream polled twice",
            format!("{postgres}poll=['a','a']\n{SOURCE_A}"),
            "source.poll[1]: \"a\" is listed twice",
        ),
        (
            "too little memory",
            "data_dir='d'\nmemory_budget='1MiB'".into(),
            "memory_budget: must be at least 32 MiB",
        ),
        (
            "no tablets",
            "data_dir='d'\n[replica]\ntablet_count=0".into(),
            "replica.tablet_count: 0 is not between",
        ),
        (
            "embedded with entries",
            format!("data_dir='d'\n{GRPC_R0}"),
            "replica.tablets: requires replica.kind = \"grpc\"",
        ),
        (
            "grpc without entries",
            "data_dir='d'\n[replica]\nkind='grpc'".into(),
            "replica.servers: has no entries",
        ),
        (
            "a postgres replica without a server",
            "data_dir='d'\n[replica]\nkind='postgres'".into(),
            "replica.servers: has no entries",
        ),
        (
            "a postgres replica of two servers that have every table",
            format!(
                "data_dir='d'\n[replica]\nkind='postgres'\n{REPLICA_P}{}",
                REPLICA_P.replace("'p'", "'q'")
            ),
            "replica.tablets[1].tables: is missing",
        ),
        (
            "a table on two servers",
            format!(
                "data_dir='d'\n[replica]\nkind='postgres'\n{REPLICA_P}tables=['s.t']\n\
                 {}tables=['s.t']\n",
                REPLICA_P.replace("'p'", "'q'")
            ),
            "replica.tablets[1].tables: lists \"s.t\"",
        ),
        (
            "a sharded table that a server also lists",
            format!("{shards}tables=['s.t']\nservers=['p','q']"),
            "replica.sharded[0].tables: lists \"s.t\", which replica.tablets[0]",
        ),
        (
            "a sharded table on an unknown server",
            format!("{shards}tables=['s.u']\nservers=['p','x']"),
            "replica.sharded[0].servers: \"x\" is not a replica server",
        ),
        (
            "a sharded table on one server",
            format!("{shards}tables=['s.u']\nservers=['p']"),
            "replica.sharded[0].servers: lists one server",
        ),
        (
            "a sharded table without servers",
            format!("{shards}tables=['s.u']"),
            "replica.sharded[0].servers: is missing",
        ),
        (
            "ranges with a gap",
            format!("{shards}tables=['s.u']\nservers=['p','q']\nfrom_keys=['1','2']"),
            "replica.sharded[0].from_keys: has 2 values for 2 servers",
        ),
        (
            "ranges that overlap",
            format!("{shards}tables=['s.u']\nservers=['p','q','r']\nfrom_keys=['m','c']"),
            "replica.sharded[0].from_keys: is not in ascending order",
        ),
        (
            "a server without tables",
            format!("data_dir='d'\n[replica]\nkind='postgres'\n{REPLICA_P}tables=[]"),
            "replica.tablets[0].tables: is empty",
        ),
        (
            "a source column for a source with a common clock",
            format!(
                "data_dir='d'\n[source]\nkind='cdc'\n[[source.tablets]]\nname='a'\n\
                 url='http://127.0.0.1:1'\n[replica]\nkind='postgres'\nsource_column=true\n\
                 {REPLICA_P}"
            ),
            "replica.source_column: ",
        ),
        (
            "a postgres replica's key in an embedded one",
            "data_dir='d'\n[replica]\nmissing_tables='create'".into(),
            "replica.missing_tables: requires replica.kind = \"postgres\"",
        ),
        (
            "descending keys",
            format!(
                "data_dir='d'\nreplica.kind='grpc'\n{GRPC_R0}from_key='m'\n{GRPC_R1}from_key='c'"
            ),
            "replica.tablets[1].from_key: is not in ascending order",
        ),
        (
            "a key left out",
            format!("data_dir='d'\nreplica.kind='grpc'\n{GRPC_R0}from_key='m'\n{GRPC_R1}"),
            "replica.tablets[1].from_key: is missing",
        ),
        (
            "memory with a path",
            "data_dir='d'\n[log]\nkind='memory'\npath='p'".into(),
            "log.path: requires log.kind",
        ),
        (
            "election times without a shared log",
            "data_dir='d'\n[log]\ntakeover_after='5s'".into(),
            "log.takeover_after: requires log.kind",
        ),
        (
            "heartbeats too rare for the takeover time",
            format!("data_dir='d'\n{POSTGRES_LOG}heartbeat_interval='1s'"),
            "log.takeover_after: is 1.5s, but must be between 3 heartbeats (3s) and 30s",
        ),
        (
            "no time for a request",
            format!("data_dir='d'\n{POSTGRES_LOG}request_timeout='0s'"),
            "log.request_timeout: is out of range",
        ),
        (
            "an unknown log engine",
            "data_dir='d'\n[log]\nkind='paper'".into(),
            "log.kind: \"paper\" is not a transaction log engine",
        ),
        (
            "a shared leader with embedded tablets",
            "data_dir='d'\n[leader]\nlisten='127.0.0.1:1'".into(),
            "leader: several processes",
        ),
        (
            "both a local and a remote leader",
            format!(
                "data_dir='d'\nreplica.kind='grpc'\n{GRPC_R0}[leader]\nlisten='127.0.0.1:1'\n\
                 url='http://127.0.0.1:1'"
            ),
            "leader.listen: cannot be combined with",
        ),
        (
            "a puller with a log",
            format!(
                "data_dir='d'\nreplica.kind='grpc'\n{GRPC_R0}[leader]\nurl='http://127.0.0.1:1'\n\
                 [log]\nkind='sled'"
            ),
            "log: belongs to the transaction leader",
        ),
        (
            "a tablet server with a source",
            "data_dir='d'\n[tablet]\nlisten='127.0.0.1:1'\nnames=['r0']\n[source]\nkind='cdc'"
                .into(),
            "source: does not belong in a tablet server's file",
        ),
        (
            "a tablet server without tablets",
            "data_dir='d'\n[tablet]\nlisten='127.0.0.1:1'".into(),
            "tablet.names: is missing",
        ),
        (
            "a tablet twice",
            "data_dir='d'\n[tablet]\nlisten='127.0.0.1:1'\nnames=['r','r']".into(),
            "tablet.names[1]: \"r\" is already used by",
        ),
        (
            "a tablet server without an address",
            "data_dir='d'\n[tablet]\nnames=['r']".into(),
            "tablet.listen: is missing",
        ),
    ];

    for (case, text, expected) in cases {
        let reported = errors_of(text);
        assert!(reported.len() == 1 && reported[0].starts_with(expected), "{case}: {reported:?}");
        assert!(reported[0].contains("; "), "{case}: the error has a remedy");
    }
}

// Valid sections, from which the tests assemble their files.
const POSTGRES_LOG: &str = "[log]\nkind='postgres'\nurl='postgres://u@localhost/log'\n";
const SOURCE_A: &str =
    "[[source.tablets]]\nname='a'\nurl='postgres://u@localhost/app'\npublication='p'\nslot='s'\n";
const GRPC_R0: &str = "[[replica.tablets]]\nname='r0'\nurl='http://127.0.0.1:1'\n";
const REPLICA_P: &str = "[[replica.tablets]]\nname='p'\nurl='postgres://u@localhost/app'\n";
const GRPC_R1: &str = "[[replica.tablets]]\nname='r1'\nurl='http://127.0.0.1:2'\n";

#[test]
fn common_spellings_are_accepted() {
    let config = daemon(
        &format!(
            "data_dir='d'\nmemory_budget='1GB'\nsource.kind='PostgreSQL'\n{SOURCE_A}[replica]\n\
             release='Atomic'"
        ),
        &[("UNTORN__TRACING__FORMAT", "JSON")],
    );
    assert_eq!((config.memory_budget, config.tracing.json), (1 << 30, true));
    assert_eq!((config.commit_order(), config.source.names()), (CommitOrder::Atomic, vec!["a"]));
}

#[test]
fn mistakes_get_a_specific_remedy() {
    let cases = [
        ("data_dir='d'\nmemory_budget=536870912", "with its unit, in quotes"),
        ("data_dir='d'\nreplica.cancel_readers_after=30", "with its unit, in quotes"),
        ("[metrics]\ndata_dir='d'", "data_dir belongs above the first [section]"),
        ("data_dir='d'\n[admin]\ntablet_count=3", "tablet_count belongs in [replica]"),
        ("data_dir='d'\n[tracing]\nfilter='debgu'", "the levels are off, error, warn"),
        ("data_dir='d'\nmetrics.listen='127.0.0.1:7100'", "is also the address of admin.listen"),
        ("data_dir='d'\nmemory_budgte='1GiB'", "did you mean memory_budget?"),
        ("data_dir='d'\n[Replica]", "did you mean replica?"),
        ("data_dir='d'\n[replica]\nfollow-schema=true", "did you mean follow_schema?"),
        ("data_dir='d'\n[replica]\ntablet_count=2.5", "must be an integer, not a float"),
        ("data_dir='$HOME/untorn'", "begins with a variable"),
    ];
    for (text, remedy) in cases {
        assert!(errors_of(text)[0].contains(remedy), "{text}: {:?}", errors_of(text));
    }

    // A syntax error must not quote a password from the offending line.
    let reported = errors_of("data_dir = 'd'\nurl = postgres://u:hunter2@h/app");
    assert!(
        reported[0].starts_with("line 2: is not valid TOML (url =): ")
            && !reported[0].contains("hunter2"),
        "{reported:?}"
    );
    for line in ["url: postgres://u:hunter2@h/d", "'postgres://u:hunter2@h/d?sslmode=require'"] {
        assert!(!errors_of(line)[0].contains("hunter2"), "{line}");
    }
}

#[test]
fn the_environment_overrides_the_file() {
    let config = daemon(
        "data_dir = 'd'\nadmin.listen = 'a placeholder'\n[replica]\ntablet_count = 3\n",
        &[
            ("UNTORN__DATA_DIR", "/e"),
            ("UNTORN__REPLICA__TABLET_COUNT", "5"),
            ("UNTORN__ADMIN__LISTEN", "0.0.0.0:7000"),
            ("UNTORN__ADMIN__INSECURE", "true"),
            ("UNTORN__SOURCE__KIND", "cdc"),
            ("UNTORN__SOURCE__TABLETS__0__NAME", "a"),
            ("UNTORN__SOURCE__TABLETS__0__URL", "http://127.0.0.1:1"),
            ("UNTORN__SOURCE__TABLETS__1__NAME", "b"),
            ("UNTORN__SOURCE__TABLETS__1__URL", "http://127.0.0.1:1"),
            ("UNTORN__SOURCE__POLL", "b, a"),
            // With a single underscore, this variable is not a configuration key.
            ("UNTORN_ADMIN", "http://elsewhere:7100"),
        ],
    );

    assert_eq!(config.data_dir, PathBuf::from("/e"));
    assert_eq!(config.replica, ReplicaConfig::Embedded { tablet_count: 5 });
    assert_eq!(config.admin.to_string(), "0.0.0.0:7000");
    assert_eq!(config.source.names(), ["a", "b"]);
    assert_eq!(config.poll, ["b", "a"]);
}

#[test]
fn servers_may_be_called_tablets() {
    let file = format!(
        "data_dir='d'\n[source]\nkind='postgres'\n{SOURCE_A}[replica]\nkind='postgres'\n{REPLICA_P}"
    );
    // Returns the sources, the replica's servers, and the names of both arrays, concatenated.
    let parse = |file: &str, pairs: &[(&str, &str)]| {
        let Configuration::Daemon(config) = Configuration::parse(file, &vars(pairs)).unwrap()
        else {
            panic!("{file}")
        };
        let (SourceConfig::Postgres(source), ReplicaConfig::Postgres(replica)) =
            (config.source, config.replica)
        else {
            panic!("{file}")
        };
        (source.tablets, replica.servers, source.key + &replica.key)
    };

    let (sources, replicas, keys) = parse(&file, &[]);
    assert_eq!(keys, "source.tabletsreplica.tablets");

    // The other spelling gives the same servers.
    let renamed = file
        .replace("source.tablets", "source.servers")
        .replace("replica.tablets", "replica.servers");
    assert_eq!(
        parse(&renamed, &[]),
        (sources, replicas, "source.serversreplica.servers".to_owned())
    );

    // A variable addresses the same entry under either array name.
    for word in ["SERVERS", "TABLETS"] {
        let slot = format!("UNTORN__SOURCE__{word}__0__SLOT");
        for file in [&file, &renamed] {
            assert_eq!(parse(file, &[(&slot, "other")]).0[0].slot, "other", "{word} {file}");
        }
    }

    // A file must choose one spelling.
    let both = format!("{file}{}", SOURCE_A.replace("tablets", "servers"));
    let errors = Configuration::parse(&both, &vars(&[])).unwrap_err().to_string();
    assert!(
        errors.contains("source.tablets: is an alias of source.servers, and both are set"),
        "{errors}"
    );
}

#[test]
fn errors_in_the_environment_name_the_variable() {
    let pairs = [
        ("UNTORN__REPLICA__TABLET_COUNT", "three"),
        ("UNTORN__TRACING__FILTRE", "info"),
        ("UNTORN__SOURCE__TABLETS__1__NAME", "b"),
    ];
    let errors = Configuration::parse("data_dir = 'd'", &vars(&pairs)).unwrap_err().to_string();
    assert_eq!(
        errors,
        "replica.tablet_count: must be an integer; correct the variable (from \
         UNTORN__REPLICA__TABLET_COUNT)\n\
         source.tablets[1]: refers to entry 1, but there are only 0 entries; number the entries \
         from 0 without gaps (from UNTORN__SOURCE__TABLETS__1__NAME)\n\
         tracing.filtre: is not a known key; did you mean filter? (from UNTORN__TRACING__FILTRE)"
    );
}

#[test]
fn credentials_may_come_from_a_file_or_from_libpq() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("password");
    std::fs::write(&file, "hunter2\n").unwrap();
    let tablet = |more: &str| {
        let url = "postgres://u@10.0.0.1/app?sslmode=verify-full";
        format!(
            "data_dir='d'\n[source]\nkind='postgres'\n{}{more}",
            SOURCE_A.replace("postgres://u@localhost/app", url)
        )
    };

    let with_file = tablet(&format!("password_file = '{}'", file.display()));
    let config = daemon(&with_file, &[]);
    let SourceConfig::Postgres(source) = &config.source else { panic!("{config:?}") };
    assert_eq!(source.tablets[0].password_file.as_deref(), Some(file.as_path()));

    // A password file must not be blank.
    std::fs::write(&file, "\n").unwrap();
    assert!(errors_of(&with_file)[0].starts_with("source.tablets[0].password_file: "));

    let in_url = daemon(&tablet("").replace("u@", "u:hunter2@"), &[]);
    assert!(!format!("{in_url:?}").contains("hunter2"), "a password is never printed");

    // A remote server without a password is an error, unless libpq's file or `insecure` is set.
    assert_eq!(errors_of(&tablet("")).len(), 1);
    daemon(&tablet(""), &[("PGPASSFILE", "/etc/untorn/pgpass")]);
    daemon(&tablet("insecure = true"), &[]);
}

#[test]
fn tls_needs_its_files_and_client_identities() {
    let dir = tempfile::tempdir().unwrap();
    let generated = rcgen::generate_simple_self_signed(vec!["untorn.example".into()]).unwrap();
    let [cert, key, other] =
        ["cert", "key", "other"].map(|name| dir.path().join(name).display().to_string());
    std::fs::write(&cert, generated.cert.pem()).unwrap();
    std::fs::write(&key, generated.signing_key.serialize_pem()).unwrap();
    std::fs::write(&other, rcgen::KeyPair::generate().unwrap().serialize_pem()).unwrap();

    let admin = |more: &str| format!("data_dir='d'\n[admin]\nlisten='0.0.0.0:7100'\n{more}");
    let files = format!("tls = {{ cert = '{cert}', key = '{key}', client_ca = '{cert}' }}\n");
    let access = "[[admin.access]]\nidentity='a'\nrole='viewer'\n";

    // A listener and a client are valid with all their files.
    let tls = daemon(&admin(&format!("{files}{access}")), &[]).admin.tls.unwrap();
    assert_eq!((tls.grants[0].identity.as_str(), tls.grants[0].role), ("a", Role::Viewer));

    let replica = |tls: &str| {
        let entry = format!("name='r'\nurl='https://10.0.0.1:7300'\ntls = {{ {tls} }}");
        format!("data_dir='d'\n[replica]\nkind='grpc'\n[[replica.tablets]]\n{entry}\n")
    };
    let good =
        format!("ca = '{cert}', cert = '{cert}', key = '{key}', server_name = 'untorn.example'");
    assert!(errors_of(&replica(&good)).is_empty());

    // Each case has a description, a file, and the beginning of its only error.
    let cases: &[(&str, String, &str)] = &[
        ("no access entries", admin(&files), "admin.access: is missing"),
        (
            "access entries without TLS",
            format!("data_dir='d'\n{access}"),
            "admin.access: requires [admin.tls]",
        ),
        (
            "no such role",
            admin(&format!("{files}{access}")).replace("viewer", "king"),
            "admin.access[0].role: \"king\"",
        ),
        (
            "named twice",
            admin(&format!("{files}{access}{access}")),
            "admin.access[1].identity: \"a\" is also listed",
        ),
        (
            "no key",
            admin(&format!("tls = {{ cert = '{cert}', client_ca = '{cert}' }}\n{access}")),
            "admin.tls.key: is missing",
        ),
        ("another key", admin(&format!("{files}{access}")).replace(&key, &other), "admin.tls: "),
        (
            "no such file",
            admin(&format!("{files}{access}")).replace(&key, "/no/such"),
            "admin.tls: /no/such: ",
        ),
        (
            "no PEM",
            admin(&format!("{files}{access}"))
                .replace(&format!("client_ca = '{cert}'"), &format!("client_ca = '{key}'")),
            "admin.tls: ",
        ),
        (
            "client keys on a listener",
            format!(
                "data_dir='d'\nreplica.kind='grpc'\n{GRPC_R0}[leader]\nlisten='127.0.0.1:1'\n\
                 {files}{access}"
            )
            .replace("tls = {", "tls = { ca = 'x',")
            .replace("admin.access", "leader.access"),
            "leader.tls.ca: requires leader.url",
        ),
        (
            "not used",
            replica(&good).replace("https", "http").replace("10.0.0.1", "127.0.0.1"),
            "replica.tablets[0].tls: is not used",
        ),
        (
            "no client certificate",
            replica(&format!("ca = '{cert}', key = '{key}'")),
            "replica.tablets[0].tls.cert: is missing",
        ),
    ];

    for (case, text, expected) in cases {
        let reported = errors_of(text);
        assert!(reported.len() == 1 && reported[0].starts_with(expected), "{case}: {reported:?}");
    }
}

#[test]
fn a_tablet_servers_file() {
    let text = "data_dir='d'\n[tablet]\nlisten='127.0.0.1:7300'\nnames=['r0','r1']\n\
         wal_retention='64MiB'\n";
    let config = Configuration::parse(text, &Vars::new()).unwrap();
    assert!(config.clone().daemon().unwrap_err().to_string().contains("untorn tablet"));
    let server = config.tablet_server().unwrap();
    assert_eq!((server.names.len(), server.wal_retention, server.metrics), (2, 64 << 20, None));

    assert!(Configuration::parse("data_dir='d'", &Vars::new()).unwrap().tablet_server().is_err());
}

#[test]
fn a_servers_rules_replace_the_shared_ones() {
    // Builds a file from the rules of `[source]`, of server `a` and of server `b`.
    let file = |rules: [&str; 3]| {
        let [shared, a, b] = rules;
        let tablet = |name, rules| {
            format!(
                "[[source.tablets]]\nname = '{name}'\nurl = 'postgres://u@127.0.0.1/d'\n\
                 publication = 'p'\nslot = '{name}'\n{rules}\n"
            )
        };
        format!(
            "data_dir = 'd'\n[source]\nkind = 'postgres'\n{shared}\n{}{}",
            tablet("a", a),
            tablet("b", b)
        )
    };

    // Server `b` overrides `exclude`, but still inherits `rename`.
    let text =
        file(["exclude = ['public.x']\nrename = ['shop.* -> public.*']", "", "exclude = []"]);
    let SourceConfig::Postgres(source) = daemon(&text, &[]).source else { panic!("postgres") };
    let name = |tablet: usize, schema, table| source.tablets[tablet].tables.name_of(schema, table);
    assert_eq!([name(0, "public", "x"), name(1, "public", "x")], [None, Some("public.x".into())]);
    assert_eq!(
        [name(0, "shop", "y"), name(1, "shop", "y")],
        [Some("public.y".into()), Some("public.y".into())]
    );

    // A shared table comes from one server only: `history` from `b`, and all others from `a`.
    let shared =
        |tables, server| format!("[[source.shared]]\ntables = {tables}\nserver = '{server}'\n");
    let rules = shared("['public.history']", "b") + &shared("['public.*']", "a");
    let text = file([&rules, "exclude = []", ""]);
    let SourceConfig::Postgres(source) = daemon(&text, &[]).source else { panic!("postgres") };
    let has = |table| [0, 1].map(|at| source.tablets[at].tables.name_of("public", table).is_some());
    assert_eq!([has("history"), has("other")], [[false, true], [true, false]]);

    // A shared entry needs a known server and at least one table.
    let found = errors_of(&file([&(shared("['public.t']", "c") + &shared("[]", "a")), "", ""]));
    assert!(
        found[0].contains("source.shared[0].server: \"c\" is not a source server"),
        "{found:?}"
    );
    assert!(found[1].contains("source.shared[1].tables: is empty"), "{found:?}");

    // An invalid rule is reported once, where it is written, although two servers inherit it.
    let text = file(["include = ['accounts']", "rename = ['public.a -> public.*']", ""]);
    let found = errors_of(&text);
    assert!(
        found[0].contains("source.include[0]") && found[0].contains("schema.table"),
        "{found:?}"
    );
    assert!(found[1].contains("source.tablets[0].rename[0]"), "{found:?}");
    assert_eq!(found.len(), 2);
}
