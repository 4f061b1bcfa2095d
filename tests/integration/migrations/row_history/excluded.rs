//! A column is replicated only once it is known not to be excluded (rule "excluded columns").

use crate::migrations::follow_schema::{POLLING, Site, until_followed};
use crate::tablets::cdc_source::output_text;
use std::process::Command;
use untorn_support::daemon::Daemon;
use untorn_support::postgres::Postgres;

/// The value of every excluded or withheld column. No definition has it in one piece, because
/// the replica gets those.
const SECRET: &str = "hunter2";
const TABLES: &str = "CREATE FUNCTION secret() RETURNS text RETURN 'hunt' || 'er2';
    CREATE TABLE users (id int PRIMARY KEY, mail text);
    CREATE TABLE events (id int PRIMARY KEY, kind text) PARTITION BY RANGE (id);
    CREATE TABLE events_1 PARTITION OF events FOR VALUES FROM (0) TO (10)";

/// Fails if any of the replica's or the daemon's files contains this text. That includes the
/// replica's WAL, and so all that the transaction log has ever had.
pub fn assert_nowhere(daemon: &Daemon, replica: &Postgres, text: &str) {
    let mut grep = Command::new("grep");
    grep.args(["--recursive", "--files-with-matches", text]);
    let found = grep.arg(replica.socket_dir()).arg(daemon.directory()).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&found.stdout), "");
    assert!(!daemon.log().contains(text));
}

impl Site {
    /// Asserts that a query has the same result at both servers, and that no secret has leaked.
    async fn assert_public(&self, query: &str) {
        let query = format!("{query} ORDER BY 1");
        let expected = self.sources[0].execute(&query).await;
        assert_eq!(self.replica.execute(&query).await, expected, "{}", self.daemon.log());
        assert_nowhere(&self.daemon, &self.replica, SECRET);
    }

    async fn admit(&mut self, patterns: &str) {
        self.daemon.terminate();
        self.daemon.add_keys("source", &format!("admit_columns = {patterns}"));
        self.daemon.start();
        until_followed(&self.daemon).await;
    }

    /// Prepares a transaction with the gid `open`, and waits until the daemon has received it.
    async fn prepare(&self, statements: &str) {
        self.sources[0].execute(&format!("BEGIN; {statements}; PREPARE TRANSACTION 'open'")).await;
        let waits = |status: &serde_json::Value| status["transactions"]["waiting_to_commit"] == 1;
        self.daemon.until_status("the prepared transaction has arrived", waits).await;
    }

    async fn prepare_and_commit(&self, statements: &str) {
        self.prepare(statements).await;
        self.play("COMMIT PREPARED 'open'").await;
    }

