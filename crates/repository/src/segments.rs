//! Stores the segments and timeline records of the change archive.
//!
//! A segment has a plaintext header, and a body that is compressed and encrypted like snapshot data
//! (docs/format.md, "Change archive"). Each segment is created with a conditional write, or after a
//! vote, and then read back. Any writer may win, because all have the same records for a revision.

use std::collections::{BTreeSet, BinaryHeap};
use std::ops::RangeInclusive;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use chrono::{DateTime, Utc};
use etcdr_schemas::buffers::BufferPool;
use etcdr_schemas::stream::{
    MAX_HEADER_BYTES, MAX_SEGMENT_BYTES, STREAM_FORMAT, SegmentBody, SegmentHeader, SegmentKind,
    TimelineId, TimelineRecord,
};
use etcdr_schemas::{ClusterName, MemberId, Revision};
use futures_util::future::join3;
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStoreExt as _};
use sealed::SegmentPreamble;
use tokio::runtime::Handle;
use tokio::time::Instant;

use crate::error::{Error, Result};
use crate::keys::Identities;
use crate::known_digests::{Passes, digest_expecting};
use crate::records::{JsonRecord as _, none_if_missing, was_created};
use crate::repository::Repository;
use crate::scan::KeyPosition;
use crate::sign::SignatureSubject;
use crate::store::fetch::try_read_in_parts;
use crate::store::retry::{with_retries, with_timeout};
use crate::store::window::MAX_WINDOW_BYTES;
use crate::transfer::TransferError;
use crate::{bridge, layout};

mod in_place;
mod sealed;

pub use sealed::{OpenSegment, PackedBlocks, SealedSegment};

/// The size from which a segment is downloaded on several connections, if the link is fast.
const MIN_SPLIT_SEGMENT_BYTES: u64 = 8 << 20;

/// The maximum number of segments of one kind that are listed at once. This covers a year of
/// merged segments at one per minute.
const MAX_LISTED_SEGMENTS: usize = 1_000_000;

/// The metadata of a change archive segment, from a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedSegment {
    /// Whether this is a short live segment or a longer merged one (a pack).
    pub kind: SegmentKind,
    /// The first revision in the segment.
    pub first: Revision,
    /// The stored size of the segment, in bytes.
    pub size: u64,
    /// The time at which the segment was written, according to the storage backend's clock.
    pub modified: DateTime<Utc>,
    pub(crate) key: Path,
    /// The whole object, if it was read together with its header.
    pub(crate) contents: Option<Bytes>,
}

impl ListedSegment {
    /// Describes an encrypted segment of unknown size that was stored at `modified`.
    #[must_use]
    pub fn new(
        cluster: &ClusterName,
        timeline: TimelineId,
        kind: SegmentKind,
        first: Revision,
        modified: DateTime<Utc>,
    ) -> Self {
        let key = layout::stream_segment(cluster, timeline, kind, first, true);
        Self { modified, ..Self::unlisted(kind, first, key) }
    }

    /// Returns the segment's object key.
    #[must_use]
    pub fn key(&self) -> &str {
        self.key.as_ref()
    }

    /// Describes a segment whose size and time are not known.
    const fn unlisted(kind: SegmentKind, first: Revision, key: Path) -> Self {
        Self {
            kind,
            first,
            size: MAX_HEADER_BYTES as u64,
            modified: DateTime::<Utc>::MIN_UTC,
            key,
            contents: None,
        }
    }
}

impl Repository {
    /// Looks up the live segment that starts at revision `first`, without a listing.
    ///
    /// # Errors
    /// Returns [`Error::Store`] if the request fails.
    pub async fn live_segment(
        &self,
        cluster: &ClusterName,
        timeline: TimelineId,
        first: Revision,
        encrypted: bool,
    ) -> Result<Option<ListedSegment>> {
        self.find_segment(cluster, timeline, SegmentKind::Live, first, encrypted).await
    }

