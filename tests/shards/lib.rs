//! Rolls seeded migrations over modeled shards, and runs the real coordinator between them and a
//! modeled replica. A run checks the replica's rows after each deployment, and counts the copies.
//!
//! A *deployment* is a list of migrations. Each shard runs it at its own pace, between writes,
//! readings of its catalog, the steps of copies, and crashes. `replica.hold` is drawn at the start,
//! and may be switched at each crash.

#![allow(clippy::unwrap_used, reason = "a simulation fails if its setup fails")]

pub mod history;
mod leader;
mod puller;
mod replica;
#[cfg(test)]
mod scripts;
mod server;
mod world;

use history::Kinds;
pub use world::{Counts, run};

/// What the sources' event triggers provide.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Notes {
    Signed,
    /// They mark changes, drops and rewrites, but the definitions come from the catalog.
    Unsigned,
    None,
}

/// The circumstances of a run.
#[derive(Clone, Copy, Debug)]
pub struct Variant {
    pub name: &'static str,
    kinds: Kinds,
    notes: Notes,
    /// The most migrations in a deployment, and so between two shards.
    distance: usize,
    /// Whether there are crashes, missing notes, late readings and prepared transactions.
    has_faults: bool,
    /// Whether shards do what the others never will, and are apart when replication begins.
    has_strays: bool,
    /// The most copies from each shard that a migration may cost.
    copies: Option<u64>,
}

const ROUGH: Variant = Variant {
    name: "signed",
    kinds: Kinds::All,
    notes: Notes::Signed,
    distance: 6,
    has_faults: true,
    has_strays: false,
    copies: None,
};
const COUNTED: Variant = Variant { distance: 1, has_faults: false, copies: Some(0), ..ROUGH };
const GENERATED: Variant = Variant { kinds: Kinds::Generated, ..ROUGH };

pub const VARIANTS: [Variant; 12] = [
    Variant { name: "one-apart", kinds: Kinds::Catalog, ..COUNTED },
    Variant { name: "far-apart", kinds: Kinds::Distinct, distance: 8, ..COUNTED },
    Variant { name: "look-alike", kinds: Kinds::Catalog, distance: 8, copies: None, ..COUNTED },
    Variant { name: "copied-once", kinds: Kinds::Copying, copies: Some(1), ..COUNTED },
    ROUGH,
    Variant { name: "unsigned", notes: Notes::Unsigned, ..ROUGH },
    Variant { name: "polling", notes: Notes::None, ..ROUGH },
    Variant { name: "catalog", kinds: Kinds::Catalog, ..ROUGH },
    Variant { name: "strays", has_strays: true, ..ROUGH },
    Variant { name: "generated", ..GENERATED },
    Variant { name: "generated-unsigned", notes: Notes::Unsigned, ..GENERATED },
    Variant { name: "generated-polling", notes: Notes::None, ..GENERATED },
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rolling_migrations_end_with_equal_rows_and_the_required_copies() {
        for variant in VARIANTS {
            for seed in 0..4 {
                assert_eq!(run(variant, seed, false).err(), None, "{}, seed {seed}", variant.name);
            }
        }
    }
}
