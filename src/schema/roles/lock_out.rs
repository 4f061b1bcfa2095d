//! Keeps the application out of a former primary. `untorn.locked_out` lists what it has lost there, and gets
//! back when that database is promoted. Only a database with a prepared way back has the table.
//!
//! The functions that change something must run in a transaction of untorn's role.

use super::{Change, Fact, PUBLIC, Roles};
use std::collections::BTreeSet;
use untorn_pg_client::{Failure, Sql};

/// The logins and CONNECT privileges to give back.
#[derive(Default)]
pub struct LockOut(pub(super) BTreeSet<Fact>);

impl LockOut {
    pub async fn read(sql: &mut Sql) -> Result<Self, Failure> {
        let mut facts = BTreeSet::new();
        if sql.text("SELECT pg_catalog.to_regclass('untorn.locked_out')").await?.is_some() {
            for row in sql.query("SELECT fact FROM untorn.locked_out", &[]).await? {
                facts.insert(
                    serde_json::from_str(row.try_get("fact")?).map_err(Failure::connection)?,
                );
            }
        }
        Ok(Self(facts))
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

fn concerns_application(roles: &Roles, fact: &Fact) -> bool {
    fact.admits() && (fact.role() == PUBLIC || roles.is_ordinary(fact.role()))
}

fn connect_privileges(roles: &Roles) -> Vec<&Fact> {
    let is_revoked =
        |fact: &&Fact| matches!(fact, Fact::Connect(_)) && concerns_application(roles, fact);
    roles.facts.iter().filter(is_revoked).collect()
}

async fn record(sql: &mut Sql, facts: &[&Fact]) -> Result<(), Failure> {
    let texts: Result<Vec<String>, _> = facts.iter().map(serde_json::to_string).collect();
    let insert =
        "INSERT INTO untorn.locked_out SELECT pg_catalog.unnest($1::text[]) ON CONFLICT DO NOTHING";
    sql.query(insert, &[&texts.map_err(Failure::connection)?]).await.map(drop)
}

/// Revokes CONNECT from all roles but untorn's own. Superusers do not need it.
pub async fn begin(sql: &mut Sql) -> Result<(), Failure> {
    let roles = Roles::read(sql).await?;
    let facts = connect_privileges(&roles);
    record(sql, &facts).await?;
    let calls: Vec<String> =
        facts.into_iter().map(|fact| Change::Revoke(fact.clone()).call_sql()).collect();
    sql.text(&calls.join("; ")).await?;
    // REVOKE only warns if it has no effect.
    match connect_privileges(&Roles::read(sql).await?).first() {
        Some(fact) => Err(Failure::connection(format!(
            "could not revoke CONNECT from {}; have the database's owner do that",
            fact.role()
        ))),
        None => Ok(()),
    }
}

/// Records a lock-out that an administrator has made by hand, as far as the new primary does not have it.
pub async fn adopt(sql: &mut Sql, successor: &Roles) -> Result<(), Failure> {
    let roles = Roles::read(sql).await?;
    let lacking = successor.facts.difference(&roles.facts);
    record(sql, &Vec::from_iter(lacking.filter(|fact| concerns_application(&roles, fact)))).await
}

/// Gives everything back, and returns a warning for each change that is refused.
pub async fn lift(sql: &mut Sql) -> Result<Vec<String>, Failure> {
    let mut warnings = Vec::new();
    let LockOut(facts) = LockOut::read(sql).await?;
    if facts.is_empty() {
        return Ok(warnings);
    }
    let roles = Roles::read(sql).await?;
    for fact in facts.into_iter().filter(|fact| concerns_application(&roles, fact)) {
        let change = Change::Grant(fact);
        if let Err(Failure { message, .. }) = sql.attempt(&change.call_sql()).await? {
            warnings.push(format!(
                "could not restore {change}: {message}; run {}",
                change.plain_sql(&roles)
            ));
        }
    }
    sql.text("DELETE FROM untorn.locked_out").await?;
    Ok(warnings)
}
