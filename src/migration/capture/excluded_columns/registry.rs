//! The state of all sources' columns, which their streams, copies and schema readers share.

use super::examine::Candidate;
use super::known::{Fact, Known, Numbered, Rule, Rules, WITHHELD};
use super::learned::LearnedNames;
use super::store::{self, Change, Database, Record};
use super::{ColumnName, ExcludedColumns};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::sync::Arc;
use tokio::sync::OnceCell;
use untorn_core::naming::columns::ColumnPattern;
use untorn_core::naming::schema_at_source;
use untorn_core::timeline::columns::TableColumns;
use untorn_pg_client::{Failure, Target};

/// The settings that keep columns from the replica.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct ColumnPolicy {
    pub excluded: Vec<ColumnPattern>,
    /// Whether every new column is withheld until it is admitted, even if its history is known.
    pub withholds_new: bool,
    pub admitted: Vec<ColumnPattern>,
}

impl ColumnPolicy {
    /// Whether all columns are replicated.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.excluded.is_empty() && !self.withholds_new
    }

    /// Returns the rules of the servers that have the schema `base` at the replica, or none if that
    /// is empty. A pattern may name a schema as either side does.
    fn rules(&self, base: &str) -> Arc<Rules> {
        let at_source = |patterns: &[ColumnPattern]| {
            let mut rules = Vec::new();
            for pattern in patterns {
                let text = pattern.to_string();
                if !base.is_empty()
                    && let Some(schema) = schema_at_source(base, &pattern.schema)
                {
                    let pattern = ColumnPattern { schema: schema.to_owned(), ..pattern.clone() };
                    rules.push(Rule { text: text.clone(), pattern });
                }
                rules.push(Rule { text, pattern: pattern.clone() });
            }
            rules
        };
        Arc::new(Rules {
            shard_group: base.to_owned(),
            excluded: at_source(&self.excluded),
            admitted: at_source(&self.admitted),
            withholds_new: self.withholds_new,
        })
    }
}

/// What this process knows about a server, besides its columns.
#[derive(Default)]
pub(super) struct Server {
    /// The identity of its present database.
    pub(super) origin: String,
    /// The role of its stream, once this process has opened that. Only then does it examine columns.
    pub(super) role: Option<String>,
    /// The columns that were unexamined when its catalog was last read.
    pub(super) unexamined: Vec<Candidate>,
    /// Earlier such columns, and the WAL position by which their notes must have arrived.
    pub(super) awaited: Option<(Vec<Candidate>, u64)>,
    /// The withheld columns that were dropped when its catalog was last read, by their tables' OIDs
    /// and their attribute numbers.
    pub(super) dropped: Vec<(u32, i16)>,
    /// Earlier such columns, and a WAL position after which no row has them.
    pub(super) leaving: Option<(Vec<(u32, i16)>, u64)>,
    /// The withheld columns that its catalog had last, except those of partitions.
    pub(super) withheld: BTreeSet<ColumnName>,
}

#[derive(Default)]
pub(super) struct State {
    servers: BTreeMap<String, Server>,
    numbered: BTreeMap<Database, Numbered>,
    /// The notes of prepared transactions, by XID.
    pub(super) prepared: BTreeMap<(Database, u32), Vec<Arc<TableColumns>>>,
    learned: Arc<LearnedNames>,
    pub(super) unsaved: Vec<Record>,
}

impl State {
    pub(super) fn server(&mut self, name: &str) -> &mut Server {
        self.servers.entry(name.to_owned()).or_default()
    }

    pub(super) fn database(&mut self, server: &str) -> Database {
        Database { server: server.to_owned(), origin: self.server(server).origin.clone() }
    }

    pub(super) fn known(&mut self, database: Database, rules: &Arc<Rules>) -> Known {
        let numbered = self.numbered.entry(database).or_default().clone();
        Known { rules: Arc::clone(rules), numbered, learned: Arc::clone(&self.learned) }
    }

