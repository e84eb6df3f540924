//! Stores etcd snapshots in a repository, which is a directory or a bucket.
//!
//! A snapshot has two main objects. The snapshot data, called the *image* in the code, is the exact
//! file that `etcdctl snapshot save` writes, compressed into zstd frames and encrypted with age.
//! The manifest describes the snapshot data.
//!
//! The manifest is the commit point. It is written last, with a conditional write, and it can only
//! describe a [`ProvenImage`], which is snapshot data that has been read back and verified. A
//! truncated stream, a full disk or a lost upload part therefore never leaves a snapshot behind.
//!
//! ```text
//! write   begin_image -> ImageUpload -> StagedImage -> publish_image -> StoredImage
//!                     -> read_back -> ProvenImage -> commit
//! read    list, resolve, manifest, chain -> open_image -> SealedImage -> chunks | random
//! delete  inventory -> retention::decide -> record_pruned -> delete_snapshot -> sweep
//! ```
//!
//! The layers, in reading order:
//!
//! - [`layout`] builds and parses every object key. Below it, the private `store` module turns a
//!   [`Location`] into a storage backend with explicit timeouts and limits. That module validates
//!   the backend's variables, and is the only layer that retries requests ([`RetryPolicy`]).
//! - [`image`] writes and reads snapshot data. A [`Tap`] observes the plaintext during an upload,
//!   and a [`Spool`] buffers data in a local file when the backend is slower than etcd.
//! - `publish` commits uploaded data as a snapshot. `open` reads the data, and verifies it before
//!   it is parsed. [`newest`] has pure functions that determine the order, health and age of
//!   snapshots, and which etcd clusters share a cluster name. [`catalog`] and [`names`] find
//!   snapshots, and [`chain`] checks the links between their manifests.
//! - [`inventory`] lists everything under a cluster's prefix, usable or not, for audits and
//!   deletions. [`retention`] decides what to delete, without side effects. [`holds`] protects
//!   snapshots, [`ledger`] is the deletion log, and [`sweep`] deletes objects.
//! - [`claims`] has the locks that assign a scheduled run to one agent, and the recipient lists
//!   that agents publish. [`reports`] stores audit and drill reports, and `recovery` stores the
//!   records through which supervisors agree on a new cluster. `segments` is the change archive.
//!   `precedence` decides which of two overlapping segments counts, and `ballot` and `voting`
//!   choose a segment's contents on a storage backend without conditional writes.
//! - [`lineages`] groups snapshots and timelines into lineages, finds their ends, and decides which
//!   raise an alarm. It is here because resolving `latest` needs it.
//! - [`keys`] (age) handles encryption, and [`sign`] (minisign) handles signatures. [`unpack`]
//!   opens external snapshot files.
//!
//! Invariants:
//!
//! - A write is complete only after it has been read back. Votes are verified by their readers
//!   instead. A deletion counts only if the storage backend confirmed it for that object. All
//!   writes of small objects, and every "not found", go through `store::objects`.
//! - Every request has a timeout. `store::retry` retries for a bounded time, and converts library
//!   panics into errors. One table, `error::fault`, classifies the error codes of storage backends.
//! - Only object_store parses the objects of a listing. `store::listing_page` first rejects a page
//!   that is not a listing, or is truncated without a token. `store::batch_request` rejects a batch
//!   response that omits an object.
//! - Requests for many objects go through `Repository::overlap`, which limits their number and
//!   size, and backs off when throttled. A write whose order matters waits for a `Turn`.
//! - A deletion from a signed cluster is logged only with the signing key. Only an operator signs a
//!   page afterward.
//! - Re-encrypted copies of one save count as one snapshot (`inventory::reencrypted`).
//! - Manifests, lock records, reports and deletion log pages are created with conditional writes
//!   and never modified. Writers therefore need neither mutual exclusion nor synchronized clocks.
//! - All stored data is untrusted. Sizes and checksums are verified before anything is parsed, the
//!   seek table limits the decompressed size, and the last chunk is returned only after the
//!   checksum of the content has matched.
//! - Queues, upload parts, listings and retries have limits, so memory use does not grow with the
//!   database.
//! - Retention never deletes a held snapshot or the newest healthy snapshot. Garbage collection
//!   never deletes an object within the grace period, or snapshot data that a manifest references.
//!   An unreadable manifest is assumed to reference any snapshot data.
//! - Only this crate uses object_store, zstd, age and minisign. It handles object keys, manifests
//!   and bytes, and leaves the contents of an etcd database to the restore engine.
//!
//! Memory budgets:
//!
//! | Part | Budget |
//! |---|---|
//! | Download | 48 MiB per snapshot, or 28 MiB in an agent, and 20 MiB for the connections |
//! | A later pass over the cached download | 24 MiB |
//! | Upload | Three parts of 5 MiB, or up to eight on a fast link. Larger parts above 39 GiB |
//! | Segments read ahead, for a restore | 20 MiB, or 80 MiB if the base has at most 1 GiB |
//! | Segments read ahead, for `diff` | 20 MiB, or 60 MiB if one exceeds 10 MiB |
//!
//! Start with [`Repository`] and its methods in `publish.rs`.
//!
//! ```
//! use chrono::DateTime;
//! use etcdr_repository::{Location, Repository, SealOptions, StoreOptions};
//! use etcdr_schemas::repository::{FORMAT, RepositoryInfo};
//! use etcdr_schemas::{ClusterName, Revision, SnapshotId};
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let now = DateTime::UNIX_EPOCH;
//! let info = RepositoryInfo {
//!     format: FORMAT,
//!     repository_id: "0".repeat(32),
//!     created_at: now,
//!     recipients: Vec::new(),
//!     unencrypted: true,
//!     conditional_writes: None,
//!     extra: serde_json::Map::new(),
//! };
//! let location: Location = "memory:".parse()?;
//! let repository = Repository::init(&location, &StoreOptions::default(), info).await?;
//!
//! let cluster = ClusterName::default();
//! let options = SealOptions::new(None);
//! let mut upload = repository.begin_image(&cluster, options, now, 7, (), 0).await?;
//! upload.write("the bytes of a snapshot file".into()).await?;
//! let (staged, ()) = upload.finish().await?;
//! let stored = repository.publish_image(staged, &SnapshotId::new(now, Revision(12), 7)).await?;
//! let proven = repository.read_back(&stored).await?;
//!
//! // The data is verified, but the snapshot does not exist until it has a manifest.
//! assert!(repository.list(&cluster).await?.ids.is_empty());
//! repository.discard(proven).await?;
//! # Ok(())
//! # }
//! ```

