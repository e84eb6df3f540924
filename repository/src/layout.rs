//! Every key of a repository is built and parsed here, and nowhere else.
//!
//! Keys are relative to the repository's root. A cluster's name is one harmless path segment and an
//! id is fixed text, so that no key can leave the root.

use std::fmt::Display;
use std::str::FromStr;

use chrono::{DateTime, NaiveDateTime, TimeDelta, Utc};
use etcdr_schemas::manifest::{Codec, Manifest};
use etcdr_schemas::stream::{HistoryId, SegmentKind};
use etcdr_schemas::{AuditId, ClusterId, ClusterName, DrillId, MemberId, Revision, SnapshotId};
use object_store::path::Path;

use crate::newest::Lineage;

/// The object that makes a prefix a repository.
pub const REPOSITORY: &str = "etcdr.json";

/// Key of a snapshot's manifest: the commit point.
#[must_use]
pub fn manifest(cluster: &ClusterName, id: &SnapshotId) -> Path {
    Path::from(format!("{cluster}/manifests/{id}.json"))
}

/// Key of the signature of a snapshot's manifest.
#[must_use]
pub fn signature(cluster: &ClusterName, id: &SnapshotId) -> Path {
    Path::from(format!("{cluster}/manifests/{id}.json.minisig"))
}

/// Prefix under which all manifests of a cluster are.
#[must_use]
pub fn manifests(cluster: &ClusterName) -> Path {
    Path::from(format!("{cluster}/manifests"))
}

/// Key of an image that is complete; its suffixes say how it is packed.
#[must_use]
pub fn image(cluster: &ClusterName, id: &SnapshotId, codec: &Codec) -> Path {
    Path::from(format!("{cluster}/images/{id}{}", suffix(codec)))
}

/// Key of an image that is still being written. Its final key needs the revision, which is known
/// only after the last byte.
#[must_use]
pub fn staging(cluster: &ClusterName, started_at: DateTime<Utc>, nonce: u32) -> Path {
    let time = started_at.format("%Y%m%dT%H%M%SZ");
    Path::from(format!("{cluster}/images/{time}-{nonce:08x}.part"))
}

/// A key beside an image that is being written, of an object that never exists: whoever may delete
/// it may delete the image.
#[must_use]
pub fn delete_probe(staging: &Path) -> Path {
    Path::from(format!("{staging}.never"))
}

fn suffix(codec: &Codec) -> &'static str {
    match (codec.compression.is_some(), codec.encryption.is_some()) {
        (false, false) => ".db",
        (true, false) => ".db.zst",
        (false, true) => ".db.age",
        (true, true) => ".db.zst.age",
    }
}

/// The id in a manifest's key; `None` for signatures and for whatever else lies there.
#[must_use]
pub fn parse_manifest(cluster: &ClusterName, key: &Path) -> Option<SnapshotId> {
    let rest = key.as_ref().strip_prefix(cluster.as_str())?;
    rest.strip_prefix("/manifests/")?.strip_suffix(".json")?.parse().ok()
}

/// The id in the key of a manifest's signature.
#[must_use]
pub fn parse_signature(cluster: &ClusterName, key: &Path) -> Option<SnapshotId> {
    let rest = key.as_ref().strip_prefix(cluster.as_str())?;
    rest.strip_prefix("/manifests/")?.strip_suffix(".json.minisig")?.parse().ok()
}

/// The key that a manifest names, refused unless it is one of this cluster's images: a manifest
/// must not make a reader or a deleter touch anything else.
#[must_use]
pub fn parse_image(cluster: &ClusterName, key: &str) -> Option<Path> {
    let rest = key.strip_prefix(cluster.as_str())?.strip_prefix("/images/")?;
    let harmless = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    let plain = !rest.is_empty() && rest.len() <= 200 && rest.chars().all(harmless);
    (plain && rest != "." && rest != "..").then(|| Path::from(key))
}

/// Prefix of everything that belongs to a cluster.
#[must_use]
pub fn cluster(cluster: &ClusterName) -> Path {
    Path::from(cluster.as_str())
}

/// Key of what is noted of a snapshot when it is deleted: its manifest, until its image is gone
/// too.
#[must_use]
pub fn tombstone(cluster: &ClusterName, id: &SnapshotId) -> Path {
    Path::from(format!("{cluster}/deleted/{id}.json"))
}

