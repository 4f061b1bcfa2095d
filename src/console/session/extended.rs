//! Statements with parameters, in the steps of PostgreSQL's extended protocol. After an error the caller owes [`Session::fail`].

use super::machine::Status;
use super::portal::{Portal, Progress};
use super::{Client, Demand, Reply, Session};
use crate::console::database::Values;
use crate::console::engine::Field;
use crate::console::error::{Result, SqlError};
use crate::console::statement::{self, Statement};
use crate::console::values::{Formats, binary, utf8};
use crate::limits::CONSOLE_KEPT_BYTES_MAX;
use std::sync::Arc;

type Fields = Option<Arc<[Field]>>;

impl Session {
    pub async fn parse(&mut self, name: &str, text: &str, declared: &[u32], client: &mut dyn Client) -> Result {
        self.statements.remove("");
        let mut statements = statement::parse(text)?;
        if statements.len() > 1 {
            return Err(SqlError::new("42601", "cannot insert multiple commands into a prepared statement"));
        }
        self.start(true, client)?;
        let analysis = self.analyse(statements.pop().unwrap_or(Statement::Empty), declared, client).await?;
        self.keep_statement(name, analysis)
    }

    /// `parameters` come with their formats; `results` are those that the client wants.
    pub fn bind(
        &mut self,
        (portal, statement): (&str, &str),
        parameters: (Values, Formats),
        results: Formats,
        client: &mut dyn Client,
    ) -> Result {
        let analysis = self.statement(statement)?;
        self.start(true, client)?;
        self.may_prepare(&analysis.statement, client)?;
        let parameters = in_text(parameters, &analysis.parameters)?;
        if let Some(fields) = self.fields(&analysis).filter(|fields| !results.fits(fields.len())) {
            let message =
                format!("bind message has {} result formats but query has {} columns", results.0.len(), fields.len());
            return Err(SqlError::new("08P01", message));
        }
        self.keep_portal(portal, Portal::new(analysis, parameters, results)?)
    }

    /// The types of its parameters, and its columns.
    pub fn describe_statement(&self, name: &str) -> Result<(Vec<u32>, Fields)> {
        self.statement(name).map(|analysis| (analysis.parameters.clone(), self.fields(&analysis)))
    }

    pub fn describe_portal(&mut self, name: &str) -> Result<(Fields, Formats)> {
        let portal = self.take_portal(name, "portal")?;
        let described = (self.fields(&portal.analysis), portal.formats.clone());
        self.portals.insert(name.into(), portal);
        Ok(described)
    }

    pub async fn execute(&mut self, name: &str, demand: Demand, client: &mut dyn Client) -> Result {
        let mut portal = self.take_portal(name, "portal")?;
        if portal.analysis.statement == Statement::Empty {
            client.push(Reply::Empty);
        } else {
            self.start(true, client)?;
            let tag = self.run(&mut portal, demand, client).await?;
            client.push(tag.as_deref().map_or(Reply::Suspended, Reply::Complete));
        }
        // A portal ends with its transaction.
        if self.state.status != Status::Default {
            if !matches!(portal.progress, Progress::Bound) {
                portal.parameters.clear();
            }
            self.portals.entry(name.into()).or_insert(portal);
        }
        Ok(())
    }

    /// All steps at once, with parameters in text.
    pub async fn run_with(&mut self, text: &str, parameters: Values, client: &mut dyn Client) -> Result {
        self.parse("", text, &[], client).await?;
        self.bind(("", ""), (parameters, Formats::default()), Formats::default(), client)?;
        self.execute("", Demand::ALL, client).await
    }

    pub fn close_statement(&mut self, name: &str) {
        self.statements.remove(name);
    }

    pub fn close_portal(&mut self, name: &str) {
        self.portals.remove(name);
    }
}

pub(super) fn in_text((mut values, formats): (Values, Formats), types: &[u32]) -> Result<Values> {
    if values.len() != types.len() || !formats.fits(values.len()) {
        let (given, needed) = (values.len(), types.len());
        let message = format!(
            "{given} parameters in {} formats are supplied, but the statement requires {needed}",
            formats.0.len().max(1)
        );
        return Err(SqlError::new("08P01", message));
    }
    let mut bytes = 0;
    for (index, (value, oid)) in values.iter_mut().zip(types).enumerate() {
        let Some(value) = value else { continue };
        let placed = |error: SqlError| SqlError { message: format!("{error} in parameter ${}", index + 1), ..error };
        if formats.is_binary(index) {
            *value = binary::with_form(*oid).and_then(|of| binary::to_text(&of, value)).map_err(placed)?.into();
        } else {
            utf8(value).map_err(placed)?;
        }
        bytes += value.len();
        if bytes > CONSOLE_KEPT_BYTES_MAX {
            return Err(SqlError::new(
                "54000",
                format!("the parameters are more than {} MiB of text", CONSOLE_KEPT_BYTES_MAX >> 20),
            ));
        }
    }
    Ok(values)
}
