//! Statements that change something: who may, and those that cannot be rolled back.

use super::analysis::{Analysis, Subject};
use super::machine::{Effect, Event, Kind, Rule};
use super::portal::{Portal, Progress};
use super::run::own_parameters;
use super::{Client, Session};
use crate::access::{Role, audit};
use crate::console::engine::Access;
use crate::console::error::{Result, SqlError};
use crate::console::statement::Statement;
use futures::TryStreamExt;
use std::sync::Arc;

impl Analysis {
    /// The tag of one of [`Kind::Single`].
    fn fixed_tag(&self) -> &'static str {
        match (&self.statement, &self.subject) {
            (Statement::Command(command), _) => command.tag(),
            (_, Subject::Prepared(prepared)) => match prepared.description().access {
                Access::Single(tag) => tag,
                _ => "",
            },
            _ => "",
        }
    }

    /// For the audit line: a table's name, without its columns and their defaults.
    fn heading(&self) -> String {
        let text = self.statement.query().and_then(|query| query.text.split(['(', '\'']).next());
        format!("{:.200}", text.unwrap_or_default().trim())
    }
}

impl Session {
    /// Refuses what the user's role does not allow, with an audit line.
    pub(super) fn permit(&self, analysis: &Analysis) -> Result {
        let (needed, what) = match (&analysis.statement, analysis.kind) {
            (Statement::Command(command), _) => (command.needs(), command.tag()),
            (_, Kind::Single) => (Role::Admin, analysis.fixed_tag()),
            (_, Kind::Write) => (Role::Operator, "writing"),
            (_, Kind::Read | Kind::Subscribe) => (Role::Operator, "reading rows"),
            _ => return Ok(()),
        };
        let permitted = self.shared.needs(needed, what);
        if permitted.is_err() {
            audit(Some(&self.shared.login.peer), "statement", what, &permitted);
        } else if analysis.kind == Kind::Write
            && self.shared.lock_settings().get("transaction_isolation").ends_with("serializable")
        {
            return Err(SqlError::new("0A000", "a serializable transaction can only read")
                .with_hint("Writes have snapshot isolation: BEGIN ISOLATION LEVEL REPEATABLE READ."));
        }
        permitted
    }

    /// Records or runs one of [`Kind::Single`], as the machine has said. Answers its tag.
    pub(super) async fn single(
        &mut self,
        portal: &mut Portal,
        effect: Effect,
        client: &mut dyn Client,
    ) -> Result<&'static str> {
        let (analysis, parameters) = (Arc::clone(&portal.analysis), std::mem::take(&mut portal.parameters));
        let tag = analysis.fixed_tag();
        let portal =
            Portal { analysis, parameters, formats: portal.formats.clone(), progress: Progress::Bound, number: 0 };
        if effect == Effect::Record {
            self.recorded = Some(portal);
        } else {
            self.run_and_end(portal, client).await?;
        }
        Ok(tag)
    }

    /// The session is its own handler here: the statement comes alone, and the transaction's settings share its fate.
    pub(super) async fn run_recorded(&mut self, client: &mut dyn Client) -> Result {
        self.apply(Event::Start { is_alone: true }, client)?;
        self.apply(Event::Statement { kind: Kind::Single, rule: Rule::Mixed, is_read_only: false }, client)?;
        match self.recorded.take() {
            Some(portal) => self.run_and_end(portal, client).await,
            None => self.end(client).await,
        }
    }

    /// Nothing interrupts it (rule "known outcome").
    async fn run_and_end(&mut self, portal: Portal, client: &mut dyn Client) -> Result {
        let Portal { analysis, parameters, .. } = portal;
        let (context, peer) = (self.context(), &self.shared.login.peer);
        let notices = match (&analysis.statement, &analysis.subject) {
            (Statement::Command(command), _) => vec![("00000", command.run(&self.shared.console.daemon, peer).await?)],
            (_, Subject::Prepared(prepared)) => {
                let ran = async {
                    let answer = prepared.execute(own_parameters(&**prepared, &parameters), &context).await?;
                    answer.rows.try_for_each(|_| std::future::ready(Ok(()))).await.map(|()| answer.notices)
                };
                let ran = ran.await;
                audit(Some(peer), "statement", &analysis.heading(), &ran);
                // It may lie in a string that was sent long ago.
                ran.map_err(|error| SqlError { position: None, ..error })?
            }
            _ => Vec::new(),
        };
        self.pass_on(notices, client);
        self.end(client).await
    }
}
