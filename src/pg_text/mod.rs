//! PostgreSQL's text forms of values: each type is read in its usual spellings, and printed as PostgreSQL prints it. Pure.
//!
//! Tables of one's own, the console's protocol and its SQL all read and print here.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod array;
pub mod calendar;
pub mod decimal;
pub mod float;
pub mod interval;
pub mod json;
pub mod scalar;

/// Why a text is no value of a type.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Misfit {
    Syntax,
    Range,
    Length,
    /// An escape stands for one, which no text may hold.
    ZeroByte,
}
