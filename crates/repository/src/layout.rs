//! Builds and parses every object key of a repository.
//!
//! Keys are relative to the repository root. A key cannot escape the root, because a cluster name
//! is a single validated path segment and IDs have a fixed format.

use std::fmt::Display;
use std::str::FromStr;

use chrono::{DateTime, NaiveDateTime, TimeDelta, Utc};
use etcdr_schemas::manifest::{Codec, Manifest};
use etcdr_schemas::stream::{SegmentKind, TimelineId};
use etcdr_schemas::{
    AuditId, ClusterId, ClusterName, DrillId, MemberId, Revision, Sha256Digest, SnapshotId,
};
use object_store::path::Path;

use crate::ballot::Vote;
use crate::newest::Lineage;

/// The key of the metadata file that marks a directory or prefix as a repository.
pub const REPOSITORY: &str = "etcdr.json";

/// Returns the key of a snapshot's manifest. Writing this object commits the snapshot.
#[must_use]
pub fn manifest(cluster: &ClusterName, id: &SnapshotId) -> Path {
    Path::from(format!("{cluster}/manifests/{id}.json"))
}

/// Returns the key of the signature of a snapshot's manifest.
#[must_use]
pub fn signature(cluster: &ClusterName, id: &SnapshotId) -> Path {
    Path::from(format!("{cluster}/manifests/{id}.json.minisig"))
}

/// Returns the prefix that contains all of a cluster's manifests.
#[must_use]
pub fn manifests(cluster: &ClusterName) -> Path {
    Path::from(format!("{cluster}/manifests"))
}

/// Returns the key after which a listing must start to include the manifests from `time` on.
pub(crate) fn start_of_manifests_at(cluster: &ClusterName, time: DateTime<Utc>) -> Path {
    Path::from(format!("{cluster}/manifests/{}", time.format(KEY_TIMESTAMP_FORMAT)))
}

/// The directory under a cluster's prefix that contains the snapshot data.
pub(crate) const IMAGES_DIRECTORY: &str = "images";

/// Returns the prefix that contains all of a cluster's snapshot data.
pub(crate) fn images(cluster: &ClusterName) -> Path {
    Path::from(format!("{cluster}/{IMAGES_DIRECTORY}"))
}

/// Returns the key after which a listing must start to include all of `directory`.
///
/// The directory's own name sorts before its keys too, but SeaweedFS then skips the directory.
pub(crate) fn start_of(directory: Path) -> Path {
    directory.join("!")
}

/// Returns the final key of a snapshot's data. The extension shows its compression and encryption.
#[must_use]
pub fn image(cluster: &ClusterName, id: &SnapshotId, codec: &Codec) -> Path {
    Path::from(format!("{cluster}/images/{id}{}", snapshot_data_extension(codec)))
}

/// Returns the staging key under which snapshot data is uploaded.
///
/// The final key contains the revision, which is not known until the last byte has been read.
#[must_use]
pub fn staging(cluster: &ClusterName, started_at: DateTime<Utc>, nonce: u32) -> Path {
    let time = started_at.format("%Y%m%dT%H%M%SZ");
    Path::from(format!("{cluster}/images/{time}-{nonce:08x}.part"))
}

/// Returns a key next to `staging` that is never written.
///
/// Deleting this key tests whether the caller has permission to delete the snapshot data.
#[must_use]
pub(crate) fn delete_probe(staging: &Path) -> Path {
    Path::from(format!("{staging}.never"))
}

fn snapshot_data_extension(codec: &Codec) -> &'static str {
    match (codec.compression.is_some(), codec.encryption.is_some()) {
        (false, false) => ".db",
        (true, false) => ".db.zst",
        (false, true) => ".db.age",
        (true, true) => ".db.zst.age",
    }
}

/// Parses the snapshot ID from a manifest key. Returns `None` for signatures and other keys.
#[must_use]
pub fn parse_manifest(cluster: &ClusterName, key: &Path) -> Option<SnapshotId> {
    let rest = key.as_ref().strip_prefix(cluster.as_str())?;
    rest.strip_prefix("/manifests/")?.strip_suffix(".json")?.parse().ok()
}

/// Parses the snapshot ID from the key of a manifest signature.
#[must_use]
pub fn parse_signature(cluster: &ClusterName, key: &Path) -> Option<SnapshotId> {
    let rest = key.as_ref().strip_prefix(cluster.as_str())?;
    rest.strip_prefix("/manifests/")?.strip_suffix(".json.minisig")?.parse().ok()
}

/// Validates a snapshot data key from a manifest.
///
/// Returns `None` unless the key is directly under the cluster's `images/` prefix, so that a
/// manifest cannot cause any other object to be read or deleted.
#[must_use]
pub fn parse_image(cluster: &ClusterName, key: &str) -> Option<Path> {
    let file_name = key.strip_prefix(cluster.as_str())?.strip_prefix("/images/")?;
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    let is_valid =
        !file_name.is_empty() && file_name.len() <= 200 && file_name.chars().all(is_allowed);
    (is_valid && file_name != "." && file_name != "..").then(|| Path::from(key))
}

/// Returns the prefix that contains all of a cluster's objects.
#[must_use]
pub fn cluster(cluster: &ClusterName) -> Path {
    Path::from(cluster.as_str())
}

/// Returns the key of a tombstone, which is a copy of a deleted snapshot's manifest. The tombstone
/// is kept until the snapshot data has been deleted too.
#[must_use]
pub fn tombstone(cluster: &ClusterName, id: &SnapshotId) -> Path {
    Path::from(format!("{cluster}/deleted/{id}.json"))
}

