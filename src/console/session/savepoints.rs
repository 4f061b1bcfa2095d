//! `SAVEPOINT`, `RELEASE` and `ROLLBACK TO`.

use super::machine::{Event, Operation, Status};
use super::{Client, Session};
use crate::database;
use crate::error::{Result, SqlError, SqlState};
use crate::limits::CONSOLE_SAVEPOINTS_MAX;
use crate::settings::Changes;

pub(super) struct Savepoint {
    name: String,
    operation: Operation,
    writes: database::Savepoint,
    settings: Changes,
    /// The number of portals created so far. Portals that are opened later may expose writes that a
    /// rollback undoes.
    portals: u64,
}

impl Session {
    pub(super) fn savepoint(&mut self, name: &str, client: &mut dyn Client) -> Result {
        self.apply(Event::Savepoint, client)?;
        // JDBC sets a savepoint before every statement, and never releases them.
        if self.savepoints.len() >= CONSOLE_SAVEPOINTS_MAX {
            self.savepoints.pop_front();
        }
        self.savepoints.push_back(Savepoint {
            name: name.into(),
            operation: self.state.operation,
            writes: self
                .shared
                .current_transaction()
                .map(|transaction| transaction.savepoint())
                .unwrap_or_default(),
            settings: self.shared.lock_settings().changes(),
            portals: self.portals_created,
        });
        Ok(())
    }

    pub(super) fn release(&mut self, name: &str, client: &mut dyn Client) -> Result {
        self.apply(Event::Savepoint, client)?;
        let index = self.savepoint_index(name)?;
        self.savepoints.truncate(index);
        Ok(())
    }

    pub(super) async fn roll_back_to(&mut self, name: &str, client: &mut dyn Client) -> Result {
        // This event checks that a transaction block is open. A failed transaction would refuse it,
        // although it allows `ROLLBACK TO`.
        if self.state.status != Status::Failed {
            self.apply(Event::Savepoint, client)?;
        }
        let index = self.savepoint_index(name)?;
        self.savepoints.truncate(index + 1);

        let Savepoint { operation, writes, ref settings, portals, .. } = self.savepoints[index];
        self.shared.roll_back_settings(settings);
        self.portals.retain(|_, portal| portal.sequence <= portals);
        if operation != Operation::SingleStatement {
            self.deferred = None;
        }
        if let Some(transaction) = self.shared.current_transaction() {
            self.shared.replace_transaction(transaction.roll_back_to(writes).await?);
        }
        self.apply(Event::RollbackTo(operation), client).map(drop)
    }

    fn savepoint_index(&self, name: &str) -> Result<usize> {
        let index = self.savepoints.iter().rposition(|savepoint| savepoint.name == name);
        index.ok_or_else(|| {
            SqlError::missing(SqlState::S_E_INVALID_SPECIFICATION, "savepoint", name)
        })
    }
}
