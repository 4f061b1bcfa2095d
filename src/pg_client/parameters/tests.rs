//! Tests that connection parameters are taken from URLs, service files and the environment as libpq
//! takes them.

use super::*;

/// Parses a URL in an empty environment.
fn parse(url: &str) -> Result<Parameters, String> {
    Parameters::parse(url, &|_| None).map_err(|error| error.to_string())
}

#[test]
fn a_url_is_parsed_like_libpq() {
    // Percent escapes are decoded, and a password may contain a bare `:`, `?` or `#`. A host
    // without a port gets the default one.
    let url = "postgresql://u%40x:p%25a:ss?w#rd%2F@h1:5433,[::1],h3/a%20b\
               ?sslmode=verify-ca&sslrootcert=/a%20b.crt";
    let parameters = parse(url).unwrap();
    assert_eq!(parameters.password(), Some(&b"p%a:ss?w#rd/"[..]));
    assert_eq!((parameters.text("user"), parameters.text("dbname")), (Some("u@x"), Some("a b")));
    assert_eq!(parameters.file("sslrootcert"), Some(Path::new("/a b.crt")));
    let hosts: Vec<String> =
        parameters.host_addresses().unwrap().iter().map(ToString::to_string).collect();
    assert_eq!(hosts, ["h1:5433", "::1:5432", "h3:5432"]);

    // In the query, `host` and `hostaddr` are parallel lists, and a single port applies to all.
    let parameters = parse(
        "postgres:///app?host=%2Frun%2Fa,db&hostaddr=,10.0.0.7&port=5433&user=u&password=x=y",
    )
    .unwrap();
    let hosts = parameters.host_addresses().unwrap();
    assert_eq!(
        hosts[0],
        HostAddress { host: Host::Unix("/run/a".into()), address: None, port: 5433 }
    );
    assert_eq!(hosts[1].address, Some("10.0.0.7".parse().unwrap()));
    assert_eq!(parameters.password(), Some(&b"x=y"[..]));

    // `ssl=true` and `sslrootcert=system` each imply an SSL mode.
    assert_eq!(
        parse("postgres://u@h/d?ssl=true&client_encoding=UTF8&gssencmode=prefer")
            .unwrap()
            .ssl_mode(),
        "require"
    );
    assert_eq!(parse("postgres://u@h/d?sslrootcert=system").unwrap().ssl_mode(), "verify-full");
}

#[test]
fn keywords_are_parsed_like_libpq() {
    for (keywords, url) in [
        // The first three are the examples in PostgreSQL's manual.
        (
            "host=localhost port=5432 dbname=mydb connect_timeout=10",
            "postgres://localhost:5432/mydb?connect_timeout=10",
        ),
        ("host=host1,host2 port=123,456", "postgres://host1:123,host2:456/"),
        ("dbname = 'a value'", "postgres:///a%20value"),
        (r"user='it\'s \\'dbname=a\ b\", "postgres://it%27s%20%5C@/a%20b"),
        ("\thost=::1\npassword=a=b'c ", "postgres://[::1]/?password=a%3Db%27c"),
        ("host=/run/a,b port=1", "postgres:///?host=/run/a,b&port=1"),
        ("user=a user=b options='' passfile=", "postgres://b@/?options=&passfile="),
    ] {
        let parsed = ConnectionString::parse(keywords).unwrap();
        assert_eq!(parsed.to_url(), url);
        assert!(ConnectionString::parse(url).unwrap() == parsed, "{url}");
    }
}

/// Tries every value of up to three special characters, in the parameters with a place in a URL.
#[test]
fn every_value_survives_both_forms() {
    let pieces = ["", "a", "1", " ", "'", "\\", "=", ",", ":", "/", "@", "?", "&", "%", "[", "é"];
    for number in 0..pieces.len().pow(3) {
        let piece = |place| pieces[number / pieces.len().pow(place) % pieces.len()];
        let value = String::from_iter([0, 1, 2].map(piece));
        let quoted = value.replace('\\', r"\\").replace('\'', r"\'");
        for name in ["user", "password", "host", "port", "dbname"] {
            let keywords = format!("host=h port=1 {name}='{quoted}'");
            let parsed = ConnectionString::parse(&keywords).unwrap();
            assert_eq!(parsed.text(name).unwrap_or_default(), value);
            assert!(ConnectionString::parse(&parsed.to_url()).unwrap() == parsed, "{keywords}");
        }
    }
}

/// No part of a password appears in an error, even if it is parsed as another part of the URL.
#[test]
fn errors_do_not_contain_the_password() {
    for url in [
        "postgres://u:secret@pass@h/d",
        "postgres://u:secret/pass@h/d",
        "postgres://u:1/secretpass@h/d",
        "postgres://u:1/d?secret=pass@h/d",
        "postgres://u:p@1/d?secretpass=@h/d",
        "postgres://u:p@1/d?sslmode=secret@h/d",
        "postgres://u:secret%pass@h/d",
        "postgres://u:p@h:secretpass/d",
        "postgres://u:secretpass@h/d?x",
        "mysql://u:secretpass@h/d",
        "host=h password=my secret",
        "host=h password=my secret=pass",
        "host=h password='secret",
        "host=h user= password=secret",
        "Host=h;Password=secret",
    ] {
        let error = parse(url).err().unwrap_or_else(|| panic!("{url} was accepted"));
        assert!(!error.contains("secret") && !error.contains("pass@"), "{url}: {error}");
    }

    // Without a password to protect, an error says what is wrong.
    for (url, expected) in [
        ("postgres://u@h/d?sslmode=maybe", "maybe"),
        ("postgres://u@h/d?require_auth=oauth", "require_auth"),
        ("postgres://u@h/d?target_session_attrs=standby", "primary"),
        ("postgres://u@h1,h2,h3/d?port=1,2", "different numbers"),
        ("postgres://u@h/d?sslmode=require&sslrootcert=system", "verify-full"),
        ("postgres://u@h/d?service=nowhere", "nowhere"),
    ] {
        assert!(parse(url).err().unwrap().contains(expected), "{url}");
    }
}

#[test]
fn url_overrides_service_and_service_overrides_environment() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("services");
    std::fs::write(&file, "[shop]\nhost=h2\nport=5433\npassword=of the service\nuser=s\n").unwrap();
    let env = |name: &str| match name {
        "PGSERVICEFILE" => file.to_str().map(str::to_owned),
        "PGPASSWORD" | "PGUSER" | "PGDATABASE" => Some("e".to_owned()),
        _ => None,
    };

    // The user comes from the URL, the address and password from the service, and only the database
    // from the environment.
    let parameters = Parameters::parse("postgres://u@/?service=shop", &env).unwrap();
    assert_eq!(parameters.host_addresses().unwrap()[0].to_string(), "h2:5433");
    assert_eq!((parameters.text("user"), parameters.text("dbname")), (Some("u"), Some("e")));
    assert_eq!(parameters.password(), Some(&b"of the service"[..]));
    assert!(!parameters.password_in_url);

    // An empty value hides those of the service and the environment.
    let parameters = Parameters::parse("service=shop password=''", &env).unwrap();
    assert_eq!((parameters.text("user"), parameters.password()), (Some("s"), None));

    // Without a service, the environment supplies the user and the password too.
    let parameters = Parameters::parse("postgres://h/d", &env).unwrap();
    assert_eq!((parameters.text("user"), parameters.password()), (Some("e"), Some(&b"e"[..])));
}
