//! What the planner knows about an object besides its SQL text. The queries in `describe/kinds`
//! return these fields as JSON, in which `of` names the variant.

use super::Object;
use crate::ledger::PROVISIONAL_COMMENT;
use serde::{Deserialize, Serialize};

/// The fields of one class of objects. Names are quoted, except for a `typname`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(tag = "of", rename_all = "snake_case")]
pub(crate) enum Facts {
    #[default]
    None,
    /// The replica's definition cannot be read while a materialized view is refreshed. The object
    /// is like every other, so a migration leaves it alone.
    Locked,
    /// An index or a key whose concurrent build has failed or is not finished, or that lacks the
    /// index of a partition. It has no definition.
    Invalid {
        columns: Vec<String>,
    },
    /// The session's role may be a member of the role, and may inherit its privileges.
    Role {
        is_superuser: bool,
        is_inherited: bool,
        is_member: bool,
    },
    Extension {
        schema: String,
    },
    Version {
        extension: String,
        version: String,
    },
    /// The labels are literals. An enum has no definition.
    Enum {
        labels: Vec<String>,
    },
    Domain {
        base_type: String,
    },
    Range {
        multirange: String,
    },
    /// A dictionary's options, or a configuration's mappings.
    TextSearch {
        settings: Vec<String>,
    },
    Routine {
        is_security_definer: bool,
    },
    /// The name is unqualified.
    Table {
        schema: String,
        name: String,
    },
    /// The names are the `typname` of the type, and that of a domain's base type.
    Column {
        collate_clause: String,
        type_name: String,
        base_type_name: String,
    },
    Generated {
        data_type: String,
        collate_clause: String,
        expression: String,
        is_stored: bool,
    },
    /// A column's default. One that is unique takes its values from a sequence, or makes UUIDs.
    Default {
        is_null: bool,
        is_unique: bool,
    },
    /// It is described as `BY DEFAULT` wherever a replica needs that.
    Identity {
        sequence: String,
        is_always: bool,
    },
    Check {
        condition: String,
        is_inheritable: bool,
        is_not_valid: bool,
    },
    Key(Key),
    ForeignKey {
        columns: Vec<String>,
        referenced: String,
        referenced_columns: Vec<String>,
        is_not_valid: bool,
    },
    /// The link of a default partition.
    DefaultPartition,
    /// The link of an outline's partition, which is created like its parent.
    OutlinedPartition {
        bound: String,
    },
    View {
        is_security_invoker: bool,
        has_barrier_option: bool,
    },
    Policy {
        is_restrictive: bool,
    },
    /// The target is what follows `ALTER`, such as `TABLE "s"."t"`.
    Owner {
        target: String,
    },
    Comment {
        text: String,
    },
    /// The index on which a table is clustered, or that is its replica identity.
    UsesIndex {
        index: String,
    },
    OwnedBy {
        table: String,
    },
    /// The name is qualified.
    Statistics {
        name: String,
    },
    /// The statements that grant MAINTAIN, which may be empty. `None` if the server's version lacks
    /// that privilege.
    Privileges {
        maintain: Option<String>,
    },
    NotNullName {
        name: String,
    },
    EventTrigger {
        name: String,
        firing: Firing,
    },
    /// One privilege on a member of an extension.
    ExtensionPrivilege {
        grantee: String,
        /// Whether the member is a `SECURITY DEFINER` routine.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_definer: bool,
    },
    /// A role's future objects lack some privileges for that role itself.
    OwnDefaultPrivileges,
    OperatorFamily {
        members: Vec<String>,
    },
    /// A foreign table or a foreign server.
    Foreign,
    /// A cast from or to text that has a function.
    TextCast,
}

/// A constraint with an index, or a unique index.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Key {
    /// The columns by which it identifies a row, sorted by name. It is empty if it identifies none.
    pub(crate) columns: Vec<String>,
    /// The columns of its index in their order, without expressions.
    pub(crate) indexed: Vec<String>,
    /// The columns of its INCLUDE clause.
    pub(crate) included: Vec<String>,
    pub(crate) is_primary: bool,
    /// Whether it is an exclusion constraint, or a key `WITHOUT OVERLAPS`.
    pub(crate) is_exclusion: bool,
    pub(crate) is_deferrable: bool,
    pub(crate) are_nulls_equal: bool,
}

impl Key {
    /// For a constraint: the definition of the unique index from which `USING INDEX` makes it.
    pub(crate) fn index_definition(&self) -> Option<String> {
        if self.is_exclusion || self.is_deferrable || self.are_nulls_equal {
            return None;
        }
        let mut definition = self.plain_index_definition();
        if !self.included.is_empty() {
            definition += &format!(" INCLUDE ({})", self.included.join(", "));
        }
        Some(definition)
    }

    pub(crate) fn plain_index_definition(&self) -> String {
        format!("USING \"btree\" ({})", self.indexed.join(", "))
    }
}

/// The values of `session_replication_role` under which an event trigger fires.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Firing {
    Origin,
    Replica,
    Always,
    Never,
}

impl Facts {
    pub(crate) fn column(collate_clause: &str, type_name: &str, base_type_name: &str) -> Self {
        Self::Column {
            collate_clause: collate_clause.to_owned(),
            type_name: type_name.to_owned(),
            base_type_name: base_type_name.to_owned(),
        }
    }

    /// Whether the two agree in what their objects' definitions may not show. The other fields are
    /// not compared, because servers may spell one definition differently.
    pub(super) fn agree_with(&self, other: &Self) -> bool {
        match (self, other) {
            // MAINTAIN can be compared only if both servers have that privilege.
            (
                Self::Privileges { maintain: Some(own) },
                Self::Privileges { maintain: Some(others) },
            ) => own == others,
            (Self::Key(own), Self::Key(others)) => own.columns == others.columns,
            _ => self == other || !(self.are_compared() || other.are_compared()),
        }
    }

