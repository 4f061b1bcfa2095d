//! Draws an application's life: tables, writes and migrations.
//!
//! The model of the schema only has to make most statements valid. One that fails is a test too,
//! because it must fail in the same way on both servers.

use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

/// The number of transactions in a script.
const TRANSACTIONS: usize = 60;
const TABLES_MAX: usize = 6;

const TYPES_AND_SCHEMAS: [&str; 4] = [
    "CREATE SCHEMA \"Other app\"",
    "CREATE TYPE mood AS ENUM ('sad', 'glad')",
    "CREATE TYPE pair AS (a int, b text)",
    "CREATE DOMAIN amount AS numeric CHECK (VALUE >= 0)",
];

#[derive(Clone, Copy)]
struct Type {
    name: &'static str,
    /// An expression of the integer `id`.
    value: &'static str,
    constant: &'static str,
    /// A type that accepts the same values.
    wider: &'static str,
}

const TYPES: [Type; 10] = [
    Type { name: "int", value: "id % 7", constant: "3", wider: "bigint" },
    Type { name: "varchar(40)", value: "md5(id::text)", constant: "'Zoë'", wider: "text" },
    Type { name: "text", value: "repeat(md5(id::text), 300)", constant: "''", wider: "varchar" },
    Type { name: "numeric(9, 2)", value: "id / 7.0", constant: "1.5", wider: "numeric(14, 4)" },
    Type {
        name: "date",
        value: "date '2000-01-01' + id",
        constant: "'2024-02-29'",
        wider: "timestamp",
    },
    Type { name: "json", value: "json_build_array(id)", constant: "'{}'", wider: "jsonb" },
    Type { name: "int[]", value: "ARRAY[id, NULL]", constant: "'{1}'", wider: "bigint[]" },
    Type {
        name: "mood",
        value: "(enum_range(NULL::mood))[1 + id % 3]",
        constant: "'glad'",
        wider: "text",
    },
    Type {
        name: "pair",
        value: "jsonb_populate_record(NULL::pair, jsonb_build_object('a', id))",
        constant: "NULL",
        wider: "text",
    },
    Type { name: "amount", value: "id", constant: "0", wider: "numeric" },
];

#[derive(Clone)]
struct Table {
    schema: &'static str,
    name: String,
    /// All columns except `id`.
    columns: Vec<(String, Type)>,
    /// The name of the primary key.
    key: Option<String>,
    /// The qualified name of the partition for the lowest IDs.
    partition: Option<String>,
}

impl Table {
    fn qualified(&self) -> String {
        format!("{}.{}", self.schema, self.name)
    }
}

struct Draw {
    rng: SmallRng,
    tables: Vec<Table>,
    statements: Vec<String>,
    /// The first label of the type `mood`.
    label: String,
    /// Makes names unique.
    last_name: u32,
    last_id: u32,
}

/// Returns a script with one statement on each line.
pub fn script(seed: u64) -> String {
    let mut draw = Draw {
        rng: SmallRng::seed_from_u64(seed),
        tables: Vec::new(),
        statements: TYPES_AND_SCHEMAS.map(str::to_owned).into(),
        label: "sad".to_owned(),
        last_name: 0,
        last_id: 0,
    };
    for _ in 0..TRANSACTIONS {
        draw.transaction();
    }
    draw.statements.join(";\n")
}

impl Draw {
    fn push(&mut self, sql: impl Into<String>) {
        self.statements.push(sql.into());
    }

    fn pick<T: Clone>(&mut self, among: &[T]) -> T {
        among.choose(&mut self.rng).unwrap().clone()
    }

    fn name(&mut self, stem: &str) -> String {
        self.last_name += 1;
        format!("{stem}{}", self.last_name)
    }

    fn transaction(&mut self) {
        match self.rng.random_range(0..13) {
            0..5 => self.step(),
            5..8 => self.block("BEGIN", "COMMIT"),
            8 => {
                self.block("BEGIN", "PREPARE TRANSACTION 'twin'");
                self.push("COMMIT PREPARED 'twin'");
            }
            9 => self.undone_block("BEGIN", "ROLLBACK"),
            10 => {
                self.push("BEGIN");
                self.step();
                self.undone_block("SAVEPOINT s", "ROLLBACK TO s");
                self.step();
                self.push("COMMIT");
            }
            // The type changes after the table's first rows, but under an earlier XID.
            11 if self.tables.len() <= TABLES_MAX => {
                self.push("BEGIN");
                self.push("SAVEPOINT s");
                self.create();
                self.push("RELEASE s");
                self.alter_type();
                self.push("COMMIT");
            }
            _ => self.maintain(),
        }
    }

