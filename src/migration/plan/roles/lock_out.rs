//! Keeps the application out of a former primary. The table `untorn.locked_out` lists the logins
//! and CONNECT privileges that were taken away, so that promoting the database can give them back.
//! The table exists only in a database that has been prepared for switching back.
//!
//! A row's `revoked_at` is set when the current primary revokes the same fact.
//!
//! The functions that change something must run in a transaction of untorn's role.

use super::plan::Planner;
use super::{Change, Fact, PUBLIC, Roles};
use std::collections::BTreeSet;
use untorn_pg_client::{Failure, Sql, own_schema};

/// The logins and CONNECT privileges to give back.
#[derive(Default)]
pub struct LockOut(pub(super) BTreeSet<Fact>);

impl LockOut {
    pub async fn read(sql: &mut Sql) -> Result<Self, Failure> {
        Self::read_where(sql, "true").await
    }

    async fn read_where(sql: &mut Sql, condition: &str) -> Result<Self, Failure> {
        let mut facts = BTreeSet::new();
        if own_schema::has_table(sql, "locked_out").await? {
            let query = format!("SELECT fact FROM untorn.locked_out WHERE {condition}");
            for row in sql.query(&query, &[]).await? {
                let json = row.try_get("fact")?;
                facts.insert(serde_json::from_str(json).map_err(Failure::connection)?);
            }
        }
        Ok(Self(facts))
    }

    /// Whether a fact must wait for the end of the lock-out.
    pub(super) fn withholds(&self, fact: &Fact) -> bool {
        let is_connect = |fact: &Fact| matches!(fact, Fact::Connect(_));
        // While CONNECT is withheld from any role, no new role may get it either.
        self.0.contains(fact) || is_connect(fact) && self.0.iter().any(is_connect)
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Whether a fact lets an ordinary role or PUBLIC log in or connect.
fn concerns_application(roles: &Roles, fact: &Fact) -> bool {
    fact.admits() && (fact.role() == PUBLIC || roles.is_ordinary(fact.role()))
}

fn connect_privileges(roles: &Roles) -> Vec<&Fact> {
    let is_revoked =
        |fact: &&Fact| matches!(fact, Fact::Connect(_)) && concerns_application(roles, fact);
    roles.facts.iter().filter(is_revoked).collect()
}

fn texts(facts: &[&Fact]) -> Result<Vec<String>, Failure> {
    facts.iter().map(|fact| serde_json::to_string(fact).map_err(Failure::connection)).collect()
}

/// Adds facts to the table, or marks them as no longer revoked.
async fn record(sql: &mut Sql, facts: &[&Fact]) -> Result<(), Failure> {
    let insert = "INSERT INTO untorn.locked_out SELECT DISTINCT pg_catalog.unnest($1::text[])
        ON CONFLICT (fact) DO UPDATE SET revoked_at = NULL";
    sql.query(insert, &[&texts(facts)?]).await?;
    Ok(())
}

/// Keeps the list in step with what the primary grants and revokes meanwhile.
pub(super) async fn follow(sql: &mut Sql, planner: &Planner) -> Result<(), Failure> {
    // Without all sources, it is unknown which facts are still wanted.
    if planner.lock_out.is_empty() || planner.is_partial {
        return Ok(());
    }
    let lacking =
        planner.sources.iter().flat_map(|source| source.facts.difference(&planner.replica.facts));
    let wanted: Vec<&Fact> = lacking
        .filter(|fact| planner.lock_out.withholds(fact) && planner.is_wanted(fact))
        .collect();
    record(sql, &wanted).await?;

    // The other rows are marked rather than deleted, because `lift` may still restore them.
    let revoke = "UPDATE untorn.locked_out SET revoked_at = pg_catalog.now()
        WHERE revoked_at IS NULL AND fact <> ALL ($1)";
    sql.query(revoke, &[&texts(&wanted)?]).await?;
    Ok(())
}

/// Revokes CONNECT from all roles but untorn's own. Superusers do not need it.
pub async fn begin(sql: &mut Sql) -> Result<(), Failure> {
    let roles = Roles::read(sql).await?;
    let facts = connect_privileges(&roles);
    record(sql, &facts).await?;
    let calls: Vec<String> =
        facts.into_iter().map(|fact| Change::Revoke(fact.clone()).call_sql()).collect();
    sql.text(&calls.join("; ")).await?;
    // REVOKE only warns if it has no effect, so check the result.
    match connect_privileges(&Roles::read(sql).await?).first() {
        Some(fact) => Err(Failure::connection(format!(
            "could not revoke CONNECT from {}; have the database's owner do that",
            fact.role()
        ))),
        None => Ok(()),
    }
}

/// Records a lock-out that an administrator has made by hand: the logins and CONNECT privileges
/// that the new primary has, and this database lacks.
pub async fn adopt(sql: &mut Sql, successor: &Roles) -> Result<(), Failure> {
    let roles = Roles::read(sql).await?;
    let lacking = successor.facts.difference(&roles.facts);
    record(sql, &Vec::from_iter(lacking.filter(|fact| concerns_application(&roles, fact)))).await
}

/// Ends the lock-out, and returns a warning for each fact that cannot be restored.
///
/// Facts that the primary has revoked meanwhile are not restored. A promotion makes an exception
/// for the last hour, whose revocations count as locking the application out of that primary.
pub async fn lift(sql: &mut Sql, is_promotion: bool) -> Result<Vec<String>, Failure> {
    let mut warnings = Vec::new();
    if LockOut::read(sql).await?.is_empty() {
        return Ok(warnings);
    }

    let is_due = format!(
        "revoked_at IS NULL OR {is_promotion} AND revoked_at > pg_catalog.now() - interval '1 hour'"
    );
    let LockOut(facts) = LockOut::read_where(sql, &is_due).await?;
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