    /// Looks up the segment of one kind that starts at revision `first`, without a listing.
    ///
    /// # Errors
    /// Returns [`Error::Store`] if the request fails.
    pub async fn find_segment(
        &self,
        cluster: &ClusterName,
        timeline: TimelineId,
        kind: SegmentKind,
        first: Revision,
        encrypted: bool,
    ) -> Result<Option<ListedSegment>> {
        let key = layout::stream_segment(cluster, timeline, kind, first, encrypted);
        let metadata = self.head_object(&key).await?;
        Ok(metadata.map(|metadata| ListedSegment {
            kind,
            first,
            size: metadata.size,
            modified: metadata.last_modified,
            contents: None,
            key,
        }))
    }

    /// Reads the header of the live segment that starts at revision `first` with one request, or
    /// returns `None` if there is no such segment.
    ///
    /// # Errors
    /// Returns the same errors as [`Repository::segment_header`].
    pub async fn live_segment_header(
        &self,
        cluster: &ClusterName,
        timeline: TimelineId,
        first: Revision,
        encrypted: bool,
    ) -> Result<Option<SegmentHeader>> {
        let kind = SegmentKind::Live;
        let key = layout::stream_segment(cluster, timeline, kind, first, encrypted);
        let read = self.store.get_range(&key, 0..MAX_HEADER_BYTES as u64);
        let read = with_timeout(&self.retry_policy, "read", &key, read).await;
        let segment = ListedSegment::unlisted(kind, first, key);
        match none_if_missing(read) {
            Ok(Some(bytes)) => Ok(Some(self.verify_segment_header(&segment, &bytes).await?.0)),
            Ok(None) => Ok(None),
            // An empty object has no range to read, and that error looks like an outage.
            Err(_) => match self.live_segment(cluster, timeline, first, encrypted).await? {
                Some(segment) => self.segment_header(&segment).await.map(Some),
                None => Ok(None),
            },
        }
    }

    /// Lists all of a timeline's segments in order of first revision. A merged segment comes before
    /// a live segment that starts at the same revision.
    ///
    /// # Errors
    /// Returns [`Error::Store`], or [`Error::TooManySnapshots`] if there are too many segments.
    pub async fn segments(
        &self,
        cluster: &ClusterName,
        timeline: TimelineId,
    ) -> Result<Vec<ListedSegment>> {
        let mut segments = self.segments_of(cluster, timeline, SegmentKind::Pack).await?;
        segments.extend(self.segments_of(cluster, timeline, SegmentKind::Live).await?);
        segments.sort_by_key(|segment| (segment.first, segment.kind == SegmentKind::Live));
        Ok(segments)
    }

    /// Lists a timeline's segments of one kind.
    ///
    /// # Errors
    /// Returns the same errors as [`Repository::segments`].
    pub async fn segments_of(
        &self,
        cluster: &ClusterName,
        timeline: TimelineId,
        kind: SegmentKind,
    ) -> Result<Vec<ListedSegment>> {
        self.list_segments(cluster, timeline, kind, Revision(0)..=Revision(i64::MAX), None).await
    }

    /// Lists the segments of one kind whose first revision is in `starts`, in order. With a
    /// `limit`, returns only that many of the earliest ones.
    ///
    /// # Errors
    /// Returns the same errors as [`Repository::segments`].
    pub async fn list_segments(
        &self,
        cluster: &ClusterName,
        timeline: TimelineId,
        kind: SegmentKind,
        starts: RangeInclusive<Revision>,
        limit: Option<usize>,
    ) -> Result<Vec<ListedSegment>> {
        let prefix = layout::stream_segments(cluster, timeline, kind);
        let before_start = Revision(starts.start().0.saturating_sub(1));
        let after = (before_start > Revision(0))
            .then(|| layout::stream_segment(cluster, timeline, kind, before_start, true));

        with_retries(&self.retry_policy, || async {
            // The heap yields the latest segment, which is the one to drop.
            let mut earliest = BinaryHeap::new();
            let visit = |entry: ObjectMeta| {
                let first = layout::parse_segment_of(timeline, &entry.location);
                let Some(first) = first.filter(|first| first >= starts.start()) else {
                    return Ok(KeyPosition::Within);
                };
                if first > *starts.end() {
                    return Ok(KeyPosition::Beyond);
                }

                earliest.push((first, entry.location, entry.size, entry.last_modified));
                match limit {
                    Some(limit) if earliest.len() > limit => {
                        let is_dropped = earliest.pop().is_some_and(|latest| latest.0 == first);
                        Ok(if is_dropped { KeyPosition::Beyond } else { KeyPosition::Within })
                    }
                    None if earliest.len() > MAX_LISTED_SEGMENTS => Err(Error::TooManySnapshots {
                        cluster: cluster.clone(),
                        limit: MAX_LISTED_SEGMENTS,
                    }),
                    _ => Ok(KeyPosition::Within),
                }
            };
            self.scan(&prefix, after.clone(), visit).await?;

            let to_segment = |(first, key, size, modified)| ListedSegment {
                kind,
                first,
                size,
                modified,
                key,
                contents: None,
            };
            Ok(earliest.into_sorted_vec().into_iter().map(to_segment).collect())
        })
        .await
    }

