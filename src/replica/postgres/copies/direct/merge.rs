//! Writes a table from its copy tables and the staged changes.
//!
//! There are up to three attempts, each slower than the one before. First, the server *moves* all
//! rows with `INSERT ... SELECT`. Next, it moves only the rows whose keys no other source has
//! written. If it still rejects any, all rows are read back and written like staged rows, which
//! resolves overlapping keys or identifies the cause.

use super::LoadedCopy;
use super::copy_table::Rows;
use crate::copies::CopyWriter;
use crate::copies::transfer::Transfer;
use crate::error::{ReplicaError, is_refusal};
use crate::sessions::all_servers::Sessions;
use crate::statements::change::PutMode;
use crate::tables::info::TableInfo;
use futures::future::join_all;
use std::collections::BTreeSet;
use untorn_api::tablet::{ReadRequest, Result, TabletError};
use untorn_core::problem::Kind;
use untorn_core::record::SourceTabletId;
use untorn_pg_client::source_settings::Work;
use untorn_pg_client::{Failure, Sql};
use untorn_store::staging::{CopyId, placeholder};

/// A stream's part of a table.
pub(crate) struct Part {
    /// `None` stands for all streams together.
    pub(crate) stream: Option<SourceTabletId>,
    /// The part's direct copy with its schema version, or `None` if all its rows are staged.
    pub(crate) direct: Option<(CopyId, u32)>,
}

/// Drops a table's indexes, and returns the statements that build them again. Building an index
/// afterward is several times faster than maintaining it. If the table cannot be locked quickly,
/// the indexes stay, and the result is empty.
async fn drop_indexes(sql: &mut Sql, info: &TableInfo) -> Result<String, Failure> {
    let rows = sql.query(include_str!("indexes.sql"), &[&info.quoted]).await?;
    if rows.is_empty() {
        return Ok(String::new());
    }
    let statements =
        |column: &str| rows.iter().map(|row| row.get(column)).collect::<Vec<&str>>().join("; ");
    let drop = statements("drop_statement");
    let create = statements("create_statement");

    let timeout = sql.text("SAVEPOINT indexes; SHOW lock_timeout").await?.unwrap_or_default();
    let drop = format!(
        "SET LOCAL lock_timeout = '100ms'; {drop}; SET LOCAL lock_timeout = '{timeout}'; RELEASE \
         indexes"
    );
    if sql.text(&drop).await.is_err() {
        sql.text("ROLLBACK TO indexes; RELEASE indexes").await?;
        return Ok(String::new());
    }
    Ok(sql.source_switch(&info.quoted, Work::Write).around(&create))
}

impl CopyWriter {
    /// Returns the part of the stream `only`, or the parts of all streams. If none has a direct
    /// copy, they are returned as a single part.
    pub(crate) async fn parts(
        &self,
        transfer: &Transfer,
        only: Option<SourceTabletId>,
    ) -> Result<Vec<Part>> {
        let table = transfer.table;
        let mut parts = Vec::new();
        let streams = match only {
            Some(stream) => vec![stream],
            None => self.staging.streams_of(table),
        };
        for stream in streams {
            // A direct copy leaves one placeholder row in the staging store.
            let request =
                ReadRequest { key: Some(placeholder::key(stream)), ..transfer.request(None) };
            let found = self.staging.read_copied(request, Some(stream)).await?.rows.pop();
            let direct = found.and_then(|found| {
                Some((CopyId { table, stream, base: found.time }, found.row?.schema_version))
            });
            parts.push(Part { stream: Some(stream), direct });
        }

        let has_direct = parts.iter().any(|part| part.direct.is_some());
        Ok(if has_direct { parts } else { vec![Part { stream: only, direct: None }] })
    }

    /// Opens a part's direct copy, or returns `None` if all its rows are staged.
    pub(crate) async fn open_copy_table(
        &self,
        session: &mut Sessions,
        transfer: &Transfer,
        part: &Part,
    ) -> Result<Option<LoadedCopy>, ReplicaError> {
        let Some((id, version)) = part.direct else { return Ok(None) };
        let info = self.tables.info(session, id.table, version, transfer.policy).await?;
        let copy = LoadedCopy::open(session, &*self.staging, id, transfer.position, info).await?;

        let server = self.sources.current().names.get(&id.stream).cloned().unwrap_or_default();
        if !copy.locate_removed(session, &server).await? {
            // Removed rows are found by their hashes, which a migration may have changed. Only a
            // new copy can repair that.
            self.loader.discard(id, &copy.info.schema.name);
            let message = format!(
                "the copy of table {} lacks a row that {server} has since changed, and is repeated",
                copy.info.quoted
            );
            return Err(TabletError::Indeterminate(
                session.label().problem(Kind::ReplicaUnavailable, message),
            )
            .into());
        }
        Ok(Some(copy))
    }

