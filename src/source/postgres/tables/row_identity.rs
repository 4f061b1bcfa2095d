//! Determines what identifies a row. That depends on what the server sends, not on what its catalog
//! calls the key.
//!
//! An update or delete carries the published columns of the replica identity of the table, or of
//! the partition that contained the row. Each partition has its own identity, which applies
//! regardless of what the server reports for the parent. So a table has a key if all columns of one
//! of its unique indexes are sent, and are logged by every partition. Without a key, rows are
//! matched by all columns if full rows are logged. Otherwise an update's row cannot be identified.

use crate::postgres::decoding::tuple::ReplicaIdentity;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use untorn_core::problem::{Kind, Problem};
use untorn_pg_client::{Failure, Sql, quote};

type Names = BTreeSet<String>;

pub struct SentColumns<'a> {
    /// The table's OID.
    pub table: u32,
    /// The columns that are sent.
    pub sent: BTreeSet<&'a str>,
    /// Whether it had REPLICA IDENTITY FULL when they were, whatever it has now.
    pub was_full: bool,
}

/// How a table's rows are identified.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RowIdentity {
    /// The key columns. Empty if the table has no key that is sent.
    pub key: Names,
    /// What an update or delete carries of the old row.
    pub identity: ReplicaIdentity,
    /// The columns of the table's own replica identity, whether or not they are sent.
    pub declared: Names,
    /// Why updates and deletes can arrive but cannot be replicated, and the remedy.
    pub unreadable: Option<Problem>,
}

#[derive(Clone, Debug, Default)]
struct UniqueIndex {
    columns: Names,
    is_identity: bool,
    is_primary: bool,
}

/// What an unpartitioned table or a partition logs of old rows.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct LoggedIdentity {
    /// The `relreplident`: `d`, `i`, `f` or `n`.
    replident: u8,
    /// The columns of its identity. If empty, the server rejects updates and deletes, except with
    /// `f`.
    columns: Names,
}

#[derive(Default)]
struct TableKeys {
    quoted: String,
    is_partitioned: bool,
    replident: u8,
    indexes: Vec<UniqueIndex>,
    parts: BTreeSet<LoggedIdentity>,
    /// Partitions that do not log full rows.
    not_full: Vec<String>,
}

impl TableKeys {
    /// Returns the columns of the table's own replica identity.
    fn declared_identity(&self) -> Names {
        let is_declared = |index: &&UniqueIndex| {
            if self.replident == b'i' { index.is_identity } else { index.is_primary }
        };
        self.indexes.iter().find(is_declared).map_or_else(Names::new, |index| index.columns.clone())
    }

    fn identify(&self, sent: &BTreeSet<&str>) -> RowIdentity {
        let declared = self.declared_identity();
        let is_sent = |columns: &Names| columns.iter().all(|column| sent.contains(column.as_str()));
        let is_logged = |columns: &Names, part: &LoggedIdentity| {
            part.replident == b'f' || part.columns.is_empty() || columns.is_subset(&part.columns)
        };
        let mut keys: Vec<&UniqueIndex> =
            self.indexes.iter().filter(|index| is_sent(&index.columns)).collect();
        if self.is_partitioned {
            keys.retain(|index| self.parts.iter().all(|part| is_logged(&index.columns, part)));
            keys.sort_by_key(|index| {
                (index.columns != declared, !index.is_primary, index.columns.len())
            });
        } else {
            keys.retain(|index| index.columns == declared);
        }
        if let Some(key) = keys.first() {
            let identity = match self.replident {
                // Of a partitioned table's old rows, only the key is guaranteed to be sent.
                _ if self.is_partitioned => ReplicaIdentity::Key,
                b'f' => ReplicaIdentity::Full,
                b'n' => ReplicaIdentity::Nothing,
                _ => ReplicaIdentity::Key,
            };
            return RowIdentity { key: key.columns.clone(), identity, declared, unreadable: None };
        }
        let are_refused = |part: &LoggedIdentity| part.replident != b'f' && part.columns.is_empty();
        let identity = match self.parts.iter().find(|part| !are_refused(part)) {
            Some(_)
                if self.parts.iter().all(|part| part.replident == b'f' || are_refused(part)) =>
            {
                ReplicaIdentity::Full
            }
            None if self.replident == b'f' && !self.is_partitioned => ReplicaIdentity::Full,
            _ => ReplicaIdentity::Nothing,
        };
        let has_updates = self.parts.iter().any(|part| !are_refused(part));
        let unreadable = (identity == ReplicaIdentity::Nothing && has_updates)
            .then(|| self.unreadable(&declared, sent));
        RowIdentity { key: Names::new(), identity, declared, unreadable }
    }

