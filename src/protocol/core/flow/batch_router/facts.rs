//! Turns the records of a stream into the facts that its report gives to the transaction leader.
//!
//! A fact says that a transaction began, wrote or ended, and contains no rows. Writes are only
//! counted, in one `Fact::Branch` for many records.

use super::branches::RoutedBranch;
use super::{BatchRouter, RoutingError};
use crate::coordinator::{ApplyingFact, Fact, InvolvedStream, Involvement};
use crate::problem::Problem;
use crate::record::{Involved, OpId, Record, SourceTabletId, SourceTransactionId};

impl BatchRouter {
    /// Adds one record to the current run.
    pub(super) fn push_record(&mut self, at: OpId, record: Record) -> Result<(), Problem> {
        match record {
            Record::Ordinary(ordinary) => self.push_ordinary(ordinary)?,
            Record::Write { transaction, write } => self.push_write(transaction, write)?,
            Record::Applying { transaction, records, prepared_at, label } => {
                // A prepared transaction's gid may be reused, so its ID does not show that a record
                // is a repetition.
                let may_be_repeated = prepared_at.is_none();
                // The branch is not open if it has no writes, or if this record is a repetition. A
                // repetition must name the same branch as the original did.
                let mut branch = match self.open.remove(&transaction) {
                    Some(branch) => branch,
                    None if may_be_repeated => {
                        RoutedBranch::at(self.applied.opened(&transaction).unwrap_or(at))
                    }
                    None => RoutedBranch::at(at),
                };
                if may_be_repeated {
                    self.applied.remember(transaction.clone(), branch.opened);
                }
                let applying = ApplyingFact {
                    at,
                    records,
                    prepared_at: prepared_at.unwrap_or_default(),
                    label,
                };
                self.gathering.facts.push(branch.take_fact(
                    self.stream,
                    transaction,
                    Some(applying),
                ));
            }
            Record::Created { transaction } => {
                self.gathering.facts.push(Fact::Created { transaction, at })
            }
            Record::Pending { transaction } => {
                self.gathering.facts.push(Fact::Pending { transaction })
            }
            Record::Marked { transaction, marker } => {
                self.gathering.facts.push(Fact::Marked { transaction, at, marker })
            }
            Record::Commit { transaction, branch, time, involved } => {
                self.push_branch_fact(&transaction);
                let involved = self.involvement(&transaction, involved)?;
                let branch = branch.map(|branch| branch.opened);
                self.gathering.facts.push(Fact::Commit { transaction, branch, at, time, involved });
            }
            Record::Aborted { transaction, branch } => {
                self.push_branch_fact(&transaction);
                // If the record names no branch, it aborts the whole transaction, possibly before
                // its Applying record.
                if branch.is_none() {
                    self.open.remove(&transaction);
                }
                let branch = branch.map(|branch| branch.opened);
                self.gathering.rolled_back.extend(branch);
                self.gathering.facts.push(Fact::Aborted { transaction, branch, at });
            }
            Record::SafeTime { time } => {
                if let Some(terms) = &mut self.terms {
                    terms.safe_time = terms.safe_time.max(time);
                }
                // Only the run's newest safe time becomes a fact, when the run is taken.
                self.gathering.safe_time = self.gathering.safe_time.max(Some(time));
            }
            Record::Schema(schema) => {
                self.table_names.insert(schema.table, schema.name.clone());
                self.gathering.schemas.push(schema);
            }
            Record::Split { children } => {
                let children = self.child_streams(children)?;
                self.gathering.facts.push(Fact::Split { children, at });
            }
        }
        Ok(())
    }

    /// Reports the records received for a transaction's branch, before a record that ends it.
    fn push_branch_fact(&mut self, transaction: &SourceTransactionId) {
        if let Some(branch) = self.open.get_mut(transaction)
            && branch.records > 0
        {
            let fact = branch.take_fact(self.stream, transaction.clone(), None);
            self.gathering.facts.push(fact);
        }
    }

    /// Reports the records of the branches that stay open after the current run.
    pub(super) fn push_open_branch_facts(&mut self) {
        for transaction in std::mem::take(&mut self.gathering.unreported) {
            // A branch that was closed during this run has been reported already.
            let Some(branch) = self.open.get_mut(&transaction) else { continue };
            let has_unreported_writes = branch.records > 0 || !branch.tablets.is_empty();
            if branch.run == self.gathering.run && has_unreported_writes {
                let fact = branch.take_fact(self.stream, transaction, None);
                self.gathering.facts.push(fact);
            }
        }
    }

    /// Replaces the tablet names in a Commit record by the IDs of their streams.
    fn involvement(
        &self,
        transaction: &SourceTransactionId,
        involved: Involved,
    ) -> Result<Involvement, RoutingError> {
        let tablets = match involved {
            Involved::OnlyThisStream => return Ok(Involvement::OnlyThisStream),
            Involved::Discovered => return Ok(Involvement::Discovered),
            Involved::Guessed => return Ok(Involvement::Guessed),
            Involved::Listed(tablets) => tablets,
        };
        let streams = tablets.into_iter().map(|listed| match self.streams.get(&listed.tablet) {
            Some(&stream) => Ok(InvolvedStream { stream, records: listed.records }),
            None => Err(RoutingError::UnknownInvolvedTablet {
                transaction: transaction.clone(),
                tablet: listed.tablet,
            }),
        });
        Ok(Involvement::Listed(streams.collect::<Result<_, _>>()?))
    }

    /// Replaces the tablet names in a Split record by the IDs of their streams.
    fn child_streams(&self, children: Vec<String>) -> Result<Vec<SourceTabletId>, RoutingError> {
        let mut streams = Vec::with_capacity(children.len());
        for tablet in children {
            match self.streams.get(&tablet) {
                Some(&stream) => streams.push(stream),
                None => return Err(RoutingError::UnknownChildTablet { tablet }),
            }
        }
        Ok(streams)
    }
}
