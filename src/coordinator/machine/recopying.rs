//! Copies that people ask for (`untorn recopy`).

use super::{Coordinator, Promise};
use crate::coordinator::log::CommitOrder;
use crate::coordinator::state::StreamRecord;
use crate::record::{HybridTime, OpId, SourceTabletId, means_table};

/// Source tablets and their tables, by name.
pub(super) type Recopied = Vec<(String, String)>;

impl Coordinator {
    /// Somebody asks for copies of what is shown now: of a stream, of a table, or of one's part of the other. Answers them.
    /// A stream that has stopped joins anew, with another slot: it is the way back for one whose slot is lost.
    ///
    /// # Errors
    /// There is no such stream or table.
    pub fn handle_recopy(
        &mut self,
        now: HybridTime,
        stream: Option<&str>,
        table: Option<&str>,
    ) -> Result<Promise<Recopied>, String> {
        if self.state().commit_order == CommitOrder::CommonClock {
            return self.recopy_source(now, stream, table).map(|asked| self.log.promise(asked));
        }
        let live = self.state().streams.iter().filter(|s| !s.left && stream.is_none_or(|name| name == s.name));
        let is_stopped = |stream| self.pullers.why_stopped(stream).is_some() || self.rewound(stream).is_some();
        let stopped = |s: &&StreamRecord| stream.is_some() && table.is_none() && is_stopped(s.stream);
        if let Some(anew) = live.clone().find(stopped).map(|record| record.stream) {
            return self.rejoin_stopped(now, anew);
        }
        let copies = live.flat_map(|s| s.copies.iter().map(move |copy| (s, copy)));
        let asked = copies.filter(|(_, copy)| table.is_none_or(|name| means_table(name, &copy.table)));
        let mut asked: Vec<_> = asked.map(|(s, copy)| (s.stream, s.name.clone(), copy.table.clone())).collect();
        if asked.is_empty() {
            let at = |stream: &str| format!(" of source tablet {stream:?}");
            return Err(match table {
                Some(table) => {
                    let names =
                        self.state().streams.iter().filter(|s| !s.left).flat_map(|s| &s.copies).map(|copy| &copy.table);
                    let similar = names
                        .filter(|name| *name != table)
                        .find(|name| name.rsplit('.').next() == table.rsplit('.').next());
                    let hint = similar.map(|name| format!("; there is {name}")).unwrap_or_default();
                    format!("no table {table}{} is replicated{hint}", stream.map_or_else(String::new, at))
                }
                None => format!("there is no source tablet {:?}, or it has no tables", stream.unwrap_or_default()),
            });
        }
        let with = |(stream, _, table): &(SourceTabletId, String, String)| {
            let others = self.replacing().copied_with(*stream, table).into_iter();
            others.map(|other| (other, self.state().stream_name(other).to_owned(), table.clone())).collect::<Vec<_>>()
        };
        let others: Vec<_> = asked.iter().flat_map(with).collect();
        asked.extend(others);
        asked.sort_unstable();
        asked.dedup();
        for (stream, _, table) in &asked {
            // One that waits or runs began after this was asked, or will: it is asked for anew all the same, because rows
            // of it may have been read before whatever gave the reason to ask.
            let after = self.state().table_copy(*stream, table).map_or(OpId::ZERO, |copy| copy.after);
            self.copy_requests().ask_for_copy(now, *stream, table, after, false);
        }
        self.settle(now);
        Ok(self.log.promise(asked.into_iter().map(|(_, stream, table)| (stream, table)).collect()))
    }

    /// A stream that has stopped takes part again, with another slot.
    fn rejoin_stopped(&mut self, now: HybridTime, anew: SourceTabletId) -> Result<Promise<Recopied>, String> {
        let name = self.state().stream_name(anew).to_owned();
        if let Some(cause) = self.refusal_of(anew) {
            // Its slot stands: it goes on from where it is once that is mended.
            return Err(format!("source tablet {name:?} does not need another slot: {cause}"));
        }
        let is_seen = self.has_been_seen(&name);
        if self.settings.read_directly && self.state().safe.is_some() && is_seen {
            return Err(format!(
                "the replica is a PostgreSQL server, whose readers would see parts of transactions while source tablet {name:?} \
                 joins anew; start over as `untorn status` says"
            ));
        }
        let copies = self.state().stream(anew).map_or(&[][..], |record| &record.copies);
        let tables = copies.iter().map(|copy| (name.clone(), copy.table.clone())).collect();
        self.rejoin(now, anew);
        Ok(self.log.promise(tables))
    }
}
