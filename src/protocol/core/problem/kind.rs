//! The kinds of problems. The runbook's table is generated from this list.

use serde::{Deserialize, Serialize};

/// Each kind has one line that says what it means, its name, and the usual remedy unless it
/// [is handled](Kind::is_handled). A problem's own remedy is more specific.
macro_rules! kinds {
    ($(#[doc = $meaning:literal] $kind:ident = $name:literal $(=> $remedy:literal)?,)*) => {
        /// The class of a problem. Its name is part of the status JSON and of the metrics.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash, Default)]
        #[derive(Serialize, Deserialize)]
        pub enum Kind {
            $(#[doc = $meaning] #[serde(rename = $name)] $kind,)*
            #[default]
            #[serde(rename = "other", other)]
            Other,
        }

        impl Kind {
            pub const ALL: &[Self] = &[$(Self::$kind,)* Self::Other];

            #[must_use]
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$kind => $name,)*
                    Self::Other => "other",
                }
            }

            const fn meaning(self) -> &'static str {
                match self {
                    $(Self::$kind => $meaning,)*
                    Self::Other => " Any other problem, including a kind that only a newer version knows.",
                }
            }

            const fn usual_remedy(self) -> &'static str {
                match self {
                    $(Self::$kind => concat!($($remedy)?),)*
                    Self::Other => "Fix the cause in the message, and run `untorn retry`.",
                }
            }
        }
    };
}

