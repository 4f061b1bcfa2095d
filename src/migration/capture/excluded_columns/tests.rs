//! Tests the states of columns, with notes and candidates instead of a server.

use super::*;
use untorn_core::naming::columns::ColumnPattern;
use untorn_core::timeline::columns::{Ancestor, Derivation, NotedColumn};

fn patterns(texts: &[&str]) -> Vec<ColumnPattern> {
    texts.iter().map(|text| ColumnPattern::parse(text).unwrap()).collect()
}

fn registry(excluded: &[&str]) -> Arc<Registry> {
    Registry::new(ColumnPolicy { excluded: patterns(excluded), ..ColumnPolicy::default() }, None)
}

/// Returns a server whose new columns must be examined.
fn examining(registry: &Arc<Registry>, base: Option<&str>) -> ExcludedColumns {
    let server = registry.of_server(base.unwrap_or("shard"), base);
    server.record_fact(Fact::Examines(NewColumns::Noted));
    server
}

/// Describes `schema.table`. A `+` precedes each column that the statement has added.
fn table(oid: u32, name: &str, columns: &str) -> TableColumns {
    let (schema, name) = name.split_once('.').unwrap();
    let column = |(text, number): (&str, i16)| NotedColumn {
        number,
        name: text.trim_start_matches('+').to_owned(),
        is_added: text.starts_with('+'),
        is_generated: false,
    };
    let columns = columns.split(' ').zip(1..).map(column).collect();
    TableColumns { oid, schema: schema.into(), name: name.into(), columns, ..Default::default() }
}

fn partition_of(parents: &[&TableColumns], table: TableColumns) -> TableColumns {
    let ancestor = |parent: &&TableColumns| Ancestor {
        oid: parent.oid,
        schema: parent.schema.clone(),
        name: parent.name.clone(),
    };
    TableColumns { ancestors: parents.iter().map(ancestor).collect(), is_partition: true, ..table }
}

/// Returns a letter for each column: replicated, excluded, withheld or unexamined.
fn states(known: &Known, table: &TableColumns) -> String {
    let state = |column: &NotedColumn| {
        let name = ColumnName::new(&table.schema, &table.name, &column.name);
        match known.rule_for(table.oid, column.number, &name) {
            Some(WITHHELD) => 'w',
            Some(_) => 'x',
            None if known.is_examined(table.oid, column.number) => 'r',
            None => '?',
        }
    };
    table.columns.iter().map(state).collect()
}

fn follow(server: &ExcludedColumns, table: &TableColumns) -> String {
    server.follow(&[Arc::new(table.clone())]);
    states(&server.known(), table)
}

fn candidates(table: &TableColumns, root: Option<u32>) -> Vec<Candidate> {
    let candidate = |noted: &NotedColumn| Candidate {
        column: Column {
            relation: table.oid,
            number: noted.number,
            name: ColumnName::new(&table.schema, &table.name, &noted.name),
            rule: WITHHELD.to_owned(),
            has_children: false,
            is_partition: root.is_some(),
        },
        root: root.map(|root| (root, noted.number)),
    };
    table.columns.iter().map(candidate).collect()
}

#[test]
fn a_column_is_replicated_only_once_its_history_is_known() {
    let server = examining(&registry(&["*.password"]), None);
    let renamed = table(1, "public.users", "id hash");
    assert_eq!(states(&server.known(), &renamed), "??");
    assert_eq!(follow(&server, &table(1, "public.users", "+id +password")), "rx");
    assert_eq!(follow(&server, &renamed), "rx");

    // No note has shown the third column being added.
    assert_eq!(follow(&server, &table(1, "public.users", "id hash unseen +mail")), "rxwr");
}

#[test]
fn a_learned_name_applies_wherever_its_pattern_does() {
    let registry = registry(&["users.password", "billing.cards.number"]);
    let billing = examining(&registry, Some("billing"));
    let shop = examining(&registry, Some("shop"));
    follow(&billing, &table(1, "acme.users", "+password"));
    follow(&billing, &table(1, "acme.users", "hash"));
    follow(&billing, &table(2, "public.cards", "+number"));
    follow(&billing, &table(2, "public.cards", "pan"));

    assert_eq!(follow(&billing, &table(3, "globex.users", "+hash")), "x");
    assert_eq!(follow(&shop, &table(1, "public.users", "+hash")), "x");
    assert_eq!(follow(&shop, &table(2, "public.files", "+hash")), "r");
    assert_eq!(follow(&billing, &table(4, "public.cards", "+pan")), "x");
    assert_eq!(follow(&shop, &table(4, "public.cards", "+pan")), "r");
}