/// Returns the key under which the signature of a deleted manifest is kept.
#[must_use]
pub(crate) fn tombstone_signature(cluster: &ClusterName, id: &SnapshotId) -> Path {
    Path::from(format!("{cluster}/deleted/{id}.json.minisig"))
}

/// Returns the prefix of a cluster's deletion log.
#[must_use]
pub fn ledger(cluster: &ClusterName) -> Path {
    Path::from(format!("{cluster}/pruned"))
}

/// Returns the key of a deletion log page. `nonce` distinguishes pages written in the same second.
#[must_use]
pub fn ledger_page(cluster: &ClusterName, written_at: DateTime<Utc>, nonce: u32) -> Path {
    let time = written_at.format(KEY_TIMESTAMP_FORMAT);
    Path::from(format!("{cluster}/pruned/{time}-{nonce:08x}.json"))
}

/// Returns `true` if `key` is a deletion log page key, as built by [`ledger_page`].
#[must_use]
pub(crate) fn is_ledger_page(cluster: &ClusterName, key: &Path) -> bool {
    let rest = key.as_ref().strip_prefix(cluster.as_str());
    let name = rest.and_then(|rest| rest.strip_prefix("/pruned/")?.strip_suffix(".json"));
    name.is_some_and(|name| name.parse::<AuditId>().is_ok())
}

/// Returns the key of the deletion log page that `key` signs, or `None` if `key` is not the
/// signature of a page.
#[must_use]
pub(crate) fn signed_ledger_page(cluster: &ClusterName, key: &Path) -> Option<Path> {
    let page = Path::from(key.as_ref().strip_suffix(".minisig")?);
    is_ledger_page(cluster, &page).then_some(page)
}

/// Returns the prefix that contains all of a cluster's lock records.
#[must_use]
pub(crate) fn all_claims(cluster: &ClusterName) -> Path {
    Path::from(format!("{cluster}/claims"))
}

/// Returns the path segment that identifies a schedule in lock keys: the schedule name, followed by
/// the etcd cluster ID if it is known.
fn schedule_path_component(lineage: &Lineage, schedule: &str) -> String {
    match lineage.cluster_id {
        Some(id) => format!("{schedule}.{id}"),
        None => schedule.to_owned(),
    }
}

/// Splits a path segment of a lock key into the schedule name and the optional etcd cluster ID.
/// Schedule names cannot contain dots.
#[must_use]
pub(crate) fn parse_schedule_segment(segment: &str) -> (&str, Option<ClusterId>) {
    if let Some((schedule, id_text)) = segment.rsplit_once('.')
        && let Ok(cluster_id) = id_text.parse::<ClusterId>()
        && cluster_id.to_string() == id_text
    {
        return (schedule, Some(cluster_id));
    }
    (segment, None)
}

/// Returns the prefix that contains all lock records of one schedule.
#[must_use]
pub(crate) fn schedule_claims(lineage: &Lineage, schedule: &str) -> Path {
    Path::from(format!("{}/claims/{}", lineage.name, schedule_path_component(lineage, schedule)))
}

/// Returns the prefix of the lock records for the run scheduled at `tick`. `schedule` must be a
/// single safe path segment.
#[must_use]
pub fn claims(lineage: &Lineage, schedule: &str, tick: DateTime<Utc>) -> Path {
    let schedule = schedule_claims(lineage, schedule);
    Path::from(format!("{schedule}/{}", tick.format(KEY_TIMESTAMP_FORMAT)))
}

/// Returns the key of a lock record. The records of a scheduled run are numbered from 0.
#[must_use]
pub fn claim(lineage: &Lineage, schedule: &str, tick: DateTime<Utc>, number: u32) -> Path {
    let prefix = claims(lineage, schedule, tick);
    Path::from(format!("{prefix}/{number:04}.json"))
}

/// Parses the sequence number from the key of a lock record.
#[must_use]
pub(crate) fn claim_number(key: &Path) -> Option<u32> {
    let digits = key.filename()?.strip_suffix(".json")?;
    let is_valid = digits.len() == 4 && digits.bytes().all(|byte| byte.is_ascii_digit());
    is_valid.then(|| digits.parse().ok()).flatten()
}

/// The reserved schedule name for cluster-wide pauses. Pause records are stored like lock records,
/// so garbage collection keeps the newest one.
pub(crate) const PAUSE: &str = "_pause";

/// Returns the key of a pause record. Pause records are numbered from 0.
///
/// The number is encoded as the time of a scheduled run, in seconds since the Unix epoch. Each
/// record therefore has its own run, and the newest record sorts last.
#[must_use]
pub fn pause(lineage: &Lineage, number: u32) -> Path {
    let tick = DateTime::UNIX_EPOCH + TimeDelta::seconds(number.into());
    claim(lineage, PAUSE, tick, 0)
}

/// Parses the sequence number from the key of a pause record.
#[must_use]
pub(crate) fn pause_number(cluster: &ClusterName, key: &Path) -> Option<u32> {
    let (segment, tick) = parse_claim(cluster, key)?;
    let is_pause = parse_schedule_segment(segment).0 == PAUSE && claim_number(key) == Some(0);
    is_pause.then(|| u32::try_from(tick.timestamp()).ok()).flatten()
}

