//! The operations of which transactions consist. Each writes its statements, and changes the model
//! of its table to match. One that does not apply to the table returns `None`, and does nothing.

use super::environment::{ExcludedSchemas, Identity, Key, Notes, Publication};
use super::partitions;
use super::table::{Column, LABEL, Role, Table};
use super::writer::Writer;
use rand::RngExt;

/// So many rows exceed the smallest `logical_decoding_work_mem`.
const BULK_ROWS: u32 = 350;

/// What has become of the set of tables.
pub enum Effect {
    Same,
    Created(Box<Table>),
    Dropped,
}

pub type Operation = fn(&mut Writer, &mut Table) -> Option<Effect>;

const DONE: Option<Effect> = Some(Effect::Same);

pub const WRITES: &[Operation] = &[insert, insert, update, update, update_key, delete];

/// These conflict with no later statement of a transaction that has an older snapshot.
pub const ADDITIONS: &[Operation] = &[insert, add_column, rename_column, add_secret];

/// A history prefers some of these groups, so that their operations meet in one transaction.
pub const MIGRATIONS: &[&[Operation]] = &[
    &[add_column, drop_column, rename_column, replace_column, rewrite_column],
    &[swap_columns, undo_swap, undo_swap, undo_rename, undo_table_rename],
    &[add_generated, drop_column, replace_column, replace_generated, drop_expression],
    &[add_secret, rename_secret, rename_secret, drop_secret, derive_from_secret, add_tenant],
    &[add_and_drop_secret],
    &[drop_key, drop_key, restore_key, switch_identity],
    &[create_table, create_table, drop_table, rename_table, truncate, grant, grant],
    &[change_schema, change_schema],
    &[partitions::add, partitions::attach, partitions::detach, partitions::add_and_detach],
    &[create_view],
];

pub fn require(condition: bool) -> Option<()> {
    condition.then_some(())
}

fn alter(writer: &mut Writer, table: &Table, action: &str) {
    writer.run(format!("ALTER TABLE {} {action}", table.qualified()));
}

/// Returns the index of one of the columns that satisfy a condition.
fn pick_column(writer: &mut Writer, table: &Table, fits: fn(&Column) -> bool) -> Option<usize> {
    writer.pick(&Vec::from_iter((0..table.columns.len()).filter(|at| fits(&table.columns[*at]))))
}

fn insert_rows(writer: &mut Writer, table: &Table, count: u32) {
    for source in writer.sources() {
        let days = [(); 4].map(|()| partitions::accepted_day(writer, table, source));
        let numbers = writer.new_rows(count);
        writer.run_at(source, table.insert_sql(numbers, &days));
    }
}

pub fn insert(writer: &mut Writer, table: &mut Table) -> Option<Effect> {
    let count = writer.random.random_range(2..10);
    insert_rows(writer, table, count);
    DONE
}

/// Makes the source send the transaction before its end.
pub fn insert_bulk(writer: &mut Writer, table: &Table) {
    insert_rows(writer, table, BULK_ROWS);
    writer.pause();
}

fn update(writer: &mut Writer, table: &mut Table) -> Option<Effect> {
    let at = pick_column(writer, table, |it| matches!(it.role, Role::Plain | Role::Secret))?;
    let column = &table.columns[at];
    let value = column.value_of(&format!("(n + {})", writer.serial()));
    let rows = writer.some_rows();
    let set = format!("{} = {value}, ratio = ratio * 3", column.name);
    writer.run(format!("UPDATE {} SET {set} WHERE {rows}", table.qualified()));
    DONE
}

/// Changes keys or their spellings, or moves rows between partitions or across the row filter.
fn update_key(writer: &mut Writer, table: &mut Table) -> Option<Effect> {
    let rows = writer.some_rows();
    let changes_day = writer.chance(0.4);
    for source in writer.sources() {
        let set = if changes_day {
            format!("day = {}", partitions::accepted_day(writer, table, source))
        } else if table.key == Key::Temporal {
            "valid = int4range(n * 10, n * 10 + 5)".to_owned()
        } else {
            format!("id = {}", table.respelled_id().unwrap_or("-id"))
        };
        writer.run_at(source, format!("UPDATE {} SET {set} WHERE {rows}", table.qualified()));
    }
    DONE
}

