//! The console: the replica's tables and the daemon's state for any PostgreSQL tool, and over HTTP and WebSocket.

pub mod database;
pub mod engine;
pub mod error;
pub mod replica;
