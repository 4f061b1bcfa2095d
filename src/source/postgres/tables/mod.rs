//! Published tables.
//!
//! | files | subject |
//! |---|---|
//! | `rules`, `migration_histories` | which are replicated, and under which names |
//! | `entry`, `types`, `type_parts` | their entries and types |
//! | `relation`, `published`, `row_identity`, `described` | how the server describes them |
//! | `publication_watch`, `note` | their descriptions from the catalog, and from the stream |
//! | `history`, `schema_watch` | what they were when a row was written |
//! | `reporter`, `reports`, `new_tables`, `column_watch` | what the leader is told, and when |
//! | `privileges`, `hazards`, `unpublished`, `withheld` | what can be wrong with them |
//! | `shards` | which are Citus shards |
//! | `snapshot`, `writers`, `copy`, `raw_copy`, `bookmark`, `guard` | copying them |
//! | `steps`, `step_reader` | copying large ones under several snapshots |

pub mod activity;
mod bookmark;
pub mod column_watch;
pub mod copy;
mod copy_decoder;
pub mod described;
pub mod entry;
mod exported;
pub mod guard;
pub mod hazards;
pub mod history;
pub mod migration_histories;
pub mod new_tables;
pub mod note;
pub mod privileges;
pub mod publication_watch;
pub mod published;
mod raw_copy;
pub mod relation;
pub mod renamed_columns;
pub mod reporter;
pub mod reports;
pub mod row_identity;
pub mod rules;
pub mod schema_watch;
pub mod shards;
mod small_tables;
pub mod snapshot;
mod step_reader;
mod steps;
pub mod type_parts;
mod types;
pub mod unpublished;
pub mod withheld;
pub mod writers;
