//! A table and its changes, for unit tests.

use super::changes::{Changes, ColumnarRows, TableChanges};
use super::coalesce::{KeyWriters, NetEffect};
use crate::servers::sharding::Sharding;
use crate::tables::info::{ColumnInfo, TableInfo};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use untorn_core::record::{Cell, Column, Key, Row, SourceTabletId, TableId, TableSchema};
use untorn_store::format::{Raw, StoredOp, StoredWrite, encode_row};
use untorn_store::staging::StagedWrites;

pub(crate) const TABLE: TableId = TableId(1);

/// Describes the table `t (id int8 PRIMARY KEY, a int8, b int8)`.
pub(crate) fn info() -> TableInfo {
    let column = |name: &str, key| Column { name: name.into(), type_name: "int8".into(), key };
    let columns = vec![column("id", true), column("a", false), column("b", false)];
    let schema = TableSchema { table: TABLE, name: "public.t".into(), version: 1, columns };
    let column = |name: &str| ColumnInfo { name: name.into(), type_name: "pg_catalog.int8".into() };
    TableInfo {
        schema,
        quoted: "t".into(),
        relation_expr: "ONLY t".into(),
        key: vec![0],
        key_operators: vec![(String::new(), "=".into())],
        columns: ["id", "a", "b"].map(column).into(),
        exact_types: vec!["bigint".into(); 3],
        inner_limits: Vec::new(),
        added: Vec::new(),
        absent: BTreeSet::new(),
        fills: Vec::new(),
        labels: None,
        retyped: Vec::new(),
        ambiguous_keys: Vec::new(),
        has_loose_collation: false,
        has_temporal_key: false,
        is_mirrored: false,
        integer_key: true,
        has_other_unique: false,
        unique_columns: Vec::new(),
        partitioned: false,
        is_order_sensitive: false,
        may_suppress_rows: false,
        has_check_functions: false,
        follows_source: false,
        awaits_copy: false,
        unlogged: false,
        ancestors: Vec::new(),
        has_citus: false,
        marks_inserts: true,
        expects_old_rows: true,
        dropped: Vec::new(),
        stored_columns: Vec::new(),
        abandoned: Vec::new(),
        partly_dropped: Vec::new(),
        preferred_stream: None,
        sharding: Sharding::default(),
        sources: None,
        shares_keys: false,
        has_several_sources: false,
        stream_keys: BTreeMap::new(),
    }
}

/// Returns the changes of writes such as `+1=7 ~2 -3`: an insert with a value for `a`, an update
/// and a delete.
pub(crate) fn changes(info: &TableInfo, writes: &str) -> Changes {
    let text = |text: &str| Cell::Text(Bytes::copy_from_slice(text.as_bytes()));
    let mut stored = Vec::new();
    for write in writes.split(' ') {
        let (sign, row) = write.split_at(1);
        let (id, a) = row.split_once('=').map_or((row, Cell::Null), |(id, a)| (id, text(a)));
        let row = Row { schema_version: 1, cells: vec![text(id), a, Cell::Null] };
        stored.push((sign, Key::from_columns([id.as_bytes()]), encode_row(&row).unwrap()));
    }
    let writes = stored.iter().map(|(sign, key, row)| {
        let op = match *sign {
            "+" => StoredOp::Insert(Raw(row)),
            "~" => StoredOp::Put(Raw(row)),
            _ => StoredOp::Delete,
        };
        StoredWrite { table: TABLE, key: Raw(&key.0), op }
    });
    let staged =
        [StagedWrites { decision: 0, stream: SourceTabletId(0), writes: writes.collect() }];
    let cache = Arc::new(BTreeMap::from([((TABLE, 1), Arc::new(info.clone()))]));
    let mut writers = KeyWriters::default();
    let net = NetEffect::from_writes(&staged, &cache, |_| false, &BTreeSet::new(), &mut writers);
    Changes::from_net_effect(&net.unwrap(), &cache, None).unwrap()
}

/// Lists the keys of these changes in the notation of [`changes`].
pub(crate) fn describe(tables: &[TableChanges]) -> String {
    let mut writes = Vec::new();
    let mut add = |rows: &ColumnarRows, signs: [char; 2]| {
        for (id, origin) in rows.columns[0].text().cells().zip(&rows.origins) {
            let id = String::from_utf8_lossy(id.unwrap());
            writes.push(format!("{}{id}", signs[usize::from(origin.is_inserted)]));
        }
    };
    for table in tables {
        table.deletes.iter().for_each(|rows| add(rows, ['-', '-']));
        table.puts.iter().for_each(|rows| add(rows, ['~', '+']));
    }
    writes.join(" ")
}