/// Returns the key of the record of a cluster's last prune.
///
/// It lies beside the test locks, where the credentials for pruning can write. Earlier versions
/// neither report nor delete it there, because it is not the key of a lock record.
pub(crate) fn last_prune(cluster: &ClusterName) -> Path {
    Path::from(format!("{cluster}/claims/_check/last-prune.json"))
}

/// Returns the key of the record of a cluster's retention policy, beside [`last_prune`].
pub(crate) fn prune_policy(cluster: &ClusterName) -> Path {
    Path::from(format!("{cluster}/claims/_check/prune-policy.json"))
}

/// The format of timestamps in the keys of lock records, reports and deletion log pages.
const KEY_TIMESTAMP_FORMAT: &str = "%Y%m%dT%H%M%SZ";

/// Parses the time of a scheduled run from the prefix of its lock records.
#[must_use]
pub(crate) fn claimed_tick(prefix: &Path) -> Option<DateTime<Utc>> {
    NaiveDateTime::parse_from_str(prefix.filename()?, KEY_TIMESTAMP_FORMAT)
        .ok()
        .map(|time| time.and_utc())
}

/// Parses the key of a lock record into the schedule's path segment and the time of the run.
#[must_use]
pub(crate) fn parse_claim<'a>(
    cluster: &ClusterName,
    key: &'a Path,
) -> Option<(&'a str, DateTime<Utc>)> {
    let rest = key.as_ref().strip_prefix(cluster.as_str())?.strip_prefix("/claims/")?;
    let mut parts = rest.split('/');
    let schedule = parts.next()?;
    let tick = parts.next()?;
    let number = parts.next()?.strip_suffix(".json")?;

    let is_numbered = number.len() == 4 && number.bytes().all(|byte| byte.is_ascii_digit());
    if parts.next().is_some() || schedule.is_empty() || !is_numbered {
        return None;
    }

    let time = NaiveDateTime::parse_from_str(tick, KEY_TIMESTAMP_FORMAT).ok()?.and_utc();
    Some((schedule, time))
}

/// Parses the snapshot ID from the key of a hold.
#[must_use]
pub(crate) fn parse_hold(cluster: &ClusterName, key: &Path) -> Option<SnapshotId> {
    let rest = key.as_ref().strip_prefix(cluster.as_str())?;
    rest.strip_prefix("/holds/")?.strip_suffix(".json")?.parse().ok()
}

/// Returns `true` if `key` is a staging key, as built by [`staging`].
#[must_use]
pub fn is_staging(key: &str) -> bool {
    parse_staging_id(key).is_some()
}

/// Parses the time and nonce from a staging key. They have the same format as an [`AuditId`].
#[must_use]
pub(crate) fn parse_staging_id(key: &str) -> Option<AuditId> {
    key.strip_suffix(".part")?.rsplit('/').next()?.parse().ok()
}

/// Parses the snapshot ID from the final key of snapshot data.
#[must_use]
pub fn parse_image_id(key: &str) -> Option<SnapshotId> {
    let (id, extension) = key.rsplit('/').next()?.split_once('.')?;
    let is_image = matches!(extension, "db" | "db.zst" | "db.age" | "db.zst.age");
    is_image.then(|| id.parse().ok()).flatten()
}

// Keys of objects that accompany snapshots: chunk checksums, signatures, holds and copy records.

/// The key of the signature of `etcdr.json`.
pub(crate) const REPOSITORY_SIGNATURE: &str = "etcdr.json.minisig";

/// Returns the prefix that contains all of a cluster's holds.
#[must_use]
pub fn holds(cluster: &ClusterName) -> Path {
    Path::from(format!("{cluster}/holds"))
}

/// Returns the key of a snapshot's hold.
#[must_use]
pub fn hold(cluster: &ClusterName, id: &SnapshotId) -> Path {
    Path::from(format!("{cluster}/holds/{id}.json"))
}

/// Returns the prefix of the objects that each contain one owner's part of a hold.
pub(crate) fn hold_owners(cluster: &ClusterName, id: &SnapshotId) -> Path {
    Path::from(format!("{cluster}/holds/{id}.owners"))
}

/// Returns the key of one owner's part of a hold.
pub(crate) fn hold_owner(cluster: &ClusterName, id: &SnapshotId, owner: &str) -> Path {
    hold_owners(cluster, id).join(format!("{owner}.json"))
}

/// Returns the key of the record that marks backups from another repository as deliberate copies.
/// Returns `None` if `repository_id` is not a valid repository ID.
#[must_use]
pub fn copy_record(cluster: &ClusterName, repository_id: &str) -> Option<Path> {
    is_repository_id(repository_id)
        .then(|| Path::from(format!("{cluster}/copies/{repository_id}.json")))
}

/// Returns `true` if `text` has the form of a repository ID: 32 lowercase hex digits.
#[must_use]
pub fn is_repository_id(text: &str) -> bool {
    text.len() == 32 && text.chars().all(|c| matches!(c, '0'..='9' | 'a'..='f'))
}

/// Returns the key of a snapshot's chunk checksums.
#[must_use]
pub fn chunk_list(cluster: &ClusterName, id: &SnapshotId) -> Path {
    Path::from(format!("{cluster}/pieces/{id}.sha256"))
}

/// Parses the snapshot ID from the key of a chunk checksum list.
#[must_use]
pub(crate) fn parse_chunks(cluster: &ClusterName, key: &Path) -> Option<SnapshotId> {
    let rest = key.as_ref().strip_prefix(cluster.as_str())?;
    rest.strip_prefix("/pieces/")?.strip_suffix(".sha256")?.parse().ok()
}

