//! Removes the excluded columns from a RELATION message, so that their values are dropped as soon
//! as a row is decoded (rule "excluded columns").

use super::decoded::StreamDecoder;
use crate::postgres::error::SourceFailure;
use crate::postgres::tables::entry::Entry;
use crate::postgres::tables::relation::Relation;
use crate::postgres::tables::row_identity::sends_key;
use std::collections::BTreeMap;
use untorn_api::source::SourceError;
use untorn_core::naming::columns::{Attribute, Verdict, classify};
use untorn_core::problem::{Kind, Problem};
use untorn_pg_client::excluded_columns::{ColumnName, ExcludedColumns, Known, read_attributes};
use untorn_pg_client::{Failure, quote};

/// What a table's catalog says about the columns of a RELATION message.
struct Evidence {
    /// Empty if the catalog does not show the table.
    attributes: BTreeMap<i16, Attribute>,
    /// Whether the catalog shows the message's transaction.
    is_visible: bool,
}

fn is_excluded_by_name(known: &Known, relation: &Relation, column: &str) -> bool {
    known.rule_for_name(&ColumnName::new(&relation.namespace, &relation.name, column)).is_some()
}

/// Decides about each column of a message. `reported` is the table in the last report.
fn verdicts(
    relation: &Relation,
    known: &Known,
    reported: Option<&Entry>,
    Evidence { mut attributes, is_visible }: Evidence,
) -> Vec<Verdict> {
    let is_unseen = attributes.is_empty() && reported.is_none();
    let is_current = is_visible && !attributes.is_empty();
    for column in reported.iter().flat_map(|entry| &entry.columns) {
        let unread = || Attribute { is_always_sent: true, ..Attribute::default() };
        attributes.entry(column.number).or_insert_with(unread).names.insert(column.name.clone());
    }
    for (number, names) in known.of_table(relation.id) {
        let attribute = attributes.entry(number).or_default();
        attribute.is_excluded = true;
        attribute.names.extend(names.iter().cloned());
    }

    let sent = Vec::from_iter(relation.columns.iter().map(|column| column.name.as_str()));
    let attributes = Vec::from_iter(attributes.into_values());
    let mut verdicts = vec![Verdict::Replicated; sent.len()];
    if !is_unseen && attributes.iter().any(|attribute| attribute.is_excluded) {
        verdicts = classify(&sent, &attributes, is_current);
    }
    for (verdict, name) in verdicts.iter_mut().zip(sent) {
        // A table that no catalog or note has shown may be a partition of any other.
        let is_likely = is_unseen
            && (known.may_be_inherited(name)
                || attributes.iter().any(|attribute| attribute.names.contains(name)));
        if is_likely || is_excluded_by_name(known, relation, name) {
            *verdict = Verdict::Excluded;
        }
    }
    verdicts
}

/// Returns why the changes that follow a message cannot be replicated without some of its columns.
fn refusal(relation: &Relation, verdicts: &[Verdict]) -> Option<Problem> {
    let columns = || relation.columns.iter().zip(verdicts);
    if let Some((column, _)) = columns().find(|(_, verdict)| **verdict == Verdict::Ambiguous) {
        let message = format!(
            "its columns were renamed or dropped in a way that leaves open whether {} is an \
             excluded column",
            quote(&column.name)
        );
        return Some(Problem::new(Kind::TableDefinition, message));
    }

    let (column, _) = columns().find(|(column, verdict)| {
        **verdict == Verdict::Excluded && column.key && sends_key(relation.replident)
    })?;
    let message = format!(
        "the excluded column {} is part of its key; change the key, identify its rows by their \
         other columns with the statement below, or remove the column from source.exclude_columns",
        quote(&column.name)
    );
    let identify = format!("ALTER TABLE {} REPLICA IDENTITY FULL;", relation.quoted());
    Some(Problem::new(Kind::ReplicaIdentity, message).with_sql(identify))
}

impl StreamDecoder {
    /// Removes the columns that are or may be excluded from a message, and from the rows that
    /// follow it. `id` is the table's OID in those rows.
    pub(super) async fn remove_excluded(
        &mut self,
        id: u32,
        relation: &mut Relation,
    ) -> Result<(), SourceError> {
        let Some(excluded) = self.rules.excluded_columns.clone() else { return Ok(()) };
        let label = self.target.label();
        excluded.load().await.map_err(|failure| failure.to_source_error(&label))?;

        // The last report was made with the same knowledge, and has found nothing to exclude.
        let known = excluded.known();
        let is_unaffected = self.reports.columns.is_published(relation)
            && known.of_table(relation.id).next().is_none()
            && !relation.columns.iter().any(|it| is_excluded_by_name(&known, relation, &it.name));
        if is_unaffected {
            self.state.excluded.set(id, Vec::new());
            return Ok(());
        }

        let evidence = self.read_evidence(&excluded, relation.id).await?;
        let tables = self.reports.reporter().reported().cloned();
        let reported = tables.as_ref().and_then(|tables| tables.get(relation.id));
        let verdicts =
            verdicts(relation, &excluded.known(), reported.map(|table| &table.entry), evidence);

        relation.refusal = refusal(relation, &verdicts);
        let mut removed = Vec::new();
        for (position, verdict) in verdicts.into_iter().enumerate() {
            if verdict != Verdict::Replicated {
                relation.columns.remove(position - removed.len());
                removed.push(position);
            }
        }
        self.state.excluded.set(id, removed);
        self.state.set_columns(id, relation, Vec::new());
        Ok(())
    }

    /// Reads a table's columns, and the excluded ones of all tables, once the catalog shows the
    /// arriving transaction or cannot be expected to.
    async fn read_evidence(
        &mut self,
        excluded: &ExcludedColumns,
        relation: u32,
    ) -> Result<Evidence, SourceError> {
        let transaction = self.state.ddl.current;
        let positions = self.positions.clone();
        let publication = self.publication.clone();
        let is_listed = self.reports.new_tables.listed_name(relation).is_some();
        let label = self.target.label();
        let session = self.session().await?;
        let read = async {
            let is_visible = positions.visibility.wait(session, transaction).await?;
            let attributes = read_attributes(session, relation, &publication).await?;

            // After a restart, each partition is described once, and most are as they were.
            let known = excluded.known();
            let is_recorded = |(number, attribute): (&i16, &Attribute)| {
                let mut recorded = known.of_table(relation).filter(|(own, _)| own == number);
                recorded.all(|(_, names)| attribute.names.is_subset(names))
            };
            let has_columns = known.of_table(relation).next().is_some();
            if !is_listed || !has_columns || !attributes.iter().all(is_recorded) {
                excluded.refresh(session).await?;
            }
            Ok(Evidence { attributes, is_visible })
        };
        read.await.map_err(|failure: Failure| failure.to_source_error(&label))
    }
}
