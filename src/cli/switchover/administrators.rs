//! `--administrator`: the sessions for the steps that untorn's role may not take.

use crate::CommandError;
use crate::administrator::{Address, Administrator};
use std::collections::BTreeMap;
use untorn_api::promotion::RemainingStep;
use untorn_pg_client::settings::{SWITCHOVER_NAME, briefly};
use untorn_replica::side::Side;
use untorn_replica::{steps, way_back};
use untorn_schema::failover::Step;

/// By the label of the server.
pub(super) struct Administrators(BTreeMap<String, Administrator>);

fn key(side: &Side) -> String {
    side.target.label().label
}

impl Administrators {
    pub(super) async fn connect(urls: &[String], sides: &[&Side]) -> Result<Self, CommandError> {
        if urls.is_empty() {
            return Ok(Self(BTreeMap::new()));
        }
        let mut keys = BTreeMap::new();
        for side in sides {
            keys.insert(way_back::database_id(&side.target).await?, key(side));
        }
        let mut sessions = BTreeMap::new();
        for url in urls {
            let mut server = Administrator::connect(Address::parse(url, "administrator")?).await?;
            // With this name it is not taken for the application.
            server.text(&format!("SET application_name = '{SWITCHOVER_NAME}'")).await?;
            match keys.get(&way_back::database_id(&server.target).await?) {
                Some(key) => sessions.insert(key.clone(), server),
                None => {
                    return Err(server
                        .error("this database is not in the configuration; fix --administrator"));
                }
            };
        }
        Ok(Self(sessions))
    }

    pub(super) fn has(&self, side: &Side) -> bool {
        self.0.contains_key(&key(side))
    }

    /// Returns the steps that neither untorn's role nor an administrator has taken.
    pub(super) async fn run(
        &mut self,
        side: &mut Side,
        steps: &[Step],
    ) -> Result<Vec<RemainingStep>, CommandError> {
        let remaining = side.run(steps).await?;
        let Some(server) = self.0.get_mut(&key(side)) else { return Ok(remaining) };
        steps::run(&mut server.sql, &remaining)
            .await
            .map_err(|failure| server.error(&failure.message))
    }

    /// Like [`Self::run`], and fails if a step with a consequence remains.
    pub(super) async fn require(
        &mut self,
        side: &mut Side,
        steps: &[Step],
    ) -> Result<(), CommandError> {
        let remaining = self.run(side, steps).await?;
        let errors: BTreeMap<&str, &str> =
            remaining.iter().map(|step| (&*step.sql, &*step.error)).collect();
        refuse(side, steps.iter().filter_map(|step| Some((step, *errors.get(&*step.sql)?))))
    }

    /// Fails if [`Self::require`] would for lack of an administrator, or of that one's privileges.
    pub(super) async fn check(&mut self, side: &Side, steps: &[Step]) -> Result<(), CommandError> {
        let mut needed =
            steps.iter().filter(|step| step.needs_administrator && step.consequence.is_some());
        let Some(server) = self.0.get_mut(&key(side)) else {
            return refuse(side, needed.map(|step| (step, "")));
        };
        // Each one locks an object of the running application, so the first stands for all.
        let Some(first) = needed.next() else { return Ok(()) };
        server.text("BEGIN").await?;
        // The earlier ones hand over the schemas, without which untorn's role can own nothing in them.
        for step in
            steps.iter().take_while(|step| *step != first).filter(|step| step.needs_administrator)
        {
            server.sql.attempt(&briefly(&step.sql)).await.ok();
        }
        let result = server.sql.text(&briefly(&first.sql)).await;
        server.text("ROLLBACK").await?;
        match result {
            Err(failure) if !failure.is_lock_conflict() => {
                refuse(side, [(first, &*failure.message)].into_iter())
            }
            _ => Ok(()),
        }
    }
}

/// Takes the remaining steps, each with its error if it has been tried.
fn refuse<'a>(
    side: &Side,
    remaining: impl Iterator<Item = (&'a Step, &'a str)>,
) -> Result<(), CommandError> {
    let essential: Vec<_> = remaining.filter(|(step, _)| step.consequence.is_some()).collect();
    let Some((Step { consequence: Some(consequence), .. }, error)) = essential.first() else {
        return Ok(());
    };
    let error = if error.is_empty() { String::new() } else { format!(" ({error})") };
    let statements: String =
        essential.iter().map(|(step, _)| format!("\n    {}", step.sql)).collect();
    Err(CommandError::of(format!(
        "{}: {consequence}{error}; add --administrator with a URL of this database, or run:{statements}",
        side.target.label()
    )))
}
