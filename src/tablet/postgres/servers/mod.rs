//! The servers of a replica, and which of them has which table.

pub mod sharding;

use crate::postgres::Target;
use crate::record::{TableSchema, split_table_name, table_name};
use crate::tablet::TabletError;
use sharding::Sharding;

/// What one server is to have.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ServerTables {
    /// Every table that is named nowhere.
    Rest,
    /// `schema.table`, or `schema.*`. Perhaps none: then it has only its part of sharded ones.
    Named(Vec<String>),
}

/// Tables whose rows are spread over several servers; see [`Sharding`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Sharded {
    /// `schema.table`, or `schema.*`.
    pub tables: Vec<String>,
    pub servers: Vec<usize>,
    /// The lowest value of the first key column at each server but the first; none: by hash.
    pub from_keys: Vec<String>,
}

/// Which server is to have which table, as the configuration says.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Placement {
    /// Where the servers stand in the file.
    pub key: String,
    /// Name of each server, and its tables.
    pub servers: Vec<(String, ServerTables)>,
    /// What several of them share.
    pub sharded: Vec<Sharded>,
}

/// A table that cannot be placed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{key}: {what}; {mend}")]
pub struct Misplaced {
    /// The dotted key of the configuration.
    pub key: String,
    pub what: String,
    /// How to mend it.
    pub mend: String,
}

impl Placement {
    /// Where the rows of a table are to be: on the servers that name it, else on those that name its schema, else on the one
    /// that has the rest.
    pub fn of(&self, schema: &TableSchema) -> Result<Sharding, Misplaced> {
        let table = &schema.name;
        let all = split_table_name(table).map(|(schema, _)| table_name(&schema, "*"));
        for name in std::iter::once(table).chain(&all) {
            let named = |(_, tables): &(String, ServerTables)| matches!(tables, ServerTables::Named(list) if list.contains(name));
            if let Some(server) = self.servers.iter().position(named) {
                return Ok(Sharding::whole(server));
            }
            if let Some(number) = self.sharded.iter().position(|sharded| sharded.tables.contains(name)) {
                return self.sharded(number, schema);
            }
        }
        let rest = self.servers.iter().position(|(_, tables)| *tables == ServerTables::Rest);
        rest.map(Sharding::whole).ok_or_else(|| Misplaced {
            key: self.key.clone(),
            what: format!("table {table} is placed on no server"),
            mend: "name it in tables of one server, or leave that key out of one, which then has every other table"
                .into(),
        })
    }

    fn sharded(&self, number: usize, schema: &TableSchema) -> Result<Sharding, Misplaced> {
        let Sharded { servers, from_keys, .. } = &self.sharded[number];
        let name = |server: usize| self.servers.get(server).map(|(name, _)| (server, name.as_str()));
        let servers: Vec<(usize, &str)> = servers.iter().filter_map(|server| name(*server)).collect();
        Sharding::sharded(schema, &servers, from_keys).map_err(|(what, mend)| {
            let keyless = schema.columns.iter().all(|column| !column.key);
            let key = format!("replica.sharded[{number}].{}", if keyless { "tables" } else { "from_keys" });
            Misplaced { key, what, mend: mend.into() }
        })
    }
}

/// The servers; at least one.
#[derive(Clone)]
pub struct Servers {
    targets: Vec<Target>,
    placement: Placement,
}

impl Servers {
    /// Servers in the placement's order.
    #[must_use]
    pub fn new(targets: Vec<Target>, placement: Placement) -> Self {
        Self { targets, placement }
    }

    pub fn targets(&self) -> impl Iterator<Item = &Target> {
        self.targets.iter()
    }

    /// All of them, for people.
    #[must_use]
    pub fn label(&self) -> String {
        let labels: Vec<String> = self.targets().map(|target| target.label().to_string()).collect();
        labels.join(" and ")
    }

    /// Where the rows of a table are to be.
    ///
    /// # Errors
    /// It cannot be placed.
    pub fn sharding(&self, schema: &TableSchema) -> Result<Sharding, TabletError> {
        self.placement.of(schema).map_err(|misplaced| TabletError::Refused(misplaced.to_string().into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::{Column, TableId};

    fn schema(name: &str) -> TableSchema {
        let columns = vec![Column { name: "id".into(), type_name: "int8".into(), key: true }];
        TableSchema { table: TableId(1), name: name.into(), version: 1, columns }
    }

    #[test]
    fn a_table_is_where_it_is_named_then_where_its_schema_is_then_with_the_rest() {
        let named = |tables: &[&str]| ServerTables::Named(tables.iter().map(|&table| table.to_owned()).collect());
        let sharded = |tables: &[&str], from_keys: &[&str]| Sharded {
            tables: tables.iter().map(|&table| table.to_owned()).collect(),
            servers: vec![1, 2],
            from_keys: from_keys.iter().map(|&from| from.to_owned()).collect(),
        };
        let servers = [("a", named(&["public.a"])), ("b", named(&["public.*", "sales.b"])), ("c", ServerTables::Rest)];
        let servers: Vec<(String, ServerTables)> = servers.map(|(name, tables)| (name.to_owned(), tables)).into();
        let mut placement = Placement {
            key: "replica.servers".into(),
            servers,
            sharded: vec![sharded(&["public.s", "sales.*"], &[]), sharded(&["x.y"], &["m"])],
        };
        let sharding = ["public.a", "public.b", "public.s", "sales.b", "sales.c", "other.c"]
            .map(|table| placement.of(&schema(table)).unwrap().servers().to_vec());
        assert_eq!(sharding, [vec![0], vec![1], vec![1, 2], vec![1], vec![1, 2], vec![2]]);
        assert_eq!(placement.of(&schema("x.y")).unwrap_err().key, "replica.sharded[1].from_keys");
        placement.servers.pop();
        assert_eq!(placement.of(&schema("other.c")).unwrap_err().key, "replica.servers");
    }
}
