//! Warns of tables that the application cannot update because of untorn's publication.
//!
//! PostgreSQL rejects updates and deletes on a published table without a replica identity. untorn's
//! event triggers prevent that for new tables, so missing triggers are a hazard too.
//! `publication_watch` looks for both. Replication itself is not affected.

use untorn_capture::triggers::identity::{self, Unsuitable};
use untorn_capture::triggers::{State, Triggers};
use untorn_pg_client::{Failure, Sql, Target, citus_version};

/// The number of tables that get a warning of their own.
const TABLES_LISTED: usize = 5;

#[derive(Clone, Default)]
pub struct Hazards {
    /// The tables whose updates and deletes the server rejects.
    pub rejected: Vec<Unsuitable>,
    /// The state of the event triggers, or `None` if they are neither installed nor expected.
    triggers: Option<State>,
}

impl Hazards {
    pub async fn read(sql: &Sql, role: &str, publication: &str) -> Result<Self, Failure> {
        let mut rejected = identity::unsuitable(sql, publication).await?;
        rejected.retain(|table| table.is_rejected);
        let state = Triggers::read(sql, role).await?.state;

        // `untorn init` names the role after the publication, and installs the triggers. A source
        // that was set up by hand need not have them.
        let is_from_init = role.strip_suffix("_reader") == Some(publication);
        // A Citus node never gets them.
        let are_expected =
            state != State::Missing || is_from_init && citus_version(sql).await?.is_none();
        Ok(Self { rejected, triggers: are_expected.then_some(state) })
    }

    /// Examines the tables of these OIDs again. The publication and the triggers must be unchanged.
    pub async fn update(
        mut self,
        sql: &Sql,
        publication: &str,
        oids: &[u32],
    ) -> Result<Self, Failure> {
        let found = identity::unsuitable_among(sql, publication, Some(oids)).await?;
        self.rejected.retain(|table| !oids.contains(&table.oid));
        self.rejected.extend(found.into_iter().filter(|table| table.is_rejected));
        self.rejected.sort_by(|one, other| one.table.cmp(&other.table));
        Ok(self)
    }

    pub fn warnings(&self, target: &Target) -> Vec<String> {
        let server = target.name();
        let mut warnings = Vec::new();
        for Unsuitable { table, fix, .. } in self.rejected.iter().take(TABLES_LISTED) {
            let remedy = match fix {
                Some(fix) => format!("run there: {fix}"),
                None => "it has a generated column, so give it a key as its identity; if that \
                    column is STORED, running `untorn init` again is enough"
                    .to_owned(),
            };
            warnings.push(format!(
                "{server} rejects UPDATE and DELETE on table {table}, which is published without a \
                 usable replica identity; {remedy}"
            ));
        }
        if self.rejected.len() > TABLES_LISTED {
            let more = self.rejected.len() - TABLES_LISTED;
            warnings.push(format!(
                "{server} has {more} more such tables; `untorn check --connect` lists them"
            ));
        }

        let state = match self.triggers {
            None | Some(State::Current) => return warnings,
            Some(State::Incomplete) => "outdated, disabled or incomplete",
            Some(State::Missing) => "missing",
        };
        warnings.push(format!(
            "untorn's event triggers at {server} are {state}, so definitions may arrive after their \
             rows, and a new table without a primary key may reject UPDATE and DELETE; if an \
             administrator may create event triggers there, run `untorn init` again as that role; \
             otherwise give each new table a primary key"
        ));
        warnings
    }
}
