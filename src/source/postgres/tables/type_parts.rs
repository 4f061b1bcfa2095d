//! Tracks what the text form of values depends on besides the column's type: an enum's labels, a
//! composite type's attributes, and the names of the objects that `regclass` and similar types
//! refer to. Rows store only references to these, so altering one changes the text of all rows, and
//! the server sends no change.

use std::collections::{BTreeMap, BTreeSet};
use untorn_core::coordinator::{KEY, NAMES, NOW, RENAMES};
use untorn_pg_client::{Failure, Sql};

/// The first OID of a user-defined type.
pub const FIRST_USER_OID: u32 = 16_384;

/// The most bytes of one enum's labels that the transaction log stores with each table that uses it.
/// Renaming a label of a larger one needs a copy.
const LABEL_BYTES_MAX: i64 = 4096;

/// A kind of catalog object whose names are the text form of values.
struct ObjectKind {
    /// The suffix for [`NAMES`].
    kind: &'static str,
    /// The built-in types of such values, and their arrays.
    types: &'static [u32],
    /// The query for all objects that can be renamed, as `of` (the OID) and `name`. It excludes
    /// objects that are created and dropped automatically.
    query: &'static str,
}

const OBJECT_KINDS: [ObjectKind; 9] = [
    ObjectKind {
        kind: "class",
        types: &[2205, 2210],
        query: "SELECT oid AS of, oid::pg_catalog.regclass::text AS name FROM pg_catalog.pg_class
              WHERE oid >= 16384 AND relkind <> 't' AND relpersistence <> 't' AND relname !~ '_cc(new|old)[0-9]*$'",
    },
    ObjectKind {
        kind: "type",
        types: &[2206, 2211],
        query: "SELECT t.oid AS of, t.oid::pg_catalog.regtype::text AS name FROM pg_catalog.pg_type t
              JOIN pg_catalog.pg_namespace n ON n.oid = t.typnamespace
              WHERE t.oid >= 16384 AND t.typcategory <> 'A' AND n.nspname !~ '^pg_t(emp|oast)'",
    },
    ObjectKind {
        kind: "proc",
        types: &[24, 1008, 2202, 2207],
        query: "SELECT oid AS of, oid::pg_catalog.regprocedure::text AS name FROM \
             pg_catalog.pg_proc WHERE oid >= 16384",
    },
    ObjectKind {
        kind: "oper",
        types: &[2203, 2208, 2204, 2209],
        query: "SELECT oid AS of, oid::pg_catalog.regoperator::text AS name FROM \
             pg_catalog.pg_operator WHERE oid >= 16384",
    },
    ObjectKind {
        kind: "role",
        // An aclitem names roles, too.
        types: &[4096, 4097, 1033, 1034],
        query: "SELECT oid AS of, rolname::text AS name FROM pg_catalog.pg_roles",
    },
    ObjectKind {
        kind: "space",
        types: &[4089, 4090],
        query: "SELECT oid AS of, nspname::text AS name FROM pg_catalog.pg_namespace WHERE nspname \
             !~ '^pg_t(emp|oast)'",
    },
    ObjectKind {
        kind: "config",
        types: &[3734, 3735],
        query: "SELECT oid AS of, oid::pg_catalog.regconfig::text AS name FROM \
             pg_catalog.pg_ts_config WHERE oid >= 16384",
    },
    ObjectKind {
        kind: "dict",
        types: &[3769, 3770],
        query: "SELECT oid AS of, oid::pg_catalog.regdictionary::text AS name FROM \
             pg_catalog.pg_ts_dict WHERE oid >= 16384",
    },
    ObjectKind {
        kind: "coll",
        types: &[4191, 4192],
        query: "SELECT oid AS of, oid::pg_catalog.regcollation::text AS name FROM \
             pg_catalog.pg_collation WHERE oid >= 16384",
    },
];

