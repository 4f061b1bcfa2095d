//! Tables as streams and publications speak of them: what makes a copy necessary, and what hides rows until it is there.

use super::{Coordinator, Promise, distributed};
use crate::coordinator::log::{CdcItem, CommitOrder, CopyState, Item, PublishedColumn, PublishedTable, Scope, Spoken};
use crate::coordinator::state::{Refused, TableCopy};
use crate::planted::{Bug, planted};
use crate::record::{Column, Epoch, HybridTime, OpId, SourceTabletId, TableId, TableSchema};
use std::collections::BTreeSet;

/// What a look at the publication asks for.
struct WantedCopies {
    /// A copy.
    copy: bool,
    /// And that nobody sees what is there until then.
    hides: bool,
}

impl Coordinator {
    /// A table's shape. `spoken` is the stream that is about to send changes of it, and what it says of it: a table that has no
    /// copy there yet, is another one than before or whose rows are told apart otherwise is hidden before its first change.
    pub fn handle_table(
        &mut self,
        now: HybridTime,
        name: &str,
        columns: Vec<Column>,
        spoken: Option<(SourceTabletId, Spoken)>,
    ) -> Promise<TableSchema> {
        let tables = &self.state().tables;
        let (table, version, is_known) = match tables.find(name) {
            Some((table, known)) => {
                let version = known.version_of(&columns);
                (table, version, known.columns(version).is_some())
            }
            None => (tables.next(), 1, false),
        };
        if !is_known {
            self.log.add(now, Item::Table { table, name: name.to_owned(), version, columns: columns.clone() });
        }
        if let Some((_, spoken)) = spoken.as_ref().filter(|_| self.state().commit_order == CommitOrder::CommonClock) {
            self.keep_newest_columns(now, table, (spoken.relation, version), is_known);
        }
        let promise = self.log.promise(TableSchema { table, name: name.to_owned(), version, columns });
        // The last word of a stream that has left may come late: nobody would make the copy that it asks for.
        let heard =
            |(stream, _): &(SourceTabletId, Spoken)| self.takes_copies() && self.state().taking_part(*stream).is_ok();
        match spoken.filter(heard) {
            Some((stream, spoken)) if self.handle_spoken(now, stream, name, (table, version), &spoken) => {
                self.log.promise(promise.value)
            }
            _ => promise,
        }
    }

    /// A CDC service's table has the columns of its highest version, in whatever order they come, and also if it had them before.
    fn keep_newest_columns(&mut self, now: HybridTime, table: TableId, told: (u32, u32), is_known: bool) {
        let newest = self.state().tables.source_versions.get(&table).copied();
        let (source_version, version) = match newest {
            // Most tables only ever have their first.
            _ if told.0 > newest.map_or(1, |(highest, _)| highest) => told,
            Some(newest) if !is_known => newest,
            _ => return,
        };
        self.log.add(now, Item::Cdc(CdcItem::Columns { table, source_version, version }));
    }

    /// The stream is about to speak of a table. Whether that hides it; else nobody has to wait until the log knows: after a
    /// crash the stream says it again.
    fn handle_spoken(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        name: &str,
        (table, version): (TableId, u32),
        Spoken { relation, content }: &Spoken,
    ) -> bool {
        let copy = self.state().table_copy(stream, name);
        let is_lost = copy.is_some_and(|copy| {
            // Who reads a server by himself has rows there that are found by the columns that they have.
            let is_content = !self.replacing().replaces_tables() || !copy.is_over();
            is_content && copy.published.holds_otherwise(content) && !planted(Bug::ContentForgotten)
        });
        let before = copy.map(|copy| copy.spoken);
        if before == Some((*relation, version)) && !is_lost {
            return false;
        }
        let keys = |version: u32| {
            let columns = self.state().tables.get(table)?.columns(version)?;
            Some(columns.iter().filter(|c| c.key).map(|c| c.name.as_str()).collect::<Vec<_>>())
        };
        let copied = copy.map_or(0, |copy| copy.published.relation);
        let is_other = match before {
            None => true,
            Some((0, _)) if copied != 0 && copied != *relation => true,
            // Its rows are copied, and their key is as the publication had it.
            Some((0, _)) => self.copied_key(stream, name).is_some_and(|known| Some(known) != keys(version)),
            Some((known, as_version)) => known != *relation || keys(as_version) != keys(version),
        };
        let tells_apart_otherwise = is_other || is_lost;
        if is_other {
            self.copy_former_names(now, stream, name, *relation);
        }
        if tells_apart_otherwise {
            self.copy_requests().ask_for_others(now, stream, name);
            // The next look at the publication says how far the stream must come first.
            let hides = is_other || !self.replacing().replaces_tables();
            self.copy_requests().ask_for_copy(now, stream, name, OpId::MAX, hides);
        }
        self.add_columns(now, stream, name, content);
        self.log.add(now, Item::Spoken { stream, table: name.to_owned(), relation: *relation, version });
        tells_apart_otherwise
    }