fn delete(writer: &mut Writer, table: &mut Table) -> Option<Effect> {
    let rows = writer.some_rows();
    writer.run(format!("DELETE FROM {} WHERE {rows}", table.qualified()));
    DONE
}

fn truncate(writer: &mut Writer, table: &mut Table) -> Option<Effect> {
    let source = writer.random.random_range(writer.sources());
    writer.run_at(source, format!("TRUNCATE {}", table.qualified()));
    DONE
}

fn add(writer: &mut Writer, table: &mut Table, column: Column, default: &str) -> Option<Effect> {
    alter(writer, table, &format!("ADD {}{default}", table.column_sql(&column)));
    table.columns.push(column);
    DONE
}

fn add_column(writer: &mut Writer, table: &mut Table) -> Option<Effect> {
    let column = writer.plain_column(table)?;
    let default = format!(" DEFAULT '{}'", writer.serial());
    let default = if writer.chance(0.3) { &default } else { "" };
    add(writer, table, column, default)
}

fn add_generated(writer: &mut Writer, table: &mut Table) -> Option<Effect> {
    let column = writer.generated_column(table)?;
    add(writer, table, column, "")
}

fn is_ordinary(column: &Column) -> bool {
    matches!(column.role, Role::Plain | Role::Stored | Role::Virtual)
}

fn drop_column(writer: &mut Writer, table: &mut Table) -> Option<Effect> {
    let at = pick_column(writer, table, |column| is_ordinary(column) && !column.is_listed)?;
    let column = table.columns.remove(at);
    alter(writer, table, &format!("DROP {}", column.name));
    DONE
}

/// Leaves the number of columns as it is.
fn replace_column(writer: &mut Writer, table: &mut Table) -> Option<Effect> {
    drop_column(writer, table)?;
    add_column(writer, table)
}

/// Gives the name of a generated column to an ordinary one.
fn replace_generated(writer: &mut Writer, table: &mut Table) -> Option<Effect> {
    let is_generated = |it: &Column| matches!(it.role, Role::Stored | Role::Virtual);
    let Some(at) = pick_column(writer, table, is_generated) else {
        return replace_column(writer, table);
    };
    require(!table.columns[at].is_listed)?;
    let Column { name, .. } = table.columns.remove(at);
    alter(writer, table, &format!("DROP {name}"));
    let column = writer.plain_column(table)?;
    add(writer, table, Column { name, ..column }, "")
}

fn rename(writer: &mut Writer, table: &mut Table, at: usize, name: String) -> Option<Effect> {
    alter(writer, table, &format!("RENAME {} TO {name}", table.columns[at].name));
    table.columns[at].name = name;
    DONE
}

pub fn rename_column(writer: &mut Writer, table: &mut Table) -> Option<Effect> {
    let at = pick_column(writer, table, is_ordinary)?;
    let name = writer.free_name(table)?;
    rename(writer, table, at, name.to_owned())
}

fn swap_columns(writer: &mut Writer, table: &mut Table) -> Option<Effect> {
    let first = pick_column(writer, table, is_ordinary)?;
    let second = pick_column(writer, table, is_ordinary).filter(|at| *at != first)?;
    let names = [first, second].map(|at| table.columns[at].name.clone());
    assign_names(writer, table, [first, second].into_iter().zip(names.into_iter().rev()).collect());
    DONE
}

/// Gives columns new names, which others of them may have now.
fn assign_names(writer: &mut Writer, table: &mut Table, names: Vec<(usize, String)>) {
    for (at, _) in names.iter().skip(1) {
        rename(writer, table, *at, format!("aside_{at}"));
    }
    for (at, name) in names {
        rename(writer, table, at, name);
    }
}