/// Key of the signature of a manifest that was deleted.
#[must_use]
pub fn tombstone_signature(cluster: &ClusterName, id: &SnapshotId) -> Path {
    Path::from(format!("{cluster}/deleted/{id}.json.minisig"))
}

/// Prefix of the ledger of deleted snapshots.
#[must_use]
pub fn ledger(cluster: &ClusterName) -> Path {
    Path::from(format!("{cluster}/pruned"))
}

/// Key of one page of the ledger. `nonce` distinguishes pages of the same second.
#[must_use]
pub fn ledger_page(cluster: &ClusterName, written_at: DateTime<Utc>, nonce: u32) -> Path {
    let time = written_at.format(TICK);
    Path::from(format!("{cluster}/pruned/{time}-{nonce:08x}.json"))
}

/// Whether a key is that of a page of the ledger: what [`ledger_page`] builds.
#[must_use]
pub fn is_ledger_page(cluster: &ClusterName, key: &Path) -> bool {
    let rest = key.as_ref().strip_prefix(cluster.as_str());
    let name = rest.and_then(|rest| rest.strip_prefix("/pruned/")?.strip_suffix(".json"));
    name.is_some_and(|name| name.parse::<AuditId>().is_ok())
}

/// The page that a signature under the ledger is of.
#[must_use]
pub fn signed_ledger_page(cluster: &ClusterName, key: &Path) -> Option<Path> {
    let page = Path::from(key.as_ref().strip_suffix(".minisig")?);
    is_ledger_page(cluster, &page).then_some(page)
}

/// Prefix of all claims of a cluster.
#[must_use]
pub fn all_claims(cluster: &ClusterName) -> Path {
    Path::from(format!("{cluster}/claims"))
}

/// The segment of a schedule in the keys of its claims: its name, and the id of the etcd cluster
/// where that is known.
fn segment(lineage: &Lineage, schedule: &str) -> String {
    match lineage.cluster_id {
        Some(id) => format!("{schedule}.{id}"),
        None => schedule.to_owned(),
    }
}

/// Schedule and etcd cluster in the segment of a schedule. Names of schedules have no dots.
#[must_use]
pub fn parse_segment(segment: &str) -> (&str, Option<ClusterId>) {
    let parsed = segment.rsplit_once('.').and_then(|(schedule, id)| {
        let parsed: ClusterId = id.parse().ok()?;
        (parsed.to_string() == id).then_some((schedule, parsed))
    });
    parsed.map_or((segment, None), |(schedule, id)| (schedule, Some(id)))
}

/// Prefix of all claims of one schedule.
#[must_use]
pub fn schedule_claims(lineage: &Lineage, schedule: &str) -> Path {
    Path::from(format!("{}/claims/{}", lineage.name, segment(lineage, schedule)))
}

/// Prefix of the claims of one tick of a schedule. The schedule's name is one harmless segment.
#[must_use]
pub fn claims(lineage: &Lineage, schedule: &str, tick: DateTime<Utc>) -> Path {
    let schedule = schedule_claims(lineage, schedule);
    Path::from(format!("{schedule}/{}", tick.format(TICK)))
}

/// Key of one claim, by its number from 0.
#[must_use]
pub fn claim(lineage: &Lineage, schedule: &str, tick: DateTime<Utc>, number: u32) -> Path {
    let claims = claims(lineage, schedule, tick);
    Path::from(format!("{claims}/{number:04}.json"))
}

/// The number in the key of a claim.
#[must_use]
pub fn claim_number(key: &Path) -> Option<u32> {
    let digits = key.filename()?.strip_suffix(".json")?;
    let plain = digits.len() == 4 && digits.bytes().all(|byte| byte.is_ascii_digit());
    plain.then(|| digits.parse().ok()).flatten()
}

/// Segment of the schedule in the keys of pauses for all agents: they lie where claims lie, and a
/// sweep keeps the newest.
pub const PAUSE: &str = "_pause";

/// Key of one change of a pause, by its number from 0. The number takes the place of the tick, in
/// seconds since 1970: each change is a tick of its own, and the newest one is the last.
#[must_use]
pub fn pause(lineage: &Lineage, number: u32) -> Path {
    let tick = DateTime::UNIX_EPOCH + TimeDelta::seconds(number.into());
    claim(lineage, PAUSE, tick, 0)
}

