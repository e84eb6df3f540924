//! Finds and reads individual snapshots.
//!
//! [`resolve`] turns a name or a path into restorable data. It searches secondary repositories with
//! [`replicas`], and the snapshots of other tools with [`files`]. [`verify`], [`inspect`],
//! [`mod@get`] and [`export`] read the result.

pub(crate) mod anomalies;
pub mod export;
pub mod files;
pub mod get;
pub mod inspect;
pub mod replicas;
pub mod resolve;
pub mod verify;
