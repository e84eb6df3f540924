//! The previous names of renamed public items, kept for compatibility.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::pb::disk::SnapshotMetadata;
use etcdr_schemas::report::OfflineHash;
use etcdr_schemas::{Progress, ReadAt, Revision};

use crate::Result;
use crate::bolt::{Db, ScanBudget};
use crate::check::Content;
use crate::kubernetes::{Metadata, ObjectKey, Selector};
use crate::membership::PeerUrl;
use crate::mvcc::KeyValue;
use crate::outfile::OutFile;
use crate::plan::Plan;
use crate::salvage::{Agreement, Base};
use crate::segment::Decoder;
use crate::semantic::DatabaseVerdict;
use crate::stream::ExpectedChecksum;
use crate::wal::survey::Survey;
use crate::wal::{FrameLength, LogFacts};

// Modules, enums and tuple structs keep all their uses only through a re-export, which Rust cannot
// mark as deprecated.
pub use crate::stream::FileFormat as Form;
pub use crate::stream::HashVerifier as Checked;

/// Renamed to [`crate::scan::hash_kv_before_bump`].
#[deprecated(note = "renamed to `hash_kv_before_bump`")]
pub fn former_hash_kv<R: ReadAt>(
    db: &Db<R>,
    at: Revision,
    compact_revision: i64,
    workers: usize,
) -> Result<OfflineHash> {
    crate::scan::hash_kv_before_bump(db, at, compact_revision, workers)
}

/// Superseded by [`crate::salvage::compare_with_wal`].
#[deprecated(note = "use `compare_with_wal`, which also reports what it could not compare")]
pub fn agreement(base: &Base, wal: &Survey) -> Result<Agreement> {
    Ok(crate::salvage::compare_with_wal(base, wal, &etcdr_schemas::NoProgress)?.agreement)
}

/// Renamed to [`crate::inspect::is_bad_sector_error`].
#[deprecated(note = "renamed to `is_bad_sector_error`")]
pub fn disk_damage(error: &io::Error) -> bool {
    crate::inspect::is_bad_sector_error(error)
}

/// Renamed to [`crate::semantic::MAX_KEY_TABLE_BYTES`].
#[deprecated(note = "renamed to `MAX_KEY_TABLE_BYTES`")]
pub const KEY_TABLE: usize = crate::semantic::MAX_KEY_TABLE_BYTES;

/// Renamed to [`crate::semantic::examine_stream`].
#[deprecated(note = "renamed to `examine_stream`")]
pub fn content_and_rows(
    chunks: &mut dyn Iterator<Item = io::Result<Bytes>>,
    expected: Option<ExpectedChecksum>,
    image: &dyn ReadAt,
    manifest: Option<&Manifest>,
    budget: ScanBudget,
    scratch_dir: Option<&Path>,
    progress: &dyn Progress,
) -> Result<(Content, Option<DatabaseVerdict>)> {
    crate::semantic::examine_stream(
        chunks,
        expected,
        image,
        manifest,
        budget,
        scratch_dir,
        progress,
    )
}

/// Renamed to [`crate::semantic::DatabaseVerdict`].
#[deprecated(note = "renamed to `DatabaseVerdict`")]
pub type Examined = DatabaseVerdict;

/// Renamed to [`crate::stream::RestoreSource`].
#[deprecated(note = "renamed to `RestoreSource`")]
pub type Source = crate::stream::RestoreSource;

/// Renamed to [`crate::stream::ExpectedChecksum`].
#[deprecated(note = "renamed to `ExpectedChecksum`")]
pub type Expected = ExpectedChecksum;

/// Renamed to [`crate::bolt::page::MAX_KEY_BYTES`].
#[deprecated(note = "renamed to `MAX_KEY_BYTES`")]
pub const MAX_KEY: u32 = crate::bolt::page::MAX_KEY_BYTES;

/// Renamed to [`crate::segment::ReceiveTime`].
#[deprecated(note = "renamed to `ReceiveTime`")]
pub type Received = crate::segment::ReceiveTime;

/// Renamed to [`crate::segment::EncodedSegment`].
#[deprecated(note = "renamed to `EncodedSegment`")]
pub type Encoded = crate::segment::EncodedSegment;

/// Renamed to [`crate::segment::blocks_with_keys`].
#[deprecated(note = "renamed to `blocks_with_keys`")]
pub fn blocks_of(index: &[u8], is_wanted: &dyn Fn(&[u8]) -> bool) -> Result<Option<BTreeSet<u64>>> {
    crate::segment::blocks_with_keys(index, is_wanted)
}