/// The number in the key of a change of a pause.
#[must_use]
pub fn pause_number(cluster: &ClusterName, key: &Path) -> Option<u32> {
    let (segment, tick) = parse_claim(cluster, key)?;
    let of_a_pause = parse_segment(segment).0 == PAUSE && claim_number(key) == Some(0);
    of_a_pause.then(|| u32::try_from(tick.timestamp()).ok()).flatten()
}

/// How the time of a tick is written in a key.
const TICK: &str = "%Y%m%dT%H%M%SZ";

/// The tick in the prefix of its claims.
#[must_use]
pub fn claimed_tick(claims: &Path) -> Option<DateTime<Utc>> {
    NaiveDateTime::parse_from_str(claims.filename()?, TICK).ok().map(|time| time.and_utc())
}

/// Segment of the schedule, and tick, in the key of a claim.
#[must_use]
pub fn parse_claim<'a>(cluster: &ClusterName, key: &'a Path) -> Option<(&'a str, DateTime<Utc>)> {
    let rest = key.as_ref().strip_prefix(cluster.as_str())?.strip_prefix("/claims/")?;
    let mut parts = rest.split('/');
    let (schedule, tick, name) = (parts.next()?, parts.next()?, parts.next()?);
    let number = name.strip_suffix(".json")?;
    let numbered = number.len() == 4 && number.bytes().all(|byte| byte.is_ascii_digit());
    if parts.next().is_some() || schedule.is_empty() || !numbered {
        return None;
    }
    let time = NaiveDateTime::parse_from_str(tick, TICK).ok()?.and_utc();
    Some((schedule, time))
}

/// The id in the key of a hold.
#[must_use]
pub fn parse_hold(cluster: &ClusterName, key: &Path) -> Option<SnapshotId> {
    let rest = key.as_ref().strip_prefix(cluster.as_str())?;
    rest.strip_prefix("/holds/")?.strip_suffix(".json")?.parse().ok()
}

/// Whether an image is in flight by its key: what [`staging`] builds.
#[must_use]
pub fn is_staging(key: &str) -> bool {
    part_of(key).is_some()
}

/// Time and nonce in the first key of an image, written as in the id of an audit.
#[must_use]
pub fn part_of(key: &str) -> Option<AuditId> {
    key.strip_suffix(".part")?.rsplit('/').next()?.parse().ok()
}

/// The snapshot that a complete image belongs to, by its key.
#[must_use]
pub fn image_of(key: &str) -> Option<SnapshotId> {
    let (id, suffixes) = key.rsplit('/').next()?.split_once('.')?;
    let known = matches!(suffixes, "db" | "db.zst" | "db.age" | "db.zst.age");
    known.then(|| id.parse().ok()).flatten()
}

// Keys of what lies beside snapshots: digests of pieces, signatures, holds, records of copies.

/// The signature of `etcdr.json`.
pub const REPOSITORY_SIGNATURE: &str = "etcdr.json.minisig";

/// Prefix of the holds of a cluster.
#[must_use]
pub fn holds(cluster: &ClusterName) -> Path {
    Path::from(format!("{cluster}/holds"))
}

/// Key of the hold of a snapshot.
#[must_use]
pub fn hold(cluster: &ClusterName, id: &SnapshotId) -> Path {
    Path::from(format!("{cluster}/holds/{id}.json"))
}

/// Key of the record that manifests of another repository were copied; `None` for what cannot be
/// the id of one.
#[must_use]
pub fn copy_record(cluster: &ClusterName, repository_id: &str) -> Option<Path> {
    let plain = |c: char| c.is_ascii_digit() || ('a'..='f').contains(&c);
    let fits = repository_id.len() == 32 && repository_id.chars().all(plain);
    fits.then(|| Path::from(format!("{cluster}/copies/{repository_id}.json")))
}

/// Key of the digests of the pieces of a snapshot's image.
#[must_use]
pub fn pieces(cluster: &ClusterName, id: &SnapshotId) -> Path {
    Path::from(format!("{cluster}/pieces/{id}.sha256"))
}

/// The snapshot that the digests of pieces belong to, by their key.
#[must_use]
pub fn parse_pieces(cluster: &ClusterName, key: &Path) -> Option<SnapshotId> {
    let rest = key.as_ref().strip_prefix(cluster.as_str())?;
    rest.strip_prefix("/pieces/")?.strip_suffix(".sha256")?.parse().ok()
}

