//! The health of a server, as all connections of this process see it (rule "one health record").
//!
//! A daemon calls `LoginHealth::watch` for each of its logins. From then on, every session of that
//! login reports here, whichever `Target` has opened it. Like the metrics, the records belong to
//! the process, so no connection can be left out. Other commands watch nothing.

mod fault;
mod record;

pub use record::Outage;
pub(crate) use record::PasswordHash;

use crate::login::Session;
use crate::{Failure, Sql, Target};
use parking_lot::Mutex;
use record::Record;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Instant;
use tokio::sync::Notify;
use untorn_core::problem::ServerState;

/// The watched records, by `Target::login_key`.
static RECORDS: Mutex<BTreeMap<Arc<str>, Weak<Mutex<Record>>>> = Mutex::new(BTreeMap::new());

/// Signals that a record may have ceased to be sound.
static REPORTED: Notify = Notify::const_new();

/// Waits until one of these logins has failed, or is in doubt.
pub async fn until_doubted(logins: &[LoginHealth]) {
    loop {
        let reported = REPORTED.notified();
        if !logins.iter().all(|login| login.record.lock().is_sound(Instant::now())) {
            return;
        }
        reported.await;
    }
}

/// Changes a record, and wakes its monitor.
fn update<T>(record: &Mutex<Record>, change: impl FnOnce(&mut Record) -> T) -> T {
    let result = change(&mut record.lock());
    REPORTED.notify_waiters();
    result
}

/// Whether a failed login shows that the server is stopped, stopping or starting.
#[must_use]
pub fn is_down(login: &Failure) -> bool {
    fault::of_login(login) == ServerState::Down
}

/// The record of one user at one database. It is kept while a clone of this handle exists.
#[derive(Clone)]
pub struct LoginHealth {
    target: Target,
    record: Arc<Mutex<Record>>,
}

impl LoginHealth {
    #[must_use]
    pub fn watch(target: Target) -> Self {
        let mut records = RECORDS.lock();
        let record = records.get(&target.login_key).and_then(Weak::upgrade).unwrap_or_default();
        records.insert(Arc::clone(&target.login_key), Arc::downgrade(&record));
        Self { target, record }
    }

    #[must_use]
    pub fn outage(&self) -> Option<Outage> {
        self.record.lock().outage(Instant::now()).cloned()
    }

    /// When a login last succeeded after others had failed.
    #[must_use]
    pub fn recovered_at(&self) -> Option<Instant> {
        self.record.lock().recovered_at
    }

    /// Logs in if the server is in doubt or has failed, and no other task is trying. So an outage
    /// ends with its cause, even if nothing needs a new session.
    pub async fn probe_if_needed(&self) {
        if self.record.lock().needs_probe(Instant::now()) {
            self.probe().await;
        }
    }

    /// Logs in, only to update the record.
    pub async fn probe(&self) {
        Box::pin(self.target.open::<Sql>(None)).await.ok();
    }
}

/// A session's connection to its login's record. It does nothing unless that is watched.
#[derive(Clone, Default)]
pub(crate) struct Reporter {
    record: Weak<Mutex<Record>>,
    /// Whether a login can fail although the server is healthy: the session is optional, or is of
    /// a kind that has limits of its own.
    is_inconclusive: bool,
}

impl Reporter {
    pub(crate) fn of<S: Session>(target: &Target) -> Self {
        let record = RECORDS.lock().get(&target.login_key).cloned().unwrap_or_default();
        Self { record, is_inconclusive: target.is_optional || !S::IS_ORDINARY }
    }

    /// Runs a login and records its result, unless the server has just rejected this password.
    pub(crate) async fn log_in<T>(
        &self,
        password: impl Future<Output = PasswordHash>,
        login: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let Some(record) = self.record.upgrade() else { return login.await };
        if self.is_inconclusive {
            // The probe then makes an ordinary login, at all hosts.
            return login.await.inspect_err(|_| update(&record, |it| it.doubt(Instant::now())));
        }
        let password = password.await;
        let began_at = Instant::now();
        update(&record, |it| it.admit(password, began_at))?;
        let result = login.await;
        update(&record, |it| it.on_login(result.as_ref().err(), began_at, Instant::now()));
        result
    }

    /// Records a statement's error, and returns it.
    pub(crate) fn failed(&self, failure: Failure) -> Failure {
        if let Some(record) = self.record.upgrade() {
            update(&record, |it| it.on_failed_statement(&failure, Instant::now()));
        }
        failure
    }
}