    fn unreadable(&self, declared: &Names, sent: &BTreeSet<&str>) -> Problem {
        let unsent: Vec<String> = declared
            .iter()
            .filter(|name| !sent.contains(name.as_str()))
            .map(|name| quote(name))
            .collect();
        let cause = match &unsent[..] {
            [] => {
                "its partitions' replica identities are neither a common key of the table nor all \
                 FULL"
                    .to_owned()
            }
            [one] => format!("column {one} of its key is not published"),
            several => format!("columns {} of its key are not published", several.join(", ")),
        };
        let mut altered = vec![&self.quoted];
        altered.extend(&self.not_full);
        altered.dedup();
        let full = |table: &&String| format!("ALTER TABLE {table} REPLICA IDENTITY FULL;");
        Problem::new(Kind::ReplicaIdentity, cause)
            .with_sql(altered.iter().map(full).collect::<Vec<_>>().join("\n"))
    }
}

/// Reads the row identity of these tables from the current catalog. Dropped tables are omitted from
/// the result, unless they logged full rows.
pub async fn identify(
    sql: &mut Sql,
    requests: &[SentColumns<'_>],
) -> Result<HashMap<u32, RowIdentity>, Failure> {
    let oids: Vec<u32> = requests.iter().map(|request| request.table).collect();
    let tables = "SELECT c.oid, pg_catalog.quote_ident(n.nspname) || '.' || pg_catalog.quote_ident(c.relname), c.relkind = 'p',
                c.relreplident, i.indisreplident, i.indisprimary,
                ARRAY(SELECT a.attname::text FROM pg_catalog.pg_attribute a
                      WHERE a.attrelid = c.oid AND a.attnum = ANY ((i.indkey::int2[])[0:i.indnkeyatts - 1]))
         FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
         LEFT JOIN pg_catalog.pg_index i ON i.indrelid = c.oid AND i.indisunique AND i.indisvalid AND i.indimmediate
             AND i.indpred IS NULL AND i.indexprs IS NULL
             AND (i.indisprimary OR i.indisreplident OR c.relkind = 'p' AND NOT EXISTS (
                  SELECT FROM pg_catalog.pg_attribute a
                  WHERE a.attrelid = c.oid AND NOT a.attnotnull AND a.attnum = ANY ((i.indkey::int2[])[0:i.indnkeyatts - 1])))
         WHERE c.oid = ANY ($1)";
    let mut found: BTreeMap<u32, TableKeys> = BTreeMap::new();
    for row in sql.query(tables, &[&oids]).await? {
        let table = found.entry(row.get(0)).or_default();
        (table.quoted, table.is_partitioned) = (row.get(1), row.get(2));
        table.replident = row.get::<_, i8>(3).cast_unsigned();
        if let (Some(is_identity), Some(is_primary)) = (row.get(4), row.get(5)) {
            let columns: Vec<String> = row.get(6);
            table.indexes.push(UniqueIndex {
                columns: columns.into_iter().collect(),
                is_identity,
                is_primary,
            });
        }
    }
    let partitioned: Vec<u32> =
        found.iter().filter(|(_, table)| table.is_partitioned).map(|(oid, _)| *oid).collect();
    if !partitioned.is_empty() {
        load_partitions(sql, &partitioned, &mut found).await?;
    }
    for request in requests.iter().filter(|request| request.was_full) {
        let table = found.entry(request.table).or_default();
        // A table loses FULL when it gets a key, which its earlier rows need not satisfy.
        if !table.is_partitioned && table.replident != b'f' {
            table.replident = b'f';
            table.indexes.clear();
        }
    }
    for table in found.values_mut().filter(|table| !table.is_partitioned) {
        let columns = if matches!(table.replident, b'd' | b'i') {
            table.declared_identity()
        } else {
            Names::new()
        };
        table.parts.insert(LoggedIdentity { replident: table.replident, columns });
    }
    let identity_of = |request: &SentColumns<'_>| {
        Some((request.table, found.get(&request.table)?.identify(&request.sent)))
    };
    Ok(requests.iter().filter_map(identity_of).collect())
}