/// Key of the files of the host that are saved with a snapshot.
#[must_use]
pub fn host_files(cluster: &ClusterName, id: &SnapshotId) -> Path {
    Path::from(format!("{cluster}/files/{id}.tar.age"))
}

/// The snapshot that files of a host belong to, by their key.
#[must_use]
pub fn parse_host_files(cluster: &ClusterName, key: &Path) -> Option<SnapshotId> {
    let rest = key.as_ref().strip_prefix(cluster.as_str())?;
    rest.strip_prefix("/files/")?.strip_suffix(".tar.age")?.parse().ok()
}

/// Whether the list of pieces that a manifest names, if any, is that of its own image: others are
/// deleted with other snapshots.
#[must_use]
pub fn names_own_pieces(manifest: &Manifest) -> bool {
    let own = pieces(&manifest.cluster, &manifest.id);
    manifest.image.pieces.as_ref().is_none_or(|list| list.key == own.as_ref())
}

/// Whether a key is that of a record of a copy: what [`copy_record`] builds.
fn is_copy_record(cluster: &ClusterName, key: &Path) -> bool {
    let name = key.filename().and_then(|name| name.strip_suffix(".json"));
    name.is_some_and(|id| copy_record(cluster, id).as_ref() == Some(key))
}

/// Key of the signature of an object.
#[must_use]
pub fn signature_of(key: &Path) -> Path {
    Path::from(format!("{key}.minisig"))
}

// What a key under a cluster's prefix is.

/// What a key under a cluster's prefix is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyKind {
    /// A manifest.
    Manifest(SnapshotId),
    /// The signature of a manifest.
    Signature(SnapshotId),
    /// An image, in flight or complete.
    Image,
    /// Digests of the pieces of an image.
    Pieces(SnapshotId),
    /// Files of the host that saved a snapshot.
    HostFiles(SnapshotId),
    /// A report of an audit.
    AuditReport(AuditReportName),
    /// A report of a drill.
    DrillReport(DrillId),
    /// The signature of a report.
    ReportSignature,
    /// The hold of a snapshot.
    Hold(SnapshotId),
    /// A claim of a tick.
    Claim,
    /// What is noted of a snapshot that was deleted.
    Tombstone(SnapshotId),
    /// The signature of a manifest that was deleted.
    TombstoneSignature(SnapshotId),
    /// A page of the ledger of deleted snapshots, or its signature.
    LedgerPage,
    /// That manifests of another repository were copied.
    CopyRecord,
    /// What other parts of the format keep there.
    Reserved,
    /// Nothing of this format.
    Unknown,
}

/// Folders of a cluster that belong to the format and whose keys are not parsed here.
const RESERVED: [&str; 5] = ["copies/", "deltas/", "claims/", "holds/", "recovery/"];