/// Writes rows under other names, and then restores the old ones, so that no catalog shows a change.
fn undo(writer: &mut Writer, table: &mut Table, renaming: Operation) -> Option<Effect> {
    let before = table.clone();
    renaming(writer, table)?;
    insert(writer, table);
    if table.name != before.name {
        alter(writer, table, &format!("RENAME TO {}", before.name));
        table.name = before.name;
    }
    let names = before.columns.into_iter().map(|column| column.name).enumerate();
    let changed = names.filter(|(at, name)| table.columns[*at].name != *name).collect();
    assign_names(writer, table, changed);
    DONE
}

fn undo_swap(writer: &mut Writer, table: &mut Table) -> Option<Effect> {
    undo(writer, table, swap_columns)
}

fn undo_rename(writer: &mut Writer, table: &mut Table) -> Option<Effect> {
    undo(writer, table, rename_column)
}

fn undo_table_rename(writer: &mut Writer, table: &mut Table) -> Option<Effect> {
    undo(writer, table, rename_table)
}

fn rewrite_column(writer: &mut Writer, table: &mut Table) -> Option<Effect> {
    let at = pick_column(writer, table, |it| it.role == Role::Plain && !it.is_listed)?;
    table.columns[at].sql_type = "text";
    let name = &table.columns[at].name;
    let action = format!("ALTER {name} DROP DEFAULT, ALTER {name} TYPE text USING 'x' || {name}");
    alter(writer, table, &action);
    DONE
}

fn drop_expression(writer: &mut Writer, table: &mut Table) -> Option<Effect> {
    // PostgreSQL refuses this if a partition has partitions.
    require(!table.is_partitioned())?;
    let at = pick_column(writer, table, |column| column.role == Role::Stored)?;
    let column = &mut table.columns[at];
    column.role = Role::Plain;
    column.value = "'written-' || #".to_owned();
    alter(writer, table, &format!("ALTER {} DROP EXPRESSION", table.columns[at].name));
    DONE
}

fn add_secret(writer: &mut Writer, table: &mut Table) -> Option<Effect> {
    let column = writer.secret_column(table)?;
    table.is_known = false;
    add(writer, table, column, "")?;
    rename_new_secret(writer, table)
}

/// Sometimes renames a secret before any other transaction can have seen its name.
fn rename_new_secret(writer: &mut Writer, table: &mut Table) -> Option<Effect> {
    if writer.chance(0.3) {
        insert(writer, table);
    }
    if writer.chance(0.5) {
        rename_secret(writer, table);
    }
    DONE
}

fn rename_secret(writer: &mut Writer, table: &mut Table) -> Option<Effect> {
    require(writer.can_follow_names(table))?;
    let at = pick_column(writer, table, |column| column.role == Role::Secret)?;
    table.is_known = false;
    let name = format!("hash_{}", writer.serial());
    rename(writer, table, at, name)
}

fn drop_secret(writer: &mut Writer, table: &mut Table) -> Option<Effect> {
    // Only the catalog shows from what a column is generated.
    require(!table.has(Role::Derived) || writer.can_follow_names(table))?;
    let at = pick_column(writer, table, |it| it.role == Role::Secret && !it.is_listed)?;
    for column in table.columns.iter().filter(|column| column.role == Role::Derived) {
        alter(writer, table, &format!("DROP {}", column.name));
    }
    alter(writer, table, &format!("DROP {}", table.columns[at].name));
    table.columns.retain(|column| !matches!(column.role, Role::Secret | Role::Derived));
    DONE
}

/// Leaves a dropped secret, which no catalog has shown, before a column that is replicated.
fn add_and_drop_secret(writer: &mut Writer, table: &mut Table) -> Option<Effect> {
    drop_secret(writer, table);
    add_secret(writer, table)?;
    rename_secret(writer, table);
    insert(writer, table);
    drop_secret(writer, table);
    add_column(writer, table);
    DONE
}

