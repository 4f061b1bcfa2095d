//! Power cuts under the storage engines.

pub mod log;
pub mod tablets;