/// What a key under a cluster's prefix is.
#[must_use]
pub fn classify(cluster: &ClusterName, key: &Path) -> KeyKind {
    let within = key.as_ref().strip_prefix(cluster.as_str());
    let Some(rest) = within.and_then(|rest| rest.strip_prefix('/')) else {
        return KeyKind::Unknown;
    };
    if let Some(id) = parse_manifest(cluster, key) {
        return KeyKind::Manifest(id);
    }
    if let Some(id) = parse_signature(cluster, key) {
        return KeyKind::Signature(id);
    }
    if rest.starts_with("images/") && parse_image(cluster, key.as_ref()).is_some() {
        return if image_of(rest).is_some() || is_staging(rest) {
            KeyKind::Image
        } else {
            KeyKind::Unknown
        };
    }
    if let Some(id) = parse_pieces(cluster, key) {
        return KeyKind::Pieces(id);
    }
    if let Some(id) = parse_host_files(cluster, key) {
        return KeyKind::HostFiles(id);
    }
    if let Some(within) = rest.strip_prefix("reports/") {
        return classify_report(within);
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
    if is_copy_record(cluster, key) {
        return KeyKind::CopyRecord;
    }
    if RESERVED.iter().any(|folder| rest.starts_with(folder)) {
        KeyKind::Reserved
    } else {
        KeyKind::Unknown
    }
}

/// What a key is after the folder of all reports.
fn classify_report(within: &str) -> KeyKind {
    const SIGNATURE: &str = ".json.minisig";
    let report = report_in(within, ".json").map(KeyKind::AuditReport);
    let report = report.or_else(|| report_in(within, ".json").map(KeyKind::DrillReport));
    let signs = report_in::<AuditReportName>(within, SIGNATURE).is_some()
        || report_in::<DrillId>(within, SIGNATURE).is_some();
    report.unwrap_or(if signs { KeyKind::ReportSignature } else { KeyKind::Unknown })
}

// Keys of what nodes agree on when their cluster is lost.

/// Longest name of a member in a key, in bytes.
const MAX_NAME: usize = 100;

/// Prefix of the declarations of a lost cluster.
#[must_use]
pub fn losses(cluster: &ClusterName, lost: ClusterId) -> Path {
    Path::from(format!("{cluster}/recovery/{lost}/lost"))
}

/// Key of the declaration that a member's data are lost.
#[must_use]
pub fn loss(cluster: &ClusterName, lost: ClusterId, member: MemberId) -> Path {
    Path::from(format!("{cluster}/recovery/{lost}/lost/{member}.json"))
}

/// Key of the plan by which a lost cluster is recovered.
#[must_use]
pub fn recovery_plan(cluster: &ClusterName, lost: ClusterId) -> Path {
    Path::from(format!("{cluster}/recovery/{lost}/plan.json"))
}

/// Key of the note that a member may have started by the plan. A name may hold anything: its bytes
/// stand in the key as hex digits. `None` for one that is too long.
#[must_use]
pub fn started(cluster: &ClusterName, lost: ClusterId, member: &str) -> Option<Path> {
    let name: String = member.bytes().map(|byte| format!("{byte:02x}")).collect();
    let fits = (1..=MAX_NAME).contains(&member.len());
    fits.then(|| Path::from(format!("{cluster}/recovery/{lost}/started/{name}.json")))
}

// Keys of reports: what audits and drills found.

/// What names a report: each kind has a folder of its own under the cluster's reports.
pub trait ReportName: Copy + Ord + Display + FromStr + Send + Sync {
    /// The folder.
    const FOLDER: &'static str;
    /// What wrote it, as the signature's trusted comment says.
    const WRITTEN_BY: &'static str;
    /// Upper bound of a report in bytes: a larger one is neither written nor read.
    const MAX_BYTES: u64;
}

/// Which report of which audit. Sorting sorts by the start of the audit, then by number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AuditReportName {
    /// The audit.
    pub audit: AuditId,
    /// The number of the report, from 1.
    pub sequence: u32,
}

impl AuditReportName {
    /// Most reports of one audit.
    pub const MOST: u32 = 9_999;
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
        // Only the canonical spelling: one report, one key.
        (name.to_string() == text && (1..=Self::MOST).contains(&name.sequence))
            .then_some(name)
            .ok_or(())
    }
}

impl ReportName for AuditReportName {
    const FOLDER: &'static str = "audits";
    const WRITTEN_BY: &'static str = "etcdr audit";
    /// Results of 200,000 snapshots fit.
    const MAX_BYTES: u64 = 64 << 20;
}

impl ReportName for DrillId {
    const FOLDER: &'static str = "drills";
    const WRITTEN_BY: &'static str = "etcdr drill";
    /// All scenarios fit, each with the output of a command of the user's.
    const MAX_BYTES: u64 = 4 << 20;
}

/// Prefix of all reports of a kind.
#[must_use]
pub fn reports<N: ReportName>(cluster: &ClusterName) -> Path {
    Path::from(format!("{cluster}/reports/{}", N::FOLDER))
}

/// Key of a report.
#[must_use]
pub fn report<N: ReportName>(cluster: &ClusterName, name: N) -> Path {
    Path::from(format!("{cluster}/reports/{}/{name}.json", N::FOLDER))
}

/// Key of the signature of a report.
#[must_use]
pub fn report_signature<N: ReportName>(cluster: &ClusterName, name: N) -> Path {
    signature_of(&report(cluster, name))
}

/// The name in the key of a report.
#[must_use]
pub fn parse_report<N: ReportName>(cluster: &ClusterName, key: &Path) -> Option<N> {
    let rest = key.as_ref().strip_prefix(cluster.as_str())?.strip_prefix("/reports/")?;
    report_in(rest, ".json")
}

