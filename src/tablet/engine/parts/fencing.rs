//! Who may write here (rule "fencing"), and up to where each stream is stored.

use super::keyspace::{damaged, put_one, scan};
use crate::record::{Epoch, LogPosition, ReplicaTabletId, SourceTabletId};
use crate::tablet::format::{Binding, Mark, decode, encode};
use crate::tablet::keys::{self, KeyKind, KeyReader};
use crate::tablet::store::{Space, Store};
use crate::tablet::{LogBinding, Result, StreamMark, TabletError};
use std::collections::BTreeMap;

/// The puller of a stream that left: no other one comes after it.
const NOBODY: Epoch = Epoch(u64::MAX);

#[derive(Default)]
pub(crate) struct Fencing {
    binding: Option<Binding>,
    marks: BTreeMap<SourceTabletId, Mark>,
    /// Whether an owner has announced itself since this process began.
    is_announced: bool,
}

impl Fencing {
    pub(crate) fn recover<S: Store>(store: &S) -> Result<Self> {
        let binding = store.get(Space::Undecided, &KeyKind::Binding.only())?;
        let binding = binding.map(|value| decode("the binding", value.as_ref())).transpose()?;
        let mut marks = BTreeMap::new();
        for entry in scan(store, KeyKind::Mark) {
            let (key, value) = entry?;
            let stream = KeyReader(&key.as_ref()[1..]).u32().ok_or_else(|| damaged("mark"))?;
            marks.insert(SourceTabletId(stream), decode("a mark", value.as_ref())?);
        }
        Ok(Self { binding, marks, is_announced: false })
    }

    /// The tablet's number, once it is bound to a log.
    pub(crate) fn tablet(&self) -> Option<ReplicaTabletId> {
        self.binding.as_ref().map(|binding| binding.tablet)
    }

    pub(crate) fn log_binding(&self, heard: LogPosition) -> Option<LogBinding> {
        self.binding.as_ref().map(|binding| LogBinding { log_id: binding.log_id.clone(), owner: binding.owner, heard })
    }

    /// Binds a new tablet to the log, and refuses another log's owner.
    pub(crate) fn announce<S: Store>(
        &mut self,
        store: &S,
        log_id: String,
        tablet: ReplicaTabletId,
        owner: Epoch,
    ) -> Result {
        match &self.binding {
            None => {
                let binding = Binding { log_id, tablet, owner };
                put_one(store, KeyKind::Binding.only(), encode(&binding)?)?;
                self.binding = Some(binding);
            }
            Some(held) if held.log_id != log_id || held.tablet != tablet => {
                return Err(TabletError::Refused(
                    format!(
                        "it is bound to log {} as {}, not to log {log_id} as {tablet}; \
                     start with the data folder of that log, or with an empty one",
                        held.log_id, held.tablet
                    )
                    .into(),
                ));
            }
            Some(_) => self.admit_owner(store, owner)?,
        }
        self.is_announced = true;
        Ok(())
    }

    /// Fences lower owners out. Tablets that no owner has announced itself to are bound to no log: they are to be asked again.
    pub(crate) fn admit_owner<S: Store>(&mut self, store: &S, owner: Epoch) -> Result {
        let Some(binding) = &mut self.binding else {
            return Err(unannounced());
        };
        if owner < binding.owner {
            return Err(TabletError::Fenced { held: binding.owner });
        }
        if owner > binding.owner {
            let raised = Binding { owner, ..binding.clone() };
            put_one(store, KeyKind::Binding.only(), encode(&raised)?)?;
            *binding = raised;
        }
        Ok(())
    }

    /// As [`Self::admit_owner`], for decisions. Since this process began the owner must have announced itself: then it has
    /// compared what is here with what the log says, because the storage may be an older one than it was.
    pub(crate) fn admit_decisions<S: Store>(&mut self, store: &S, owner: Epoch) -> Result {
        self.admit_owner(store, owner)?;
        if self.is_announced { Ok(()) } else { Err(unannounced()) }
    }

    /// Fences lower owners and lower pullers of a stream out, and hands out its mark.
    pub(crate) fn admit<S: Store>(
        &mut self,
        store: &S,
        owner: Epoch,
        (stream, puller): (SourceTabletId, Epoch),
    ) -> Result<Mark> {
        self.admit_owner(store, owner)?;
        self.admit_puller(store, stream, puller)
    }

    fn admit_puller<S: Store>(&mut self, store: &S, stream: SourceTabletId, puller: Epoch) -> Result<Mark> {
        let mut mark = self.mark(stream);
        if puller < mark.puller {
            return Err(TabletError::Fenced { held: mark.puller });
        }
        if puller > mark.puller {
            mark.puller = puller;
            put_one(store, keys::mark(stream), encode(&mark)?)?;
            self.marks.insert(stream, mark);
        }
        Ok(mark)
    }

    /// Takes nothing more of a stream that left.
    pub(crate) fn shut_out<S: Store>(&mut self, store: &S, stream: SourceTabletId) -> Result {
        self.admit_puller(store, stream, NOBODY).map(drop)
    }

    /// Refuses what comes of a stream that left.
    pub(crate) fn check_left(&self, stream: SourceTabletId) -> Result {
        if self.mark(stream).puller == NOBODY { Err(TabletError::Fenced { held: NOBODY }) } else { Ok(()) }
    }

    pub(crate) fn mark(&self, stream: SourceTabletId) -> Mark {
        self.marks.get(&stream).copied().unwrap_or_default()
    }

    /// What a stream brought is stored up to here.
    pub(crate) fn stored(&mut self, stream: SourceTabletId, mark: Mark) {
        self.marks.insert(stream, mark);
    }

    pub(crate) fn marks(&self) -> Vec<StreamMark> {
        let mark = |(&stream, mark): (&_, &Mark)| StreamMark { stream, stored: mark.stored, puller: mark.puller };
        self.marks.iter().map(mark).collect()
    }
}

/// A tablet's owner announces itself when it is told this, so it only has to be asked again.
fn unannounced() -> TabletError {
    TabletError::Indeterminate("its owner has not announced itself yet".into())
}