/// Returns the key of the host files that are saved with a snapshot.
#[must_use]
pub fn host_files(cluster: &ClusterName, id: &SnapshotId) -> Path {
    Path::from(format!("{cluster}/files/{id}.tar.age"))
}

/// Parses the snapshot ID from the key of a host files tarball.
#[must_use]
pub(crate) fn parse_host_files(cluster: &ClusterName, key: &Path) -> Option<SnapshotId> {
    let rest = key.as_ref().strip_prefix(cluster.as_str())?;
    rest.strip_prefix("/files/")?.strip_suffix(".tar.age")?.parse().ok()
}

/// Returns `true` if a manifest references its own chunk checksums, or none at all.
///
/// Another snapshot's checksums would be deleted together with that snapshot.
#[must_use]
pub fn references_own_chunks(manifest: &Manifest) -> bool {
    let own_key = chunk_list(&manifest.cluster, &manifest.id);
    manifest.image.chunk_list.as_ref().is_none_or(|list| list.key == own_key.as_ref())
}

/// Returns `true` if `key` is a copy record key, as built by [`copy_record`].
fn is_copy_record_key(cluster: &ClusterName, key: &Path) -> bool {
    let name = key.filename().and_then(|name| name.strip_suffix(".json"));
    name.is_some_and(|id| copy_record(cluster, id).as_ref() == Some(key))
}

/// Returns the key of the signature of the object at `key`.
#[must_use]
pub(crate) fn signature_of(key: &Path) -> Path {
    Path::from(format!("{key}.minisig"))
}

/// Returns `true` if `key` is the signature of another object.
pub(crate) fn is_signature(key: &Path) -> bool {
    key.extension() == Some("minisig")
}

// Classification of keys.

/// The kind of object that a key under a cluster's prefix refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyKind {
    /// A snapshot manifest.
    Manifest(SnapshotId),
    /// The signature of a manifest.
    Signature(SnapshotId),
    /// Snapshot data, under either its staging key or its final key.
    Image,
    /// The chunk checksums of a snapshot.
    ChunkList(SnapshotId),
    /// The host files that were saved with a snapshot.
    HostFiles(SnapshotId),
    /// An audit report.
    AuditReport(AuditReportName),
    /// A drill report.
    DrillReport(DrillId),
    /// The signature of an audit or drill report.
    ReportSignature,
    /// A hold on a snapshot.
    Hold(SnapshotId),
    /// A lock record for a scheduled run.
    Claim,
    /// The retained copy of a deleted snapshot's manifest.
    Tombstone(SnapshotId),
    /// The signature of a deleted snapshot's manifest.
    TombstoneSignature(SnapshotId),
    /// A page of the deletion log, or the signature of a page.
    LedgerPage,
    /// A record that backups were copied from another repository.
    CopyRecord,
    /// Any other key under a prefix that the repository format reserves, such as `deltas/`.
    Reserved,
    /// A key that is not part of the repository format.
    Unknown,
}

/// Prefixes within a cluster that belong to the repository format, even for keys that [`classify`]
/// cannot parse.
const RESERVED_PREFIXES: [&str; 4] = ["copies/", "claims/", "holds/", "recovery/"];

/// Determines the kind of object that a key under a cluster's prefix refers to.
#[must_use]
pub fn classify(cluster: &ClusterName, key: &Path) -> KeyKind {
    let after_cluster = key.as_ref().strip_prefix(cluster.as_str());
    let Some(rest) = after_cluster.and_then(|rest| rest.strip_prefix('/')) else {
        return KeyKind::Unknown;
    };

    // Most keys belong to the change archive, so they skip the parsers below.
    if rest.starts_with("deltas/") {
        return KeyKind::Reserved;
    }
    if let Some(id) = parse_manifest(cluster, key) {
        return KeyKind::Manifest(id);
    }
    if let Some(id) = parse_signature(cluster, key) {
        return KeyKind::Signature(id);
    }
    if rest.starts_with("images/") && parse_image(cluster, key.as_ref()).is_some() {
        return if parse_image_id(rest).is_some() || is_staging(rest) {
            KeyKind::Image
        } else {
            KeyKind::Unknown
        };
    }
    if let Some(id) = parse_chunks(cluster, key) {
        return KeyKind::ChunkList(id);
    }
    if let Some(id) = parse_host_files(cluster, key) {
        return KeyKind::HostFiles(id);
    }
    if let Some(report_path) = rest.strip_prefix("reports/") {
        return classify_report_path(report_path);
    }
    if let Some(name) = rest.strip_prefix("deleted/") {
        let manifest = name.strip_suffix(".json").and_then(|name| name.parse().ok());
        let signature = name.strip_suffix(".json.minisig").and_then(|name| name.parse().ok());
        return manifest
            .map(KeyKind::Tombstone)
            .or(signature.map(KeyKind::TombstoneSignature))
            .unwrap_or(KeyKind::Unknown);
    }
    if let Some(id) = parse_hold(cluster, key) {
        return KeyKind::Hold(id);
    }
    if parse_claim(cluster, key).is_some() {
        return KeyKind::Claim;
    }
    if is_ledger_page(cluster, key) || signed_ledger_page(cluster, key).is_some() {
        return KeyKind::LedgerPage;
    }
    if is_copy_record_key(cluster, key) {
        return KeyKind::CopyRecord;
    }

    if RESERVED_PREFIXES.iter().any(|prefix| rest.starts_with(prefix)) {
        KeyKind::Reserved
    } else {
        KeyKind::Unknown
    }
}

