//! `POST /sql` and `/ws`.

use super::Console;
use super::raw::Raw;
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;

/// `headers` each with its line's end.
pub fn post(port: u16, headers: &str, body: &str) -> (u16, Value) {
    let mut tcp = Raw::connect(port).tcp;
    let host = if headers.contains("Host:") { "" } else { "Host: localhost\r\n" };
    let request = format!(
        "POST /sql HTTP/1.1\r\n{host}{headers}Connection: close\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    tcp.write_all(request.as_bytes()).unwrap();
    let mut answer = String::new();
    tcp.read_to_string(&mut answer).unwrap();
    (answer[9..12].parse().unwrap(), serde_json::from_str(answer.split_once("\r\n\r\n").unwrap().1).unwrap())
}

pub struct Socket(BufReader<TcpStream>);

impl Socket {
    /// An error is the first line of the answer.
    pub fn open(port: u16, headers: &str) -> Result<Self, String> {
        let mut socket = BufReader::new(Raw::connect(port).tcp);
        let upgrade = "Connection: upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==";
        write!(socket.get_mut(), "GET /ws HTTP/1.1\r\nHost: localhost\r\n{headers}{upgrade}\r\n\r\n").unwrap();
        let head: Vec<_> = socket.by_ref().lines().map(Result::unwrap).take_while(|line| !line.is_empty()).collect();
        if head[0].contains("101") { Ok(Self(socket)) } else { Err(head[0].clone()) }
    }

    pub fn send(&mut self, message: &Value) {
        let text = message.to_string();
        // One short frame of text, with a mask of zeros.
        assert!(text.len() < 126);
        self.0.get_mut().write_all(&[&[0x81, 0x80 | text.len() as u8, 0, 0, 0, 0], text.as_bytes()].concat()).unwrap();
    }

    /// The next message's type and payload.
    pub fn next(&mut self) -> (String, Value) {
        let mut read = |length: usize| {
            let mut bytes = vec![0; length];
            self.0.read_exact(&mut bytes).unwrap();
            bytes
        };
        let length = match read(2)[1] {
            126 => u16::from_be_bytes(read(2).try_into().unwrap()).into(),
            short => short.into(),
        };
        let mut message: Value = serde_json::from_slice(&read(length)).unwrap();
        (message["type"].as_str().unwrap().into(), message["payload"].take())
    }

    /// What comes up to ReadyForQuery: rows, tags, the codes of errors, the letter.
    pub fn ask(&mut self, message: &Value) -> Value {
        self.send(message);
        let mut told = Vec::new();
        loop {
            match self.next() {
                (kind, letter) if kind == "ReadyForQuery" => return told.into_iter().chain([letter]).collect(),
                (kind, error) if kind == "Error" => told.push(error["code"].clone()),
                (kind, payload) if kind == "Row" || kind == "CommandComplete" => told.push(payload),
                _ => {}
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_is_a_session_whose_results_stop_at_the_first_error() {
    let console = Console::start().await;
    let ask = |request: Value| post(console.http, "", &request.to_string());
    let (status, answer) = ask(json!({ "query": "SELECT 1 AS one, 'a' AS b; COMMIT; SHOW nothing; SELECT 2" }));
    let [rows, commit, error] = &answer["results"].as_array().unwrap()[..] else { panic!("{answer}") };
    assert_eq!((status, &rows["tag"], &rows["rows"]), (200, &json!("SELECT 1"), &json!([[1, "a"]])));
    assert_eq!(rows["desc"]["columns"][0]["name"], "one");
    assert_eq!((&commit["ok"], &commit["notices"][0]["code"]), (&json!("COMMIT"), &json!("25P01")));
    assert_eq!(error["error"]["code"], "42704");

    let queries = json!([{ "query": "SHOW a.b" }, { "query": "BEGIN" }, { "query": "RETRY" }]);
    let (_, answer) = ask(json!({ "queries": queries, "options": { "a.b": 5 } }));
    assert_eq!((&answer["results"][0]["rows"], &answer["results"][2]["ok"]), (&json!([["5"]]), &json!("RETRY")));
    assert_eq!(ask(json!({ "query": "SHOW COMMANDS" })).1["results"][0]["rows"], json!([]), "it was rolled back");
    for bad in [json!({}), json!({ "sql": "SELECT 1" }), json!("SELECT 1"), json!({ "query": "SELECT '\0'" })] {
        assert_eq!(ask(bad).0, 400);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_socket_keeps_its_transaction() {
    let console = Console::start().await;
    let mut socket = Socket::open(console.http, "").unwrap();
    assert_eq!(socket.ask(&json!({ "options": { "application_name": "a" } })), json!(["I"]));
    let steps = [
        (json!({ "query": "BEGIN; SHOW application_name" }), json!(["BEGIN", ["a"], "SHOW", "T"])),
        (json!({ "queries": [{ "query": "SKIP 'none'" }] }), json!(["SKIP", "T"])),
        (json!({ "query": "COMMIT" }), json!(["55000", "I"])),
        (json!({ "query": "BEGIN" }), json!(["BEGIN", "T"])),
        (json!([1]), json!(["08P01", "E"])),
        (json!({ "query": "COMMIT" }), json!(["ROLLBACK", "I"])),
    ];
    for (request, expected) in steps {
        assert_eq!(socket.ask(&request), expected, "{request}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pages_of_other_sites_are_refused() {
    let console = Console::start().await;
    let ask = |headers| post(console.http, headers, r#"{"query": "SELECT 1"}"#).0;
    let headers = [
        "Origin: http://localhost\r\n",
        "Origin: http://other.example\r\n",
        "Origin: null\r\n",
        "Host: other.example\r\nOrigin: http://other.example\r\n",
    ];
    assert_eq!(headers.map(ask), [200, 403, 403, 403]);
    assert!(Socket::open(console.http, headers[1]).is_err_and(|line| line.contains("403")));
}