    fn block(&mut self, begin: &str, end: &str) {
        self.push(begin);
        for _ in 0..self.rng.random_range(2..5) {
            self.step();
        }
        self.push(end);
    }

    fn undone_block(&mut self, begin: &str, end: &str) {
        let tables = self.tables.clone();
        self.block(begin, end);
        self.tables = tables;
    }

    /// Adds a statement that needs a transaction of its own, or that may fail.
    fn maintain(&mut self) {
        if self.rng.random_bool(0.3) {
            return self.alter_type();
        }
        let Some(table) = self.tables.choose(&mut self.rng).map(Table::qualified) else { return };
        let name = self.name("m");
        let sql = self.pick(&[
            format!("VACUUM FULL {table}"),
            format!("CREATE INDEX CONCURRENTLY {name} ON {table} (id DESC)"),
            format!("ALTER TYPE mood ADD VALUE '{name}'"),
            "ALTER TYPE pair DROP ATTRIBUTE b".to_owned(),
        ]);
        self.push(sql);
    }

    /// Changes the text of a type's existing values.
    fn alter_type(&mut self) {
        let name = self.name("m");
        if self.rng.random_bool(0.5) {
            self.push(format!("ALTER TYPE pair ADD ATTRIBUTE {name} int"));
        } else {
            self.push(format!("ALTER TYPE mood RENAME VALUE '{}' TO '{name}'", self.label));
            self.label = name;
        }
    }

    fn step(&mut self) {
        let count = self.tables.len();
        if count < 2 || count < TABLES_MAX && self.rng.random_bool(0.1) {
            return self.create();
        }
        let mut table = self.tables.swap_remove(self.rng.random_range(0..count));
        let sql = match self.rng.random_range(0..40) {
            0 => return self.push(format!("DROP TABLE {} CASCADE", table.qualified())),
            1..8 => self.alter_column(&mut table),
            8..15 => self.alter_table(&mut table),
            15..23 => self.insert(&table),
            23..26 => return self.pass_name_on(table),
            _ => self.change_rows(&table),
        };
        self.push(sql);
        self.tables.push(table);
    }

    /// Lets another table take this one's name. This one is dropped, or gets some other name.
    fn pass_name_on(&mut self, mut table: Table) {
        let mut heir = self.tables.swap_remove(self.rng.random_range(0..self.tables.len()));
        let name = table.name.clone();
        if self.rng.random_bool(0.5) {
            self.push(format!("DROP TABLE {} CASCADE", table.qualified()));
            self.rename(&mut heir, name);
        } else {
            let aside = self.name("old");
            let freed = heir.name.clone();
            self.rename(&mut table, aside);
            self.rename(&mut heir, name);
            if self.rng.random_bool(0.5) {
                self.rename(&mut table, freed);
            }
            self.tables.push(table);
        }
        self.tables.push(heir);
    }

    fn rename(&mut self, table: &mut Table, name: String) {
        self.push(format!("ALTER TABLE {} RENAME TO {name}", table.qualified()));
        table.name = name;
    }

    fn create(&mut self) {
        let mut table = Table {
            schema: "public",
            name: self.name("t"),
            columns: Vec::new(),
            key: None,
            partition: None,
        };
        let mut definition = self.pick(&["id int NOT NULL", "id serial"]).to_owned();
        for _ in 0..self.rng.random_range(1..4) {
            let name = self.name("c");
            let kind = self.pick(&TYPES);
            definition += &format!(", {name} {}", kind.name);
            table.columns.push((name, kind));
        }
        if self.rng.random_bool(0.75) {
            let key = table.key.insert(self.name("k"));
            definition += &format!(", CONSTRAINT {key} PRIMARY KEY (id)");
        }
        let name = table.qualified();
        if self.rng.random_bool(0.2) {
            self.push(format!("CREATE TABLE {name} ({definition}) PARTITION BY RANGE (id)"));
            let low = table.partition.insert(format!("{name}_low"));
            let bound = self.last_id + 10;
            self.push(format!(
                "CREATE TABLE {low} PARTITION OF {name} FOR VALUES FROM (0) TO ({bound})"
            ));
            self.push(format!("CREATE TABLE {name}_rest PARTITION OF {name} DEFAULT"));
        } else {
            self.push(format!("CREATE TABLE {name} ({definition})"));
        }
        let insert = self.insert(&table);
        self.push(insert);
        self.tables.push(table);
    }