/// Classifies a key by its path relative to the cluster's `reports/` prefix.
fn classify_report_path(report_path: &str) -> KeyKind {
    const SIGNATURE_SUFFIX: &str = ".json.minisig";

    if let Some(name) = parse_report_path(report_path, ".json") {
        return KeyKind::AuditReport(name);
    }
    if let Some(id) = parse_report_path(report_path, ".json") {
        return KeyKind::DrillReport(id);
    }

    let is_signature = parse_report_path::<AuditReportName>(report_path, SIGNATURE_SUFFIX)
        .is_some()
        || parse_report_path::<DrillId>(report_path, SIGNATURE_SUFFIX).is_some();
    if is_signature { KeyKind::ReportSignature } else { KeyKind::Unknown }
}

// Keys of the records through which supervisors recover a lost cluster.

/// The maximum length of a member name in a key, before hex encoding.
const MAX_MEMBER_NAME_BYTES: usize = 100;

/// Returns the prefix of the records of the losses that an operator has accepted.
pub(crate) fn accepted_losses(cluster: &ClusterName) -> Path {
    Path::from(format!("{cluster}/recovery/accepted"))
}

/// Returns the key of the record that accepts the loss after the snapshot `last`.
pub(crate) fn accepted_loss(cluster: &ClusterName, last: &SnapshotId) -> Path {
    accepted_losses(cluster).join(format!("{last}.json"))
}

/// Parses the snapshot ID from a key that [`accepted_loss`] has built.
pub(crate) fn parse_accepted_loss(key: &Path) -> Option<SnapshotId> {
    key.filename()?.strip_suffix(".json")?.parse().ok()
}

/// Returns the prefix of the data loss declarations for the etcd cluster `lost`.
#[must_use]
pub fn losses(cluster: &ClusterName, lost: ClusterId) -> Path {
    Path::from(format!("{cluster}/recovery/{lost}/lost"))
}

/// Returns the key of a member's declaration that its data is lost.
#[must_use]
pub fn loss(cluster: &ClusterName, lost: ClusterId, member: MemberId) -> Path {
    Path::from(format!("{cluster}/recovery/{lost}/lost/{member}.json"))
}

/// Returns the key of the recovery plan for the etcd cluster `lost`.
#[must_use]
pub fn recovery_plan(cluster: &ClusterName, lost: ClusterId) -> Path {
    Path::from(format!("{cluster}/recovery/{lost}/plan.json"))
}

/// Returns the key of the marker that a member may have started from the recovery plan.
///
/// The member name is hex-encoded, because it can contain any character. Returns `None` if the
/// name is empty or too long.
#[must_use]
pub(crate) fn started_marker(cluster: &ClusterName, lost: ClusterId, member: &str) -> Option<Path> {
    let hex_name: String = member.bytes().map(|byte| format!("{byte:02x}")).collect();
    let has_valid_length = (1..=MAX_MEMBER_NAME_BYTES).contains(&member.len());
    has_valid_length
        .then(|| Path::from(format!("{cluster}/recovery/{lost}/started/{hex_name}.json")))
}

// Keys of audit and drill reports.

/// The directory under a cluster's prefix that contains the reports.
pub(crate) const REPORTS_DIRECTORY: &str = "reports";

/// The name of a report. Each kind of report has its own directory under `reports/`.
pub trait ReportName: Copy + Ord + Display + FromStr + Send + Sync {
    /// The directory under `reports/` that contains this kind of report.
    const FOLDER: &'static str;
    /// The command that writes this kind of report, as given in the signature's trusted comment.
    const WRITTEN_BY: &'static str;
    /// The maximum size of a report. Larger reports are neither written nor read.
    const MAX_BYTES: u64;
}

/// The name of one of an audit's reports. Names sort by the audit's start time, then by sequence
/// number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AuditReportName {
    /// The ID of the audit that wrote the report.
    pub audit: AuditId,
    /// The sequence number of the report within the audit, starting at 1.
    pub sequence: u32,
}

impl AuditReportName {
    /// The maximum number of reports that one audit can write.
    pub const MAX_SEQUENCE: u32 = 9_999;
}

impl Display for AuditReportName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}-{:04}", self.audit, self.sequence)
    }
}

impl FromStr for AuditReportName {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let (audit, sequence) = text.rsplit_once('-').ok_or(())?;
        let name = Self {
            audit: audit.parse().map_err(|_| ())?,
            sequence: sequence.parse().map_err(|_| ())?,
        };

        // Accept only the canonical spelling, so that each report has exactly one key.
        let is_valid =
            name.to_string() == text && (1..=Self::MAX_SEQUENCE).contains(&name.sequence);
        if is_valid { Ok(name) } else { Err(()) }
    }
}

impl ReportName for AuditReportName {
    const FOLDER: &'static str = "audits";
    const WRITTEN_BY: &'static str = "etcdr audit";
    /// Large enough for the results of 200,000 snapshots.
    const MAX_BYTES: u64 = 64 << 20;
}

impl ReportName for DrillId {
    const FOLDER: &'static str = "drills";
    const WRITTEN_BY: &'static str = "etcdr drill";
    /// Large enough for all scenarios, each with the output of a user-defined command.
    const MAX_BYTES: u64 = 4 << 20;
}

/// Returns the prefix that contains all of a cluster's reports of kind `N`.
#[must_use]
pub fn reports<N: ReportName>(cluster: &ClusterName) -> Path {
    Path::from(format!("{cluster}/reports/{}", N::FOLDER))
}

