//! The operations that an administrator runs against the servers of an installation.
//!
//! **Owns** setting the servers up, changing which side is the primary, dropping slots, and
//! removing untorn again. Each operation takes a struct of options. One that is interactive prints
//! to a writer, and reaches the user otherwise only through [`User`].
//!
//! **Uses** `service` and the crates that it uses. A running daemon uses nothing from here.

mod address;
mod administrator;
mod catalog;
mod daemon_login;
mod error;
mod files;
pub mod gaps;
pub mod init;
pub mod kubernetes_secret;
pub mod limits;
mod lock_wait;
mod names;
mod passwords;
pub mod promotion;
pub mod promotion_text;
pub mod retire;
pub mod slots;
pub mod switchover;
pub mod uninstall;
mod user;

pub use error::SetupError;
pub use user::{User, connect_confirmed};
