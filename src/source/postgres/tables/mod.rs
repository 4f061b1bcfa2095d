//! Published tables: which are replicated and under which names (`rules`), how the server describes
//! them (`relation`, polled by `publication_watch`), how their rows are identified
//! (`row_identity`), who may read them (`privileges`), which are Citus shards (`shards`), and
//! copying them (`copy`).

pub mod column_watch;
pub mod copy;
pub mod definitions;
pub mod guard;
pub mod hazards;
pub mod new_tables;
mod old_values;
pub mod privileges;
pub mod publication_watch;
mod raw_copy;
pub mod relation;
mod row_identity;
pub mod rules;
mod shapes;
pub mod shards;
mod traces;
pub mod type_parts;
pub mod unpublished;
