//! The transaction log, the data directory, and the replica's schema `untorn`.

mod full_disk;
#[cfg(feature = "full")]
mod log_engines;
#[cfg(feature = "full")]
mod log_faults;
mod log_owners;
mod own_schema;
mod power_cut;
mod released;
