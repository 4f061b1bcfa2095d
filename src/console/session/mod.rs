//! One client's session: it feeds the pure [`machine`], and does what that says.

mod analysis;
mod client;
mod context;
mod copy;
mod cursor;
mod extended;
mod interrupt;
pub mod machine;
mod portal;
mod rows;
mod run;
mod savepoints;
mod single;
mod subscribe;

pub use client::{Client, Protocol, Reply};
pub use context::Login;
pub use interrupt::Cancel;
pub use run::Demand;

use super::Console;
use super::error::{Result, SqlError};
use super::registry::Ticket;
use super::statement::{self, Assignment, Statement};
use super::values::Formats;
use crate::metrics::{CONSOLE_ERRORS, CONSOLE_STATEMENTS};
use analysis::Analysis;
use context::Shared;
use interrupt::Watch;
use machine::{Effect, Event, State, Status};
use portal::Portal;
use savepoints::Savepoint;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use tokio::time::Instant;

/// Dropping it rolls its transaction back.
pub struct Session {
    shared: Arc<Shared>,
    ticket: Ticket,
    state: State,
    /// The statement of [`machine::Operation::SingleStatement`].
    recorded: Option<Portal>,
    statements: BTreeMap<String, Arc<Analysis>>,
    /// Cursors among them.
    portals: BTreeMap<String, Portal>,
    /// How many it has had.
    portals_kept: u64,
    savepoints: VecDeque<Savepoint>,
    /// Of a transaction that has failed, for `AND CHAIN`: its settings are rolled back at once.
    failed_modes: Vec<Assignment>,
    watch: Watch,
    /// Its client was told that this process leads.
    has_led: bool,
}

impl Session {
    /// `settings` are what the client asks for. Also answers a warning for each that there is not.
    ///
    /// # Errors
    /// There are too many sessions, or a setting's value is not honoured.
    pub fn open(console: &Arc<Console>, login: Login, settings: &[(String, String)]) -> Result<(Self, Vec<SqlError>)> {
        let ticket = console.sessions.enter()?;
        let shared = Arc::new(Shared::new(Arc::clone(console), login, ticket.pid));
        let mut unknown = Vec::new();
        for (name, value) in settings {
            match shared.lock_settings().begin_with(name, value) {
                // Drivers send what some PostgreSQL knows, and cannot be told not to.
                Err(error) if error.code == "42704" => unknown.push(error),
                begun => begun?,
            }
        }
        let watch =
            Watch { cancel: Arc::clone(&ticket.cancel), stopping: console.stopping.child_token(), deadline: None };
        let (statements, portals) = (BTreeMap::new(), BTreeMap::new());
        Ok((
            Self {
                shared,
                ticket,
                state: State::default(),
                recorded: None,
                statements,
                portals,
                portals_kept: 0,
                savepoints: VecDeque::new(),
                failed_modes: Vec::new(),
                watch,
                has_led: false,
            },
            unknown,
        ))
    }

    /// What a client names it by to cancel its statement.
    #[must_use]
    pub const fn key(&self) -> (i32, i32) {
        (self.ticket.pid, self.ticket.secret)
    }

    #[must_use]
    pub fn canceller(&self) -> Arc<Cancel> {
        Arc::clone(&self.ticket.cancel)
    }

    /// Ends when a client that is silent from now on has to be sent away, and says why.
    pub fn expiry(&self) -> impl Future<Output = SqlError> + Send + use<> {
        // Some drivers prepare a statement without a Sync, and then wait for the application.
        let (setting, code, why) =
            if self.state.readiness() == b'I' && !self.state.has_queried && !self.shared.has_transaction() {
                ("idle_session_timeout", "57P05", "idle-session")
            } else {
                ("idle_in_transaction_session_timeout", "25P03", "idle-in-transaction")
            };
        let (deadline, stopping) = (self.deadline(setting), self.watch.stopping.clone());
        async move {
            tokio::select! {
                () = interrupt::until(deadline) => SqlError::new(code, format!("terminating connection due to {why} timeout"))
                    .with_hint(format!("The setting {setting} says how long is waited.")),
                () = stopping.cancelled() => interrupt::stopping(),
            }
        }
    }

    /// # Errors
    /// Another process has taken over. A pool would keep a connection that only refuses, so the caller ends it.
    pub fn check_still_leads(&self) -> Result {
        match self.has_led.then(|| self.shared.console.daemon.must_lead()) {
            Some(Err(elsewhere)) => Err(SqlError::new("57P01", format!("terminating connection: {elsewhere}"))),
            _ => Ok(()),
        }
    }

    /// Runs a string of statements up to its first error, and ends an implicit transaction.
    pub async fn query(&mut self, text: &str, client: &mut dyn Client) {
        self.statements.remove("");
        self.portals.remove("");
        if let Err(error) = self.run_string(text, client).await {
            self.fail(&error, client);
        }
    }