/// Returns the key of an audit or drill report.
#[must_use]
pub fn report<N: ReportName>(cluster: &ClusterName, name: N) -> Path {
    Path::from(format!("{cluster}/reports/{}/{name}.json", N::FOLDER))
}

/// Returns a key that sorts before the reports of the runs that started at `time` or later.
pub(crate) fn reports_from<N: ReportName>(cluster: &ClusterName, time: DateTime<Utc>) -> Path {
    Path::from(format!("{}/{}", reports::<N>(cluster), time.format(KEY_TIMESTAMP_FORMAT)))
}

/// Returns the key of a report's signature.
#[must_use]
pub fn report_signature<N: ReportName>(cluster: &ClusterName, name: N) -> Path {
    signature_of(&report(cluster, name))
}

/// Parses the report name from the key of a report.
#[must_use]
pub(crate) fn parse_report<N: ReportName>(cluster: &ClusterName, key: &Path) -> Option<N> {
    let rest = key.as_ref().strip_prefix(cluster.as_str())?.strip_prefix("/reports/")?;
    parse_report_path(rest, ".json")
}

/// Parses a report name from a path that is relative to the cluster's `reports/` prefix.
fn parse_report_path<N: ReportName>(report_path: &str, suffix: &str) -> Option<N> {
    let name = report_path.strip_prefix(N::FOLDER)?.strip_prefix('/')?;
    name.strip_suffix(suffix)?.parse().ok()
}

// Keys of the change archive.

/// The directory under a cluster's prefix that contains the change archive.
pub(crate) const ARCHIVE_DIRECTORY: &str = "deltas";

/// Returns a key that sorts after all keys of a cluster's change archive, and before any other.
pub(crate) fn end_of_archive(cluster: &ClusterName) -> Path {
    Path::from(format!("{cluster}/{ARCHIVE_DIRECTORY}/z"))
}

/// Returns the prefix that contains a cluster's timeline records.
#[must_use]
pub fn timelines(cluster: &ClusterName) -> Path {
    Path::from(format!("{cluster}/deltas/histories"))
}

/// Returns the prefix that contains the records of a cluster's forks.
pub(crate) fn forks(cluster: &ClusterName) -> Path {
    Path::from(format!("{cluster}/deltas/forks"))
}

/// Returns the key of a timeline's record.
#[must_use]
pub fn timeline(cluster: &ClusterName, id: TimelineId) -> Path {
    let prefix = if id.is_fork() { forks(cluster) } else { timelines(cluster) };
    prefix.join(format!("{id}.json"))
}

/// Parses the timeline ID from the key of a timeline record.
#[must_use]
pub(crate) fn parse_timeline(key: &Path) -> Option<TimelineId> {
    key.filename()?.strip_suffix(".json")?.parse().ok()
}

/// Returns the prefix that contains a timeline's segments of one kind.
///
/// The kind precedes the timeline ID, so that a bucket policy can select the live segments.
#[must_use]
pub(crate) fn stream_segments(cluster: &ClusterName, id: TimelineId, kind: SegmentKind) -> Path {
    let prefix = match kind {
        SegmentKind::Live if id.is_fork() => Path::from(format!("{cluster}/deltas/forked")),
        _ => segments_prefix(cluster, kind),
    };
    prefix.join(id.to_string())
}

/// Returns the prefix that contains all segments of one kind, in one directory per timeline.
#[must_use]
pub fn segments_prefix(cluster: &ClusterName, kind: SegmentKind) -> Path {
    let kind = match kind {
        SegmentKind::Live => "live",
        SegmentKind::Pack => "packs",
    };
    Path::from(format!("{cluster}/deltas/{kind}"))
}

/// Returns the key of a change archive segment.
///
/// The file name contains only the first revision. Writers that start at the same revision
/// therefore use the same key, and the first write wins.
#[must_use]
pub(crate) fn stream_segment(
    cluster: &ClusterName,
    id: TimelineId,
    kind: SegmentKind,
    first: Revision,
    encrypted: bool,
) -> Path {
    let extension = if encrypted { ".seg.zst.age" } else { ".seg.zst" };
    let marker = if id.is_fork() { FORK_MARKER } else { "" };
    Path::from(format!("{}/{marker}{:020}{extension}", stream_segments(cluster, id, kind), first.0))
}

/// Returns the prefix that contains all of a cluster's votes.
pub(crate) fn votes(cluster: &ClusterName) -> Path {
    Path::from(format!("{cluster}/deltas/votes"))
}

/// Returns the prefix of the votes on the contents of a segment or a timeline record.
pub(crate) fn votes_for(cluster: &ClusterName, key: &Path) -> Path {
    // Some S3 servers encode a whole key in one file name, which leaves no room for `key` itself.
    let mut name = Sha256Digest::of(key.as_ref().as_bytes()).to_string();
    name.truncate(16);
    votes(cluster).join(name)
}

/// Returns the key of a vote in a directory from [`votes_for`].
pub(crate) fn vote(directory: &Path, vote: Vote) -> Path {
    directory.clone().join(vote.to_string())
}

/// Parses a vote from its key.
pub(crate) fn parse_vote(key: &Path) -> Option<Vote> {
    Vote::parse(key.filename()?)
}

/// The start of the file names in a fork, which keeps them from being taken for a timeline's
/// segments.
const FORK_MARKER: &str = "fork-";

