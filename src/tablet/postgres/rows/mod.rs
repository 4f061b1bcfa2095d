//! What a run of staged writes comes to, pure: [`coalesce`] finds the last write of each key, and [`changes`] makes columns of it.
//!
//! A column is an [`mod@array`], of texts or in the server's [`binary`] form; [`copy_form`] is that of COPY.

pub mod array;
pub mod binary;
pub mod changes;
pub mod coalesce;
pub mod copy_form;
pub mod narrow_columns;