    /// The stream sends a relation's changes under a new name. If it has its old name again before the publication is read
    /// next, the table of that name lacks them.
    fn copy_former_names(&mut self, now: HybridTime, stream: SourceTabletId, name: &str, relation: u32) {
        let copies = self.state().stream(stream).map_or(&[][..], |record| &record.copies);
        let former = copies.iter().filter(|copy| copy.published.relation == relation && copy.table != name);
        for table in former.map(|copy| copy.table.clone()).collect::<Vec<_>>() {
            self.copy_requests().ask_for_others(now, stream, &table);
            self.copy_requests().ask_for_copy(now, stream, &table, OpId::MAX, false);
        }
    }

    /// Every source has these columns now. Readers get them without waiting for the table's next change.
    pub fn handle_current_columns(&mut self, now: HybridTime, name: &str, columns: Vec<Column>) -> Promise<()> {
        let TableSchema { table, version, .. } = self.handle_table(now, name, columns, None).value;
        self.log.add(now, Item::CurrentColumns { table, version });
        self.log.promise(())
    }

    /// The names of the columns that told a table's rows apart when its publication was looked at last.
    fn copied_key(&self, stream: SourceTabletId, name: &str) -> Option<Vec<&str>> {
        let key = Scope::read(self.state().scope(stream, name)).key()?;
        let columns = &self.state().table_copy(stream, name)?.published.columns;
        let found = key.iter().map(|number| columns.iter().find(|column| column.number == *number));
        found.map(|column| column.map(|column| column.name.as_str())).collect()
    }

    /// Rows without a key are about to hold these columns: one of them may be gone when the publication is looked at next. One that
    /// is filled in older rows is left to that look, which asks for a copy.
    fn add_columns(&mut self, now: HybridTime, stream: SourceTabletId, name: &str, content: &[PublishedColumn]) {
        let Some(copy) = self.state().table_copy(stream, name) else { return };
        let mut table = copy.published.clone();
        let is_new =
            |column: &&PublishedColumn| !column.filled && table.columns.iter().all(|known| known.name != column.name);
        let new: Vec<_> = content.iter().filter(is_new).cloned().collect();
        if !new.is_empty() && !table.columns.is_empty() {
            table.columns.extend(new);
            self.log.add(now, Item::Published { stream, table });
        }
    }

    /// What the stream's publication has, read before its server had flushed `flushed`. Answers the tables that may be
    /// copied now.
    ///
    /// # Errors
    /// Fenced.
    pub fn handle_published(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        puller: Epoch,
        flushed: OpId,
        tables: &[PublishedTable],
    ) -> Result<Promise<Vec<String>>, Refused> {
        self.check_puller(stream, puller)?;
        if !self.takes_copies() {
            return Ok(self.log.promise(Vec::new()));
        }
        let known = self.state().stream(stream).map_or(&[][..], |record| &record.copies);
        let published: BTreeSet<&str> = tables.iter().map(|table| table.name.as_str()).collect();
        let gone = known.iter().filter(|copy| !published.contains(copy.table.as_str()));
        for table in gone.map(|copy| copy.table.clone()).collect::<Vec<_>>() {
            distributed::hide(&mut self.log, now, stream, &table, true);
        }
        for table in tables {
            self.handle_published_table(now, stream, flushed, table);
        }
        self.pullers.flush_heads(&mut self.log, now);
        self.settle(now);
        let copies = self.state().stream(stream).map_or(&[][..], |record| &record.copies);
        let waiting = copies.iter().filter(|copy| !matches!(copy.state, CopyState::Done { .. }));
        let waiting: Vec<_> = waiting.map(|copy| (copy.table.clone(), copy.after)).collect();
        let may_begin =
            waiting.into_iter().filter(|(_, after)| self.blockers.is_decided_upto(self.log.state(), stream, *after));
        let may_begin = may_begin.map(|(table, _)| table).collect();
        Ok(self.log.promise(may_begin))
    }

