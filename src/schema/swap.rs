//! Puts other tables in the place of the replica's, and creates again what was dropped with those.
//!
//! The goal is the replica's own description from before, so its own grants and indexes are kept. If anything differs
//! in the end, the result is an error, and the caller rolls back.

use crate::describe::Describer;
use crate::goal::Goal;
use crate::ledger::Ledger;
use crate::migrate::attempt;
use crate::object::{Id, Kind, Schema};
use crate::steps::{Phase, Planner, Step};
use std::collections::{BTreeMap, BTreeSet};
use tokio_postgres::error::SqlState;
use untorn_pg_client::{Failure, Sql};

/// A pass creates at least one level of views.
const PASSES_MAX: usize = 12;

/// Tables that have been swapped in the open transaction.
pub struct Swap {
    /// The names of all objects that have lost anything.
    affected: BTreeSet<String>,
    /// Those of them that were dropped.
    dropped: BTreeSet<String>,
    lost: Schema,
}

fn mismatch(message: String) -> Failure {
    Failure::new(SqlState::OBJECT_NOT_IN_PREREQUISITE_STATE.code(), message)
}

impl Swap {
    /// Each pair has a quoted table, and the name of its replacement in untorn's schema.
    pub async fn begin(
        sql: &mut Sql,
        describer: &mut Describer,
        pairs: &[(String, String)],
    ) -> Result<Self, Failure> {
        let catalog = describer.describe(sql).await?;
        let before = catalog.schema();
        let ownerships = Vec::from_iter(before.0.iter().filter(|(id, _)| id.name == "OWNED BY"));
        for (name, replacement) in pairs {
            let table = before
                .0
                .get(&Id::table(name))
                .ok_or_else(|| mismatch(format!("table {name} is missing")))?;
            // Such a sequence keeps its value.
            for (id, ownership) in &ownerships {
                if ownership
                    .definition
                    .starts_with(&format!("ALTER SEQUENCE {} OWNED BY {name}.", id.parent))
                {
                    sql.text(&ownership.removal).await?;
                }
            }
            let schema = table.namespace();
            sql.text(&format!(
                "{}; ALTER TABLE untorn.{replacement} SET SCHEMA {schema}; ALTER TABLE {schema}.{replacement} RENAME TO {}",
                table.removal,
                table.relation_name()
            ))
            .await?;
        }
        let swapped = describer.describe(sql).await?;
        let after = swapped.schema();
        for (name, _) in pairs {
            let [old, new] = [&before, &after].map(|schema| schema.columns(name));
            if old.len() != new.len()
                || old.iter().zip(&new).any(|(old, new)| old.0 != new.0 || !old.1.is_like(new.1))
            {
                return Err(mismatch(format!("the columns of table {name} have changed")));
            }
        }

        let affected = catalog.changed_names(&swapped);
        let gone =
            before.children("").filter(|(id, _)| !after.has(id)).map(|(id, _)| id.name.clone());
        let dropped = BTreeSet::from_iter(gone.chain(pairs.iter().map(|(name, _)| name.clone())));
        let ledger =
            Ledger::load(sql, Some(&affected.iter().map(String::as_str).collect())).await?;
        let mut lost = Schema::default();
        for (id, object) in &before.0 {
            if !dropped.contains(id.top_name()) && after.has_like(id, object) {
                continue;
            }
            let mut object = object.clone();
            // The next migration validates it, without locking out readers.
            let is_validated_later = id.kind == Kind::ForeignKey
                && ledger.entries.contains_key(id)
                && !before.is_partitioned(&id.parent);
            if is_validated_later && !object.definition.ends_with(" NOT VALID") {
                object.definition += " NOT VALID";
            }
            lost.0.insert(id.clone(), object);
        }
        Ok(Self { affected, dropped, lost })
    }

    /// Creates the lost objects. The tables that their constraints refer to must have their rows by now.
    pub async fn finish(self, sql: &mut Sql, describer: &mut Describer) -> Result<(), Failure> {
        let scans = sql.text("SHOW enable_seqscan; SET LOCAL enable_seqscan = on; SET LOCAL check_function_bodies = off").await?;
        let mut replica = self.describe(sql, describer).await?;
        let mut goal = Goal::unchanged(&replica);
        goal.schema.0.retain(|id, _| !self.dropped.contains(id.top_name()));
        self.lost.0.iter().for_each(|object| goal.schema.put(object));

        let mut errors = BTreeMap::new();
        for _ in 0..PASSES_MAX {
            let initial = replica.clone();
            for phase in [Phase::Rename, Phase::Drop, Phase::Create] {
                let large_tables = &BTreeSet::new();
                let steps = Planner {
                    goal: &goal,
                    replica: &replica,
                    initial: &initial,
                    large_tables,
                    building: &[],
                }
                .steps(phase);
                for Step { id, attempts } in &steps {
                    for statements in attempts {
                        let Err(error) = attempt(sql, statements).await? else { break };
                        errors.insert(id.clone(), error);
                    }
                }
                if !steps.is_empty() {
                    replica = self.describe(sql, describer).await?;
                }
            }
            if replica == initial {
                break;
            }
        }

        let unmet = goal.schema.0.iter().find(|(id, object)| !replica.satisfies(id, object));
        if let Some((id, _)) =
            unmet.or_else(|| replica.0.iter().find(|(id, _)| !goal.schema.has(id)))
        {
            let cause = errors.get(id).map_or("it differs", String::as_str);
            return Err(mismatch(format!("could not restore {id}: {cause}")));
        }
        sql.text(&format!("SET LOCAL enable_seqscan = {}", scans.unwrap_or_default()))
            .await
            .map(drop)
    }

    async fn describe(&self, sql: &mut Sql, describer: &mut Describer) -> Result<Schema, Failure> {
        let catalog = describer.describe(sql).await?;
        Ok(catalog
            .select(|_, unit| unit.name.as_ref().is_none_or(|name| self.affected.contains(name))))
    }
}
