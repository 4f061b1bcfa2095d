//! Finding a table at all servers that have rows of it.

use super::find::{Lineage, MissingPolicy, ShapeError, find};
use super::shape::TableShape;
use crate::problem::{Kind, Server};
use crate::record::TableSchema;
use crate::tablet::TabletError;
use crate::tablet::postgres::error::ReplicaError;
use crate::tablet::postgres::servers::sharding::Sharding;
use crate::tablet::postgres::sessions::all_servers::Sessions;
use crate::tablet::postgres::tables::names::alter_type;

impl Sessions {
    /// A table's shape, alike at all servers that have rows of it; makes what is missing there, where that is wanted. Version 0
    /// is any that will do for its name and key.
    pub(crate) async fn find_shape(
        &mut self,
        schema: &TableSchema,
        version: u32,
        missing: MissingPolicy,
        lineage: &Lineage<'_>,
    ) -> Result<TableShape, ReplicaError> {
        let (sharding, mut missing) = (self.sharding(schema)?, missing);
        for server in 0..self.count() {
            let at = self.at(server);
            if !at.writers_of_table(schema.table).await? {
                continue;
            }
            let rule = at.rule(schema.table).await?;
            if sharding.servers().contains(&server) && rule.as_deref() == sharding.rule() {
                (missing.held, missing.replaces) = (!missing.whole, missing.whole);
                continue;
            }
            let remedy = match rule {
                None => "place it there again".to_owned(),
                Some(rule) => format!("it is sharded {rule}: write that in replica.sharded again"),
            };
            let message =
                format!("table {} is kept there already, and the configuration places it elsewhere now", schema.name);
            let problem = at.label().problem(Kind::TableDefinition, message).with_remedy(remedy);
            return Err(TabletError::Refused(problem.of_table(&schema.name)).into());
        }
        // A copy needs the columns of the newest version; a delete only those of the key.
        let add_columns = missing.add_columns && (version > 0 || missing.whole);
        let mut found = self.alike(&sharding, schema, MissingPolicy { add_columns, ..missing }, lineage).await;
        if version == 0 && matches!(found, Err(ShapeError::Lacks(_))) {
            // The source may have dropped since what the server lacks.
            let columns = schema.columns.iter().filter(|column| column.key).cloned().collect();
            let key = TableSchema { version: 0, columns, ..schema.clone() };
            let create_tables = false;
            let missing = MissingPolicy { create_tables, add_columns: false, ..missing };
            found = self.alike(&sharding, &key, missing, lineage).await.or(found);
        }
        let shape = found.map_err(|error| match error {
            ShapeError::Server(failure) => ReplicaError::from(failure),
            ShapeError::Lacks(what) => ReplicaError::Tablet(TabletError::Refused(what.of_table(&schema.name))),
        })?;
        Ok(TableShape { sharding, ..shape })
    }

    /// The shape that all of these servers have.
    async fn alike(
        &mut self,
        sharding: &Sharding,
        schema: &TableSchema,
        missing: MissingPolicy,
        lineage: &Lineage<'_>,
    ) -> Result<TableShape, ShapeError> {
        let mut first: Option<(TableShape, Server)> = None;
        for &server in sharding.servers() {
            let at = self.at(server);
            let label = at.label().clone();
            let found = find(&mut at.sql, schema, missing, lineage).await.map_err(|error| match error {
                ShapeError::Lacks(what) => ShapeError::Lacks(what.at(&label)),
                server => server,
            })?;
            let Some((shape, other)) = &mut first else {
                first = Some((found, label));
                continue;
            };
            let differs = shape.columns.iter().zip(&found.columns).find(|(there, here)| there != here);
            if let Some(((name, there), (_, here))) = differs {
                let table = &shape.quoted;
                let message = format!(
                    "column {name} of table {table} is of type {here}, and of type {there} at {other}: a sharded table has the \
                     same types at each server"
                );
                let sql = alter_type(table, (name, here), there);
                return Err(ShapeError::Lacks(label.problem(Kind::ColumnType, message).with_sql(sql)));
            }
            shape.other_unique |= found.other_unique;
            shape.acts |= found.acts;
            shape.reads_others |= found.reads_others;
            shape.parted |= found.parted;
            shape.leaves_out |= found.leaves_out;
            shape.unlogged |= found.unlogged;
            if shape.rows != found.rows {
                // Partitioned at some of them only.
                shape.rows.clone_from(&shape.quoted);
            }
        }
        let nowhere = || ShapeError::Lacks(format!("table {} is placed on no server", schema.name).into());
        first.map(|(shape, _)| shape).ok_or_else(nowhere)
    }
}