#[test]
fn a_table_keeps_its_patterns_under_any_name() {
    let server = examining(&registry(&["users.pass*", "users.pin"]), None);
    follow(&server, &table(1, "acme.users", "+password"));
    follow(&server, &table(2, "globex.users", "+password"));
    follow(&server, &table(2, "globex.users", "hash"));

    let mut people = table(1, "acme.people", "dropped +hash +passphrase +pin +city");
    people.columns.remove(0);
    assert_eq!(follow(&server, &people), "xxxr");
    assert_eq!(follow(&server, &table(3, "acme.visas", "+hash +passport")), "rr");
}

#[test]
fn an_inherited_exclusion_does_not_bring_its_pattern() {
    let server = examining(&registry(&["people.pass*"]), None);
    let people = TableColumns { has_children: true, ..table(1, "public.people", "+password") };
    let child = partition_of(&[&people], table(2, "public.guests", "+password"));
    follow(&server, &people);
    assert_eq!(follow(&server, &child), "x");
    assert_eq!(follow(&server, &table(2, "public.guests", "password +passport")), "xr");
}

#[test]
fn a_generated_column_is_excluded_with_its_input_and_only_in_its_table() {
    let server = examining(&registry(&["*.password"]), None);
    let mut users = table(1, "public.users", "+hint +password");
    users.columns[0].is_generated = true;
    users.derived.push(Derivation { column: 1, from: 2 });
    assert_eq!(follow(&server, &users), "xx");
    assert_eq!(follow(&server, &table(2, "public.riddles", "+hint")), "r");
}

#[test]
fn any_ancestor_excludes_a_column_for_good() {
    let server = examining(&registry(&["payments.card"]), None);
    let root = TableColumns { has_children: true, ..table(1, "public.payments", "+id +card") };
    let year = partition_of(&[&root], table(2, "public.y2020", "+id +card"));
    let leaf = partition_of(&[&year, &root], table(3, "public.y2020_a", "+id +card"));
    for table in [&root, &year, &leaf] {
        assert_eq!(follow(&server, table), "rx");
    }
    assert_eq!(follow(&server, &table(3, "public.detached", "id other")), "rx");
}

#[test]
fn a_prepared_transaction_counts_only_if_it_commits() {
    let server = examining(&registry(&["*.password"]), None);
    follow(&server, &table(1, "public.users", "+id"));
    server.prepare(7, vec![Arc::new(table(1, "public.users", "id +password"))]);
    assert!(server.end_prepared(7, false));
    assert_eq!(follow(&server, &table(1, "public.users", "id +mail")), "rr");

    let renamed = table(1, "public.users", "id mail hash");
    let added = table(1, "public.users", "id mail +password");
    server.prepare(8, vec![Arc::new(added), Arc::new(renamed.clone())]);
    assert_eq!(states(&server.known(), &renamed), "rr?");
    assert!(server.end_prepared(8, true));
    assert_eq!(states(&server.known(), &renamed), "rrx");
}

#[test]
fn new_columns_await_their_admission_and_partitions_follow_their_root() {
    let policy = ColumnPolicy {
        excluded: patterns(&["*.password"]),
        withholds_new: true,
        admitted: patterns(&["events.kind", "events.password"]),
    };
    let server = Registry::new(policy, None).of_server("shard", None);
    let examine = |candidates: Vec<Candidate>, unexamined| {
        server.record(|known| known.examine(&candidates, unexamined));
    };
    examine(candidates(&table(1, "public.events", "id"), None), Unexamined::Original);
    server.record_fact(Fact::Examines(NewColumns::Noted));

    let root = table(1, "public.events", "id kind note password");
    let partition = table(2, "public.events_1", "id kind note password");
    assert_eq!(states(&server.known(), &root), "r?wx");
    examine(
        [candidates(&root, None), candidates(&partition, Some(1))].concat(),
        Unexamined::Unknown,
    );
    assert_eq!(states(&server.known(), &root), "rrwx");
    assert_eq!(states(&server.known(), &partition), "rrwx");
    let noted = partition_of(&[&root], table(3, "public.events_2", "+id +kind +note +password"));
    assert_eq!(follow(&server, &noted), "rrwx");
    assert_eq!(follow(&server, &table(4, "public.other", "+id")), "w");
}