    fn are_compared(&self) -> bool {
        matches!(
            self,
            Self::Invalid { .. }
                | Self::Role { .. }
                | Self::Extension { .. }
                | Self::Version { .. }
                | Self::Enum { .. }
                | Self::TextSearch { .. }
                | Self::Table { .. }
                | Self::Column { .. }
                | Self::OutlinedPartition { .. }
                | Self::Policy { .. }
                | Self::Comment { .. }
                | Self::NotNullName { .. }
                | Self::OperatorFamily { .. }
        )
    }

    /// Returns the fields that are pieces of SQL, and so may have qualified names or roles.
    pub(crate) fn sql_mut(&mut self) -> Vec<&mut String> {
        match self {
            Self::Domain { base_type: sql }
            | Self::Range { multirange: sql }
            | Self::Column { collate_clause: sql, .. }
            | Self::Identity { sequence: sql, .. }
            | Self::Check { condition: sql, .. }
            | Self::ForeignKey { referenced: sql, .. }
            | Self::Owner { target: sql }
            | Self::OwnedBy { table: sql }
            | Self::Statistics { name: sql }
            | Self::Privileges { maintain: Some(sql) } => vec![sql],
            Self::Generated { data_type, collate_clause, expression, .. } => {
                vec![data_type, collate_clause, expression]
            }
            Self::TextSearch { settings: list } | Self::OperatorFamily { members: list } => {
                list.iter_mut().collect()
            }
            _ => Vec::new(),
        }
    }
}

/// These read one field, and give an empty or false value for an object of another class.
impl Object {
    pub(crate) fn is_locked(&self) -> bool {
        self.facts == Facts::Locked
    }

    pub(crate) fn is_invalid(&self) -> bool {
        matches!(self.facts, Facts::Invalid { .. })
    }

    pub(crate) fn is_enum(&self) -> bool {
        matches!(self.facts, Facts::Enum { .. })
    }

    pub(crate) fn key(&self) -> Option<&Key> {
        if let Facts::Key(key) = &self.facts { Some(key) } else { None }
    }

    pub(crate) fn is_primary_key(&self) -> bool {
        self.key().is_some_and(|key| key.is_primary)
    }

    pub(crate) fn is_deferrable_key(&self) -> bool {
        self.key().is_some_and(|key| key.is_deferrable)
    }

    pub(crate) fn is_not_valid(&self) -> bool {
        matches!(
            self.facts,
            Facts::Check { is_not_valid: true, .. } | Facts::ForeignKey { is_not_valid: true, .. }
        )
    }

    pub(crate) fn is_restrictive(&self) -> bool {
        matches!(self.facts, Facts::Policy { is_restrictive: true })
    }

    pub(crate) fn is_security_definer(&self) -> bool {
        matches!(self.facts, Facts::Routine { is_security_definer: true })
    }

    pub(crate) fn is_extension_privilege(&self) -> bool {
        matches!(self.facts, Facts::ExtensionPrivilege { .. })
    }

    /// Whether it is the comment that marks a provisional table or column.
    pub(crate) fn is_provisional_mark(&self) -> bool {
        matches!(&self.facts, Facts::Comment { text } if text == PROVISIONAL_COMMENT)
    }

    pub(crate) fn uses_index(&self, name: &str) -> bool {
        matches!(&self.facts, Facts::UsesIndex { index } if index == name)
    }

    pub(crate) fn labels(&self) -> &[String] {
        if let Facts::Enum { labels } = &self.facts { labels } else { &[] }
    }

    pub(crate) fn settings(&self) -> &[String] {
        if let Facts::TextSearch { settings } = &self.facts { settings } else { &[] }
    }

    /// The columns by which a key identifies a row.
    pub(crate) fn key_columns(&self) -> &[String] {
        match &self.facts {
            Facts::Key(Key { columns, .. }) | Facts::Invalid { columns } => columns,
            _ => &[],
        }
    }

    pub(crate) fn maintain(&self) -> Option<&str> {
        if let Facts::Privileges { maintain } = &self.facts { maintain.as_deref() } else { None }
    }

    /// The schema of a table or an extension.
    pub(crate) fn namespace(&self) -> &str {
        match &self.facts {
            Facts::Table { schema, .. } | Facts::Extension { schema } => schema,
            _ => "",
        }
    }

    /// A table's unqualified name.
    pub(crate) fn relation_name(&self) -> &str {
        if let Facts::Table { name, .. } = &self.facts { name } else { "" }
    }

    /// What an owner owns, as it is named after `ALTER`.
    pub(crate) fn owned_target(&self) -> &str {
        if let Facts::Owner { target } = &self.facts { target } else { "" }
    }

    /// An ordinary column's COLLATE clause.
    pub(crate) fn collate_clause(&self) -> &str {
        if let Facts::Column { collate_clause, .. } = &self.facts { collate_clause } else { "" }
    }

    pub(crate) fn type_name(&self) -> &str {
        if let Facts::Column { type_name, .. } = &self.facts { type_name } else { "" }
    }

    pub(crate) fn base_type_name(&self) -> &str {
        if let Facts::Column { base_type_name, .. } = &self.facts { base_type_name } else { "" }
    }

    /// The extension and the number of a version.
    pub(crate) fn version(&self) -> (&str, &str) {
        match &self.facts {
            Facts::Version { extension, version } => (extension, version),
            _ => ("", ""),
        }
    }
}
