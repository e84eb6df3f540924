//! Reads, checks and rebuilds etcd data directories and snapshots, without a running etcd.
//!
//! An etcd snapshot is a bbolt database that holds two kinds of data. The first is the key space
//! with its revision history, and the leases, users and alarms. The second describes the original
//! cluster: its members, raft position and versions. A restore must preserve the first kind byte
//! for byte and replace the second, so that every supported etcd version starts on the result. This
//! crate implements the necessary file formats and verifies everything that it reads. It reads each
//! new data directory back before it renames the directory into place.
//!
//! # Reading order
//!
//! The modules form layers. Each module uses only the modules listed before it.
//!
//! - [`durable`], [`local`], [`outfile`], [`temporary`]: the local file system. All changes go
//!   through [`durable::Disk`], which tests can stop at any step.
//! - File formats, one per module: [`bolt`] (pages, trees, writing, patching), [`mvcc`] (records of
//!   the `key` bucket), [`buckets`], [`facts`] (the revision, compaction state and raft position of
//!   a database), [`membership`], [`schema`] (data of an untested version), [`wal`], [`snap`].
//! - [`stream`]: a single sequential pass over snapshot data, which splits the data, limits its
//!   size and hashes it while it is written.
//! - [`scan`]: all records in revision order. Computes HashKV, the live keys and the state at a
//!   revision in a fixed amount of memory.
//! - [`check`]: verifies snapshot data or a data directory (at the levels `content`, `structure`
//!   and `semantic`), and summarizes its contents (`inspect`).
//! - `ordered`: the records in revision order, from two passes in file order.
//! - [`replay`]: builds the database at a given revision from a snapshot and the archived changes
//!   that followed it ([`segment`]).
//! - [`salvage`]: applies a member's WAL to a database, and recovers the readable records of a
//!   corrupt database.
//! - [`kubernetes`]: the Kubernetes objects in a database, facts about each Kubernetes release, and
//!   the post-restore checklist.
//! - [`mod@plan`] and [`restore`]: plan a restore without side effects, and then execute the plan.
//!
//! To follow a restore, start with [`plan::plan`] and [`restore::restore`]. To follow a check,
//! start with [`semantic::examine`].
//!
//! # Invariants
//!
//! - All input is untrusted. Lengths, counts and page IDs are checked before use. Every
//!   allocation, loop and recursion has a limit, whatever size a file declares. A panic on any
//!   input is a bug.
//! - Memory use does not grow with the database, apart from a few bits per page and one bit per
//!   record. When a table is full, further records go to a scratch file or are read in another
//!   pass.
//! - Time, randomness and paths are passed as arguments. The same plan and source always produce
//!   the same bytes.
//! - A check reports corruption as a [`Finding`](etcdr_schemas::report::Finding). An [`Error`]
//!   means that the check could not run. A restore turns findings of corruption into errors.
//! - A restore never overwrites or deletes existing files, except the leftovers of an interrupted
//!   restore of the same target. It builds the result next to the target, verifies and syncs it,
//!   and renames it last.
//!
//! # Example
//!
//! ```
//! use std::io::Cursor;
//!
//! use etcdr_restore_engine::bolt::{Db, writer::Writer};
//! use etcdr_restore_engine::check::structure::check;
//! use etcdr_restore_engine::mvcc::RowKey;
//! use etcdr_restore_engine::{facts, scan};
//! use etcdr_schemas::{NoProgress, Revision};
//!
//! # fn main() -> Result<(), etcdr_restore_engine::Error> {
//! // A database with one record: key `a` was put at revision 2.
//! let value = b"\x0a\x01a\x10\x02\x18\x02\x20\x01\x2a\x01x";
//! let mut writer = Writer::create(Cursor::new(Vec::new()), 4096)?;
//! writer.bucket(b"key")?;
//! writer.row(&RowKey::put(Revision(2), 0).encode(), value)?;
//! let mut image = writer.finish()?.into_inner();
//!
//! let db = Db::open(image.clone())?;
//! assert_eq!(check(&db, 1, &NoProgress)?, []);
//! assert_eq!(facts::facts(&db)?.revision, Revision(2));
//! assert_eq!(scan::live_keys(&db, None)?, 1);
//!
//! // The check detects a flipped bit in the ID of the root page.
//! image[2 * 4096] ^= 1;
//! let findings = check(&Db::open(image)?, 1, &NoProgress)?;
//! assert_eq!(findings[0].code, "bolt.page.id");
//! # Ok(())
//! # }
//! ```

pub mod error;
pub mod findings;

pub mod check;
mod disk;
mod format;
pub mod index;
pub mod kubernetes;
pub mod lineage;
mod ordered;
pub mod plan;
pub mod replay;
pub mod restore;
pub mod salvage;
pub mod scan;
pub mod stream;

pub use check::status::{Status, status};
pub use check::{inspect, semantic, status};
pub use disk::flocks::LockHolder;
pub use disk::pipe::{BackgroundWriter, write_in_background};
pub use disk::{durable, local, outfile, temporary};
pub use error::{Error, Obstacle, Result};
pub use format::{bolt, buckets, facts, membership, mvcc, schema, segment, snap, wal};
