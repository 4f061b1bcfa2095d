//! Warns about users whose writes PgDog commits shard by shard. untorn cannot make those atomic.

use super::files::{General, User, Users};

pub fn warnings(general: &General, users: Option<&Users>, database: &str) -> Vec<String> {
    let has_access = |user: &&User| {
        user.all_databases
            || user.database == database
            || user.databases.iter().any(|name| name == database)
    };
    let users: Vec<&User> = users.iter().flat_map(|file| &file.users).filter(has_access).collect();
    if users.is_empty() {
        let unknown = format!(
            "no users of database {database:?} were found, and each may have its own \
             two_phase_commit.\nName PgDog's users.toml by --users."
        );
        let by_default = warning(general, &User::default(), "a user without settings of its own");
        return [unknown].into_iter().chain(by_default).collect();
    }
    users
        .iter()
        .filter_map(|user| warning(general, user, &format!("user {:?}", user.name)))
        .collect()
}

fn warning(general: &General, user: &User, subject: &str) -> Option<String> {
    if user.cross_shard_disabled.unwrap_or(general.cross_shard_disabled) {
        None
    } else if !user.two_phase_commit.unwrap_or(general.two_phase_commit) {
        Some(format!(
            "{subject} has no two-phase commit.\nIts transactions over several shards commit \
             shard by shard, and the replica can show a part of one.\nSet two_phase_commit = \
             true and two_phase_commit_auto = true for it in PgDog."
        ))
    } else if !user.two_phase_commit_auto.unwrap_or(general.two_phase_commit_auto) {
        Some(format!(
            "{subject} has two-phase commit only between BEGIN and COMMIT.\nIts single \
             statements over several shards commit shard by shard, and the replica can show a \
             part of one.\nSet two_phase_commit_auto = true for it in PgDog."
        ))
    } else {
        None
    }
}