    /// Writes a table's copied rows: those of one stream, or of all into an empty table.
    pub(crate) async fn transfer_rows(
        &self,
        session: &mut Sessions,
        mut transfer: Transfer,
        only: Option<SourceTabletId>,
    ) -> Result<(), ReplicaError> {
        let parts = self.parts(&transfer, only).await?;
        let Some((_, version)) = parts.iter().find_map(|part| part.direct) else {
            return self.transfer_staged(session, &transfer, only, None).await;
        };

        let info = self.tables.info(session, transfer.table, version, transfer.policy).await?;
        if only.is_none() {
            for &server in info.sharding.servers() {
                session.at(server).ensure_empty(&info).await?;
            }
        }

        // Moving uses INSERT, which unlike COPY is subject to rules, and cannot freeze rows.
        let may_move = !info.is_order_sensitive && !session.first().freezes;
        let has_readers = only.is_some() || transfer.policy.replaces_rows();
        let unread = (!has_readers && !info.has_citus).then_some(&*info);
        if transfer.put_mode == PutMode::Merge
            && may_move
            && self.try_to_move(session, &transfer, &parts, unread).await?
        {
            return Ok(());
        }

        // Two source servers may have the same key, so the next attempts expect existing rows.
        // Citus cannot look them up from a table of its coordinator.
        if parts.len() > 1 || transfer.may_overlap {
            transfer.put_mode = PutMode::Replace;
        }
        if transfer.put_mode == PutMode::Replace
            && may_move
            && info.keeps_versions()
            && !info.has_citus
            && self.try_to_move(session, &transfer, &parts, None).await?
        {
            return Ok(());
        }

        // As a last resort, all rows pass through untorn.
        for part in &parts {
            let mut copy = self.open_copy_table(session, &transfer, part).await?;
            while let Some(copy) = &mut copy
                && let Some(rows) = copy.next_page(session, Rows::All).await?
            {
                self.transfer_page(session, &transfer, &rows, &mut false).await?;
            }
            self.transfer_staged(session, &transfer, part.stream, copy).await?;
        }
        Ok(())
    }

    /// Runs [`Self::move_rows`] under a savepoint. Returns whether the server has accepted the
    /// rows. If not, nothing has changed.
    async fn try_to_move(
        &self,
        session: &mut Sessions,
        transfer: &Transfer,
        parts: &[Part],
        unread: Option<&TableInfo>,
    ) -> Result<bool, ReplicaError> {
        session.run_on_all("SAVEPOINT moved").await?;
        match Box::pin(self.move_rows(session, transfer, parts, unread)).await {
            Ok(()) => {
                session.run_on_all("RELEASE moved").await?;
                return Ok(true);
            }
            Err(ReplicaError::Server(error)) if is_refusal(&error.failure) => {}
            Err(ReplicaError::Copy(copy)) if is_refusal(&copy.failure) => {}
            Err(error) => return Err(error),
        }

        session.roll_back_to("moved").await?;
        Ok(false)
    }

    /// Lets the servers insert the rows of their copy tables, and adds the staged rows. `unread` is
    /// `Some` if the table has no readers yet, so that its indexes may be dropped meanwhile.
    async fn move_rows(
        &self,
        session: &mut Sessions,
        transfer: &Transfer,
        parts: &[Part],
        unread: Option<&TableInfo>,
    ) -> Result<(), ReplicaError> {
        let mut create_indexes = vec![String::new(); session.count()];
        // The search for overlapping keys on other servers needs the key's index.
        if let Some(info) = unread.filter(|info| !info.may_hide_overlap()) {
            // Looking up another version of the table would need the key's index.
            let schemas = self.staging.known_schemas().await?;
            if schemas.iter().filter(|schema| schema.table == transfer.table).count() == 1 {
                for &server in info.sharding.servers() {
                    create_indexes[server] =
                        drop_indexes(&mut session.at(server).sql, info).await?;
                }
            }
        }

        for part in parts {
            let mut copy = self.open_copy_table(session, transfer, part).await?;
            if let Some(copy) = &mut copy {
                self.move_copy(session, transfer, copy).await?;
            }
            self.transfer_staged(session, transfer, part.stream, copy).await?;
        }

        // Build the dropped indexes again, on all servers at once.
        let builds = Vec::from_iter(
            session
                .iter_mut()
                .zip(&create_indexes)
                .map(|(replica, statements)| replica.sql.text(statements)),
        );
        let results = join_all(builds).await;
        session.first_error(results)?;
        Ok(())
    }

    /// Writes the unchanged rows of one direct copy. Rows are read back only if they may belong on
    /// another server, or if their keys already exist in the table.
    async fn move_copy(
        &self,
        session: &mut Sessions,
        transfer: &Transfer,
        copy: &mut LoadedCopy,
    ) -> Result<(), ReplicaError> {
        for &server in copy.info.sharding.servers() {
            let replica = session.at(server);
            replica.note_writers(&copy.info, &BTreeSet::from([copy.id.stream])).await?;
            replica.filled.insert(copy.id.table);
        }

        if !copy.is_in_place {
            while let Some(rows) = copy.next_page(session, Rows::All).await? {
                self.transfer_page(session, transfer, &rows, &mut false).await?;
            }
            return Ok(());
        }

        // Rows with existing keys become versions of those keys, and are left out of the INSERT.
        if transfer.put_mode == PutMode::Replace
            && session.current_session().may_share_keys(&copy.info)
        {
            while let Some(rows) = copy.next_page(session, Rows::Existing).await? {
                self.transfer_page(session, transfer, &rows, &mut false).await?;
                copy.omit(session, &rows).await?;
            }
        }
        copy.insert_into(session, &copy.info.quoted).await
    }
}
