//! `SAVEPOINT`, `RELEASE` and `ROLLBACK TO`.

use super::machine::{Event, Operation, Status};
use super::{Client, Session};
use crate::console::database;
use crate::console::error::{Result, SqlError};
use crate::console::settings::Changes;
use crate::limits::CONSOLE_SAVEPOINTS_MAX;

pub(super) struct Savepoint {
    name: String,
    operation: Operation,
    writes: database::Savepoint,
    settings: Changes,
    /// Portals that were opened after it may show writes that are taken back.
    portals: u64,
}

impl Session {
    pub(super) fn savepoint(&mut self, name: &str, client: &mut dyn Client) -> Result {
        self.apply(Event::Savepoint, client)?;
        // JDBC sets one before every statement, and releases none.
        if self.savepoints.len() >= CONSOLE_SAVEPOINTS_MAX {
            self.savepoints.pop_front();
        }
        self.savepoints.push_back(Savepoint {
            name: name.into(),
            operation: self.state.operation,
            writes: self.shared.begun().map(|transaction| transaction.savepoint()).unwrap_or_default(),
            settings: self.shared.lock_settings().changes(),
            portals: self.portals_kept,
        });
        Ok(())
    }

    pub(super) fn release(&mut self, name: &str, client: &mut dyn Client) -> Result {
        self.apply(Event::Savepoint, client)?;
        self.place_of(name).map(|place| self.savepoints.truncate(place))
    }

    pub(super) async fn roll_back_to(&mut self, name: &str, client: &mut dyn Client) -> Result {
        if self.state.status != Status::Failed {
            self.apply(Event::Savepoint, client)?;
        }
        let place = self.place_of(name)?;
        self.savepoints.truncate(place + 1);
        let Savepoint { operation, writes, ref settings, portals, .. } = self.savepoints[place];
        self.shared.roll_back_settings(settings);
        self.portals.retain(|_, portal| portal.number <= portals);
        if operation != Operation::SingleStatement {
            self.recorded = None;
        }
        if let Some(transaction) = self.shared.begun() {
            self.shared.go_on_with(transaction.roll_back_to(writes).await?);
        }
        self.apply(Event::RollbackTo(operation), client).map(drop)
    }

    fn place_of(&self, name: &str) -> Result<usize> {
        let place = self.savepoints.iter().rposition(|savepoint| savepoint.name == name);
        place.ok_or_else(|| SqlError::new("3B001", format!("savepoint \"{}\" does not exist", name)))
    }
}