    async fn run_string(&mut self, text: &str, client: &mut dyn Client) -> Result {
        let statements = statement::parse(text)?;
        let count = statements.len();
        if count == 0 {
            client.push(Reply::Empty);
            return self.end(client).await;
        }
        if count > 1 {
            self.check_syntax(&statements).await?;
        }
        for (index, statement) in statements.into_iter().enumerate() {
            self.start(count == 1, client)?;
            let analysis = self.analyse(statement, &[], client).await?;
            let mut portal = Portal::without_parameters(analysis, Formats::default())?;
            let tag = self.run(&mut portal, Demand::ALL, client).await?;
            // A commit that fails takes the place of the last tag.
            if index + 1 == count {
                self.end(client).await?;
            }
            client.push(tag.as_deref().map_or(Reply::Suspended, Reply::Complete));
            if client.is_full() {
                client.flush().await?;
            }
        }
        Ok(())
    }

    async fn check_syntax(&mut self, statements: &[Statement]) -> Result {
        for statement in statements {
            let Some(query) = statement.query() else { continue };
            self.shared.console.engine.check_syntax(&query.text).map_err(|error| query.place(error))?;
            tokio::task::consume_budget().await;
        }
        Ok(())
    }

    /// Tells an error, and draws its consequence for the transaction.
    pub fn fail(&mut self, error: &SqlError, client: &mut dyn Client) {
        ::metrics::counter!(CONSOLE_ERRORS).increment(1);
        client.push(Reply::Error(error));
        // The machine refuses no error.
        let _ = self.apply(Event::Error, client);
    }

    /// Commits an implicit transaction, or tells why not.
    pub async fn sync(&mut self, client: &mut dyn Client) {
        if let Err(error) = self.end(client).await {
            self.fail(&error, client);
        }
    }

    /// Tells what has changed of the settings, and how the transaction stands.
    pub fn ready(&mut self, client: &mut dyn Client) {
        self.report_settings(client);
        client.push(Reply::Ready(self.state.readiness()));
    }

    pub fn report_settings(&mut self, client: &mut dyn Client) {
        let is_standby = self.shared.console.daemon.must_lead().is_err();
        self.has_led |= !is_standby;
        let mut settings = self.shared.lock_settings();
        settings.set_standby(is_standby);
        for (name, value) in settings.news() {
            client.push(Reply::Setting(&name, &value));
        }
    }

    fn deadline(&self, setting: &str) -> Option<Instant> {
        self.shared.lock_settings().span(setting).map(|span| Instant::now() + span)
    }

    fn start(&mut self, is_alone: bool, client: &mut dyn Client) -> Result {
        self.watch.deadline = self.deadline("statement_timeout");
        self.apply(Event::Start { is_alone }, client).map(drop)
    }

    async fn end(&mut self, client: &mut dyn Client) -> Result {
        match self.apply(Event::End, client)? {
            Effect::Commit => self.commit().await,
            _ => Ok(()),
        }
    }

    /// Takes a step, and does of its effect what needs no waiting.
    fn apply(&mut self, event: Event, client: &mut dyn Client) -> Result<Effect> {
        let step = machine::step(self.state, event);
        if (self.state.status, step.state.status) == (Status::InTransaction, Status::Failed) {
            self.failed_modes = self.modes();
        }
        self.state = step.state;
        if let Some(warning) = step.warning {
            self.notify("WARNING", &warning.into(), client);
        }
        match step.effect {
            Effect::Refuse(refusal) => return Err(refusal.into()),
            Effect::Open => self.shared.open(),
            Effect::Fail if !self.savepoints.is_empty() => {}
            Effect::RollBack | Effect::Fail => {
                self.savepoints.clear();
                self.recorded = None;
                self.portals.clear();
                drop(self.shared.take_transaction());
                self.shared.lock_settings().roll_back();
            }
            Effect::Run | Effect::RunAndEnd => ::metrics::counter!(CONSOLE_STATEMENTS).increment(1),
            Effect::Nothing | Effect::Record | Effect::RunRecorded | Effect::Commit => {}
        }
        Ok(step.effect)
    }

    /// Nothing interrupts it (rule "known outcome").
    async fn commit(&mut self) -> Result {
        self.savepoints.clear();
        self.portals.clear();
        let committed = match self.shared.take_transaction() {
            Some(transaction) => transaction.commit().await,
            None => Ok(()),
        };
        let mut settings = self.shared.lock_settings();
        if committed.is_ok() {
            settings.commit()
        } else {
            settings.roll_back()
        }
        committed
    }

    fn notify(&self, severity: &'static str, notice: &SqlError, client: &mut dyn Client) {
        if self.shared.lock_settings().hears(severity) {
            client.push(Reply::Notice(severity, notice));
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        // A statement that is still winding down may hold the context.
        drop(self.shared.take_transaction());
    }
}
