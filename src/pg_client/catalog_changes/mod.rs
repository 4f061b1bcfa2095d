//! Finds the objects of a server's catalog that have changed since it was last read, so that only
//! those have to be described again.
//!
//! PostgreSQL writes a new version of a catalog row for every change. An object's fingerprint is a
//! hash of the versions of its rows, so it also reveals DDL that fires no event trigger.
//!
//! An OID is unique only within one system catalog. Objects that share an OID share a fingerprint,
//! and are described together. So a list of OIDs here says what to read again, and never which
//! object has changed.

mod commits;
mod summary;
mod watcher;

pub use commits::{Commits, TRANSACTION, ignore_commit};
pub use summary::Summary;
pub use watcher::{Observation, Watcher};

use crate::{Failure, Sql};
use std::cmp::Ordering;
use std::sync::Arc;
use tokio_postgres::Row;

/// A query whose result stays the same only while the server writes nothing, and so while its
/// catalog is unchanged.
///
/// The result has the end of the WAL. It also has the server's start time, because another server
/// may reach the same LSN, and the current snapshot, because a commit becomes visible some time
/// after its WAL is written.
pub const WAL: &str = "SELECT pg_catalog.concat_ws(' ', pg_catalog.pg_current_wal_insert_lsn(),
    pg_catalog.pg_postmaster_start_time(), pg_catalog.pg_current_snapshot())";

/// Like [`WAL`], but based on the statistics of the catalog's tables, so that writes to other
/// tables do not change it. A session may report its statistics seconds after its commit, unless it
/// forces a flush, as `briefly` does. Statistics can also be turned off.
const CATALOG_WRITES: &str = include_str!("catalog_writes.sql");

/// Reading this many fingerprints takes several milliseconds.
const LARGE_CATALOG_ENTRIES: usize = 2000;

const FINGERPRINTS: &str = include_str!("fingerprints.sql");

/// Whether the session's role has triggers that mark every DDL statement, and no other role can
/// read the key. Roles that could take a base backup or become a superuser do not count.
pub const HAS_RELIABLE_NOTES: &str = "(SELECT pg_catalog.count(*) = 3 FROM pg_catalog.pg_event_trigger
        WHERE evtname IN (('untorn_notes_' || session_user || '_ddl')::name,
            ('untorn_notes_' || session_user || '_fill')::name,
            ('untorn_notes_' || session_user || '_drop')::name)
            AND evtenabled = 'A')
    AND NOT EXISTS (SELECT FROM pg_catalog.pg_roles r, pg_catalog.unnest(ARRAY(
            SELECT oid FROM pg_catalog.pg_roles WHERE NOT rolsuper AND (rolname = 'pg_read_server_files'
                OR pg_catalog.has_column_privilege(oid, 'pg_catalog.pg_authid', 'rolpassword', 'SELECT')
                OR pg_catalog.has_column_privilege(oid, 'pg_catalog.pg_shadow', 'passwd', 'SELECT')))
        ) AS reader
        WHERE r.rolcanlogin AND NOT r.rolsuper AND NOT r.rolreplication AND r.rolname <> session_user
            AND pg_catalog.pg_has_role(r.oid, reader, 'MEMBER'))";

/// The query of [`Observation::roles`].
pub const ROLES_FINGERPRINT: &str = include_str!("roles.sql");

/// The query of [`Changes::affected`].
pub const AFFECTED: &str = include_str!("affected.sql");

/// The entry for the extensions, the database's owner and the server's version. Any description
/// may depend on them.
const GLOBAL: u32 = 0;
/// The entry for the publications and the event triggers.
const PUBLICATIONS: u32 = 1;
/// The entry for the labels of all enums.
const ENUMS: u32 = 2;
/// The entry for the roles.
const ROLES: u32 = 3;

/// If more objects have changed, it is cheaper to describe all than to look each of them up.
const LOOKED_UP_MAX: u16 = 2000;

/// One object's fingerprint. The OIDs 0 to 3 stand for the entries above.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Entry {
    oid: u32,
    hash: u32,
}

/// The state of a catalog at one reading.
#[derive(Clone, Default)]
pub struct Fingerprints {
    /// `None` before the first reading.
    summary: Option<Summary>,
    /// Sorted by OID.
    entries: Arc<[Entry]>,
}

