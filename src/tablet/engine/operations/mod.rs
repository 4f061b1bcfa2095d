//! What a tablet is asked to do. An operation joins several parts in atomic steps, and changes each by that part's own methods.
//!
//! | what | files |
//! |---|---|
//! | storing provisional records; filling a row whose key changed | `provisional`; `moved_rows` |
//! | applying decisions | `apply` |
//! | its cases: truncations, rows without a key, rows that change their server, cells that wait for a copy | `truncate`, `removal`, `beside`, `unfilled` |
//! | taking a copy in; a stream leaves | `copy`; `leaving` |
//! | tables of one's own; what goes as time passes | `local`; `upkeep` |
//! | serving a copy to a next replica | `served_rows` |

mod apply;
mod beside;
mod copy;
mod leaving;
pub(super) mod local;
mod moved_rows;
mod provisional;
mod removal;
mod served_rows;
mod truncate;
mod unfilled;
mod upkeep;
