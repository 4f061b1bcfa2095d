//! What a user of the daemon's machine can do with and without its token.

use crate::tablets::cdc_source::output_text;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Output;
use untorn_api::access::{Address, Token};
use untorn_api::tablet::TabletLeader;
use untorn_store::grpc::GrpcTablet;
use untorn_support::daemon::{Daemon, binary, free_port, http_get, token_at};
use untorn_support::local::{client_of, columns, put, rows};

/// Runs a command with another home directory, so that it finds no token by an address.
fn elsewhere(home: &Path, arguments: &str) -> Output {
    binary().args(arguments.split(' ')).env("HOME", home).current_dir(home).output().unwrap()
}

fn mode(path: &Path) -> u32 {
    path.metadata().unwrap().permissions().mode() & 0o777
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_and_commands_need_the_token_which_commands_find() {
    let (tablets, tablet_port) = Daemon::tablets(&["r0"]);
    let leader_port = free_port();
    let mut daemon = Daemon::new(&format!(
        "[replica]\nkind = 'grpc'\n[[replica.tablets]]\nname = 'r0'\n\
         url = 'http://127.0.0.1:{tablet_port}'\n[leader]\nlisten = '127.0.0.1:{leader_port}'\n"
    ));
    // Earlier releases have left their directories like this.
    fs::create_dir(daemon.data()).unwrap();
    fs::set_permissions(daemon.data(), Permissions::from_mode(0o755)).unwrap();
    daemon.start();
    daemon.until("the daemon responds", || daemon.status()).await;
    tablets.until("the tablet server responds", || tablets.metrics().find("untorn_")).await;
    let token_file = Token::file_in(&daemon.data());
    assert_eq!(
        [&daemon.data(), &tablets.data(), &token_file].map(|it| mode(it)),
        [0o700, 0o700, 0o600]
    );

    // Without its link, a tablet server is closed also to this user, and the leader's token is no
    // key to it.
    let link = Token::link_for(([127, 0, 0, 1], tablet_port).into()).unwrap();
    let target = fs::read_link(&link).unwrap();
    fs::remove_file(&link).unwrap();
    let address = Address::from(&format!("http://127.0.0.1:{tablet_port}"));
    let tablet = GrpcTablet::new(address.with_token_file(token_file.clone()), "r0").unwrap();
    let refused = tablet.stats().await.unwrap_err().to_string();
    assert!(refused.contains("requires the token"), "{refused}");
    std::os::unix::fs::symlink(target, link).unwrap();
    tablet.stats().await.unwrap();
    assert!(http_get(leader_port, "/other", "").unwrap().contains(" 401 "));

    // The daemon's own tablets have the rows from here on.
    daemon.kill();
    fs::remove_dir_all(daemon.data()).unwrap();
    daemon.reconfigure("");
    daemon.start();
    let client = client_of(&daemon).await;
    client.create_table("t", columns("note text*")).await.unwrap();
    put(&client, "t", &rows([["SECRET"]])).await;

    let home = tempfile::tempdir().unwrap();
    let admin = format!("--admin {}", daemon.admin_url());
    for command in ["scan --table local.t", "status --wait", "promote --yes", "trim", "token"] {
        let output = elsewhere(home.path(), &format!("{command} {admin}"));
        let text = output_text(&output);
        assert!(output.status.code() == Some(1) && text.contains("token"), "{command}: {text}");
    }
    let config = format!("--config {}", daemon.config().display());
    let given = format!("{admin} --token-file {}", token_file.display());
    for options in [&config, &format!("{config} {admin}"), &given] {
        let output = elsewhere(home.path(), &format!("scan --table local.t {options}"));
        assert!(output_text(&output).contains("SECRET"), "{options}: {output:?}");
    }

    // The printed link opens the status, and gives no rows.
    let token = token_at(daemon.admin_port());
    let status = output_text(&daemon.config_command(&["status"]));
    let (_, key) = status.split_once(&format!("status page: {}/#", daemon.admin_url())).unwrap();
    let with_key = format!("Authorization: Bearer {key}").replace('\n', "\r\n");
    let code =
        |path, headers| http_get(daemon.admin_port(), path, headers).unwrap()[9..12].to_owned();
    for path in ["/status", "/waiting", "/history"] {
        assert_eq!([code(path, ""), code(path, &with_key)], ["401", "200"], "{path}");
    }
    assert_eq!(code("/livez", ""), "200");
    assert!(daemon.metrics().contains("untorn_ready_info"));
    fs::write(home.path().join("key"), key).unwrap();
    let scan = elsewhere(home.path(), &format!("scan --table local.t {admin} --token-file key"));
    assert!(output_text(&scan).contains("permission denied"), "{scan:?}");
    assert!(!status.contains(&token) && !daemon.log().contains(&token));

    // A copy of the token outlasts a restart.
    daemon.kill();
    daemon.start();
    daemon.until_ready().await;
    assert_eq!(output_text(&daemon.config_command(&["token"])), format!("{token}\n"));
}
