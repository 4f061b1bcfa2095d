//! Reads and writes connection strings of the form
//! `postgres://[user[:password]@][hosts][/database][?query]`.

use super::{ConnectionString, UrlError, known};

/// Returns the text after the scheme, or `None` if the text is not a PostgreSQL URL.
pub(super) fn strip_scheme(text: &str) -> Option<&str> {
    text.strip_prefix("postgres://").or_else(|| text.strip_prefix("postgresql://"))
}

/// Parses the text after the scheme.
pub(super) fn parse(rest: &str) -> Result<ConnectionString, UrlError> {
    let mut parsed = ConnectionString::default();
    let before_path = &rest[..rest.find('/').unwrap_or(rest.len())];
    let rest = match before_path.split_once('@') {
        Some((user, _)) => {
            let (name, password) = user.split_once(':').unwrap_or((user, ""));
            read_part(&mut parsed, "user", name)?;
            read_part(&mut parsed, "password", password)?;
            &rest[user.len() + 1..]
        }
        None => rest,
    };
    let (hosts, rest) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
    let (database, query) = rest.split_once('?').unwrap_or((rest, ""));
    let database = database.strip_prefix('/').unwrap_or(database);

    // Another `@` suggests a password with unescaped characters. Parts of that password would
    // otherwise appear in messages, as the name of a host or a database.
    if hosts.contains('@') || database.contains('@') {
        return Err(UrlError::MisplacedAt);
    }
    read_hosts(&mut parsed, hosts)?;
    read_part(&mut parsed, "dbname", database)?;
    read_query(&mut parsed, query)?;
    Ok(parsed)
}

/// Stores a value from before the query, where an empty one counts as not set.
fn read_part(
    parsed: &mut ConnectionString,
    name: &'static str,
    encoded: &str,
) -> Result<(), UrlError> {
    if encoded.is_empty() { Ok(()) } else { parsed.store(name, decode(encoded)?) }
}

fn read_query(parsed: &mut ConnectionString, query: &str) -> Result<(), UrlError> {
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) = pair.split_once('=').ok_or(UrlError::MissingValue)?;
        match known(&String::from_utf8_lossy(&decode(name)?)) {
            Some(name) => parsed.store(name, decode(value)?)?,
            // libpq also accepts JDBC's spelling.
            None if name == "ssl" && value == "true" => parsed.set("sslmode", "require"),
            // The unknown name may be a piece of a password, and so must not be shown.
            None if query.contains('@') => return Err(UrlError::MisplacedAt),
            None => return Err(UrlError::UnsupportedParameter { name: name.to_owned() }),
        }
    }
    Ok(())
}

/// Splits `host:port,host:port` into the two parallel lists `host` and `port`.
fn read_hosts(parsed: &mut ConnectionString, text: &str) -> Result<(), UrlError> {
    let mut hosts = Vec::new();
    let mut ports = Vec::new();
    for entry in text.split(',') {
        let (host, port) = split_port(entry)?;
        hosts.push(host);
        ports.push(port);
    }

    // A list of only empty items stays unset, so that the service or the environment can set it.
    for (name, list) in [("host", hosts), ("port", ports)] {
        if list.iter().any(|item| !item.is_empty()) {
            read_part(parsed, name, &list.join(","))?;
        }
    }
    Ok(())
}

/// Splits `host:port` or `[IPv6 address]:port`. A missing port is returned as an empty string.
fn split_port(entry: &str) -> Result<(&str, &str), UrlError> {
    let Some(bracketed) = entry.strip_prefix('[') else {
        return Ok(entry.split_once(':').unwrap_or((entry, "")));
    };
    let (address, rest) = bracketed.split_once(']').ok_or(UrlError::UnmatchedBracket)?;
    if rest.is_empty() {
        return Ok((address, ""));
    }
    let port = rest.strip_prefix(':').ok_or(UrlError::Port)?;
    Ok((address, port))
}

/// Writes the user, the hosts and the database in their usual places, and the rest as the query.
pub(super) fn format(string: &ConnectionString) -> String {
    let mut url = "postgres://".to_owned();
    let mut written = Vec::new();
    if let Some(user) = string.bytes("user") {
        url += &encode(user, b"");
        url.push('@');
        written.push("user");
    }
    if let Some(hosts) = plain_hosts(string) {
        written.push("host");
        let ports = ports_of_each(string, hosts.len());
        if ports.is_some() {
            written.push("port");
        }
        url += &format_hosts(&hosts, &ports.unwrap_or_default());
    }
    url.push('/');
    if let Some(database) = string.bytes("dbname") {
        url += &encode(database, b"");
        written.push("dbname");
    }

    let mut separator = '?';
    for (name, value) in &string.values {
        if !written.contains(name) {
            url += &format!("{separator}{name}={}", encode(value, b"/,:"));
            separator = '&';
        }
    }
    url
}

/// Returns the hosts if all are names or IP addresses, which need no encoding.
fn plain_hosts(string: &ConnectionString) -> Option<Vec<&str>> {
    let hosts = Vec::from_iter(string.text("host")?.split(','));
    let is_plain = |host: &&str| !host.is_empty() && encode(host.as_bytes(), b":") == *host;
    hosts.iter().all(is_plain).then_some(hosts)
}

/// Returns the ports if there is a number for each host.
fn ports_of_each(string: &ConnectionString, hosts: usize) -> Option<Vec<&str>> {
    let ports = Vec::from_iter(string.text("port")?.split(','));
    let is_number = |port: &&str| !port.is_empty() && port.bytes().all(|b| b.is_ascii_digit());
    (ports.len() == hosts && ports.iter().all(is_number)).then_some(ports)
}

fn format_hosts(hosts: &[&str], ports: &[&str]) -> String {
    let mut entries = Vec::new();
    for (index, host) in hosts.iter().enumerate() {
        let mut entry = if host.contains(':') { format!("[{host}]") } else { (*host).to_owned() };
        if let Some(port) = ports.get(index) {
            entry += &format!(":{port}");
        }
        entries.push(entry);
    }
    entries.join(",")
}

/// Percent-encodes all bytes except letters, digits, `_-.` and those in `plain`.
fn encode(bytes: &[u8], plain: &[u8]) -> String {
    let mut encoded = String::new();
    for byte in bytes {
        if byte.is_ascii_alphanumeric() || b"_-.".contains(byte) || plain.contains(byte) {
            encoded.push(char::from(*byte));
        } else {
            encoded += &format!("%{byte:02X}");
        }
    }
    encoded
}

fn decode(text: &str) -> Result<Vec<u8>, UrlError> {
    let mut decoded = Vec::with_capacity(text.len());
    let mut bytes = text.bytes();
    while let Some(byte) = bytes.next() {
        let byte = if byte == b'%' {
            let mut digit = || char::from(bytes.next()?).to_digit(16);
            let (high, low) = digit().zip(digit()).ok_or(UrlError::PercentEncoding)?;
            u8::try_from(high * 16 + low).map_err(|_| UrlError::PercentEncoding)?
        } else {
            byte
        };
        if byte == 0 {
            return Err(UrlError::Nul);
        }
        decoded.push(byte);
    }
    Ok(decoded)
}