    /// Creates a segment, and reads it back. Returns `false` if a different segment already
    /// starts at the same revision.
    ///
    /// # Errors
    /// Returns [`Error::Store`], or [`Error::RepositoryMissing`] if the repository's disk is no
    /// longer mounted.
    pub async fn write_segment(&self, segment: &SealedSegment) -> Result<bool> {
        let SegmentHeader { cluster, writer, .. } = segment.header();
        self.create_archive_object(cluster, segment.key(), segment.bytes(), writer.member).await
    }

    /// Reads the header that is stored under the key of `segment`. It differs from the header of
    /// `segment` if another writer created the object first.
    ///
    /// # Errors
    /// Returns the same errors as [`Repository::segment_header`].
    pub async fn stored_segment_header(&self, segment: &SealedSegment) -> Result<SegmentHeader> {
        let SegmentHeader { kind, first, .. } = *segment.header();
        self.segment_header(&ListedSegment::unlisted(kind, first, segment.key().clone())).await
    }

    /// Reads a segment's header, and verifies its signature if a public key is configured.
    ///
    /// # Errors
    /// Returns [`Error::Damaged`] if the header or its signature is invalid,
    /// [`Error::OtherRepository`] if the segment belongs to another repository, or
    /// [`Error::Store`].
    pub async fn segment_header(&self, segment: &ListedSegment) -> Result<SegmentHeader> {
        Ok(self.prefetch_segment(segment).await?.0)
    }

    /// Reads a segment's header without verifying its signature. This distinguishes a segment under
    /// another key from a corrupt one. Anyone with write access can forge the result.
    ///
    /// # Errors
    /// Returns the same errors as [`Repository::segment_header`].
    pub async fn unverified_segment_header(
        &self,
        segment: &ListedSegment,
    ) -> Result<SegmentHeader> {
        let mut unverified = self.clone();
        unverified.public_key = None;
        unverified.segment_header(segment).await
    }

    /// Like [`Repository::segment_header`]. If the request returned the whole segment, also returns
    /// an entry with which the segment is opened without another request.
    ///
    /// # Errors
    /// Returns the same errors as [`Repository::segment_header`].
    pub async fn prefetch_segment(
        &self,
        segment: &ListedSegment,
    ) -> Result<(SegmentHeader, Option<ListedSegment>)> {
        if segment.size == 0 {
            // Backends reject an empty range with an error that looks like an outage.
            return Err(Error::damaged(&segment.key, "it is empty"));
        }

        let range = 0..segment.size.min(MAX_HEADER_BYTES as u64);
        let bytes = with_retries(&self.retry_policy, || {
            let read = self.store.get_range(&segment.key, range.clone());
            with_timeout(&self.retry_policy, "read", &segment.key, read)
        });
        let bytes = bytes.await?;
        let (header, body_offset) = self.verify_segment_header(segment, &bytes).await?;

        let size = header.body.stored_size.checked_add(body_offset as u64);
        let is_whole = size == Some(bytes.len() as u64) && size == Some(segment.size);
        // The response may be part of a much larger buffer.
        let contents = is_whole.then(|| Bytes::copy_from_slice(&bytes));
        if let Some(cache) = self.object_cache(segment.key(), segment.size)
            && is_whole
            && has_intact_body(&header, &bytes, body_offset)
        {
            cache.put(&(0..segment.size), bytes).await?;
        }
        Ok((header, is_whole.then(|| ListedSegment { contents, ..segment.clone() })))
    }

