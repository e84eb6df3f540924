//! The operations of etcdr: backup, verification, retention, restore and recovery.
//!
//! An operation combines three libraries: the etcd client (`node`), the restore engine and the
//! repository. Each operation has one entry function, which takes time, randomness, paths, progress
//! reporting and the stop signal as arguments, and returns a result. The command line renders that
//! result, and the agent calls the same functions.
//!
//! # Layers
//!
//! Code that one command uses is in that command's module. Code that several commands use is in a
//! shared module, and each of these uses only the ones above it in this table.
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`support`] | Schedules, the stop signal, webhooks |
//! | `backup_cache` | Reads the objects that a pure decision asks for |
//! | [`setup`] | Opens a repository and decides whether to trust it |
//! | [`platform`] | Detects and controls what runs etcd on this host |
//! | [`save`] | Adds snapshots to a repository |
//! | [`archive`] | The change archive for point-in-time recovery |
//! | [`lookup`] | Turns a name or a path into restorable data |
//! | [`reports`] | Stores and reads the reports of audits and drills |
//!
//! A command may use an earlier command, as [`drill`] uses [`restore`]. [`exit_code`] classifies
//! the reports of all commands as a success, a warning or a failure.
//!
//! # Invariants
//!
//! - **The manifest is written last.** A snapshot exists only after its data has been scanned,
//!   stored and read back. A run that fails or is killed leaves at most an orphaned object, which a
//!   later prune deletes.
//! - **Deletion uses the reverse order**: deletion log, manifests, snapshot data. Every listed
//!   manifest therefore has its data at all times.
//! - **Planning has no side effects.** A dry run and a real run compute the same plan, with the
//!   same pure function.
//! - **Corruption is a finding, not an error.** A check returns an error only if it could not run,
//!   for example because a key is missing or the storage backend is unreachable.
//! - **Every error states** whether a retry can help, what is safe, and what to do next
//!   ([`Diagnose`](etcdr_schemas::Diagnose)). Errors are returned, and the caller reports them.
//! - Time and randomness are arguments, blocking work runs on blocking threads, and every queue and
//!   list has a limit.
//!
//! # Examples
//!
//! Plan a restore from a file:
//!
//! ```
//! use etcdr_operations::restore;
//! use etcdr_repository::Identities;
//! use etcdr_restore_engine::membership::InitialCluster;
//! use etcdr_restore_engine::plan::{Bump, RestoreOptions, Selection, Target};
//!
//! # tokio::runtime::Runtime::new()?.block_on(async {
//! let file = "../restore-engine/tests/data/history-3.5.30.db";
//! let opened = restore::open_file(file.into(), false, Identities::none()).await?;
//! let planned = opened.plan(RestoreOptions {
//!     command: "etcdr restore --file snapshot.db".to_owned(),
//!     initial_cluster: InitialCluster::parse("a=http://localhost:2380")?,
//!     token: "a-new-cluster".to_owned(),
//!     targets: vec![Target {
//!         name: "a".to_owned(),
//!         data_dir: "/no/such/directory/a".into(),
//!         wal_dir: None,
//!         advertise: None,
//!     }],
//!     target_version: None,
//!     bump: Bump::AUTO,
//!     mark_compacted: false,
//!     replace: false,
//!     skip_hash_check: false,
//!     keep_alarms: false,
//!     selection: Selection::default(),
//!     owner: None,
//!     has_receipt_in_volume: false,
//!     pinned_name: None,
//!     now: chrono::DateTime::UNIX_EPOCH,
//! })?;
//! assert_eq!(planned.report().members.len(), 1);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! # })?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

use chrono::{DateTime, Utc};

// Shared by the commands.
pub mod archive;
mod backup_cache;
mod error;
pub mod exit_code;
pub mod lookup;
pub mod platform;
pub mod reports;
pub mod save;
pub mod setup;
pub mod support;

// The commands.
pub mod audit;
pub mod copy;
pub mod diff;
pub mod doctor;
pub mod drill;
pub mod export;
pub mod get;
pub mod holds;
pub mod inspect;
pub mod install;
pub mod keys;
pub mod list;
pub mod losses;
pub mod maintenance;
pub mod node;
pub mod prune;
pub mod recover;
pub mod restore;
pub mod revert;
pub mod salvage;
pub mod status;
pub mod undelete;
pub mod verify;

pub use error::{Error, OperationKind};

/// A function that returns the current time. Operations take a clock as a parameter so that tests
/// can control the time.
pub type Clock = dyn Fn() -> DateTime<Utc> + Send + Sync;
