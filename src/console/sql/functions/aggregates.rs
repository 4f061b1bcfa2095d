//! The signatures of aggregates and window functions; `run` computes them.

use super::Body::{Aggregate, Window};
use super::Entry;
use std::cmp::Ordering;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Fold {
    Count,
    Sum,
    Average,
    Spread {
        is_sample: bool,
        is_root: bool,
    },
    Extreme(Ordering),
    Strings,
    Array,
    Json,
    /// Its arguments are the fraction and what `WITHIN GROUP` orders by.
    Percentile {
        is_continuous: bool,
    },
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Rank {
    RowNumber,
    WithGaps,
    Dense,
    Percent,
    Cumulative,
    Tile,
    /// In which direction.
    Neighbour(i64),
    First,
    Last,
}

const SUMS: &str = "int2>int8 int4>int8 int8>numeric numeric>numeric float4>float4 float8>float8 interval>interval";
const SPREADS: &str = "int2>numeric int4>numeric int8>numeric numeric>numeric float4>float8 float8>float8";
const EXTREMES: &str = "int2>int2 int4>int4 int8>int8 oid>oid numeric>numeric float4>float4 float8>float8 text>text \
    bpchar>bpchar date>date time>time timestamp>timestamp timestamptz>timestamptz interval>interval anyarray>anyarray";
const NEIGHBOURS: &str = "anyelement>anyelement anyelement,int4>anyelement anyelement,int4,anyelement>anyelement";

pub(super) const ENTRIES: &[Entry] = &[
    ("count", ">int8 any>int8", Aggregate(Fold::Count)),
    ("sum", SUMS, Aggregate(Fold::Sum)),
    ("avg", SPREADS, Aggregate(Fold::Average)),
    ("avg", "interval>interval", Aggregate(Fold::Average)),
    ("variance var_samp", SPREADS, Aggregate(Fold::Spread { is_sample: true, is_root: false })),
    ("var_pop", SPREADS, Aggregate(Fold::Spread { is_sample: false, is_root: false })),
    ("stddev stddev_samp", SPREADS, Aggregate(Fold::Spread { is_sample: true, is_root: true })),
    ("stddev_pop", SPREADS, Aggregate(Fold::Spread { is_sample: false, is_root: true })),
    ("min", EXTREMES, Aggregate(Fold::Extreme(Ordering::Less))),
    ("max", EXTREMES, Aggregate(Fold::Extreme(Ordering::Greater))),
    ("bool_and every", "bool>bool", Aggregate(Fold::Extreme(Ordering::Less))),
    ("bool_or", "bool>bool", Aggregate(Fold::Extreme(Ordering::Greater))),
    ("string_agg", "text,text>text", Aggregate(Fold::Strings)),
    ("array_agg", "anyelement>anyarray", Aggregate(Fold::Array)),
    ("json_agg", "any>json", Aggregate(Fold::Json)),
    ("jsonb_agg", "any>jsonb", Aggregate(Fold::Json)),
    ("percentile_cont", "float8,float8>float8", Aggregate(Fold::Percentile { is_continuous: true })),
    ("percentile_disc", "float8,anyelement>anyelement", Aggregate(Fold::Percentile { is_continuous: false })),
    ("row_number", ">int8", Window(Rank::RowNumber)),
    ("rank", ">int8", Window(Rank::WithGaps)),
    ("dense_rank", ">int8", Window(Rank::Dense)),
    ("percent_rank", ">float8", Window(Rank::Percent)),
    ("cume_dist", ">float8", Window(Rank::Cumulative)),
    ("ntile", "int4>int4", Window(Rank::Tile)),
    ("lag", NEIGHBOURS, Window(Rank::Neighbour(-1))),
    ("lead", NEIGHBOURS, Window(Rank::Neighbour(1))),
    ("first_value", "anyelement>anyelement", Window(Rank::First)),
    ("last_value", "anyelement>anyelement", Window(Rank::Last)),
];