/// `within` is the key after the folder of all reports.
fn report_in<N: ReportName>(within: &str, suffix: &str) -> Option<N> {
    let name = within.strip_prefix(N::FOLDER)?.strip_prefix('/')?;
    name.strip_suffix(suffix)?.parse().ok()
}

// Keys of the archive.

/// Prefix of the records of histories.
#[must_use]
pub fn histories(cluster: &ClusterName) -> Path {
    Path::from(format!("{cluster}/deltas/histories"))
}

/// Key of the record of a history.
#[must_use]
pub fn history(cluster: &ClusterName, id: HistoryId) -> Path {
    Path::from(format!("{cluster}/deltas/histories/{id}.json"))
}

/// The history in the key of its record.
#[must_use]
pub fn parse_history(key: &Path) -> Option<HistoryId> {
    key.filename()?.strip_suffix(".json")?.parse().ok()
}

/// Prefix of the segments of a history. The kind comes first, so that a lifecycle rule of a bucket
/// can name the short ones.
#[must_use]
pub fn stream_segments(cluster: &ClusterName, id: HistoryId, kind: SegmentKind) -> Path {
    histories_of(cluster, kind).join(id.to_string())
}

/// Prefix of all segments of a kind: below it, there is a folder for each history.
#[must_use]
pub fn histories_of(cluster: &ClusterName, kind: SegmentKind) -> Path {
    let kind = match kind {
        SegmentKind::Live => "live",
        SegmentKind::Pack => "packs",
    };
    Path::from(format!("{cluster}/deltas/{kind}"))
}

/// Key of a segment. It holds the first revision and nothing else: for each revision there is one
/// object, whoever comes first.
#[must_use]
pub fn stream_segment(
    cluster: &ClusterName,
    id: HistoryId,
    kind: SegmentKind,
    first: Revision,
    encrypted: bool,
) -> Path {
    let end = if encrypted { ".seg.zst.age" } else { ".seg.zst" };
    Path::from(format!("{}/{:020}{end}", stream_segments(cluster, id, kind), first.0))
}