    /// Reads a segment, and returns its header and its decrypted, decompressed blocks.
    ///
    /// # Errors
    /// Returns the same errors as [`Repository::open_segment`], and [`Error::Damaged`] if a block
    /// cannot be decompressed.
    pub async fn read_segment(
        &self,
        segment: &ListedSegment,
        identities: &Identities,
    ) -> Result<(SegmentHeader, Vec<Vec<u8>>)> {
        let (header, mut opened) = self.open_segment(segment, identities).await?;
        let decompressing = bridge::spawn_blocking(&Handle::current(), move || {
            let mut blocks = Vec::new();
            let mut block = Vec::new();
            while opened.next_block(&mut block)? {
                blocks.push(std::mem::take(&mut block));
            }
            Ok(blocks)
        });
        Ok((header, decompressing.join().await?))
    }

    /// Reads and decrypts a segment. The returned [`OpenSegment`] decompresses its blocks on
    /// demand. The header's checksums can be decrypted, because the body contains their secret.
    ///
    /// # Errors
    /// Returns the same errors as [`Repository::segment_header`], and [`Error::NoIdentity`] or
    /// [`Error::WrongIdentity`] if the segment cannot be decrypted.
    pub async fn open_segment(
        &self,
        segment: &ListedSegment,
        identities: &Identities,
    ) -> Result<(SegmentHeader, OpenSegment)> {
        let (mut header, bytes, body_offset) =
            Box::pin(self.read_segment_through_cache(segment)).await?;

        let identities = identities.clone();
        let key = segment.key.clone();
        let body_info = header.body.clone();
        let decrypting = bridge::spawn_blocking(&Handle::current(), move || {
            // The body is decrypted in place only if nothing else refers to it.
            let body = bytes.slice(body_offset..);
            drop(bytes);
            OpenSegment::new(body, &body_info, &identities, key)
        });
        let opened = decrypting.join().await?;
        header.known_secret = opened.secret();
        Ok((header, opened))
    }

    /// Verifies a segment's body against the size and checksum in its header. Needs no decryption
    /// key.
    ///
    /// # Errors
    /// Returns the same errors as [`Repository::segment_header`].
    pub async fn check_segment(&self, segment: &ListedSegment) -> Result<()> {
        self.checked_segment_header(segment).await.map(drop)
    }

    /// Like [`Repository::check_segment`], but also returns the header.
    ///
    /// # Errors
    /// Returns the same errors as [`Repository::segment_header`].
    pub async fn checked_segment_header(&self, segment: &ListedSegment) -> Result<SegmentHeader> {
        Ok(self.read_whole_segment(segment).await?.0)
    }

    /// Copies a segment unchanged from `source` into this repository, and reads it back.
    ///
    /// Returns the header, and `false` if a segment with the same first revision already existed
    /// and was kept. An existing segment is replaced if it is corrupt, or if it has the same
    /// changes but is encrypted to outdated recipients.
    ///
    /// # Errors
    /// Returns [`TransferError`] if the source segment is corrupt, or was written to a repository
    /// for which this one has no copy record ([`Error::OtherRepository`]).
    pub async fn receive_segment(
        &self,
        source: &Self,
        segment: &ListedSegment,
    ) -> std::result::Result<(SegmentHeader, bool), TransferError> {
        let (header, bytes, _) =
            source.read_whole_segment(segment).await.map_err(TransferError::Source)?;

        let written = async {
            self.check_segment_origin(segment, &header).await?;
            if was_created(self.create_object(&segment.key, &bytes).await)? {
                return Ok(true);
            }

            let must_replace = match self.segment_header(segment).await {
                Err(Error::Damaged { .. } | Error::OtherRepository { .. }) => true,
                existing => existing.is_ok_and(|existing| {
                    let has_same_changes =
                        (existing.last, existing.sum) == (header.last, header.sum);
                    has_same_changes && source.is_rotated(&header, &existing)
                }),
            };
            if must_replace {
                self.put_object(&segment.key, &bytes).await?;
            }
            Ok(must_replace)
        };
        let written = written.await.map_err(TransferError::Target)?;
        Ok((header, written))
    }