fn derive_from_secret(writer: &mut Writer, table: &mut Table) -> Option<Effect> {
    require(table.has(Role::Secret) && writer.can_add_stored(table))?;
    let column = Column::new(&format!("hash_{}", writer.serial()), Role::Derived, "text", "");
    table.is_known = false;
    add(writer, table, column, "")
}

/// Whether PostgreSQL would accept updates under `REPLICA IDENTITY FULL`.
fn can_change_identity(writer: &Writer, table: &Table) -> bool {
    let has_stored = table.has(Role::Stored) || table.has(Role::Derived);
    let has_unpublished = table.has(Role::Virtual)
        || table.publication == Publication::ColumnLists
        || has_stored && !writer.environment.allows_stored_in_identity();
    table.has_key() && !table.is_partitioned() && !has_unpublished
}

/// Drops the key, and gives several rows the same values in its columns.
fn drop_key(writer: &mut Writer, table: &mut Table) -> Option<Effect> {
    require(can_change_identity(writer, table))?;
    let has_triggers = writer.environment.notes == Notes::EventTriggers;
    // A source that has yet to join has no triggers that would give the table an identity.
    if table.identity != Identity::Full
        && (!has_triggers || writer.chance(0.5) || writer.lacks_source)
    {
        alter(writer, table, "REPLICA IDENTITY FULL");
    }
    alter(writer, table, &format!("DROP CONSTRAINT key_{}", table.number));
    table.is_key_dropped = true;
    let rows = writer.some_rows();
    for source in writer.sources() {
        let set = table.key_assignments(&writer.new_rows(1).start.to_string());
        writer.run_at(source, format!("UPDATE {} SET {set} WHERE {rows}", table.qualified()));
    }
    DONE
}

pub fn restore_key(writer: &mut Writer, table: &mut Table) -> Option<Effect> {
    require(table.is_key_dropped)?;
    writer.run(format!("UPDATE {} SET {}", table.qualified(), table.key_assignments("n")));
    alter(writer, table, &format!("ADD {}", table.key_sql()));
    if table.identity != Identity::Full {
        writer.run(table.identity_sql());
    }
    table.is_key_dropped = false;
    DONE
}

fn switch_identity(writer: &mut Writer, table: &mut Table) -> Option<Effect> {
    require(can_change_identity(writer, table))?;
    table.identity = match table.identity {
        Identity::Default => Identity::Full,
        Identity::Full => Identity::Default,
        Identity::Index => return None,
    };
    writer.run(table.identity_sql());
    DONE
}

/// Creates and publishes a table that has no partitions yet.
pub fn create(writer: &mut Writer, table: &Table) {
    if table.schema != "public" {
        writer.run(format!("CREATE SCHEMA {}", table.schema));
    }
    writer.run(table.create_sql());
    if table.identity != Identity::Default {
        writer.run(table.identity_sql());
    }
    if writer.chance(0.6) {
        writer.run(format!("CREATE INDEX ON {} ({LABEL})", table.qualified()));
    }
    if let Some(sql) = table.publish_sql() {
        writer.run(sql);
    }
}

/// Publishes a table whole.
pub fn publish(writer: &mut Writer, table: &str) {
    if writer.environment.publication != Publication::AllTables {
        writer.run(format!("ALTER PUBLICATION untorn ADD TABLE {table}"));
    }
}

/// Returns the name of a new schema, which may be an excluded one.
pub fn new_schema(writer: &mut Writer) -> String {
    let has_excluded = writer.environment.excluded_schemas == ExcludedSchemas::Yes;
    let prefix = if has_excluded && writer.chance(0.6) { "staging" } else { "live" };
    format!("{prefix}_{}", writer.serial())
}