/// Renamed to [`crate::wal::LENGTH_FIELD_BYTES`].
#[deprecated(note = "renamed to `LENGTH_FIELD_BYTES`")]
pub const HEADER: usize = crate::wal::LENGTH_FIELD_BYTES;

/// Renamed to [`crate::kubernetes::CRD_KEY_PREFIX`].
#[deprecated(note = "renamed to `CRD_KEY_PREFIX`")]
pub const DEFINITIONS: &str = crate::kubernetes::CRD_KEY_PREFIX;

/// Renamed to [`crate::restore::is_already_restored`].
#[deprecated(note = "renamed to `is_already_restored`")]
pub fn is_carried_out(plan: &Plan) -> bool {
    crate::restore::is_already_restored(plan)
}

/// Renamed to [`crate::restore::TargetNotices`].
#[deprecated(note = "renamed to `TargetNotices`")]
pub type Remarks = crate::restore::TargetNotices;

/// Renamed to [`crate::replay::ReplayTarget`].
#[deprecated(note = "renamed to `ReplayTarget`")]
pub type Moment = crate::replay::ReplayTarget;

/// Renamed to [`crate::replay::ReplayOutput`].
#[deprecated(note = "renamed to `ReplayOutput`")]
pub type Replayed<W> = crate::replay::ReplayOutput<W>;

/// Renamed to [`crate::restore::UnappliedEntries`].
#[deprecated(note = "renamed to `UnappliedEntries`")]
pub type Unapplied = crate::restore::UnappliedEntries;

impl Decoder {
    /// Renamed to [`Self::for_single_block`].
    #[deprecated(note = "renamed to `for_single_block`")]
    pub fn of_one_block() -> Self {
        Self::for_single_block()
    }
}

impl FrameLength {
    /// Renamed to [`Self::for_record`].
    #[deprecated(note = "renamed to `for_record`")]
    pub const fn of(record: u64) -> Self {
        Self::for_record(record)
    }
}

impl LogFacts {
    /// Renamed to [`Self::has_committed_snapshot`].
    #[deprecated(note = "renamed to `has_committed_snapshot`")]
    pub fn knows(&self, snapshot: &SnapshotMetadata) -> bool {
        self.has_committed_snapshot(snapshot)
    }
}

impl Metadata {
    /// Renamed to [`Self::parse`].
    #[deprecated(note = "renamed to `parse`")]
    pub fn of(value: &[u8]) -> Self {
        Self::parse(value)
    }
}

impl OutFile {
    /// Renamed to [`Self::current_path`].
    #[deprecated(note = "renamed to `current_path`")]
    pub fn now_at(&self) -> PathBuf {
        self.current_path()
    }

    /// Renamed to [`Self::create_unnamed`].
    #[deprecated(note = "renamed to `create_unnamed`")]
    pub fn unseen(path: &Path) -> Result<Option<Self>> {
        Self::create_unnamed(path)
    }
}

impl PeerUrl {
    /// Renamed to [`Self::listen_url`].
    #[deprecated(note = "renamed to `listen_url`")]
    pub fn listen(&self) -> String {
        self.listen_url()
    }
}

impl Selector {
    /// Renamed to [`Self::matches`].
    #[deprecated(note = "renamed to `matches`")]
    pub fn fits(&self, key: &[u8]) -> bool {
        self.matches(key)
    }

    /// Renamed to [`Self::first_name`].
    #[deprecated(note = "renamed to `first_name`")]
    pub fn example(&self) -> String {
        self.first_name()
    }

    /// Renamed to [`Self::to_arguments`].
    #[deprecated(note = "renamed to `to_arguments`")]
    pub fn words(&self) -> Vec<String> {
        self.to_arguments()
    }
}

impl Survey {
    /// Renamed to [`Self::from_dir`].
    #[deprecated(note = "renamed to `from_dir`")]
    pub fn of(dir: &Path) -> Self {
        Self::from_dir(dir)
    }
}

impl<'a> KeyValue<'a> {
    /// Renamed to [`Self::has_only_key`].
    #[deprecated(note = "renamed to `has_only_key`")]
    pub fn is_bare(&self) -> bool {
        self.has_only_key()
    }
}

impl<'a> ObjectKey<'a> {
    /// Renamed to [`Self::parse_with_prefix`].
    #[deprecated(note = "renamed to `parse_with_prefix`")]
    pub fn below(prefix: &str, key: &'a [u8]) -> Option<Self> {
        Self::parse_with_prefix(prefix, key)
    }
}
