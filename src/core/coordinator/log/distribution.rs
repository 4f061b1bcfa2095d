//! How a cluster distributes a table over its nodes, as reported by one node.
//!
//! This describes a Citus table. A *group* is Citus's number for a node. The distribution is stored
//! as a part of the table's scope, and `machine/distributed.rs` compares the nodes' reports before
//! it makes their copies visible.

use std::fmt;

/// The key of the distribution in [`super::Scope::types`].
pub(super) const SHARDS: &str = "shards";

/// One node's view of where a table's shards are.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Distribution {
    /// A hash of the shard-to-node assignment; equal on nodes that agree.
    pub placement: u32,
    /// The group of the reporting node.
    pub group: u32,
    /// The groups that shards are read from.
    pub shard_groups: Vec<u32>,
}

impl Distribution {
    /// Parses the placement, the group and the shard groups, which are separated by dots.
    pub(super) fn parse(part: &str) -> Option<Self> {
        let mut numbers = part.split('.');
        let placement = numbers.next()?.parse().ok()?;
        let group = numbers.next()?.parse().ok()?;
        let shard_groups = numbers.map(|number| number.parse().ok()).collect::<Option<_>>()?;
        Some(Self { placement, group, shard_groups })
    }
}

impl fmt::Display for Distribution {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{SHARDS}:{}.{}", self.placement, self.group)?;
        self.shard_groups.iter().try_for_each(|group| write!(f, ".{group}"))
    }
}
