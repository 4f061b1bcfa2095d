//! Rules that hold on each source alone, and migrations that only one source finishes. All other
//! operations give every row unique values, and every source the same schema at a comparison.

use super::operations::publish;
use super::writer::Writer;

pub fn create(writer: &mut Writer) {
    writer.run("CREATE DOMAIN score AS int");
    writer.run("CREATE TABLE posts (n int PRIMARY KEY, slug int, parent int, score score)");
    publish(writer, "posts");
    if writer.chance(0.5) {
        insert(writer);
    }
    add_unique_rule(writer);
}

pub fn change(writer: &mut Writer) {
    let operations: [fn(&mut Writer); 3] = [insert, add_unique_rule, validate_at_one_source];
    writer.pick(&operations).unwrap()(writer);
}

/// Gives all sources the same new slug.
fn insert(writer: &mut Writer) {
    let slug = writer.serial();
    for source in writer.sources() {
        let row = writer.new_rows(1).start;
        writer.run_at(source, format!("INSERT INTO posts VALUES ({row}, {slug}, NULL, 1)"));
    }
}

fn add_unique_rule(writer: &mut Writer) {
    let view = format!("materialized_{}", writer.serial());
    let create_view = format!("CREATE MATERIALIZED VIEW {view} AS SELECT n, slug FROM posts");
    let rules = [
        "CREATE UNIQUE INDEX ON posts (slug) WHERE slug > 0".to_owned(),
        "ALTER TABLE posts ADD UNIQUE (slug) DEFERRABLE".to_owned(),
        "ALTER TABLE posts ADD EXCLUDE (slug WITH =)".to_owned(),
        format!("{create_view}; CREATE UNIQUE INDEX ON {view} (slug)"),
    ];
    let rule = writer.pick(&rules).unwrap();
    if rule.contains(&view) {
        writer.other_views.push(view);
    }
    writer.run(rule);
}

/// The replica must keep a table's constraint, because every source enforces it.
fn validate_at_one_source(writer: &mut Writer) {
    let name = format!("rule_{}", writer.serial());
    let rules = [
        ("TABLE posts", "CHECK (slug > 0)"),
        ("TABLE posts", "FOREIGN KEY (parent) REFERENCES posts"),
        ("DOMAIN score", "CHECK (VALUE > 0)"),
    ];
    let (object, rule) = writer.pick(&rules).unwrap();
    writer.run(format!("ALTER {object} ADD CONSTRAINT {name} {rule} NOT VALID"));
    let source = writer.pick(&Vec::from_iter(writer.sources())).unwrap();
    writer.run_at(source, format!("ALTER {object} VALIDATE CONSTRAINT {name}"));
}