kinds! {
    /// The stream is not open yet, or is being opened again.
    Starting = "starting",
    /// A source is unreachable, rejects the login, or has no free connection.
    SourceUnavailable = "source-unavailable" =>
        "Restore the server, or correct its URL, password, `pg_hba.conf` or limits.",
    /// The certificate of a CDC service is not accepted.
    SourceCertificate = "source-certificate" =>
        "Check `tls.ca`, and that the certificate matches the URL's host.",
    /// A source reported another error, or a CDC service sent an invalid record.
    SourceError = "source-error" =>
        "Fix the cause in the message, and run `untorn retry`.",
    /// untorn's role lacks a privilege at a source.
    SourcePrivilege = "source-privilege" =>
        "Grant REPLICATION, SELECT or BYPASSRLS as the message says, and run `untorn retry`.",
    /// A source holds changes back until one of its standbys has them.
    SourceWaitsForStandby = "source-waits-for-standby" =>
        "Start that standby, or remove its slot from `synchronized_standby_slots`, and \
            reload.",
    /// A restore or failover has lost transactions that untorn had read.
    SourceRewound = "source-rewound" =>
        "Run `untorn retry` if the original server is back, and otherwise `untorn recopy \
            --server NAME`.",
    /// The slot was invalidated, dropped or replaced, or cannot continue the stream.
    SlotLost = "slot-lost" =>
        "Follow the message, and as a last resort run `untorn recopy --server NAME`.",
    /// A CDC service has dropped records that untorn still needs.
    CheckpointLost = "checkpoint-lost" =>
        "Run `untorn recopy --server NAME`.",
    /// The slot belongs to another installation or application.
    SlotForeign = "slot-foreign" =>
        "Use another slot name or untorn's original state; if that is lost, run `untorn \
            recopy --all`.",
    /// A removed server's slot could not be dropped, and retains WAL.
    SlotLeft = "slot-left" =>
        "Make the server reachable, or run the printed SQL there.",
    /// The source's publication does not exist.
    PublicationMissing = "publication-missing" =>
        "Create it again with its previous definition.",
    /// The publication has stopped sending some kinds of changes.
    PublicationRestricted = "publication-restricted" =>
        "Publish them again, or confirm with `untorn skip --table '*'`.",
    /// A table's updates and deletes do not identify their rows in replicated columns.
    ReplicaIdentity = "replica-identity" =>
        "Run the printed SQL, which sets `REPLICA IDENTITY FULL`, then `untorn recopy --table \
            NAME`.",
    /// A table has left the publication, or has an unlogged partition.
    TableUnpublished = "table-unpublished" =>
        "Run the printed SQL, or confirm the removal with `untorn skip --table NAME`.",
    /// A table was dropped, renamed or excluded, and the replica still has its rows.
    TableDropped = "table-dropped" =>
        "Remove them as the message says, or keep them with `untorn skip --table NAME`.",
    /// A server's removal is unfinished, or a copy would delete or duplicate its rows.
    ServerRemoval = "server-removal" =>
        "Follow the message, and save the rows you need before `untorn skip --table NAME`.",
    /// A copy waits for other servers' copies, or is being made visible.
    CopyWaits = "copy-waits",
    /// A copy waits for open or prepared transactions that wrote to its table.
    CopyBlocked = "copy-blocked" =>
        "Wait for those transactions, or end them.",
    /// A copy or verification gave up its lock to another session, and starts again.
    ReadYielded = "read-yielded",
    /// The stream pauses until the replica or another stream has caught up.
    BackPressure = "back-pressure",
    /// The source has changes, but the stream has received none for 30 seconds.
    Stalled = "stalled" =>
        "Check CPU time on both sides, and what the WAL sender waits for in \
            `pg_stat_activity`.",
    /// Queries at the replica briefly keep untorn from getting a lock.
    LockWait = "lock-wait",
    /// The transaction log is unreachable, or accepts no writes.
    LogUnavailable = "log-unavailable" =>
        "Restore its server, or free space on its disk.",
    /// The replica is unreachable, full, read-only, or blocked by a lock.
    ReplicaUnavailable = "replica-unavailable" =>
        "Restore the server, or end the blocking transaction that the message names.",
    /// untorn's role lacks a privilege at the replica.
    ReplicaPrivilege = "replica-privilege" =>
        "Run the printed SQL there as an administrator.",
    /// Roles may not use an object whose owner, policy or definition was not applied.
    AccessDenied = "access-denied" =>
        "Fix what `untorn verify --schema` lists, or repeat `untorn init` for a new role.",
    /// A role may have more access than at a source, so rows may wait.
    AccessExceeded = "access-exceeded" =>
        "Revoke that access with the printed SQL, or restore the source that the message \
            names.",
    /// Your own object or query blocks a migration, or a view waits for all sources to migrate.
    MigrationWaits = "migration-waits" =>
        "Change or drop what `untorn verify --schema` lists, end the query, or migrate them all.",
    /// The replica has lost writes that it had acknowledged, as after a restore.
    ReplicaLost = "replica-lost" =>
        "Run `untorn recopy --all`; for the built-in store, restore its directory or \
            reinitialize.",
    /// The replica's database belongs to another transaction log.
    ReplicaForeign = "replica-foreign" =>
        "Run only the untorn with that log, or `untorn recopy --all` if it is lost.",
    /// The replica was promoted, so replication has ended.
    ReplicaPromoted = "replica-promoted" =>
        "Run `untorn rejoin`, or without a way back, `untorn promote --update-missing` and \
            `untorn uninstall`.",
    /// A switchover died while both sides were closed, so nobody can write.
    SwitchoverInterrupted = "switchover-interrupted" =>
        "If the daemon does not finish it, repeat `untorn switchover` with `--administrator`.",
    /// A replicated table does not exist at the replica.
    TableMissing = "table-missing" =>
        "Create it with the printed SQL, and run `untorn recopy --table NAME` if asked.",
    /// A replica table has rows before its first copy, or its name is taken.
    TableNotEmpty = "table-not-empty" =>
        "Check that source and replica are not exchanged, then empty or rename that table.",
    /// The definition of a replica table cannot accept the source's rows.
    TableDefinition = "table-definition" =>
        "Change the table as the message says.",
    /// A replica table lacks a column that untorn needs.
    ColumnMissing = "column-missing" =>
        "Add it with the printed SQL, and run `untorn recopy --table NAME` if asked.",
    /// A replica column's type may round, merge or reject the source's values.
    ColumnType = "column-type" =>
        "Change the type with the printed SQL, after dropping the views that use it.",
    /// A table needs a type that the replica lacks.
    TypeMissing = "type-missing" =>
        "Create the type as it is at the source.",
    /// A replica table has no unique index on its key.
    KeyMissing = "key-missing" =>
        "Create the index with the printed SQL.",
    /// A table is a partition at the source, but not at the replica.
    PartitionDetached = "partition-detached" =>
        "Attach it with the printed SQL, once all sources have the same partitions.",
    /// A table is a partition at the replica, but not at the source.
    PartitionAttached = "partition-attached" =>
        "Detach it with the printed SQL.",
    /// The replica rejects a row, for example because of its own constraint.
    RowRefused = "row-refused" =>
        "Fix the cause, or discard the transaction with `untorn skip TXN`.",
    /// A source updated or deleted a row that the replica did not have.
    RowMissing = "row-missing" =>
        "Find what changed the replica, and run `untorn recopy --table NAME`.",
    /// The continuous check has found rows that differ from the sources'.
    RowsDiffer = "rows-differ" =>
        "Find what changed the replica, and run `untorn recopy --table NAME`.",
    /// Several sources have different rows with one key, so readers are held or get errors.
    KeyOverlap = "key-overlap" =>
        "[Correct the rows](#conflicting-rows) at the sources, or name the server that counts.",
    /// One source truncated a table whose rows the replica cannot tell apart by source.
    SharedTruncate = "shared-truncate" =>
        "Run `untorn skip TXN`, and then `untorn recopy --table NAME`.",
    /// The replica lacks the writes of a transaction that you skipped.
    TransactionSkipped = "transaction-skipped" =>
        "Run the printed `untorn recopy`, or accept the loss with `untorn skip --table NAME`.",
    /// A transaction became visible without one of its parts.
    TransactionIncomplete = "transaction-incomplete" =>
        "Complete or undo it at the sources, and run `untorn skip TXN`.",
    /// A committed transaction waits for a possible other part, and holds back readers.
    TransactionUndecided = "transaction-undecided" =>
        "End the prepared transaction, commit or skip the marked one, or declare your gids.",
    /// After an interruption, untorn waits for a source to resend a large transaction.
    TransactionAwaited = "transaction-awaited" =>
        "Make that source reachable, or if it is lost, remove it with `untorn run --remove NAME`.",
    /// The configuration was not derived from the pod's Helm values.
    ConfigurationOutdated = "configuration-outdated" =>
        "Run `helm upgrade` with its hooks, or a full sync of Argo CD.",
    /// The daemon cannot run, and its process stays only to report that.
    Halted = "halted" =>
        "Fix the error in the message, or run `helm upgrade` if the configuration is missing.",
}