/// Returns a fingerprint of these objects' current names, in the format of [`NAMES`].
async fn names(
    sql: &mut Sql,
    ObjectKind { kind, query: all, .. }: &ObjectKind,
) -> Result<String, Failure> {
    let query = format!(
        "SELECT pg_catalog.string_agg(of || '.' || pg_catalog.to_hex(pg_catalog.hashtext(name) & \
         65535), '.' ORDER BY of) FROM ({all}) a"
    );
    Ok(format!("{NAMES}-{kind}:{}", sql.text(&query).await?.unwrap_or_default()))
}

/// Whether these previously read name fingerprints are still current.
pub async fn are_current(sql: &mut Sql, found: &BTreeSet<String>) -> Result<bool, Failure> {
    for known in found {
        let of = |named: &&ObjectKind| known.starts_with(&format!("{NAMES}-{}:", named.kind));
        if let Some(named) = OBJECT_KINDS.iter().find(of)
            && names(sql, named).await? != *known
        {
            return Ok(false);
        }
    }
    Ok(true)
}

/// The parts of types, keyed by column type.
#[derive(Default)]
pub struct TypeParts {
    parts: BTreeMap<u32, BTreeSet<String>>,
    /// The server's count of renamed enum labels in this database, and the range of running
    /// transactions: [`RENAMES`], [`NOW`].
    counters: Option<(String, String)>,
}

