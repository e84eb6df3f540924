//! Rebuilds the data of whole members.
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`restore`] | Writes data directories from a backup or a file |
//! | [`salvage`], [`inspect`] | Find out what a damaged data directory still has |
//! | [`drill`] | Restores into a temporary cluster, and checks the result |
//! | [`node`] | The decisions of the supervisor, `etcdr node` |
//!
//! A restore opens its source, builds a plan, which is what `--dry-run` prints, and executes it. It
//! builds the first member's database in a staging directory and runs the checks of `verify` on it.
//! It then copies the database for the other members, writes a WAL and a raft snapshot for each,
//! and renames everything into place. Nothing appears at the target before the last rename.
//!
//! # Examples
//!
//! Plan a restore from a file:
//!
//! ```
//! use etcdr_recovery::restore;
//! use etcdr_repository::Identities;
//! use etcdr_restore_engine::membership::InitialCluster;
//! use etcdr_restore_engine::plan::{Bump, RestoreOptions, Selection, Target};
//!
//! # tokio::runtime::Runtime::new()?.block_on(async {
//! let file = "../../restore-engine/tests/data/history-3.5.30.db";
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
//!     repository_flags: String::new(),
//!     now: chrono::DateTime::UNIX_EPOCH,
//! })?;
//! assert_eq!(planned.report().members.len(), 1);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! # })?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

pub mod drill;
mod error;
pub mod inspect;
pub mod node;
pub mod restore;
pub mod salvage;

pub use error::Error;