impl Kind {
    /// Returns the kind with this name, or `Other` if this version does not know the name.
    #[must_use]
    pub fn named(name: &str) -> Self {
        Self::ALL.iter().copied().find(|kind| kind.name() == name).unwrap_or_default()
    }

    /// Whether untorn ends such a problem by itself. If it has to wait for an operator after all,
    /// another problem says so.
    #[must_use]
    pub const fn is_handled(self) -> bool {
        matches!(
            self,
            Self::Starting
                | Self::CopyWaits
                | Self::ReadYielded
                | Self::BackPressure
                | Self::LockWait
        )
    }

    /// What to do about a problem that has no more specific remedy.
    pub(super) const fn remedy(self) -> &'static str {
        match self {
            _ if self.is_handled() => "untorn continues by itself",
            Self::SourceUnavailable | Self::ReplicaUnavailable | Self::LogUnavailable => {
                "untorn keeps trying; if this lasts, check that server and its log"
            }
            _ => "fix the cause; untorn then continues by itself, or at once after `untorn retry`",
        }
    }

    /// Whether the replica's table cannot take the rows as it is.
    #[must_use]
    pub const fn is_table_mismatch(self) -> bool {
        matches!(
            self,
            Self::TableMissing
                | Self::TableNotEmpty
                | Self::TableDefinition
                | Self::ColumnMissing
                | Self::ColumnType
                | Self::TypeMissing
                | Self::KeyMissing
                | Self::RowRefused
        )
    }

    /// Whether the stream can only continue with a new slot and a new copy.
    #[must_use]
    pub const fn needs_new_slot(self) -> bool {
        matches!(self, Self::SlotLost | Self::SourceRewound)
    }

    /// Returns the runbook's table of all kinds.
    #[must_use]
    pub fn markdown() -> String {
        let mut table = "| Kind | Meaning | Remedy |\n|---|---|---|\n".to_owned();
        for kind in Self::ALL {
            let remedy = if kind.is_handled() { "None is needed." } else { kind.usual_remedy() };
            table += &format!("| `{}` |{} | {remedy} |\n", kind.name(), kind.meaning());
        }
        table
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kind_of_a_newer_version_is_other() {
        assert!(Kind::ALL.iter().all(|kind| Kind::named(kind.name()) == *kind));
        assert_eq!(Kind::named("of-the-future"), Kind::Other);
    }

    #[test]
    fn every_kind_that_needs_an_operator_has_a_remedy() {
        for kind in Kind::ALL {
            assert_eq!(kind.usual_remedy().is_empty(), kind.is_handled(), "{kind:?}");
        }
    }
}