    /// Returns `true` if the segment `own` is encrypted to this repository's current recipients,
    /// but its `copy` is not.
    #[must_use]
    pub fn is_rotated(&self, own: &SegmentHeader, copy: &SegmentHeader) -> bool {
        let current_recipients: BTreeSet<_> = self.info().recipients.iter().collect();
        let is_current = |header: &SegmentHeader| {
            header.body.recipients.iter().collect::<BTreeSet<_>>() == current_recipients
        };
        is_current(own) && !is_current(copy)
    }

    /// Like [`Repository::read_whole_segment`], but uses the download cache.
    async fn read_segment_through_cache(
        &self,
        segment: &ListedSegment,
    ) -> Result<(SegmentHeader, Bytes, usize)> {
        let cache = self.object_cache(segment.key(), segment.size);
        let Some(cache) = cache.filter(|_| segment.contents.is_none()) else {
            return self.read_whole_segment(segment).await;
        };

        let range = 0..segment.size;
        if let Some(cached) = cache.get(&range, &BufferPool::new(0)).await?
            && let Ok(verified) = self.verify_whole_segment(segment, cached).await
        {
            return Ok(verified);
        }

        let (header, bytes, body_offset) = self.read_whole_segment(segment).await?;
        cache.put(&range, bytes.clone()).await?;
        Ok((header, bytes, body_offset))
    }

    /// Reads and verifies a whole segment. Returns its header, its bytes and the offset of its
    /// body.
    async fn read_whole_segment(
        &self,
        segment: &ListedSegment,
    ) -> Result<(SegmentHeader, Bytes, usize)> {
        if let Some(contents) = &segment.contents {
            return self.verify_whole_segment(segment, contents.clone()).await;
        }

        // A rotation may replace the segment between two parts, so only a single request can
        // show that it is corrupt.
        if (MIN_SPLIT_SEGMENT_BYTES..=MAX_SEGMENT_BYTES).contains(&segment.size)
            && self.download_window.bytes() == MAX_WINDOW_BYTES
        {
            let (store, started_at) = (self.store.as_ref(), Instant::now());
            let read = try_read_in_parts(store, &segment.key, segment.size, &self.retry_policy);
            if let Some(bytes) = Box::pin(read).await {
                self.download_window.record_download(segment.size, started_at.elapsed());
                if let Ok(verified) = self.verify_whole_segment(segment, bytes).await {
                    return Ok(verified);
                }
            }
        }

        let started_at = Instant::now();
        let bytes = self.read_small_object(&segment.key, MAX_SEGMENT_BYTES).await?;
        self.download_window.record_download(bytes.len() as u64, started_at.elapsed());
        self.verify_whole_segment(segment, bytes).await
    }

    async fn verify_whole_segment(
        &self,
        segment: &ListedSegment,
        bytes: Bytes,
    ) -> Result<(SegmentHeader, Bytes, usize)> {
        let (header, body_offset) = self.verify_segment_header(segment, &bytes).await?;
        // Hashing a large segment would hold up the downloads on this thread.
        let (copy, whole) = (header.clone(), bytes.clone());
        let check = move || Ok(has_intact_body(&copy, &whole, body_offset));
        if !bridge::spawn_blocking(&Handle::current(), check).join().await? {
            return Err(Error::damaged(
                &segment.key,
                "its contents do not match the size or checksum in its header",
            ));
        }
        Ok((header, bytes, body_offset))
    }

    /// Deletes segments in batches. Returns the number that the storage backend refused to delete.
    ///
    /// # Errors
    /// Returns [`Error::Store`] if a request fails. Some of the segments may have been deleted.
    pub async fn delete_segments(&self, segments: &[&ListedSegment]) -> Result<u64> {
        let keys: Vec<_> = segments.iter().map(|segment| segment.key.clone()).collect();
        self.delete_objects(&keys).await
    }

