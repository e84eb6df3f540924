//! Opens and checks the databases that a WAL can be replayed on.

use std::io::{self, Cursor};
use std::path::Path;

use etcdr_schemas::report::{Finding, SalvageBase, Severity};
use etcdr_schemas::stream::RowSum;
use etcdr_schemas::{Progress, ReadAt, Revision};

use crate::check::inspect::is_bad_sector_error;
use crate::check::semantic::{self, DatabaseVerdict, kinds};
use crate::check::structure::{is_damage_beyond_freelist, scan_all_pages_as_unreachable};
use crate::disk::local::LocalFile;
use crate::format::bolt::meta::{self, Meta};
use crate::format::bolt::writer::{FIRST_TXID, Writer};
use crate::format::bolt::{Bucket, Db, Problem, ScanBudget};
use crate::format::buckets;
use crate::format::facts::{ImageFacts, read_facts_and_key_bucket};
use crate::format::mvcc::RowKey;
use crate::format::request::RaftProposal;
use crate::format::wal::survey::{Survey, Tail};
use crate::{Error, Result};

/// The page size of a new database, and of one without a valid meta page.
pub(super) const DEFAULT_PAGE_SIZE: u32 = 4096;
/// The resource limits for checking a base. The key table is smaller than in other checks, because
/// a replay runs at the same time.
const BASE_SCAN_BUDGET: ScanBudget = ScanBudget { workers: 2, answers: 1 << 20, table: 64 << 20 };

/// A database that a WAL can be replayed on.
pub struct Base {
    kind: SalvageBase,
    db: Db<Box<dyn ReadAt>>,
    facts: ImageFacts,
    key_bucket: Bucket,
    /// The checksum of the database's records, or `None` until it has been checked.
    sum: Option<RowSum>,
}

/// The result of checking a base. Each problem is described by its first finding.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Condition {
    /// No damage was found.
    Intact,
    /// Revisions are missing above the compact revision, as after a restore that excluded keys.
    HasHoles(String),
    /// Every record is readable, but some are inconsistent, or one meta page is invalid.
    Questionable(String),
    /// Pages or records are unreadable.
    Corrupt(String),
}

impl Base {
    /// Opens the database at `path` as the given `kind` of base. Returns `None` if that kind does
    /// not apply, because the file has no freelist or no older meta page.
    ///
    /// # Errors
    /// Fails if the file, its meta pages or its root cannot be read.
    pub fn open(kind: SalvageBase, path: &Path, scratch_dir: &Path) -> Result<Option<Self>> {
        let file = LocalFile::open(path)?;
        let metas = meta::find_meta_pages(&file)?;
        let meta = match kind {
            SalvageBase::DatabaseWithoutFreelist => metas.active.freelist.map(|_| metas.active),
            SalvageBase::OlderMetaPage => {
                metas.valid_pages.into_iter().flatten().min_by_key(|meta| meta.txid)
            }
            _ => return Self::new(kind, Box::new(file), scratch_dir).map(Some),
        };

        let Some(meta) = meta else { return Ok(None) };
        let view = MetaPageOverlay { file, meta: Meta { freelist: None, ..meta } };
        Self::new(kind, Box::new(view), scratch_dir).map(Some)
    }

    /// Returns the database of a member that has never applied an entry.
    ///
    /// # Errors
    /// Does not fail in practice: the database is written to memory.
    pub fn empty(scratch_dir: &Path) -> Result<Self> {
        let mut writer = Writer::create(Cursor::new(Vec::new()), DEFAULT_PAGE_SIZE)?;
        for name in buckets::ALL {
            writer.bucket(name)?;
            if name == buckets::AUTH {
                writer.row(buckets::auth::REVISION, &1u64.to_be_bytes())?;
            }
        }
        Self::new(SalvageBase::Empty, Box::new(writer.finish()?.into_inner()), scratch_dir)
    }

    fn new(kind: SalvageBase, source: Box<dyn ReadAt>, scratch_dir: &Path) -> Result<Self> {
        let db = Db::open(source)?.with_scratch_dir(Some(scratch_dir));
        let (facts, key_bucket) = read_facts_and_key_bucket(&db)?;
        Ok(Self { kind, db, facts, key_bucket, sum: None })
    }

    /// Checks the database's structure and records, and returns its condition.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub fn check(&mut self, progress: &dyn Progress) -> Result<Condition> {
        let scratch_dir = self.db.scratch_dir();
        let DatabaseVerdict { structure, semantic } = semantic::examine_with(
            self.db.source(),
            None,
            BASE_SCAN_BUDGET,
            scratch_dir,
            progress,
        )?;
        let is_readable = semantic.as_ref().is_some_and(|semantic| semantic.contents.is_some());
        self.sum = semantic.as_ref().map(|semantic| semantic.sum);