/// The first revision in the key of a segment.
#[must_use]
pub fn parse_stream_segment(key: &Path) -> Option<Revision> {
    let name = key.filename()?;
    let digits = name.strip_suffix(".seg.zst.age").or_else(|| name.strip_suffix(".seg.zst"))?;
    let plain = digits.len() == 20 && digits.bytes().all(|byte| byte.is_ascii_digit());
    plain.then(|| digits.parse().ok().map(Revision)).flatten()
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
    fn keys_are_those_of_the_design() {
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
    fn claims_are_parsed_as_they_are_built() {
        let (cluster, tick) = (ClusterName::default(), id().time());
        for (cluster_id, segment) in
            [(None, "hourly"), (Some(ClusterId(0xcdf8_1819)), "hourly.cdf81819")]
        {
            let lineage = Lineage { name: cluster.clone(), cluster_id };
            let key = claim(&lineage, "hourly", tick, 12);
            let expected = format!("default/claims/{segment}/20261122T070000Z/0012.json");
            assert_eq!(key.as_ref(), expected);
            assert!(key.prefix_matches(&claims(&lineage, "hourly", tick)));
            assert_eq!(parse_claim(&cluster, &key), Some((segment, tick)));
            assert_eq!(parse_segment(segment), ("hourly", cluster_id));
            assert_eq!(claimed_tick(&claims(&lineage, "hourly", tick)), Some(tick));
            assert_eq!(claimed_tick(&schedule_claims(&lineage, "hourly")), None);
        }
        for other in ["hourly", "_defragment", "hourly.", "hourly.x", "hourly.0cdf", "hourly.CDF"] {
            assert_eq!(parse_segment(other), (other, None));
        }
        for stranger in [
            "default/claims/hourly/20261122T070000Z/x.json",
            "default/claims/hourly/20261122/0001.json",
            "default/claims/a/b/20261122T070000Z/0001.json",
            "other/claims/hourly/20261122T070000Z/0001.json",
        ] {
            assert_eq!(parse_claim(&cluster, &Path::from(stranger)), None, "{stranger}");
        }
    }

    #[test]
    fn changes_of_a_pause_are_claims_to_a_sweep_and_sort_by_their_number() {
        let cluster = ClusterName::default();
        let lineage = Lineage { name: cluster.clone(), cluster_id: Some(ClusterId(7)) };
        let keys = [0, 1, 59, 60, 86_400, u32::MAX].map(|number| pause(&lineage, number));
        assert!(keys.is_sorted(), "{keys:?}");
        assert_eq!(keys[1].as_ref(), "default/claims/_pause.7/19700101T000001Z/0000.json");
        assert_eq!(pause_number(&cluster, &keys[5]), Some(u32::MAX));
        for key in &keys {
            assert_eq!(classify(&cluster, key), KeyKind::Claim, "{key}");
        }
        for stranger in [
            "default/claims/_pause.7/19700101T000001Z/0001.json",
            "default/claims/hourly.7/19700101T000001Z/0000.json",
            "default/claims/_pause.7/99991231T000001Z/0000.json",
        ] {
            assert_eq!(pause_number(&cluster, &Path::from(stranger)), None, "{stranger}");
        }
    }

    #[test]
    fn manifests_round_trip_and_strangers_do_not_parse() {
        let cluster: ClusterName = "prod-eu".parse().unwrap();
        let id = SnapshotId::new(id().time(), Revision(9), 1);
        assert_eq!(parse_manifest(&cluster, &manifest(&cluster, &id)), Some(id));
        assert_eq!(parse_manifest(&cluster, &signature(&cluster, &id)), None);
        assert_eq!(parse_manifest(&ClusterName::default(), &manifest(&cluster, &id)), None);
        assert_eq!(parse_manifest(&cluster, &Path::from("prod-eu/manifests/x.json")), None);
    }

    #[test]
    fn an_image_key_cannot_leave_its_cluster() {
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
    fn every_key_that_is_built_is_recognised_as_its_kind() {
        let cluster: ClusterName = "prod-eu".parse().unwrap();
        let audited = AuditReportName { audit: AuditId::new(id().time(), 7), sequence: 12 };
        let audits = "prod-eu/reports/audits/20261122T070000Z-00000007-0012.json";
        assert_eq!(report(&cluster, audited).as_ref(), audits);
        let drilled = DrillId::new(id().time(), 7);
        let drills = "prod-eu/reports/drills/20261122T070000Z-00000007.json";
        assert_eq!(report(&cluster, drilled).as_ref(), drills);
        let lineage = Lineage { name: cluster.clone(), cluster_id: Some(ClusterId(7)) };
        let built = [
            (manifest(&cluster, &id()), KeyKind::Manifest(id())),
            (signature(&cluster, &id()), KeyKind::Signature(id())),
            (image(&cluster, &id(), &Codec::default()), KeyKind::Image),
            (staging(&cluster, id().time(), 7), KeyKind::Image),
            (pieces(&cluster, &id()), KeyKind::Pieces(id())),
            (report(&cluster, audited), KeyKind::AuditReport(audited)),
            (report_signature(&cluster, audited), KeyKind::ReportSignature),
            (report(&cluster, drilled), KeyKind::DrillReport(drilled)),
            (report_signature(&cluster, drilled), KeyKind::ReportSignature),
            (hold(&cluster, &id()), KeyKind::Hold(id())),
            (claim(&lineage, "hourly", id().time(), 1), KeyKind::Claim),
            (tombstone(&cluster, &id()), KeyKind::Tombstone(id())),
            (tombstone_signature(&cluster, &id()), KeyKind::TombstoneSignature(id())),
            (ledger_page(&cluster, id().time(), 7), KeyKind::LedgerPage),
            (signature_of(&ledger_page(&cluster, id().time(), 7)), KeyKind::LedgerPage),
            (copy_record(&cluster, &"0a".repeat(16)).unwrap(), KeyKind::CopyRecord),
            (Path::from("prod-eu/copies/x"), KeyKind::Reserved),
            (Path::from("prod-eu/holds/x"), KeyKind::Reserved),
            (Path::from("prod-eu/claims/hourly/20261122T070000Z/1.json"), KeyKind::Reserved),
        ];
        for (key, expected) in built {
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
        let own = image(&cluster, &id(), &Codec::default());
        assert_eq!(image_of(own.as_ref()), Some(id()));
        assert!(is_staging(staging(&cluster, id().time(), 7).as_ref()));
        assert!(!is_staging(own.as_ref()));
    }

    #[test]
    fn only_the_id_of_a_repository_makes_a_key() {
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