    /// Returns `true` if these credentials may delete segments of one kind. Deletes nothing.
    ///
    /// # Errors
    /// Returns [`Error::Store`] if the request fails for another reason.
    pub async fn may_delete_segments(
        &self,
        cluster: &ClusterName,
        kind: SegmentKind,
    ) -> Result<bool> {
        let key = layout::delete_probe(&layout::segments_prefix(cluster, kind).join("probe"));
        Ok(self.delete_objects(&[key]).await? == 0)
    }

    /// Parses and verifies the header at the start of `bytes`. Returns it with the offset of the
    /// body.
    async fn verify_segment_header(
        &self,
        segment: &ListedSegment,
        bytes: &[u8],
    ) -> Result<(SegmentHeader, usize)> {
        let corrupt = |reason: &str| Error::damaged(&segment.key, reason.to_owned());
        let SegmentPreamble { mut header, signed_bytes, signature, body_offset } =
            SegmentPreamble::read(&segment.key, bytes)?;
        if let Some(public) = &self.public_key {
            let text = STANDARD.decode(signature).map_err(|_| corrupt("it is not signed"))?;
            let verified =
                public.verify(&sealed::segment_signature_subject(&header), signed_bytes, &text);
            verified.map_err(|error| corrupt(&format!("invalid signature: {error}")))?;
        }

        let is_consistent = header.format == STREAM_FORMAT
            && header.first == segment.first
            && header.kind == segment.kind
            && header.first <= header.last;
        let expected_key = layout::stream_segment(
            &header.cluster,
            header.timeline,
            header.kind,
            header.first,
            false,
        );
        if !is_consistent || !segment.key.as_ref().starts_with(expected_key.as_ref()) {
            return Err(corrupt("its header belongs to another segment"));
        }
        self.check_segment_origin(segment, &header).await?;
        self.checksum_keys.unlock(&mut header);
        Ok((header, body_offset))
    }

    /// Applies [`Repository::check_origin_repository`] to a segment.
    async fn check_segment_origin(
        &self,
        segment: &ListedSegment,
        header: &SegmentHeader,
    ) -> Result<()> {
        let origin_id = header.repository_id.as_deref();
        self.check_origin_repository(&header.cluster, origin_id, &|| segment.key.to_string()).await
    }
}

/// Returns `true` if the body in the segment `bytes` has the size and the checksum in `header`.
fn has_intact_body(header: &SegmentHeader, bytes: &[u8], body_offset: usize) -> bool {
    let body = bytes.get(body_offset..).unwrap_or_default();
    let SegmentBody { stored_size, stored_sha256, .. } = &header.body;
    body.len() as u64 == *stored_size
        && digest_expecting(body, *stored_sha256, Passes::Several) == *stored_sha256
}

// Timeline records, which define where each timeline starts (docs/format.md, "Timelines").

/// The maximum number of timelines listed for a cluster.
pub(crate) const MAX_LISTED_TIMELINES: usize = 1000;

impl Repository {
    /// Lists a cluster's timelines in ascending order, including those that have segments but no
    /// record.
    ///
    /// # Errors
    /// Returns [`Error::Store`] if a listing fails.
    pub async fn timelines(&self, cluster: &ClusterName) -> Result<Vec<TimelineId>> {
        let list = |kind| async move {
            self.list_directory(Some(&layout::segments_prefix(cluster, kind))).await
        };
        let recorded = self.recorded_timelines(cluster);
        let (ids, merged, short) =
            Box::pin(join3(recorded, list(SegmentKind::Pack), list(SegmentKind::Live))).await;

        let mut ids = ids?;
        for listed in [merged?, short?] {
            let parse_id = |directory: &Path| directory.filename()?.parse::<TimelineId>().ok();
            ids.extend(
                listed.common_prefixes.iter().take(MAX_LISTED_TIMELINES).filter_map(parse_id),
            );
        }

        ids.retain(|id| !id.is_fork());
        ids.sort_unstable();
        ids.dedup();
        Ok(ids)
    }

    /// Lists the timelines that have a record, in ascending order. Needs only one listing.
    ///
    /// # Errors
    /// Returns [`Error::Store`] if the listing fails.
    pub async fn recorded_timelines(&self, cluster: &ClusterName) -> Result<Vec<TimelineId>> {
        self.list_timeline_records(&layout::timelines(cluster), false).await
    }