    fn warnings(&self) -> String {
        self.daemon.status().unwrap()["warnings"].to_string()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_kind_of_transaction_tells_its_columns_names() {
    let mut site = Site::streaming(TABLES, &["--exclude-column=*.password"]).await;
    for (script, query) in [
        (
            "CREATE TABLE admins (id int PRIMARY KEY, password text); GRANT SELECT ON admins TO PUBLIC;
             ALTER TABLE admins RENAME password TO p1; INSERT INTO admins VALUES (1, secret())",
            "SELECT id FROM admins",
        ),
        // The transaction's snapshot hides a column and a partition.
        (
            "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT; \\meanwhile ALTER TABLE events ADD a text;
             CREATE TABLE events_2 PARTITION OF events FOR VALUES FROM (10) TO (20) \\meanwhile
             ALTER TABLE events ADD password text, ADD b text; ALTER TABLE events RENAME password TO p2;
             INSERT INTO events VALUES (1, 'k', 'a', secret(), 'b'), (11, 'k', 'a', secret(), 'b'); COMMIT",
            "SELECT id, a, b FROM events",
        ),
        (
            "BEGIN; CREATE TABLE copied AS SELECT n, secret() AS password FROM generate_series(1, 5000) n;
             ALTER TABLE copied RENAME password TO p3; INSERT INTO copied TABLE copied;
             \\meanwhile \\meanwhile COMMIT",
            "SELECT count(n) FROM copied",
        ),
        // A copied comment is a subcommand about one column, as a rename is.
        (
            "COMMENT ON COLUMN admins.id IS 'key'; CREATE TABLE guests (LIKE admins INCLUDING ALL);
             INSERT INTO guests VALUES (1, secret())",
            "SELECT id FROM guests",
        ),
        // The harmless column gets the number of the one that was rolled back.
        (
            "BEGIN; SAVEPOINT first; ALTER TABLE users ADD password text;
             INSERT INTO users SELECT n, 'm', secret() FROM generate_series(1, 5000) n;
             \\meanwhile \\meanwhile ROLLBACK TO first; ALTER TABLE users ADD note text;
             INSERT INTO users VALUES (1, 'm', 'public'); COMMIT",
            "TABLE users",
        ),
    ] {
        site.play(script).await;
        site.assert_public(query).await;
    }

    // The server does not send a prepared transaction's notes again with its commit.
    site.prepare(
        "ALTER TABLE admins ADD password text, ADD role text; ALTER TABLE admins RENAME password TO p4;
         INSERT INTO admins VALUES (2, secret(), secret(), 'first')",
    )
    .await;
    site.daemon.kill();
    site.sources[0].execute("COMMIT PREPARED 'open'").await;
    site.sources[0].execute("UPDATE admins SET p4 = secret(), role = 'public'").await;
    site.daemon.start();
    until_followed(&site.daemon).await;
    site.assert_public("SELECT id, role FROM admins").await;
    assert!(!site.warnings().contains("admit_columns"), "{}", site.warnings());

    // A new partition's columns are its parent's, but nothing says what the other one has been.
    let trigger = "ALTER EVENT TRIGGER untorn_notes_untorn_reader_ddl";
    site.play_unseen(&format!(
        "{trigger} DISABLE; ALTER TABLE users ADD password text; ALTER TABLE users RENAME password TO p5;
         UPDATE users SET p5 = secret(), mail = 'changed';
         CREATE TABLE events_3 PARTITION OF events FOR VALUES FROM (20) TO (30);
         INSERT INTO events VALUES (21, 'k', 'a', secret(), 'b'); {trigger} ENABLE ALWAYS"
    ))
    .await;
    site.until_warning("public.users.p5").await;
    until_followed(&site.daemon).await;
    site.assert_public("SELECT id, mail FROM users UNION ALL SELECT id, b FROM events").await;

    // A statement that alters such a column has not added it.
    site.play_unseen(&format!(
        "BEGIN; {trigger} DISABLE; ALTER TABLE users ADD password text;
         ALTER TABLE users RENAME password TO p6; {trigger} ENABLE ALWAYS; COMMIT;
         ALTER TABLE users ALTER p6 TYPE varchar(60), ADD city text;
         UPDATE users SET p6 = secret(), city = 'public'"
    ))
    .await;
    site.until_warning("public.users.p6").await;
    until_followed(&site.daemon).await;
    site.assert_public("SELECT id, city FROM users").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_that_was_renamed_without_its_excluded_column_keeps_the_exclusion() {
    let tables = format!("{TABLES}; ALTER TABLE users ADD password text");
    let pattern = "--exclude-column=users.pass*";
    for options in [&[pattern][..], &[pattern, "--no-event-triggers"]] {
        let mut site = Site::streaming(&tables, options).await;
        site.admit(r#"["*.*"]"#).await;
        site.play("ALTER TABLE users DROP password; ALTER TABLE users RENAME TO people").await;
        site.play(
            "ALTER TABLE people ADD password text, ADD city text;
             INSERT INTO people VALUES (1, 'm', secret(), 'public')",
        )
        .await;
        site.assert_public("SELECT id, city FROM people").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_column_that_was_replicated_before_its_exclusion_takes_no_values() {
    let mut site = Site::streaming(TABLES, &["--exclude-column=*.password"]).await;
    site.play("ALTER TABLE users ADD hint text, ADD city text").await;
    site.play("ALTER TABLE users RENAME hint TO password").await;

    // The restarted daemon lacks the rename's note, and so finds the columns by their order.
    site.prepare("ALTER TABLE users RENAME mail TO address; INSERT INTO users VALUES (1, 'm')")
        .await;
    site.daemon.kill();
    site.sources[0].execute("COMMIT PREPARED 'open'").await;
    site.sources[0].execute("INSERT INTO users VALUES (2, 'm', secret(), 'Rome')").await;
    site.daemon.start();
    until_followed(&site.daemon).await;
    site.assert_public("SELECT id, address, city FROM users").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn without_notes_an_exclusion_withholds_every_new_column() {
    let options = [POLLING, &["--exclude-column=*.password"]].concat();
    let mut site = Site::streaming(TABLES, &options).await;
    site.play(
        "ALTER TABLE users ADD hash text; INSERT INTO users VALUES (1, 'm', secret());
         CREATE TABLE vault (id int PRIMARY KEY, password text);
         ALTER TABLE vault RENAME password TO hash; INSERT INTO vault VALUES (1, secret());
         ALTER TABLE events ADD weight int; CREATE TABLE events_2 PARTITION OF events DEFAULT;
         INSERT INTO events VALUES (1, 'k', 5), (11, 'k', 6)",
    )
    .await;

    // The daemon gets these rows while the catalog still has the old column under that name.
    let swap = "ALTER TABLE users RENAME mail TO old; ALTER TABLE users ADD mail text;
        INSERT INTO users VALUES (2, 'm', secret(), secret())";
    site.prepare_and_commit(swap).await;
    site.assert_public("SELECT id, old FROM users UNION ALL SELECT id, kind FROM events").await;
    assert_eq!(site.replica.execute("SELECT to_regclass('vault') IS NULL").await, ["t"]);
    site.until_warning("public.events.weight, public.users.hash, public.users.mail").await;
    let gaps = output_text(&site.daemon.admin_command(&["promote", "--check"]));
    assert!(gaps.contains("lacks the withheld column public.vault.hash"), "{gaps}");

    let verified = output_text(&site.daemon.admin_command(&["verify", "--table", "public.vault"]));
    assert!(verified.contains("not compared: the whole table"), "{verified}");

    site.admit(r#"["events.weight", "vault.id"]"#).await;
    site.assert_public("SELECT id, weight FROM events UNION ALL SELECT id, 0 FROM vault").await;
    assert!(!site.warnings().contains("weight"), "{}", site.warnings());
}

/// Adds, writes and drops columns while the daemon is stopped, so that no catalog shows their names.
async fn drop_unseen_columns(options: &[&str]) {
    let options = [options, &["--withhold-new-columns"]].concat();
    let mut site = Site::streaming(TABLES, &options).await;
    site.admit(r#"["users.city", "orders.number", "orders.id"]"#).await;
    site.play_unseen(
        "ALTER TABLE users ADD hash text; INSERT INTO users VALUES (1, 'm', secret());
         ALTER TABLE users DROP hash; ALTER TABLE users ADD city text;
         INSERT INTO users VALUES (2, 'm', 'Oslo');
         ALTER TABLE events ADD hash text; INSERT INTO events VALUES (1, 'k', secret());
         ALTER TABLE events DROP hash; ALTER TABLE events ADD weight int;
         CREATE TABLE vault (id int PRIMARY KEY, hash text, note text);
         INSERT INTO vault VALUES (1, secret(), secret()); ALTER TABLE vault DROP hash;
         CREATE TABLE safe (id int PRIMARY KEY, hash text);
         INSERT INTO safe VALUES (1, secret()); ALTER TABLE safe DROP hash;
         CREATE TABLE orders (number int PRIMARY KEY, id int, hash text);
         INSERT INTO orders VALUES (1, 2, secret());
         ALTER TABLE orders DROP number, DROP hash, ADD PRIMARY KEY (id)",
    )
    .await;
    site.assert_public("TABLE users").await;
    site.assert_public("SELECT id, kind FROM events UNION ALL SELECT id, '' FROM orders").await;
    site.until_warning("public.events.weight, public.safe.id, public.vault.id, public.vault.note")
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_column_that_is_dropped_before_a_poll_is_withheld() {
    drop_unseen_columns(POLLING).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_column_that_is_dropped_before_its_note_arrives_is_withheld() {
    drop_unseen_columns(&[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_admitted_column_may_have_the_name_of_a_dropped_one_that_was_withheld() {
    let options = [POLLING, &["--withhold-new-columns"]].concat();
    let mut site = Site::streaming(TABLES, &options).await;
    site.play("ALTER TABLE users ADD city text; INSERT INTO users VALUES (1, 'm', secret())").await;
    site.until_warning("public.users.city").await;
    site.play("ALTER TABLE users DROP city; ALTER TABLE users ADD city text").await;

    site.admit(r#"["users.city"]"#).await;
    site.play("INSERT INTO users VALUES (2, 'm', 'Oslo')").await;
    site.assert_public("TABLE users").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_column_of_a_column_list_may_take_the_name_of_a_dropped_one_that_was_withheld() {
    let options = [POLLING, &["--withhold-new-columns"]].concat();
    let mut site = Site::streaming(TABLES, &options).await;
    let publication = site.sources[0].execute("SELECT pubname FROM pg_publication").await.remove(0);
    site.play_unseen(&format!(
        "DROP PUBLICATION {publication};
         CREATE PUBLICATION {publication} FOR TABLE users (id, mail), events, ticks"
    ))
    .await;
    site.play("ALTER TABLE users ADD city text; INSERT INTO users VALUES (1, 'a', secret())").await;
    site.until_warning("public.users.city").await;

    site.play("ALTER TABLE users DROP city; ALTER TABLE users RENAME mail TO city").await;
    site.play_unseen("INSERT INTO users VALUES (2, 'b')").await;
    site.assert_public("TABLE users").await;

    // Once the stream has passed the drop, later rows need no copy.
    let forgotten = "SELECT 1 FROM untorn.excluded_columns HAVING count(*) = 0";
    site.replica.until_rows(forgotten).await;
    site.play_unseen("INSERT INTO users VALUES (3, 'c')").await;
    site.assert_public("TABLE users").await;
    assert_eq!(site.daemon.copied_rows(), 0, "{}", site.daemon.log());
}

/// Only PostgreSQL 18 sends the generated column.
#[tokio::test(flavor = "multi_thread")]
async fn without_notes_a_new_column_may_be_generated_from_an_excluded_one() {
    let options = [POLLING, &["--exclude-column=*.password"]].concat();
    let tables = format!("{TABLES}; ALTER TABLE users ADD password text");
    let mut site = Site::streaming(&tables, &options).await;
    site.admit(r#"["users.*"]"#).await;
    site.prepare_and_commit(
        "ALTER TABLE users ADD hint text GENERATED ALWAYS AS (password || '!') STORED, ADD note text;
         INSERT INTO users (id, password, note) VALUES (1, secret(), 'public')",
    )
    .await;
    site.assert_public("SELECT id, note FROM users").await;
}