/// What differs between two readings of a catalog.
pub struct Changes {
    /// The newer fingerprints. Keep them only once the changed objects have been described.
    pub fingerprints: Fingerprints,
    /// The changed OIDs in ascending order. `None` at the first reading, when everything is new.
    changed: Option<Vec<u32>>,
}

impl Fingerprints {
    /// Returns a text that changes when the statistics show a write to a large catalog. For a
    /// small one it returns `None`, because reading that after any commit costs little.
    pub async fn writes_if_large(&self, sql: &Sql) -> Result<Option<String>, Failure> {
        if self.entries.len() < LARGE_CATALOG_ENTRIES {
            return Ok(None);
        }
        let rows = sql.query_cached(CATALOG_WRITES, &[]).await?;
        Ok(rows.first().map(|row| row.try_get(0)).transpose()?)
    }

    /// Returns what has changed since these fingerprints were read, or `None` if nothing has.
    ///
    /// Describe the objects in the same snapshot. Otherwise the description may include a
    /// short-lived object that no fingerprints show, and whose removal is never noticed.
    pub async fn changes(&self, sql: &Sql) -> Result<Option<Changes>, Failure> {
        let known = self.total().unwrap_or(i64::MIN);
        let rows = sql.query_cached(FINGERPRINTS, &[&known]).await?;
        let row = rows.first().ok_or_else(|| Failure::connection("the catalog is empty"))?;
        Ok(Self::from_row(row)?.and_then(|newer| self.changes_until(&newer)))
    }

    /// Identifies the whole catalog. `None` before the first reading.
    #[must_use]
    pub fn total(&self) -> Option<i64> {
        self.summary().map(|summary| summary.total)
    }

    /// Returns what a later process needs for [`Self::changes_since`].
    #[must_use]
    pub fn summary(&self) -> Option<&Summary> {
        self.summary.as_ref()
    }

    /// Returns what may have changed since an earlier process has read the catalog, if anything
    /// has. `known` are the objects that it has described, which may have been dropped since.
    #[must_use]
    pub fn changes_since(
        &self,
        earlier: &Summary,
        known: impl Iterator<Item = u32>,
    ) -> Option<Changes> {
        let summary = self.summary().filter(|summary| *summary != earlier)?;
        let oids = self.entries.iter().map(|entry| entry.oid).chain(known);
        Some(Changes {
            fingerprints: self.clone(),
            changed: Some(summary.differing(earlier, oids)),
        })
    }

    /// Returns what differs in a later reading, if anything does.
    #[must_use]
    pub fn changes_until(&self, newer: &Self) -> Option<Changes> {
        if self.total() == newer.total() {
            return None;
        }
        let changed = self.total().map(|_| different(&self.entries, &newer.entries));
        Some(Changes { fingerprints: newer.clone(), changed })
    }

    /// Returns `None` if the server has omitted the entries because they are unchanged.
    fn from_row(row: &Row) -> Result<Option<Self>, Failure> {
        let Some(bytes) = row.try_get::<_, Option<&[u8]>>("entries")? else { return Ok(None) };
        // Each entry is an OID and a hash, of four bytes each.
        let entry = |&[a, b, c, d, e, f, g, h]: &[u8; 8]| Entry {
            oid: u32::from_be_bytes([a, b, c, d]),
            hash: u32::from_be_bytes([e, f, g, h]),
        };
        let mut entries: Vec<Entry> = bytes.as_chunks().0.iter().map(entry).collect();
        entries.sort_unstable_by_key(|entry| entry.oid);
        Ok(Some(Self::new(row.try_get("total")?, entries)))
    }

    fn new(total: i64, entries: Vec<Entry>) -> Self {
        Self { summary: Some(Summary::new(total, &entries)), entries: entries.into() }
    }
}

/// Returns the OIDs that only one list has, or that have different hashes, in ascending order.
fn different(mut old: &[Entry], mut new: &[Entry]) -> Vec<u32> {
    let mut found = Vec::new();
    while let ([before, old_rest @ ..], [after, new_rest @ ..]) = (old, new) {
        if before != after {
            found.push(before.oid.min(after.oid));
        }
        match before.oid.cmp(&after.oid) {
            Ordering::Less => old = old_rest,
            Ordering::Greater => new = new_rest,
            Ordering::Equal => {
                old = old_rest;
                new = new_rest;
            }
        }
    }
    found.extend(old.iter().chain(new).map(|entry| entry.oid));
    found
}