pub mod ballot;
mod hashing;
mod known_digests;
pub mod layout;
mod store;

mod lost_info;
mod repository;

mod bridge;
mod host_files;
pub mod image;
mod open;
mod publish;
mod rewrap;
mod transfer;

pub mod unpack;

mod batch_delete;
mod scan;

mod accepted_losses;
mod activity;
pub mod catalog;
pub mod chain;
pub mod claims;
mod copies;
pub mod inventory;
pub mod lineages;
pub mod names;
pub mod newest;
mod overview;
pub mod precedence;
mod records;
mod recovery;
pub mod reports;
mod segments;
mod voting;

pub mod holds;
pub mod ledger;
pub mod retention;
pub mod sweep;

mod checksum_keys;
mod found_keys;
pub mod keys;
pub mod sign;

mod cache;
mod download_cache;
mod error;
mod files;
mod ownership;

pub use activity::Activity;
pub use cache::Stamp;
pub use catalog::{Listing, LoadedManifest, ManifestStamps, RecentSnapshots};
pub use chain::Chain;
pub use checksum_keys::{ChecksumKeys, RememberedSecret};
pub use claims::{Claim, Slot};
pub use download_cache::DownloadCache;
pub use error::{BoxError, Error, Result, StoreFault};
pub use files::read_secret_file;
pub use found_keys::VerifyingRepository;
pub use holds::HoldState;
pub use host_files::{FileContent, HostArchive, HostDirectory, HostFile};
pub use image::index::KeyIndex;
pub use image::random::RandomImage;
pub use image::seal::Tap;
pub use image::spool::Spool;
pub use image::{
    ImageUpload, PlainChunks, ProvenImage, SealOptions, SealedImage, StagedImage, StoredImage,
};
pub use inventory::{
    ClusterObjects, ExaminedManifest, Grace, ImageBytes, Inventory, ListingScope, StoredObject,
};
pub use keys::{Identities, Recipients, temporary_key};
pub use layout::{AuditReportName, ReportName};
pub use ledger::{DeletedSnapshot, Ledger, Origin, RecordedDeletions};
pub use lineages::{Lineages, Loss, Predecessors, SnapshotStates, SplitBrain};
pub use names::{Resolved, SnapshotName};
pub use newest::{
    Candidate, Clusters, Lineage, LineagePlace, SnapshotTime, Succession, VerificationStatus,
};
pub use overview::{ArchiveTails, ClusterOverview, Overview};
pub use ownership::write_as_directory_owner;
pub use publish::{Committed, Discard};
pub use reports::StoredReport;
pub use repository::{InfoSignature, MAX_SNAPSHOTS, Repository};
pub use segments::{ListedSegment, OpenSegment, PackedBlocks, SealedSegment};
pub use sign::{FoundKeys, PublicKey, SigningKey};
pub use store::location::{Location, StoreOptions};
pub use store::objects::WriteCondition;
pub use store::overlap::{Overlap, Work};
pub use store::proxy::{bypasses_proxy, set_no_proxy};
pub use store::remembered::{ReadMemory, ReadMemoryHandle};
pub use store::retry::{RetryPolicy, StoreWait, StoreWatch};
pub use store::turn::Turn;
pub use sweep::{SweepOptions, SweepSummary};
pub use transfer::{SourceSnapshot, TransferError, TransferThrottle};