/// Like [`parse_stream_segment`], but also for the segments of a fork.
pub(crate) fn parse_segment_of(id: TimelineId, key: &Path) -> Option<Revision> {
    if id.is_fork() {
        return parse_stream_segment(&Path::from(key.filename()?.strip_prefix(FORK_MARKER)?));
    }
    parse_stream_segment(key)
}

/// Parses the timeline and the kind from a key under [`segments_prefix`].
pub(crate) fn parse_segment_directory(
    cluster: &ClusterName,
    key: &Path,
) -> Option<(TimelineId, SegmentKind)> {
    let rest = key.as_ref().strip_prefix(cluster.as_str())?.strip_prefix("/deltas/")?;
    let (kind, rest) = match rest.split_once('/')? {
        ("live", rest) => (SegmentKind::Live, rest),
        ("packs", rest) => (SegmentKind::Pack, rest),
        _ => return None,
    };
    Some((rest.split_once('/')?.0.parse().ok()?, kind))
}

/// Parses a segment's first revision from its key.
#[must_use]
pub fn parse_stream_segment(key: &Path) -> Option<Revision> {
    let key: &str = key.as_ref();
    let stem = key.strip_suffix(".seg.zst.age").or_else(|| key.strip_suffix(".seg.zst"))?;
    let digits = stem.rsplit('/').next()?;
    let is_valid = digits.len() == 20 && digits.bytes().all(|byte| byte.is_ascii_digit());
    is_valid.then(|| digits.parse().ok().map(Revision)).flatten()
}

#[cfg(test)]
mod tests {
    use etcdr_schemas::manifest::{Compression, Encryption};
    use etcdr_schemas::{DrillId, Revision};

    use super::*;

    fn id() -> SnapshotId {
        "20261122T070000Z-r00000000000000012345-1a2b3c4d".parse().unwrap()
    }

    #[test]
    fn keys_match_the_repository_format() {
        let cluster = ClusterName::default();
        let codec = Codec {
            compression: Some(Compression::Zstd { level: 3, frame_size: 4 << 20 }),
            encryption: Some(Encryption::Age { recipients: vec![] }),
        };
        let id = id();
        assert_eq!(
            image(&cluster, &id, &codec).as_ref(),
            "default/images/20261122T070000Z-r00000000000000012345-1a2b3c4d.db.zst.age"
        );
        assert_eq!(
            signature(&cluster, &id).as_ref(),
            "default/manifests/20261122T070000Z-r00000000000000012345-1a2b3c4d.json.minisig"
        );
        assert_eq!(
            staging(&cluster, id.time(), 7).as_ref(),
            "default/images/20261122T070000Z-00000007.part"
        );
    }

    #[test]
    fn claim_keys_round_trip() {
        let cluster = ClusterName::default();
        let tick = id().time();
        for (cluster_id, segment) in
            [(None, "hourly"), (Some(ClusterId(0xcdf8_1819)), "hourly.cdf81819")]
        {
            let lineage = Lineage { name: cluster.clone(), cluster_id };
            let key = claim(&lineage, "hourly", tick, 12);
            let expected = format!("default/claims/{segment}/20261122T070000Z/0012.json");
            assert_eq!(key.as_ref(), expected);
            assert!(key.prefix_matches(&claims(&lineage, "hourly", tick)));
            assert_eq!(parse_claim(&cluster, &key), Some((segment, tick)));
            assert_eq!(parse_schedule_segment(segment), ("hourly", cluster_id));
            assert_eq!(claimed_tick(&claims(&lineage, "hourly", tick)), Some(tick));
            assert_eq!(claimed_tick(&schedule_claims(&lineage, "hourly")), None);
        }

        for other in ["hourly", "_defragment", "hourly.", "hourly.x", "hourly.0cdf", "hourly.CDF"] {
            assert_eq!(parse_schedule_segment(other), (other, None));
        }

        for invalid_key in [
            "default/claims/hourly/20261122T070000Z/x.json",
            "default/claims/hourly/20261122/0001.json",
            "default/claims/a/b/20261122T070000Z/0001.json",
            "other/claims/hourly/20261122T070000Z/0001.json",
        ] {
            assert_eq!(parse_claim(&cluster, &Path::from(invalid_key)), None, "{invalid_key}");
        }
    }

    #[test]
    fn pause_keys_classify_as_claims_and_sort_by_number() {
        let cluster = ClusterName::default();
        let lineage = Lineage { name: cluster.clone(), cluster_id: Some(ClusterId(7)) };
        let keys = [0, 1, 59, 60, 86_400, u32::MAX].map(|number| pause(&lineage, number));
        assert!(keys.is_sorted(), "{keys:?}");
        assert_eq!(keys[1].as_ref(), "default/claims/_pause.7/19700101T000001Z/0000.json");
        assert_eq!(pause_number(&cluster, &keys[5]), Some(u32::MAX));
        for key in &keys {
            assert_eq!(classify(&cluster, key), KeyKind::Claim, "{key}");
        }

        for invalid_key in [
            "default/claims/_pause.7/19700101T000001Z/0001.json",
            "default/claims/hourly.7/19700101T000001Z/0000.json",
            "default/claims/_pause.7/99991231T000001Z/0000.json",
        ] {
            assert_eq!(pause_number(&cluster, &Path::from(invalid_key)), None, "{invalid_key}");
        }
    }

