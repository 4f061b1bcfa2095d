//! One test for each kind of change to a release.

use super::{Site, Values, entry, release_in};
use serde_json::json;
use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::TcpStream;

fn shards<const N: usize>(indexes: [usize; N]) -> BTreeSet<usize> {
    indexes.into()
}

#[tokio::test(flavor = "multi_thread")]
async fn options_and_addresses_follow_the_values_or_are_refused() {
    let mut site = Site::start().await;
    let mut values = Values::of(&[0, 1]);

    // The first installation is that of an earlier chart, whose user has edited the Secret.
    let earlier = site.release.render(&values.json()).of_earlier_chart();
    site.release.deploy(&earlier, "install").unwrap();
    site.assert_replicates(&values).await;
    let file = site.release.stored().join("untorn.toml");
    let text = std::fs::read_to_string(&file).unwrap();
    std::fs::write(&file, text.replace("[source]\n", "[source]\nexclude = ['public.cards']\n"))
        .unwrap();
    site.assert_refused(&values.json(), "the values would replicate more");
    let copies = site.release.log().matches("finished copying a table").count();
    values.excludes_table = true;
    site.upgrade(&values);
    site.assert_replicates(&values).await;
    assert_eq!(site.release.log().matches("finished copying a table").count(), copies);

    values.excludes_table = false;
    values.excludes_column = true;
    let log = site.upgrade(&values);
    assert!(
        log.contains("remove source.exclude") && log.contains("set source.exclude_col"),
        "{log}"
    );
    site.assert_replicates(&values).await;

    // Only a Secret changes, so the pod stays, and its process restarts.
    let pod = site.release.pod_id();
    for (name, server) in [("s1", &site.shards[1]), ("replica", &site.replica)] {
        let url = server.url("postgres").replace("127.0.0.1", "localhost");
        site.release.set_secret(name, "url", &url);
    }
    site.upgrade(&values);
    site.release.until("it restarts", || site.release.log().contains("configuration has changed"));
    site.assert_replicates(&values).await;
    assert_eq!(site.release.pod_id(), pod);
    assert_eq!(std::fs::read_to_string(&file).unwrap().matches("@localhost").count(), 3);

    let with = |key: &str, value| {
        let mut changed = values.json();
        changed["init"][key] = value;
        changed
    };
    let from = |name, secret| json!({"name": name, "urlSecret": {"name": secret, "key": "url"}});
    site.release.set_secret("closed", "url", "postgres://postgres@127.0.0.1:1/postgres");
    let mut invalid = values.json();
    invalid["config"] = json!({"source": {"exclude": ["public.*_log_*"]}});
    for (changed, reason) in [
        (with("sources", json!([entry("s0")])), "init.sources lacks the source s1"),
        (
            with("sources", json!([entry("s0"), from("s1", "s2")])),
            "not the database of the source s1",
        ),
        (with("sources", json!([from("s0", "s1"), from("s1", "s0")])), "whose name cannot change"),
        (with("sources", json!([entry("s0"), from("s1", "closed")])), "Connection refused"),
        (with("replica", from("replica", "s2")), "not the database of the replica"),
        (with("schemaPerSource", json!(true)), "cannot change --schema-per-source"),
        (with("prefix", json!("other")), "cannot change --prefix"),
        (with("args", json!(["--local-log"])), "cannot change --local-log"),
        (invalid, "source.exclude"),
    ] {
        site.assert_refused(&changed, reason);
    }
    assert_eq!(site.shards_with_roles().await, shards([0, 1]));
    site.assert_replicates(&values).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn shards_come_and_go_and_leave_no_slot() {
    let mut site = Site::start().await;
    let mut values = Values { is_diskless: true, ..Values::of(&[0, 1]) };
    site.upgrade(&values);
    site.assert_replicates(&values).await;
    let first = site.release.revisions[0].clone();

    // Without its hooks, an upgrade is reported. With them, it takes effect in the same pod.
    let three = Values { sources: shards([0, 1, 2]), ..values.clone() };
    site.release.apply(&site.release.render(&three.json()));
    let problem = site.release.until_problem("configuration-outdated");
    assert!(problem.contains("lacks init.sources") && problem.contains("s2"), "{problem}");
    site.upgrade(&three);
    site.assert_replicates(&three).await;

    let refusal = site.release.deploy(&first, "rollback").unwrap_err();
    assert!(refusal.contains("s2, which a rollback cannot remove"), "{refusal}");
    site.assert_replicates(&three).await;
    values.remove(2, "keep", false);
    site.upgrade(&values);
    values.removed.clear();
    site.release.deploy(&first, "rollback").unwrap();
    site.assert_replicates(&values).await;
    assert_eq!(site.shards_with_slots().await, shards([0, 1]));
    assert_eq!(site.shards_in("t", "true").await, shards([0, 1, 2]));

    // The first shard also provides the migration history.
    values.remove(0, "keep", true);
    let log = site.upgrade(&values);
    assert!(log.contains("`untorn uninstall s2=URL`"), "{log}");
    site.assert_replicates(&values).await;
    assert_eq!(site.shards_with_roles().await, shards([1, 2]));
    assert_eq!(site.shards_in("t", "true").await, shards([0, 1, 2]));
    let port = site.shards[1].port().to_string();
    assert_eq!(site.replica.execute("SELECT port FROM schema_migrations").await, [port]);

    values.remove(0, "delete", true);
    site.assert_refused(&values.json(), "cannot be deleted without those of s2");
    values.remove(2, "delete", true);
    site.upgrade(&values);
    site.release.until("it rebuilds", || site.release.log().contains("rebuilding the replica"));
    site.assert_replicates(&values).await;
    assert_eq!(site.shards_in("t", "true").await, shards([1]));
    assert_eq!(site.shards_with_roles().await, shards([1]));

    // The values of the last revision lack a source that still has its slot.
    let last = site.release.revisions.last().unwrap().clone();
    values.removed.remove(&2);
    values.sources.insert(2);
    site.upgrade(&values);
    site.assert_replicates(&values).await;
    site.release.apply(&last);
    site.release.uninstall().unwrap();
    assert_eq!(site.shards_with_slots().await, shards([]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_secret_is_recreated_only_by_its_own_release() {
    let mut site = Site::start().await;
    let values = Values::of(&[0, 1]);
    site.upgrade(&values);
    site.assert_replicates(&values).await;
    let file = site.release.stored().join("untorn.toml");
    let original = std::fs::read_to_string(&file).unwrap();
    let copies = site.release.log().matches("finished copying a table").count();

    let mut other = release_in("other", &site.shards, &site.replica);
    let manifests = other.render(&values.json());
    let log = other.deploy(&manifests, "install").unwrap_err();
    assert!(log.contains("belongs to the release with the Secret n/untorn-init"), "{log}");
    let log = other.hooks(&manifests, "post-delete").unwrap();
    assert!(log.contains("nothing was changed"), "{log}");

    site.release.lose_secret();
    assert!(site.release.until_problem("configuration-outdated").contains("is gone"));
    site.release.replace_pod();
    assert!(site.release.until_problem("halted").contains("waiting for `untorn init`"));
    site.assert_refused(&Values::of(&[0]).json(), "init.sources lacks the source s1");
    site.upgrade(&values);
    site.assert_replicates(&values).await;
    assert_eq!(std::fs::read_to_string(&file).unwrap(), original);
    assert_eq!(site.release.log().matches("finished copying a table").count(), copies);

    // Every user can read the backup.
    let backup = "SELECT shobj_description('untorn_writer'::regrole, 'pg_authid')";
    let backup = site.replica.execute(backup).await.remove(0);
    assert!(backup.contains("untorn_s1") && !backup.contains("127.0.0.1"), "{backup}");

    site.release.lose_secret();
    site.release.uninstall().unwrap();
    assert_eq!(site.shards_with_roles().await, shards([]));
    assert_eq!(site.shards_with_slots().await, shards([]));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_operator_s_secrets_work_as_they_are() {
    let mut site = Site::start().await;
    let password = "p@ss/w'o rd%$(X)";
    site.shards[0].execute("CREATE ROLE admin SUPERUSER LOGIN PASSWORD 'p@ss/w''o rd%$(X)'").await;
    let port = site.shards[0].port().to_string();
    for (key, value) in
        [("host", "127.0.0.1"), ("port", &port), ("username", "admin"), ("password", password)]
    {
        site.release.set_secret("parts", key, value);
    }
    site.release.set_secret("replica", "url", &site.replica.url("*"));

    let mut values = Values::of(&[0]).json();
    let keys = json!({"host": "host", "port": "port", "user": "username", "password": "password"});
    values["init"]["sources"] =
        json!([{"name": "s0", "secret": {"name": "parts", "keys": keys}, "database": "postgres"}]);
    site.assert_refused(&values, "* is not a database");
    assert!(site.replica.execute("SELECT 1 FROM pg_database WHERE datname = '*'").await.is_empty());

    values["init"]["replica"]["database"] = json!("postgres");
    site.release.upgrade(&values).unwrap();
    site.assert_replicates(&Values::of(&[0])).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_process_that_must_stay_up_reports_its_error() {
    let mut site = Site::start().await;
    site.release.pod_vars = vec![("UNTORN_STAY_UP", "true")];
    let mut values = Values::of(&[0, 1]).json();
    values["init"]["replica"] = json!({});
    site.release.upgrade(&values).unwrap();
    site.release.until_green();

    // The first error is in the configuration. The second shows only when the log has been read.
    for (config, cause) in [
        (json!({"source": {"exclude": ["public.*_log_*"]}}), "source.exclude"),
        (json!({"replica": {"tablet_count": 5}}), "reinitialize"),
    ] {
        let mut invalid = values.clone();
        invalid["config"] = config;
        site.release.apply(&site.release.render(&invalid));
        assert!(site.release.until_problem("halted").contains(cause));
        let status = site.release.exec(&["status"]).unwrap();
        assert!(status.starts_with("replication stopped: untorn cannot run"), "{status}");

        let mut probe = TcpStream::connect(("127.0.0.1", site.release.metrics_port)).unwrap();
        probe.write_all(b"GET /livez HTTP/1.0\r\n\r\n").unwrap();
        let mut response = String::new();
        probe.read_to_string(&mut response).unwrap();
        assert!(response.starts_with("HTTP/1.0 200"), "{response}");
    }

    // Without a PostgreSQL replica, the sources remember each other.
    site.release.lose_secret();
    values["init"]["sources"] = json!([entry("s1")]);
    site.assert_refused(&values, "init.sources lacks the source s0");
    values["init"]["removedSources"] = json!([entry("s0")]);
    values["init"]["removedSources"][0]["rows"] = json!("delete");
    site.release.upgrade(&values).unwrap();
    site.release.until_green();
    assert_eq!(site.shards_with_roles().await, shards([1]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_shard_of_a_schema_keeps_its_name_and_its_slot_is_reported() {
    let mut site = Site::start().await;
    let shard = |secret: &str| json!({"name": "shop", "urlSecret": {"name": secret, "key": "url"}});
    let mut values = Values::of(&[]).json();
    values["init"]["schemaPerSource"] = json!(true);
    values["init"]["sources"] = json!([shard("s0"), shard("s1")]);

    let mut overriding = values.clone();
    overriding["init"]["args"] = json!(["--exclude=public.cards"]);
    overriding["config"] = json!({"source": {"exclude": ["public.t"]}});
    site.assert_refused(&overriding, "config.source.exclude overrides");

    site.release.upgrade(&values).unwrap();
    site.write_probes().await;
    site.release.until_green();

    // The new shard is second in the values, as the removed one was.
    site.shards[1].stop();
    values["init"]["sources"] = json!([shard("s0"), shard("s2")]);
    values["init"]["removedSources"] = json!([{"name": "shop-2", "rows": "keep"}]);
    let log = site.release.upgrade(&values).unwrap();
    assert!(log.contains("add shop-3"), "{log}");
    let drop_slot = "pg_drop_replication_slot('untorn_shop_2')";
    assert!(site.release.until_problem("slot-left").contains(drop_slot));
    site.replica.until_rows("SELECT 1 FROM shop.t HAVING count(*) = 3").await;

    // A job's retry must not turn the failure into a success.
    for _ in 0..2 {
        assert!(site.release.uninstall().unwrap_err().contains(drop_slot));
    }
    site.shards[1].start_server().await;
    site.release.uninstall().unwrap();
    assert_eq!(site.shards_with_slots().await, shards([]));
}