    /// Lists a cluster's forks in ascending order (docs/format.md, "Forks"). The methods for the
    /// record and the segments of a timeline also accept the ID of a fork.
    ///
    /// # Errors
    /// Returns [`Error::Store`] if the listing fails.
    pub async fn forks(&self, cluster: &ClusterName) -> Result<Vec<TimelineId>> {
        self.list_timeline_records(&layout::forks(cluster), true).await
    }

    async fn list_timeline_records(&self, prefix: &Path, is_fork: bool) -> Result<Vec<TimelineId>> {
        let listing = self.list_records(prefix, MAX_LISTED_TIMELINES, |entry| {
            layout::parse_timeline(&entry.location).filter(|id| id.is_fork() == is_fork)
        });
        let mut ids = listing.await?;
        ids.sort_unstable();
        Ok(ids)
    }

    /// Returns `true` if a timeline's record exists, without reading the record.
    ///
    /// # Errors
    /// Returns [`Error::Store`] if the request fails.
    pub async fn has_history(&self, cluster: &ClusterName, id: TimelineId) -> Result<bool> {
        Ok(self.head_object(&layout::timeline(cluster, id)).await?.is_some())
    }

    /// Starts a timeline by creating its record, and signs the record if a signing key is
    /// configured. Returns `false` if another writer created the record first.
    ///
    /// # Errors
    /// Returns [`Error::Store`] if a request fails.
    pub async fn begin_timeline(&self, record: &TimelineRecord) -> Result<bool> {
        let key = layout::timeline(&record.cluster, record.timeline);
        let json = record.encode(&key)?;
        let is_first =
            self.create_archive_object(&record.cluster, &key, &json, MemberId::default()).await?;
        if is_first {
            self.sign_timeline_record(record).await?;
        }
        Ok(is_first)
    }

    /// Rewrites a timeline record that is missing or corrupt.
    ///
    /// # Errors
    /// Returns [`Error::Store`] if a request fails.
    pub async fn repair_timeline(&self, record: &TimelineRecord) -> Result<()> {
        self.put_record(&layout::timeline(&record.cluster, record.timeline), record).await?;
        self.sign_timeline_record(record).await
    }

    async fn sign_timeline_record(&self, record: &TimelineRecord) -> Result<()> {
        let key = layout::timeline(&record.cluster, record.timeline);
        self.sign_record(
            &key,
            record,
            &SignatureSubject::timeline_record(self.id(), record),
            self.signer(),
        )
        .await
    }

    /// Deletes the record of a timeline that has no segments left. Returns `false` if the record
    /// did not exist.
    ///
    /// # Errors
    /// Returns [`Error::Store`] if a request fails.
    pub async fn delete_timeline(&self, cluster: &ClusterName, id: TimelineId) -> Result<bool> {
        let key = layout::timeline(cluster, id);
        let deleted = self.delete_object(&key).await?;
        self.delete_object(&layout::signature_of(&key)).await?;
        Ok(deleted)
    }

    /// Reads a timeline record, and returns whether it is trusted on its own. If a public key is
    /// configured, only a validly signed record is trusted. Earlier versions did not sign records.
    ///
    /// # Errors
    /// Returns [`Error::Damaged`] if the record is invalid, or [`Error::Store`].
    pub async fn timeline(
        &self,
        cluster: &ClusterName,
        id: TimelineId,
    ) -> Result<(TimelineRecord, bool)> {
        let key = layout::timeline(cluster, id);
        let json = self.read_small_object(&key, TimelineRecord::MAX_BYTES).await?;
        let record = TimelineRecord::decode(&key, &json)?;
        let matches_key = (&record.cluster, record.timeline) == (cluster, id);
        if !matches_key {
            return Err(Error::damaged(&key, "it belongs to another timeline"));
        }

        match self
            .verify_object_signature(
                &key,
                &SignatureSubject::timeline_record(self.id(), &record),
                &json,
            )
            .await
        {
            Err(Error::Damaged { .. }) => Ok((record, false)),
            verified => verified.map(|()| (record, true)),
        }
    }
}