impl TypeParts {
    /// Reads the parts of those of these types that have any.
    pub async fn load(sql: &mut Sql, types: impl Iterator<Item = u32>) -> Result<Self, Failure> {
        let reg_types: BTreeSet<u32> =
            OBJECT_KINDS.iter().flat_map(|named| named.types).copied().collect();
        let requested: BTreeSet<u32> =
            types.filter(|of| *of >= FIRST_USER_OID || reg_types.contains(of)).collect();
        if requested.is_empty() {
            return Ok(Self::default());
        }
        // Additions come last, so the existing text stays a prefix. Each label is a 16-bit hash.
        // The XID that last wrote it is recorded too, because rows may have arrived while it had
        // another name, and an upgrade rewrites all labels. For the same reason, the attribute
        // count includes dropped attributes.
        let query = "WITH RECURSIVE tree(of, part) AS (
                 SELECT t, t FROM pg_catalog.unnest($1::oid[]) t
                 UNION SELECT tree.of, below.part FROM tree JOIN pg_catalog.pg_type t ON t.oid = tree.part CROSS JOIN LATERAL (
                     SELECT t.typelem UNION ALL SELECT t.typbasetype
                     UNION ALL SELECT a.atttypid FROM pg_catalog.pg_attribute a
                         WHERE a.attrelid = t.typrelid AND t.typtype = 'c' AND a.attnum > 0 AND NOT a.attisdropped
                     UNION ALL SELECT r.rngsubtype FROM pg_catalog.pg_range r
                         WHERE t.typtype IN ('r', 'm') AND t.oid IN (r.rngtypid, r.rngmultitypid)) below(part)
                 WHERE below.part >= 16384 OR below.part = ANY ($2)),
             enums AS (
                 SELECT e.enumtypid AS of,
                     pg_catalog.string_agg(
                         pg_catalog.lpad(pg_catalog.to_hex(pg_catalog.hashtext(e.enumlabel::text) & 65535), 4, '0'), '' ORDER BY e.oid) AS labels,
                     pg_catalog.string_agg(
                         pg_catalog.lpad(pg_catalog.to_hex(e.xmin::text::int8 & 65535), 4, '0'), '' ORDER BY e.oid) AS writers,
                     CASE WHEN pg_catalog.sum(pg_catalog.octet_length(e.enumlabel::text)) <= $3
                         AND (pg_catalog.getdatabaseencoding() = 'UTF8' OR pg_catalog.bool_and(e.enumlabel ~ '^[ -~]*$'))
                     THEN pg_catalog.string_agg(pg_catalog.encode(
                         pg_catalog.convert_to(e.enumlabel::text, pg_catalog.getdatabaseencoding()), 'hex') || '.', '' ORDER BY e.oid) END AS names
                 FROM pg_catalog.pg_enum e WHERE e.enumtypid = ANY (ARRAY(SELECT part FROM tree)) GROUP BY 1)
             SELECT tree.of, parts.said, tree.part FROM tree JOIN pg_catalog.pg_type t ON t.oid = tree.part CROSS JOIN LATERAL (
                 SELECT t.oid || ':e' || labels FROM enums WHERE enums.of = t.oid
                 UNION ALL SELECT t.oid || '.l:l' || names FROM enums WHERE enums.of = t.oid AND names IS NOT NULL
                 UNION ALL SELECT t.oid || '.' || c.system_identifier % 1000000007 || ':' || writers
                     FROM enums, pg_catalog.pg_control_system() c WHERE enums.of = t.oid
                 UNION ALL SELECT t.oid || ':c' || pg_catalog.count(*) || '.' || pg_catalog.string_agg(a.attnum || '.' || a.atttypid, '.' ORDER BY a.attnum)
                     FROM pg_catalog.pg_attribute a
                     WHERE t.typtype = 'c' AND a.attrelid = t.typrelid AND a.attnum > 0 AND NOT a.attisdropped HAVING pg_catalog.count(*) > 0
                 UNION ALL SELECT t.oid || '.n:' || c.relnatts || '.' FROM pg_catalog.pg_class c WHERE t.typtype = 'c' AND c.oid = t.typrelid
                 UNION ALL SELECT NULL WHERE t.oid = ANY ($2)) parts(said)";
        let requested: Vec<u32> = requested.into_iter().collect();
        let mut found = Self::default();
        let mut named: BTreeMap<u32, BTreeSet<u32>> = BTreeMap::new();
        let reg_types: Vec<u32> = reg_types.into_iter().collect();
        for row in sql.query(query, &[&requested, &reg_types, &LABEL_BYTES_MAX]).await? {
            match row.get::<_, Option<String>>(1) {
                Some(part) => _ = found.parts.entry(row.get(0)).or_default().insert(part),
                None => _ = named.entry(row.get(2)).or_default().insert(row.get(0)),
            }
        }
        for object_kind in OBJECT_KINDS {
            let columns: BTreeSet<u32> = object_kind
                .types
                .iter()
                .filter_map(|of| named.get(of))
                .flatten()
                .copied()
                .collect();
            if columns.is_empty() {
                continue;
            }
            let fingerprint = names(sql, &object_kind).await?;
            for column in columns {
                found.parts.entry(column).or_default().insert(fingerprint.clone());
            }
        }
        if !found.parts.is_empty() {
            // Any transaction that is running now may have started before the state that was just
            // read.
            let counters =
                "SELECT pg_catalog.pg_stat_get_tuples_updated('pg_catalog.pg_enum'::pg_catalog.regclass)::text,
                    pg_catalog.pg_snapshot_xmin(s)::text || '.' || pg_catalog.pg_snapshot_xmax(s)::text
                 FROM pg_catalog.pg_current_snapshot() s";
            found.counters =
                sql.query(counters, &[]).await?.first().map(|row| (row.get(0), row.get(1)));
        }
        Ok(found)
    }

    /// Returns what the text form of these columns' values depends on, and the key's column
    /// numbers, for [`untorn_core::coordinator::Scope::types`].
    #[must_use]
    pub fn scope_text(
        &self,
        types: impl Iterator<Item = u32> + Clone,
        key: impl Iterator<Item = i16>,
    ) -> String {
        let key =
            format!("{KEY}:{}", key.map(|number| number.to_string()).collect::<Vec<_>>().join("."));
        let type_parts: BTreeSet<&String> =
            types.filter_map(|number| self.parts.get(&number)).flatten().collect();
        let are_named = type_parts
            .iter()
            .any(|part| part.starts_with(NAMES))
            .then(|| format!("{NAMES}:qualified"));
        let counters = self.counters.as_ref().filter(|_| !type_parts.is_empty()).into_iter();
        let counters = counters
            .flat_map(|(renames, now)| [format!("{RENAMES}:{renames}"), format!("{NOW}:{now}")]);
        type_parts
            .into_iter()
            .cloned()
            .chain(are_named)
            .chain(counters)
            .chain([key])
            .collect::<Vec<_>>()
            .join(",")
    }
}