        let mut findings = structure.findings;
        // The freelist matters only in the member's own database, because etcd would use it.
        if self.kind != SalvageBase::Database {
            findings.retain(|it| it.severity != Severity::Damage || is_damage_beyond_freelist(it));
        }
        findings.extend(semantic.into_iter().flat_map(|semantic| semantic.findings));
        let describe_first = |predicate: &dyn Fn(&Finding) -> bool| {
            let finding = findings.iter().find(|finding| predicate(finding))?;
            Some(format!("{} at {}: {}", finding.code, finding.place, finding.message))
        };
        let damage = describe_first(&|finding| finding.severity == Severity::Damage);
        if !is_readable {
            return Ok(Condition::Corrupt(damage.unwrap_or_else(|| "it is unreadable".to_owned())));
        }

        let invalid_meta = describe_first(&|finding| finding.code == Problem::OneMeta.code());
        let hole_codes = [kinds::REVISION_GAP.code, kinds::ROW_SUB.code];
        let hole = describe_first(&|finding| hole_codes.contains(&finding.code.as_str()));
        let questionable = damage.or(invalid_meta).map(Condition::Questionable);
        Ok(questionable.or(hole.map(Condition::HasHoles)).unwrap_or(Condition::Intact))
    }

    /// Returns the kind of this base.
    #[must_use]
    pub const fn kind(&self) -> SalvageBase {
        self.kind
    }

    /// Returns the database's revision, raft position and members.
    #[must_use]
    pub const fn facts(&self) -> &ImageFacts {
        &self.facts
    }

    /// Returns the database's consistent index, or 0 if it has none.
    #[must_use]
    pub fn index(&self) -> u64 {
        self.facts.raft_index.unwrap_or_default().0
    }

    /// Returns `true` if etcdr wrote this database and etcd has never opened it. The contents of
    /// such a database, for example an exported point in time, do not match its consistent index.
    #[must_use]
    pub const fn is_rebuilt(&self) -> bool {
        self.db.meta().txid <= FIRST_TXID
    }

    /// Returns the sequences of WAL entries that etcd may have applied to this base. There are
    /// several only if a forced new cluster discarded entries that change data. The first has no
    /// discarded entries.
    ///
    /// # Errors
    /// Fails if the WAL cannot be read.
    pub fn possible_tails(&self, wal: &Survey) -> Result<Vec<Tail>> {
        wal.possible_tails(self.index(), &|entry| {
            RaftProposal::decode(entry).is_none_or(|proposal| proposal.request.can_change_data())
        })
    }

    pub(super) const fn db(&self) -> &Db<Box<dyn ReadAt>> {
        &self.db
    }

    pub(super) const fn key_bucket(&self) -> &Bucket {
        &self.key_bucket
    }

    pub(super) const fn sum(&self) -> Option<RowSum> {
        self.sum
    }

    /// Returns the value of `key` in one of the small buckets.
    pub(super) fn read_bucket_record(&self, bucket: &[u8], key: &[u8]) -> Result<Option<Vec<u8>>> {
        self.db.bucket(bucket)?.map_or(Ok(None), |bucket| self.db.get(&bucket, key))
    }

    pub(super) fn get_record(&self, row: RowKey) -> Result<Option<Vec<u8>>> {
        self.db.get(&self.key_bucket, &row.encode())
    }
}

/// Returns the highest revision on any leaf page of a database file, reachable or not.
#[must_use]
pub fn newest_revision_on_any_page(path: &Path) -> Option<Revision> {
    let file = LocalFile::open(path).ok()?;
    scan_all_pages_as_unreachable(&file, detect_page_size(&file)).ok()?.newest_revision
}

/// Returns the page size from the file's meta pages, or the default if neither is valid.
pub(super) fn detect_page_size(file: &impl ReadAt) -> u32 {
    meta::find_meta_pages(file).map_or(DEFAULT_PAGE_SIZE, |metas| metas.active.page_size)
}

/// A view of a database file that substitutes `meta` for both meta pages.
pub(super) struct MetaPageOverlay<R> {
    pub(super) file: R,
    pub(super) meta: Meta,
}

impl<R: ReadAt> ReadAt for MetaPageOverlay<R> {
    fn size(&self) -> u64 {
        self.file.size()
    }

    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(buf, offset)?;
        let page_size = u64::from(self.meta.page_size);
        for page in (0..2).filter(|_| offset < 2 * page_size) {
            for (file_offset, byte) in (page * page_size..).zip(self.meta.encode(page)) {
                let position =
                    file_offset.checked_sub(offset).and_then(|delta| usize::try_from(delta).ok());
                if let Some(target) = position.and_then(|position| buf.get_mut(position)) {
                    *target = byte;
                }
            }
        }
        Ok(())
    }
}

/// Returns `true` if `error` means that a database file is missing, corrupt or on a bad sector.
#[must_use]
pub fn is_unusable_database(error: &Error) -> bool {
    match error {
        Error::Local { source, .. } => source.kind() == io::ErrorKind::NotFound,
        Error::Read { source, .. } => is_bad_sector_error(source),
        Error::NotBolt { .. } | Error::Page { .. } | Error::NotEtcd { .. } | Error::Row { .. } => {
            true
        }
        _ => false,
    }
}