    fn handle_published_table(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        flushed: OpId,
        table: &PublishedTable,
    ) {
        let known = self.state().table_copy(stream, &table.name);
        let scope = Scope::read(self.state().scope(stream, &table.name));
        let asked = known.map_or(WantedCopies { copy: true, hides: true }, |copy| asked_by(copy, &scope, table));
        let mut described = PublishedTable { scope: String::new(), ..table.clone() };
        if let Some(copy) = known.filter(|copy| !asked.copy && copy.state != CopyState::Pending) {
            // While rows stand that hold a column which is gone, it is kept in mind: rows without a key are found by it, and
            // another one of its name may be added.
            let is_gone = |known: &&PublishedColumn| table.columns.iter().all(|column| column.number != known.number);
            described.columns.extend(copy.published.columns.iter().filter(is_gone).cloned());
        }
        let is_news = known.is_none_or(|copy| copy.published != described);
        if asked.copy {
            self.copy_requests().ask_for_others(now, stream, &table.name);
            self.copy_requests().ask_for_copy(now, stream, &table.name, flushed, asked.hides);
        }
        if is_news {
            self.log.add(now, Item::Published { stream, table: described });
        }
        self.add_scope(now, stream, table);
    }
}

/// What the publication says of a table now, against what is known of it.
fn asked_by(copy: &TableCopy, scope: &Scope, table: &PublishedTable) -> WantedCopies {
    let now = Scope::read(&table.scope);
    let is_other = copy.published.relation != 0 && copy.published.relation != table.relation;
    // A stream that spoke of the table first could not say how far it must come.
    let is_undated = !matches!(copy.state, CopyState::Done { .. }) && copy.after == OpId::MAX;
    let needs_copy = is_other || is_undated || scope.lacks(&now) || copy.published.needs_copy_as(&table.columns);
    WantedCopies { copy: needs_copy, hides: is_other || scope.is_rekeyed(&now) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::coordinator::Settings;
    use crate::record::Epoch;

    #[test]
    fn every_shape_that_a_table_had_is_known_by_the_version_that_its_rows_carry() {
        let now = HybridTime::from_micros(1);
        let settings = Settings { commit_order: CommitOrder::Ordered, ..Settings::default() };
        let mut machine = Coordinator::restore(settings, None).unwrap();
        machine.handle_opened(now, Epoch(1), "leader", &[]).unwrap();
        let column = |name: &str| Column { name: name.into(), type_name: "text".into(), key: name == "id" };
        let told = [vec![column("id")], vec![column("id"), column("later")]]
            .map(|columns| machine.handle_table(now, "public.t", columns, None).value);
        assert_eq!(told.each_ref().map(|shape| shape.version), [1, 2]);
        let shapes =
            |machine: &mut Coordinator| machine.take_reshaped().into_iter().flat_map(|(_, shapes)| shapes).collect();
        let of_table: Vec<TableSchema> = shapes(&mut machine);
        assert_eq!(of_table, told);
        // Servers that rename a column and rename it back have the columns of old. Readers take the last, as of the server that is
        // farthest.
        let last = |machine: &Coordinator| machine.state().tables.schemas(TableId(0)).last().map(|shape| shape.version);
        let [a, b] = ["a", "b"].map(|name| {
            let stream = machine.handle_stream_joined(now, name);
            machine.log.add(now, Item::CopyAsked { stream, table: "public.t".into(), after: OpId::MAX });
            stream
        });
        for (stream, version, shown) in [(a, 1, 1), (a, 2, 2), (b, 1, 2), (a, 1, 1), (b, 2, 2), (b, 1, 1)] {
            let spoken = Spoken { relation: 7, content: Vec::new() };
            let columns = told[version - 1].columns.clone();
            machine.handle_table(now, "public.t", columns, Some((stream, spoken)));
            assert_eq!(last(&machine), Some(shown), "after version {version} of {stream:?}");
        }
        assert_eq!(machine.take_reshaped().len(), 1);
        // What is told again changes nothing, and costs nobody anything.
        machine.handle_table(now, "public.t", told[0].columns.clone(), None);
        assert_eq!(machine.take_reshaped(), []);
        let (position, snapshot) = machine.snapshot().unwrap();
        let mut restored = Coordinator::restore(Settings::default(), Some((position, &snapshot))).unwrap();
        assert_eq!((last(&restored), shapes(&mut restored).len()), (Some(1), 2));
    }
}