fn create_table(writer: &mut Writer, _: &mut Table) -> Option<Effect> {
    require(writer.can_publish())?;
    let name = format!("t{}", writer.serial());
    let mut table = writer.table(&name);
    if writer.chance(0.3) {
        table.schema = new_schema(writer);
    }
    create(writer, &table);
    if writer.chance(0.4) {
        grant(writer, &mut table);
    }
    rename_new_secret(writer, &mut table);
    insert(writer, &mut table);
    Some(Effect::Created(table.into()))
}

/// Creates `users` in another schema, with the names that its columns have by now.
fn add_tenant(writer: &mut Writer, table: &mut Table) -> Option<Effect> {
    require(table.name == "users" && table.has_key() && writer.can_follow_names(table))?;
    require(writer.can_publish())?;
    let number = writer.serial();
    let schema = format!("live_{number}");
    let mut copy = Table { number, schema, views: Vec::new(), is_known: false, ..table.clone() };
    create(writer, &copy);
    insert(writer, &mut copy);
    Some(Effect::Created(copy.into()))
}

/// Drops the views that name the table in a string, of which PostgreSQL knows nothing.
fn drop_quoting_views(writer: &mut Writer, table: &mut Table) {
    for view in table.views.extract_if(.., |view| view.starts_with("quoting")) {
        writer.run(format!("DROP VIEW {view}"));
    }
}

fn drop_table(writer: &mut Writer, table: &mut Table) -> Option<Effect> {
    require(table.name.starts_with('t'))?;
    drop_quoting_views(writer, table);
    writer.run(format!("DROP TABLE {} CASCADE", table.qualified()));
    Some(Effect::Dropped)
}

/// Whether the table may get a name that a pattern does not match.
pub fn can_leave_pattern(writer: &Writer, table: &Table) -> bool {
    writer.can_follow_names(table) && !(table.hides_secret && writer.lacks_source)
}

fn rename_table(writer: &mut Writer, table: &mut Table) -> Option<Effect> {
    require(can_leave_pattern(writer, table))?;
    drop_quoting_views(writer, table);
    let name = format!("renamed_{}", writer.serial());
    alter(writer, table, &format!("RENAME TO {name}"));
    table.name = name;
    table.is_known = false;
    DONE
}

/// Moves a table to a new schema, or renames its schema.
fn change_schema(writer: &mut Writer, table: &mut Table) -> Option<Effect> {
    require(table.views.is_empty() && !table.is_partitioned())?;
    let mut schema = new_schema(writer);
    if table.schema.starts_with("staging") {
        schema = schema.replace("staging", "live");
    }
    if table.schema == "public" || writer.chance(0.2) {
        writer.run(format!("CREATE SCHEMA {schema}"));
        alter(writer, table, &format!("SET SCHEMA {schema}"));
    } else {
        writer.run(format!("ALTER SCHEMA {} RENAME TO {schema}", table.schema));
    }
    table.schema = schema;
    DONE
}

fn grant(writer: &mut Writer, table: &mut Table) -> Option<Effect> {
    writer.run(format!("GRANT SELECT ON {} TO analyst", table.qualified()));
    DONE
}

/// A view has one row for each of its table's, so the shards' rows add up to the replica's.
pub fn create_view(writer: &mut Writer, table: &mut Table) -> Option<Effect> {
    require(table.schema == "public" && table.publication != Publication::RowFilters)?;
    let kind = writer.pick(&["plain", "materialized", "quoting"])?;
    let name = format!("{kind}_{}", writer.serial());
    let query = format!("SELECT n, {LABEL} FROM {}", table.name);
    writer.run(match kind {
        "plain" => format!("CREATE VIEW {name} AS {query}"),
        "materialized" => format!("CREATE MATERIALIZED VIEW {name} AS {query}"),
        _ => format!(
            "CREATE VIEW {name} AS SELECT unnest(xpath('//n/text()', \
             query_to_xml('SELECT n FROM {}', false, false, '')))::text AS n",
            table.name
        ),
    });
    table.views.push(name);
    DONE
}