impl Changes {
    fn has(&self, entry: u32) -> bool {
        self.changed.as_ref().is_none_or(|changed| changed.binary_search(&entry).is_ok())
    }

    /// Whether a publication or an event trigger has changed.
    #[must_use]
    pub fn has_publications(&self) -> bool {
        self.has(PUBLICATIONS)
    }

    /// Whether any enum's labels have changed.
    #[must_use]
    pub fn has_enums(&self) -> bool {
        self.has(ENUMS)
    }

    /// Whether a role has been created, changed or dropped.
    #[must_use]
    pub fn has_roles(&self) -> bool {
        self.has(ROLES)
    }

    /// Returns the OIDs of the objects to describe again, or `None` for all of them. That includes
    /// dropped objects, and those that depend on a changed one, because they may mention its name.
    pub async fn affected(&self, sql: &Sql) -> Result<Option<Vec<u32>>, Failure> {
        if self.has_roles() {
            return Ok(None);
        }
        self.affected_by_objects(sql).await
    }

    /// Like [`Self::affected`], for a caller that examines the changes of roles itself.
    pub async fn affected_by_objects(&self, sql: &Sql) -> Result<Option<Vec<u32>>, Failure> {
        let Some(changed) = &self.changed else { return Ok(None) };
        if self.has(GLOBAL) || changed.len() > usize::from(LOOKED_UP_MAX) {
            return Ok(None);
        }

        // The special entries are not objects.
        let objects: Vec<u32> = changed.iter().copied().filter(|oid| *oid > ROLES).collect();
        with_dependents(sql, &objects, LOOKED_UP_MAX).await
    }
}

/// Returns these objects and those that depend on them, or `None` if there are more than about
/// `most` of those.
pub async fn with_dependents(
    sql: &Sql,
    objects: &[u32],
    most: u16,
) -> Result<Option<Vec<u32>>, Failure> {
    let rows = sql.query_cached(AFFECTED, &[&objects, &i32::from(most)]).await?;
    let Some(row) = rows.first() else { return Ok(None) };
    Ok(row.try_get("objects")?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn added_removed_and_changed_entries_differ() {
        let entries = |pairs: &[(u32, u32)]| -> Vec<Entry> {
            pairs.iter().map(|&(oid, hash)| Entry { oid, hash }).collect()
        };
        let old = entries(&[(0, 7), (10, 1), (11, 1), (12, 1), (u32::MAX, 1)]);
        let new = entries(&[(0, 7), (9, 1), (11, 2), (12, 1), (13, 1)]);
        assert_eq!(different(&old, &new), [9, 10, 11, 13, u32::MAX]);
        assert_eq!(different(&new, &old), [9, 10, 11, 13, u32::MAX]);
        assert!(different(&old, &old).is_empty());
    }

    /// Returns the fingerprints of 12,000 objects, after `change` has been applied to them.
    fn large_catalog(change: impl FnOnce(&mut Vec<Entry>)) -> Fingerprints {
        let oids = (0..=ROLES).chain(20_000..32_000);
        let mut entries: Vec<_> = oids.map(|oid| Entry { oid, hash: oid + 1 }).collect();
        change(&mut entries);
        Fingerprints::new(entries.iter().map(|entry| i64::from(entry.hash)).sum(), entries)
    }

    #[test]
    fn a_summary_finds_every_change_and_few_other_objects() {
        let old = large_catalog(|_| {});
        let earlier = old.summary().unwrap();
        let known = || old.entries.iter().map(|entry| entry.oid);
        assert!(old.changes_since(earlier, known()).is_none());

        let new = large_catalog(|entries| {
            entries.retain(|entry| entry.oid != 25_000);
            entries[100].hash += 1;
            entries.push(Entry { oid: 40_000, hash: 5 });
        });
        let changes = new.changes_since(earlier, known()).unwrap();
        assert!(different(&old.entries, &new.entries).iter().all(|oid| changes.has(*oid)));
        assert!(!(0..=ROLES).any(|entry| changes.has(entry)));
        assert!(changes.changed.unwrap().len() < 400);

        let new = large_catalog(|entries| entries[ROLES as usize].hash += 1);
        assert_eq!(new.changes_since(earlier, known()).unwrap().changed.unwrap(), [ROLES]);
    }
}