async fn load_partitions(
    sql: &mut Sql,
    roots: &[u32],
    found: &mut BTreeMap<u32, TableKeys>,
) -> Result<(), Failure> {
    // Most partitions are alike, so each distinct identity is returned once, with the names of its
    // partitions unless they log full rows.
    let partitions = "WITH RECURSIVE tree(root, part) AS (
             SELECT root, root FROM pg_catalog.unnest($1::oid[]) root
             UNION ALL SELECT t.root, i.inhrelid FROM tree t JOIN pg_catalog.pg_inherits i ON i.inhparent = t.part),
         logged AS (
             SELECT t.root, c.relreplident, pg_catalog.quote_ident(n.nspname) || '.' || pg_catalog.quote_ident(c.relname) AS name,
                    ARRAY(SELECT a.attname::text FROM pg_catalog.pg_attribute a
                          WHERE a.attrelid = c.oid AND a.attnum = ANY ((i.indkey::int2[])[0:i.indnkeyatts - 1])
                          ORDER BY 1) AS columns
             FROM tree t JOIN pg_catalog.pg_class c ON c.oid = t.part AND c.relkind IN ('r', 'f')
             JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
             LEFT JOIN pg_catalog.pg_index i ON i.indrelid = c.oid AND i.indisvalid AND i.indimmediate
                 AND CASE c.relreplident WHEN 'i' THEN i.indisreplident WHEN 'd' THEN i.indisprimary ELSE false END)
         SELECT root, relreplident, columns,
                CASE WHEN relreplident = 'f' THEN '{}' ELSE pg_catalog.array_agg(name ORDER BY name) END
         FROM logged GROUP BY root, relreplident, columns";
    for row in sql.query(partitions, &[&roots]).await? {
        let Some(table) = found.get_mut(&row.get::<_, u32>(0)) else { continue };
        let (columns, names): (Vec<String>, Vec<String>) = (row.get(2), row.get(3));
        let replident = row.get::<_, i8>(1).cast_unsigned();
        table.parts.insert(LoggedIdentity { replident, columns: columns.into_iter().collect() });
        table.not_full.extend(names);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(text: &str) -> Names {
        text.split_whitespace().map(str::to_owned).collect()
    }

    /// Builds a table with these unique indexes, the primary key first. `parts` are its partitions'
    /// identities, such as `d id`.
    fn table(replident: u8, indexes: &[&str], parts: &[&str]) -> TableKeys {
        let index = |(position, columns): (usize, &&str)| UniqueIndex {
            columns: names(columns),
            is_identity: replident == b'i' && position == 1,
            is_primary: position == 0 && !columns.is_empty(),
        };
        let part = |text: &&str| LoggedIdentity {
            replident: text.as_bytes()[0],
            columns: names(&text[1..]),
        };
        let mut table = TableKeys {
            quoted: "t".into(),
            is_partitioned: !parts.is_empty(),
            replident,
            indexes: indexes
                .iter()
                .enumerate()
                .map(index)
                .filter(|index| !index.columns.is_empty())
                .collect(),
            parts: parts.iter().map(part).collect(),
            not_full: Vec::new(),
        };
        if parts.is_empty() {
            let columns = if matches!(replident, b'd' | b'i') {
                table.declared_identity()
            } else {
                Names::new()
            };
            table.parts.insert(LoggedIdentity { replident, columns });
        }
        table
    }

    #[test]
    fn a_key_counts_as_far_as_it_is_sent_and_logged() {
        use ReplicaIdentity::{Full, Key, Nothing};
        let all = "id ref v";
        // relreplident, unique indexes, partitions, sent columns; expected key, identity, and
        // whether updates are unreplicable.
        type Case<'a> = (u8, &'a [&'a str], &'a [&'a str], &'a str, &'a str, ReplicaIdentity, bool);
        let cases: [Case<'_>; 14] = [
            (b'd', &["id"], &[], all, "id", Key, false),
            (b'i', &["id", "ref"], &[], all, "ref", Key, false),
            (b'f', &["id"], &[], all, "id", Full, false),
            (b'd', &[], &[], all, "", Nothing, false),
            (b'f', &[], &[], all, "", Full, false),
            // A column of the key is generated, or left out of the publication.
            (b'd', &["id ref"], &[], "id v", "", Nothing, true),
            (b'f', &["id ref"], &[], "id v", "", Full, false),
            // The parent has REPLICA IDENTITY FULL, but its partitions do not.
            (b'f', &["id"], &["d id"], all, "id", Key, false),
            (b'f', &[], &["d id"], all, "", Nothing, true),
            (b'f', &[], &["f", "f"], all, "", Full, false),
            (b'd', &[], &["d id", "f"], all, "", Nothing, true),
            (b'i', &["id", "ref"], &["d id"], all, "id", Key, false),
            (b'd', &["id", "ref"], &["i ref"], all, "ref", Key, false),
            (b'd', &["id"], &["d id", "i ref"], all, "", Nothing, true),
        ];
        for (replident, indexes, parts, sent, key, identity, unreadable) in cases {
            let found =
                table(replident, indexes, parts).identify(&sent.split_whitespace().collect());
            let case = format!("{} {indexes:?} {parts:?} {sent}", char::from(replident));
            assert_eq!(
                (found.key, found.identity, found.unreadable.is_some()),
                (names(key), identity, unreadable),
                "{case}"
            );
        }
    }
}
