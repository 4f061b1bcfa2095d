//! Reads the traces that a table leaves in the catalog when it is temporarily unpublished.
//! [`Traces`] explains them.

use super::relation::PublishedRelation;
use std::collections::HashMap;
use untorn_core::coordinator::Traces;
use untorn_pg_client::triggers::generated;
use untorn_pg_client::{Failure, Sql};

/// A partition that was attached by a later transaction than the one that created it may already
/// have had rows.
const TRACES: &str = "
    SELECT c.oid, b.pubowner || '.' || :options_version, t.typowner || '.' || t.xmin,
           (SELECT pg_catalog.min(d.xmin::text) FROM pg_catalog.pg_depend d
            WHERE d.classid = 'pg_catalog.pg_class'::regclass AND d.objid = c.oid AND d.objsubid = 0
              AND d.refclassid = 'pg_catalog.pg_namespace'::regclass),
           CASE WHEN c.relkind = 'r' AND NOT EXISTS (
                    SELECT FROM pg_catalog.pg_publication_rel r WHERE r.prrelid = c.oid AND r.prpubid = b.oid)
                THEN pg_catalog.concat_ws('.', c.reltoastrelid, c.relfilenode, c.reltuples >= 0) END,
           CASE WHEN c.relkind = 'p' THEN (
               WITH RECURSIVE tree(part, attached) AS (
                   SELECT inhrelid, xmin FROM pg_catalog.pg_inherits WHERE inhparent = c.oid
                   UNION ALL SELECT i.inhrelid, i.xmin FROM tree JOIN pg_catalog.pg_inherits i ON i.inhparent = part)
               SELECT coalesce(pg_catalog.string_agg(part || '-' || attached || '-' || p.reltoastrelid || p.relpersistence::text || CASE
                          WHEN a.xmin = attached THEN ''
                          WHEN p.relkind = 'r' AND pg_catalog.pg_relation_size(part) = 0 THEN ''
                          ELSE '+' END, '.' ORDER BY part), '')
               FROM tree JOIN pg_catalog.pg_class p ON p.oid = part
               JOIN pg_catalog.pg_attribute a ON a.attrelid = part AND a.attname = 'tableoid') END
    FROM pg_catalog.pg_class c JOIN pg_catalog.pg_type t ON t.oid = c.reltype, pg_catalog.pg_publication b
    WHERE c.oid = ANY ($2) AND b.pubname = $1";

/// Returns, for each table by OID, the text to append to the parts of its scope.
pub(super) async fn load(
    sql: &mut Sql,
    publication: &str,
    tables: &[PublishedRelation],
) -> Result<HashMap<u32, String>, Failure> {
    let oids: Vec<u32> = tables.iter().map(|table| table.relation.id).collect();
    let query = TRACES.replace(":options_version", &generated::options_version());
    let rows = sql.query(&query, &[&publication, &oids]).await?;
    let traces = |row: &tokio_postgres::Row| {
        let [options, name, schema, storage, partitions] =
            [1, 2, 3, 4, 5].map(|column| row.get(column));
        (row.get(0), Traces { options, name, schema, storage, partitions }.to_string())
    };
    Ok(rows.iter().map(traces).collect())
}
