//! Opens a repository from a configuration, and decides whether to trust it.
//!
//! [`settings`] turns the configuration into connections, repositories and keys. [`state`] stores
//! this host's local state for a repository, and [`trust`] compares the repository with that state.
//! [`alias`], [`key_pairs`] and [`write_condition`] detect misconfigured storage and keys.
//! [`backup_cache`] reads the objects that a pure decision asks for, and [`support`] has the
//! helpers that all operations share.
//!
//! # The rules of every operation
//!
//! These hold in this crate and in all that build on it.
//!
//! - An operation has one entry function. It takes time, randomness, paths, progress reporting and
//!   the stop signal as arguments, and returns a result.
//! - **Planning has no side effects.** A dry run and a real run compute the same plan, with the
//!   same pure function.
//! - **Corruption is a finding, not an error.** A check returns an error only if it could not run,
//!   for example because a key is missing or the storage backend is unreachable.
//! - Each crate has its own error type. A conversion keeps the error of another crate directly
//!   under that crate's variant, however many crates it has passed, so one pattern finds it.
//!
//! ```
//! use etcdr_schemas::{Diagnose as _, ExitCode};
//! use etcdr_setup::{Error, OperationError as _};
//!
//! assert_eq!(Error::NoEtcd.exit_code(), ExitCode::Config);
//! assert!(!Error::NoEtcd.is_missing());
//! ```

use chrono::{DateTime, Utc};

pub mod agent_state;
pub mod alias;
pub mod backup_cache;
mod checksum_secrets;
pub mod error;
pub mod found_keys;
pub mod key_pairs;
mod server_encryption;
pub mod settings;
pub mod state;
pub mod support;
pub mod trust;
pub mod write_condition;

pub use error::{Error, OperationError, OperationKind};

/// A function that returns the current time. Operations take a clock as a parameter so that tests
/// can control the time.
pub type Clock = dyn Fn() -> DateTime<Utc> + Send + Sync;