    /// Changes what is known about a database. The value is lent, so that nothing is copied unless
    /// somebody else still uses it.
    pub(super) fn change<T>(
        &mut self,
        database: &Database,
        rules: &Arc<Rules>,
        change: impl FnOnce(&mut Known) -> T,
    ) -> T {
        let numbered = self.numbered.entry(database.clone()).or_default();
        let mut known = Known {
            rules: Arc::clone(rules),
            numbered: take(numbered),
            learned: take(&mut self.learned),
        };
        let result = change(&mut known);
        *numbered = known.numbered;
        self.learned = known.learned;
        result
    }
}

/// The excluded and withheld columns of all sources.
pub struct Registry {
    pub(super) policy: ColumnPolicy,
    /// The server that stores the records. Without one, they last only as long as this value.
    replica: Option<Target>,
    pub(super) state: Mutex<State>,
    loaded: OnceCell<()>,
    /// Held while records are being saved.
    saving: tokio::sync::Mutex<()>,
}

impl Registry {
    #[must_use]
    pub fn new(policy: ColumnPolicy, replica: Option<Target>) -> Arc<Self> {
        Arc::new(Self {
            policy,
            replica,
            state: Mutex::default(),
            loaded: OnceCell::new(),
            saving: tokio::sync::Mutex::default(),
        })
    }

    /// Returns the view of one source server, which has the schema `base` at the replica.
    #[must_use]
    pub fn of_server(self: &Arc<Self>, server: &str, base: Option<&str>) -> ExcludedColumns {
        ExcludedColumns {
            registry: Arc::clone(self),
            server: server.to_owned(),
            rules: self.policy.rules(base.unwrap_or_default()),
        }
    }

    /// Reads the records of earlier processes, unless that has been done.
    pub(super) async fn load(&self) -> Result<(), Failure> {
        let Some(replica) = &self.replica else { return Ok(()) };
        self.loaded.get_or_try_init(async || self.load_from(replica).await).await.copied()
    }

    /// Reads the records again, because another daemon may have been the leader meanwhile.
    pub async fn reload(&self) -> Result<(), Failure> {
        match &self.replica {
            Some(replica) if self.loaded.initialized() => {
                self.save().await?;
                self.load_from(replica).await
            }
            _ => self.load().await,
        }
    }

    /// Replaces the state with the records that a replica has.
    pub async fn load_from(&self, replica: &Target) -> Result<(), Failure> {
        let records = store::load(replica).await?;
        let mut rules_by_group = BTreeMap::new();
        let mut state = State::default();
        for Record { database, shard_group, change } in records {
            state.server(&database.server).origin.clone_from(&database.origin);
            let rules = rules_by_group
                .entry(shard_group)
                .or_insert_with_key(|group: &String| self.policy.rules(group));
            match change {
                // An exclusion counts for as long as its pattern is configured.
                Change::Fact(Fact::Omitted(column))
                    if column.rule != WITHHELD
                        && rules.excluded.iter().all(|rule| rule.text != column.rule) => {}
                Change::Fact(fact) => {
                    state.change(&database, rules, |known| known.add(&fact));
                }
                Change::Prepared { xid, tables } => {
                    state.prepared.insert((database, xid), tables);
                }
                Change::Ended { .. } => {}
            }
        }

        // A server's own answer is newer than its records.
        let mut shared = self.state.lock();
        for (name, server) in shared.servers.iter().filter(|(_, server)| !server.origin.is_empty())
        {
            state.server(name).origin.clone_from(&server.origin);
        }
        *shared = state;
        Ok(())
    }

    /// Makes all records durable.
    pub(super) async fn save(&self) -> Result<(), Failure> {
        self.save_at(self.replica.as_ref()).await
    }

    /// Stores the records that are not durable yet at a replica. Without one, they are kept.
    pub async fn save_at(&self, replica: Option<&Target>) -> Result<(), Failure> {
        let Some(replica) = replica else { return Ok(()) };
        let _turn = self.saving.lock().await;
        // The records stay in the list until they are saved, in case this call is canceled.
        let records = self.state.lock().unsaved.clone();
        if !records.is_empty() {
            store::save(replica, &records).await?;
        }
        self.state.lock().unsaved.drain(..records.len());
        Ok(())
    }
}
