//! The gaps that an operator has accepted for good. They are stored on the replica's first server.

use super::Session;
use sha2::{Digest, Sha256};
use std::collections::BTreeSet;
use untorn_api::promotion::Gap;
use untorn_core::pg_text::scalar::hex;
use untorn_core::problem::Problem;
use untorn_pg_client::{Failure, Sql, Target};

/// Returns the short name of the gap with this description.
#[must_use]
pub fn gap_id(description: &str) -> String {
    hex(&Sha256::digest(description)[..4])
}

pub(crate) async fn read(sql: &Sql) -> Result<BTreeSet<String>, Failure> {
    let rows = sql.rows("SELECT id FROM untorn.acknowledged_gaps").await?;
    Ok(rows.into_iter().flatten().flatten().collect())
}

/// Records these gaps, and returns the IDs of all that are acknowledged now.
pub async fn add(replica: &Target, gaps: &[&Gap]) -> Result<BTreeSet<String>, Problem> {
    let mut session = Session::open(replica).await?;
    let insert = "INSERT INTO untorn.acknowledged_gaps VALUES ($1, $2) ON CONFLICT DO NOTHING";
    for Gap { description, .. } in gaps {
        let inserted = session.sql.query(insert, &[&gap_id(description), description]).await;
        session.check(inserted)?;
    }
    let all = read(&session.sql).await;
    session.check(all)
}
