//! Published tables: which are replicated and under which names (`rules`), how the server describes them (`relation`, looked
//! at again and again by `publication_watch`), what tells their rows apart (`row_identity`), who may read them
//! (`rights`), which are shards of Citus (`shards`), and copies of them (`copy`).

pub mod column_watch;
pub mod copy;
pub mod definitions;
pub mod publication_watch;
pub mod relation;
pub mod rights;
mod row_identity;
pub mod rules;
pub mod shards;
mod traces;
mod type_parts;
pub mod unpublished;
