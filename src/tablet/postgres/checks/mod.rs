//! What a server refuses: looked for before the start ([`check`]). `apply::find_refused` finds it when it has happened.
//!
//! [`given_up`] lets somebody skip a refused transaction. `rows::narrow_columns` and [`onward_publication`] know two causes.

pub mod check;
mod citus;
pub mod given_up;
pub mod onward_publication;
pub mod remedy;
mod schema;