    #[test]
    fn manifest_keys_round_trip_and_other_keys_are_rejected() {
        let cluster: ClusterName = "prod-eu".parse().unwrap();
        let id = SnapshotId::new(id().time(), Revision(9), 1);
        assert_eq!(parse_manifest(&cluster, &manifest(&cluster, &id)), Some(id));
        assert_eq!(parse_manifest(&cluster, &signature(&cluster, &id)), None);
        assert_eq!(parse_manifest(&ClusterName::default(), &manifest(&cluster, &id)), None);
        assert_eq!(parse_manifest(&cluster, &Path::from("prod-eu/manifests/x.json")), None);
    }

    #[test]
    fn image_key_cannot_escape_its_cluster() {
        let cluster = ClusterName::default();
        assert!(parse_image(&cluster, "default/images/a.db.zst").is_some());
        let hostile = [
            "default/images/",
            "default/images/..",
            "default/images/../manifests/x",
            "default/manifests/x.json",
            "other/images/a.db",
            "/etc/passwd",
            "default/images/a%2Fb",
        ];
        for key in hostile {
            assert!(parse_image(&cluster, key).is_none(), "{key}");
        }
    }

    #[test]
    fn classify_recognizes_every_kind_of_key() {
        let cluster: ClusterName = "prod-eu".parse().unwrap();
        let audit_name = AuditReportName { audit: AuditId::new(id().time(), 7), sequence: 12 };
        let audit_key = "prod-eu/reports/audits/20261122T070000Z-00000007-0012.json";
        assert_eq!(report(&cluster, audit_name).as_ref(), audit_key);
        let drill_id = DrillId::new(id().time(), 7);
        let drill_key = "prod-eu/reports/drills/20261122T070000Z-00000007.json";
        assert_eq!(report(&cluster, drill_id).as_ref(), drill_key);
        let lineage = Lineage { name: cluster.clone(), cluster_id: Some(ClusterId(7)) };

        let cases = [
            (manifest(&cluster, &id()), KeyKind::Manifest(id())),
            (signature(&cluster, &id()), KeyKind::Signature(id())),
            (image(&cluster, &id(), &Codec::default()), KeyKind::Image),
            (staging(&cluster, id().time(), 7), KeyKind::Image),
            (chunk_list(&cluster, &id()), KeyKind::ChunkList(id())),
            (report(&cluster, audit_name), KeyKind::AuditReport(audit_name)),
            (report_signature(&cluster, audit_name), KeyKind::ReportSignature),
            (report(&cluster, drill_id), KeyKind::DrillReport(drill_id)),
            (report_signature(&cluster, drill_id), KeyKind::ReportSignature),
            (hold(&cluster, &id()), KeyKind::Hold(id())),
            (claim(&lineage, "hourly", id().time(), 1), KeyKind::Claim),
            (tombstone(&cluster, &id()), KeyKind::Tombstone(id())),
            (tombstone_signature(&cluster, &id()), KeyKind::TombstoneSignature(id())),
            (ledger_page(&cluster, id().time(), 7), KeyKind::LedgerPage),
            (signature_of(&ledger_page(&cluster, id().time(), 7)), KeyKind::LedgerPage),
            (copy_record(&cluster, &"0a".repeat(16)).unwrap(), KeyKind::CopyRecord),
            (Path::from("prod-eu/copies/x"), KeyKind::Reserved),
            (Path::from("prod-eu/deltas/x"), KeyKind::Reserved),
            (Path::from("prod-eu/holds/x"), KeyKind::Reserved),
            (Path::from("prod-eu/claims/hourly/20261122T070000Z/1.json"), KeyKind::Reserved),
        ];

        for (key, expected) in cases {
            assert_eq!(classify(&cluster, &key), expected, "{key}");
            assert_eq!(classify(&ClusterName::default(), &key), KeyKind::Unknown, "{key}");
        }

        let unknown_keys = [
            "prod-eu/README",
            "prod-eu/images/ransom.txt",
            "prod-eu/images/x.part",
            "prod-eu/manifests/x.json",
            "prod-eu/pieces/x.sha256",
            "prod-eu/pieces/20261122T070000Z-r00000000000000012345-1a2b3c4d.json",
            "prod-eu/reports/audits/20261122T070000Z-00000007-12.json",
            "prod-eu/reports/audits/20261122T070000Z-00000007-0000.json",
            "prod-eu/reports/audits/x.json",
            "prod-eu/reports/other/x",
            "prod-eu/reports/drills/x.json",
            "prod-eu/reports/drills/20261122T070000Z-00000007-0001.json",
            "prod-eu/reports/drills/20261122T070000Z-00000007.html",
            "prod-eu/deleted/x.json",
            "prod-eu/pruned/x.json",
            "prod-eux/holds/x",
        ];
        for key in unknown_keys {
            assert_eq!(classify(&cluster, &Path::from(key)), KeyKind::Unknown, "{key}");
        }

        let image_key = image(&cluster, &id(), &Codec::default());
        assert_eq!(parse_image_id(image_key.as_ref()), Some(id()));
        assert!(is_staging(staging(&cluster, id().time(), 7).as_ref()));
        assert!(!is_staging(image_key.as_ref()));
    }

    #[test]
    fn copy_record_key_requires_a_valid_repository_id() {
        let cluster = ClusterName::default();
        let id = "0123456789abcdef0123456789abcdef";
        let key = copy_record(&cluster, id).unwrap();
        assert_eq!(key.as_ref(), format!("default/copies/{id}.json"));
        assert_eq!(signature_of(&key).as_ref(), format!("default/copies/{id}.json.minisig"));
        for id in ["", "../x", &id[1..], "0123456789ABCDEF0123456789ABCDEF"] {
            assert_eq!(copy_record(&cluster, id), None, "{id}");
        }
    }
}
