//! Who is asked for a session, in which order and in which ways, until one is there: as libpq does it.

use super::connect::Target;
use super::error::Failure;
use super::methods::Methods;
use super::parameters::{HostAddress, Parameters};
use super::password::{self, PasswordLookup};
use super::socket::{Socket, Wire};
use super::tls::Way;
use std::future::Future;
use tokio::net::TcpStream;

/// What one logs in with.
pub struct Login {
    pub user: String,
    pub database: String,
    /// The password of now: it may be changed while the daemon runs. Where there is none, why.
    pub password: Result<Vec<u8>, String>,
    /// Command-line options for the server; some services find the database by them.
    pub options: Option<String>,
    /// Whether the login is bound to the server's certificate.
    pub binding: BindingMode,
}

/// `channel_binding`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BindingMode {
    Disable,
    /// Where it is possible.
    Prefer,
    Require,
}

impl Login {
    pub(super) fn binding(said: &Parameters) -> BindingMode {
        match said.text("channel_binding") {
            Some("disable") => BindingMode::Disable,
            Some("require") => BindingMode::Require,
            _ => BindingMode::Prefer,
        }
    }

    /// The password that a server asks for.
    ///
    /// # Errors
    /// There is none.
    pub fn password(&self) -> Result<&[u8], Failure> {
        let none = |why: &String| Failure {
            origin: Box::default(),
            code: "28P01".into(),
            message: format!("the server asks for a password, and none is given{why}"),
        };
        self.password.as_deref().map_err(none)
    }
}

/// A session of some kind.
pub trait Session: Sized + Send {
    /// What a TCP connection is read through.
    fn over(tcp: TcpStream) -> Box<dyn Socket> {
        Box::new(tcp)
    }

    fn log_in(wire: Wire, login: &Login) -> impl Future<Output = Result<Self, Failure>> + Send;

    /// The process that the login was told to be served by.
    fn process(&self) -> i32;

    /// Runs one statement, and answers the first column of its row.
    fn ask(&mut self, sql: &str) -> impl Future<Output = Result<Option<String>, Failure>> + Send;
}

/// What a session says of itself: the process that serves it, and whether that is a standby's.
const WHO: &str =
    "SELECT pg_catalog.pg_backend_pid() || CASE WHEN pg_catalog.pg_is_in_recovery() THEN ' standby' ELSE '' END";

impl Target {
    /// Opens a session with the first server that grants one; of several, with the one that takes writes. Answers it with the
    /// process that serves it.
    ///
    /// # Errors
    /// Why there is none.
    pub async fn open<S: Session>(&self) -> Result<(S, i32), Failure> {
        let tls = self.tls();
        let mut refused: Vec<(&HostAddress, Failure)> = Vec::new();
        for place in &self.places {
            let login = self.login(place).await;
            for (number, way) in tls.ways.iter().enumerate() {
                let entering = async {
                    let mut wire = Wire::connect(place, *way, &tls, S::over).await?;
                    wire.methods = self.said.text("require_auth").and_then(|text| Methods::parse(text).ok());
                    let encrypted = wire.encrypted;
                    // Rules of `pg_hba.conf` may let in only who comes the other way.
                    let other_way = |failure: Failure| {
                        let may_help = failure.code == "28000" && encrypted == (*way != Way::Plain);
                        (failure, may_help)
                    };
                    let mut session = S::log_in(wire, &login).await.map_err(other_way)?;
                    let who = session.ask(WHO).await.map_err(|failure| (failure, false))?.unwrap_or_default();
                    Ok((session, who))
                };
                let entered = tokio::time::timeout(self.patience, entering).await;
                let (failure, may_help) = match entered {
                    Ok(Ok((_, who))) if self.primary && who.ends_with("standby") => {
                        (Failure::lost("a standby, which takes no writes"), false)
                    }
                    Ok(Ok((session, who))) => {
                        let process = who.split(' ').next().and_then(|process| process.parse().ok());
                        return Ok((session, process.unwrap_or_default()));
                    }
                    Ok(Err(failure)) => failure,
                    Err(_) => (Failure::lost("the server does not answer"), false),
                };
                match refused.last_mut().filter(|(at, _)| number > 0 && *at == place) {
                    Some((_, before)) => {
                        let then = if *way == Way::Plain { "without TLS" } else { "over TLS" };
                        before.message = format!("{}; {then}: {}", before.message, failure.message);
                    }
                    None => refused.push((place, failure)),
                }
                if !may_help {
                    break;
                }
            }
        }
        Err(self.refusal(refused))
    }

    fn refusal(&self, mut refused: Vec<(&HostAddress, Failure)>) -> Failure {
        if refused.len() < 2 {
            return refused.pop().map_or_else(|| Failure::lost("the URL names no host"), |(_, failure)| failure);
        }
        // What a server said tells more than one that is away.
        let code = refused.iter().rev().map(|(_, failure)| failure.code.clone()).find(|code| !code.is_empty());
        let each = refused.iter().map(|(place, failure)| format!("{place}: {}", failure.message));
        let each: Vec<String> = each.collect();
        Failure::new(&code.unwrap_or_default(), format!("no host takes writes ({})", each.join("; ")))
    }

    async fn login(&self, place: &HostAddress) -> Login {
        Login {
            user: self.user().to_owned(),
            database: self.database().to_owned(),
            password: self.password(place).await,
            options: self.said.text("options").map(str::to_owned),
            binding: Login::binding(&self.said),
        }
    }

    /// The URL's password, then that of the configuration's file, then what the environment and libpq's file have.
    async fn password(&self, place: &HostAddress) -> Result<Vec<u8>, String> {
        if let Some(path) = self.password_file.as_deref().filter(|_| !self.said.in_url) {
            let mut read = tokio::fs::read(path).await.map_err(|error| format!(" ({}: {error})", path.display()))?;
            while read.last().is_some_and(|byte| b"\r\n".contains(byte)) {
                read.pop();
            }
            return Ok(read);
        }
        if let Some(password) = self.said.password() {
            return Ok(password.to_vec());
        }
        let Some(path) = self.said.file("passfile") else { return Err(String::new()) };
        match password::find(path, place, self.database(), self.user()).await {
            PasswordLookup::Password(password) => Ok(password),
            PasswordLookup::None(why) => Err(format!(" ({why})")),
        }
    }
}
