//! The reasons why one server's rows cannot be found by their keys.

/// Why `upsert` or `kept_keys` gives up, so that a table must be copied from all servers.
#[derive(Debug, thiserror::Error)]
pub(super) enum RecopyCause {
    /// Citus would pull the whole table to its coordinator, and does not support some of the
    /// statements.
    #[error("Citus cannot compare it with a copy")]
    Citus,
    #[error("its columns changed while it was being copied")]
    ColumnsChanged,
    #[error("its copy has no key")]
    CopyWithoutKey,
    #[error("the server's copy has other keys than its old rows")]
    KeysChanged,
    #[error("its name is unknown")]
    NameUnknown,
    #[error("it has no key")]
    TableWithoutKey,
    #[error("one server's row has replaced another's")]
    Overlap,
    #[error("the table is missing")]
    TableMissing,
    #[error("the servers have different keys")]
    DifferentKeys,
    #[error("the table lacks a key that another server has")]
    KeyMissing,
}
