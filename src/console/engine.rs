//! What runs the statements that the session does not know itself: queries, and writes to tables of one's own.

use super::database::{Database, Transaction, Values};
use super::error::Result;
use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;
use std::sync::Arc;

/// A column of an answer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Field {
    pub name: String,
    /// PostgreSQL's number of the type.
    pub type_oid: u32,
    /// -1 for none.
    pub type_modifier: i32,
}

/// What a statement does to its transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Access {
    /// It reads no table but views and the catalogue, or one at a time that it names (`AS OF`).
    Constant,
    Read,
    Write,
    /// It cannot be rolled back, and always answers with this tag.
    Single(&'static str),
}

/// What is known of a statement before it runs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Description {
    pub access: Access,
    /// The types of `$1`, `$2`, ….
    pub parameters: Vec<u32>,
    /// `None` where it answers no rows.
    pub fields: Option<Vec<Field>>,
}

/// What a statement answers. Dropping it ends the statement.
pub struct Answer {
    /// In PostgreSQL's text forms, some at a time.
    pub rows: BoxStream<'static, Result<Vec<Values>>>,
    /// `None` is `SELECT` with the number of rows.
    pub tag: Option<String>,
    /// SQLSTATE and message.
    pub notices: Vec<(&'static str, String)>,
}

/// A view of the schema `untorn`: the daemon's state as a table.
#[async_trait]
pub trait View: Send + Sync {
    fn name(&self) -> &str;

    fn fields(&self) -> Vec<Field>;

    async fn rows(&self) -> Result<Vec<Values>>;
}

/// A statement's session.
pub trait Context: Send + Sync {
    fn user(&self) -> String;

    /// The database's name that the client asked for.
    fn database_name(&self) -> String;

    fn backend_pid(&self) -> i32;

    /// A setting as `SHOW` prints it; the name in any case.
    fn setting(&self, name: &str) -> Option<String>;

    /// All of them, by name.
    fn settings(&self) -> Vec<(String, String)>;

    /// Sets one, as `set_config` does.
    fn set(&self, name: &str, value: &str, is_local: bool) -> Result;

    /// When the transaction began, in microseconds since 1970.
    fn began_micros(&self) -> u64;

    fn views(&self) -> Vec<Arc<dyn View>>;

    /// The tables. 55000 on a standby.
    fn database(&self) -> Result<Arc<dyn Database>>;

    /// Refuses (42501) a user who may see no rows. A statement asks before it reads a table of the database.
    fn may_read(&self) -> Result;

    /// The session's transaction, begun by the first call. The session ends it.
    fn transaction(&self) -> Result<Arc<dyn Transaction>>;
}

#[async_trait]
pub trait Engine: Send + Sync {
    /// Only reads one statement: a syntax error in a string of several keeps all of them from running.
    fn check_syntax(&self, statement: &str) -> Result;

    /// `parameters` has the types that the client names, 0 where it leaves that open. Changes nothing; a statement of
    /// [`Access::Single`] is not compared with the tables before it runs.
    async fn prepare(
        &self,
        statement: &str,
        parameters: &[u32],
        context: &Arc<dyn Context>,
    ) -> Result<Arc<dyn Prepared>>;
}

#[async_trait]
pub trait Prepared: Send + Sync {
    fn description(&self) -> &Description;

    /// `parameters` in their text forms. A write is done when this returns.
    async fn execute(&self, parameters: &[Option<Bytes>], context: &Arc<dyn Context>) -> Result<Answer>;
}