    fn insert(&mut self, table: &Table) -> String {
        let first = self.last_id + 1;
        self.last_id += self.rng.random_range(1..30);
        let names: String = table.columns.iter().map(|(name, _)| format!(", {name}")).collect();
        let values: String =
            table.columns.iter().map(|(_, kind)| format!(", {}", kind.value)).collect();
        format!(
            "INSERT INTO {} (id{names}) SELECT id{values} FROM generate_series({first}, {}) id",
            table.qualified(),
            self.last_id
        )
    }

    fn change_rows(&mut self, table: &Table) -> String {
        let name = table.qualified();
        let (column, kind) = self.pick(&table.columns);
        let rows = format!("WHERE id % 5 = {}", self.rng.random_range(0..5));
        match self.rng.random_range(0..12) {
            0 => format!("TRUNCATE {name}"),
            1..4 => format!("DELETE FROM {name} {rows}"),
            4..6 => format!("UPDATE {name} SET id = id + 10000 {rows}"),
            _ => format!(
                "UPDATE {name} SET {column} = {} {rows}",
                self.pick(&[kind.value, kind.constant])
            ),
        }
    }

    fn alter_column(&mut self, table: &mut Table) -> String {
        let index = self.rng.random_range(0..table.columns.len());
        let (column, kind) = table.columns[index].clone();
        let name = self.name("c");
        let action = match self.rng.random_range(0..9) {
            0 if table.columns.len() > 1 => {
                table.columns.remove(index);
                format!("DROP {column}")
            }
            1 => {
                table.columns[index].0.clone_from(&name);
                format!("RENAME {column} TO {name}")
            }
            2 => format!("ALTER {column} TYPE {}", kind.wider),
            3 => format!("ALTER {column} SET DEFAULT {}", kind.constant),
            4 => format!("ADD {name} int GENERATED ALWAYS AS (id * 2) STORED"),
            5 => {
                let kind = self.pick(&["serial", "bigint GENERATED BY DEFAULT AS IDENTITY"]);
                format!("ADD {name} {kind}")
            }
            _ => {
                let kind = self.pick(&TYPES);
                table.columns.push((name.clone(), kind));
                let default = self.pick(&[String::new(), format!(" DEFAULT {}", kind.constant)]);
                format!("ADD {name} {}{default}", kind.name)
            }
        };
        format!("ALTER TABLE {} {action}", table.qualified())
    }

    fn alter_table(&mut self, table: &mut Table) -> String {
        let old = table.qualified();
        let name = self.name("n");
        match self.rng.random_range(0..9) {
            0 => {
                table.name.clone_from(&name);
                format!("ALTER TABLE {old} RENAME TO {name}")
            }
            1 => {
                table.schema = if table.schema == "public" { "\"Other app\"" } else { "public" };
                format!("ALTER TABLE {old} SET SCHEMA {}", table.schema)
            }
            2 => match table.key.take() {
                Some(key) => format!("ALTER TABLE {old} DROP CONSTRAINT {key}"),
                None => format!(
                    "ALTER TABLE {old} ADD CONSTRAINT {} PRIMARY KEY (id)",
                    table.key.insert(name)
                ),
            },
            3 => match table.partition.take() {
                Some(partition) => format!("ALTER TABLE {old} DETACH PARTITION {partition}"),
                None => format!("CREATE TABLE {name} AS SELECT id FROM {old}"),
            },
            4 => format!("CREATE INDEX {name} ON {old} (id) WHERE id > 5"),
            5 => format!("CREATE VIEW {name} AS SELECT id FROM {old}"),
            6 => format!("ALTER TABLE {old} ADD CONSTRAINT {name} CHECK (id > 0)"),
            7 => format!("COMMENT ON TABLE {old} IS 'it''s {name}'"),
            _ => format!("GRANT SELECT ON {old} TO PUBLIC"),
        }
    }
}
