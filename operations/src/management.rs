//! Reports on and maintains a repository as a whole.
//!
//! [`list`], [`timeline`], [`clusters`], [`data_loss`], [`drill_reports`], [`upkeep`] and [`audit`]
//! report on the backups. [`prune`], [`copy`] and [`keys`] delete, replicate and re-encrypt them,
//! and [`holds`] protects them from deletion.

pub mod audit;
pub mod clusters;
pub mod copy;
pub mod data_loss;
pub mod drill_reports;
pub mod holds;
pub mod keys;
pub mod list;
mod notify;
pub mod prune;
mod reports;
pub mod timeline;
pub mod upkeep;
