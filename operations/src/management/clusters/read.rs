//! Reads what is to be said of each cluster of one repository, with as few requests as tell it.

use std::sync::Arc;

use chrono::{DateTime, Utc};
use etcdr_repository::catalog::RecentSnapshot;
use etcdr_repository::newest::{self, WINDOW};
use etcdr_repository::{Clusters, Overview, Proof, Recent, layout};
use etcdr_schemas::report::{ClusterStatus, FileState, ProblemKind};
use etcdr_schemas::{
    ClusterId, ClusterName, Diagnose as _, HasNotices as _, Hidden, Notice, NoticeKind, Progress,
};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::proofs::{ProofReader, Proofs};
use crate::setup::settings::Settings;
use crate::snapshots::files::{
    ClusterFiles, Error, Fetcher, FileRepository, FreshnessCheck, MAX_OPTIONAL_BYTES, RECENT,
    ReadBudget, target_age,
};

/// Clusters that are read at once.
const AT_ONCE: usize = 16;
/// Most clusters of one repository.
const MAX_CLUSTERS: usize = 20_000;
/// Manifests that are always read: the fewest that show two clusters taking turns.
const FEW: usize = 3;
/// Snapshots before the newest that its size is compared with.
const COMPARED: usize = 7;

/// All clusters of a repository, and what was not looked at.
pub(super) async fn all(
    settings: &Settings,
    now: DateTime<Utc>,
) -> Result<(Vec<ClusterStatus>, Vec<Notice>), Error> {
    let files = if settings.config.repository.has_files() {
        Some(FileRepository::open(settings, now).await?)
    } else {
        None
    };
    let (repository, keys) =
        (settings.open_reports_or_empty().await?, settings.drill_public_keys()?);
    let (mut clusters, mut notes) = match &files {
        Some(files) => {
            let (clusters, note) = files.clusters_and_notes().await?;
            (clusters, files.notices().into_iter().chain(note).collect())
        }
        None => (repository.clusters().await?, Vec::new()),
    };
    if clusters.len() > MAX_CLUSTERS {
        notes.push(
            NoticeKind::ClustersTruncated.with(format!(
                "showing only the first {MAX_CLUSTERS} of {} clusters",
                clusters.len()
            )),
        );
        clusters.truncate(MAX_CLUSTERS);
    }
    if clusters.is_empty() {
        // A repository without any backup must not look like one without any problem.
        clusters.push(settings.config.cluster.clone());
    }
    let reader = ProofReader { repository: &repository, keys: &keys, now };
    // Without a state directory there is no place to unpack a file, and no cache for its revision.
    let scratch =
        settings.state().ok().flatten().map(|state| state.file("")).filter(|dir| dir.is_dir());
    let budget = &ReadBudget::new(0, if scratch.is_some() { MAX_OPTIONAL_BYTES } else { 0 });
    let scratch = &scratch.unwrap_or_default();
    let progress: &Arc<dyn Progress> = &(Arc::new(Hidden) as _);
    let files = files.as_ref().map(|repository| FileReader {
        fetcher: Fetcher { repository, settings, scratch, progress },
        budget,
    });
    let read = stream::iter(clusters).map(|cluster| one(reader, files, cluster));
    Ok((read.buffered(AT_ONCE).try_collect().await?, notes))
}

/// Reads the files of all clusters of a repository, within one budget.
#[derive(Clone, Copy)]
struct FileReader<'a> {
    fetcher: Fetcher<'a>,
    budget: &'a ReadBudget,
}

/// A store that does not answer ends the survey. A refusal may be for this cluster alone.
async fn one(
    reader: ProofReader<'_>,
    files: Option<FileReader<'_>>,
    cluster: ClusterName,
) -> Result<ClusterStatus, Error> {
    let mut status = ClusterStatus { cluster, seen_at: reader.now, ..ClusterStatus::default() };
    let read = async {
        let listed = reader.repository.overview(&status.cluster).await?;
        let proofs = reader.proofs(&status.cluster, &listed, 1).await?;
        proofs.fill(&mut status);
        match files {
            Some(files) => of_files(files, &proofs, &mut status).await,
            None => of_snapshots(reader, &listed, &proofs, &mut status).await,
        }
    };
    match read.await {
        Err(error) if error.is_permanent() => {
            status.add(ProblemKind::Unreadable, error.to_string());
        }
        read => read?,
    }
    Ok(status)
}

async fn of_files(
    files: FileReader<'_>,
    proofs: &Proofs,
    status: &mut ClusterStatus,
) -> Result<(), Error> {
    let mut all = files.fetcher.repository.look(&status.cluster, RECENT).await?;
    proofs.mark(&mut all);
    note_freshness(files, &all, status).await;
    (status.snapshots, status.bytes) = (all.complete().count() as u64 + all.older, all.bytes);
    let faults = all.complete().take(RECENT).filter_map(|file| file.check().err());
    note_unreadable(status, &faults.map(|error| error.to_string()).collect::<Vec<_>>());
    let facts = all.files.iter().map(|file| &file.facts);
    let mut sound = facts.filter(|file| file.state == FileState::Listed);
    let Some(newest) = sound.next() else { return Ok(()) };
    status.newest = Some(newest.name.clone());
    (status.taken_at, status.newest_bytes) = (newest.taken_at, Some(newest.size));
    // By the database where that is known: whoever begins to compress has lost nothing.
    let before = sound.filter_map(|file| match newest.db_size {
        Some(_) => file.db_size,
        None => (file.form == newest.form).then_some(file.size),
    });
    note_shrunk(status, newest.db_size.unwrap_or(newest.size), before);
    Ok(())
}

/// Adds the notices about stale data and skipped objects. Each warning is a problem.
async fn note_freshness(files: FileReader<'_>, all: &ClusterFiles, status: &mut ClusterStatus) {
    let max_age = target_age(files.fetcher.settings);
    let stale = FreshnessCheck::new(files.fetcher, all).run(all, max_age, files.budget).await;
    let skipped = all.skipped_notices(status.seen_at);

    for (kind, notices) in [(ProblemKind::Stale, stale), (ProblemKind::Unreadable, skipped)] {
        for warning in notices.iter().filter(|notice| notice.is_warning()) {
            status.add(kind, &warning.text);
        }
        status.notices.extend(notices);
    }
    status.notices.extend(all.latest_time_conflict());
}

async fn of_snapshots(
    reader: ProofReader<'_>,
    listed: &Overview,
    proofs: &Proofs,
    status: &mut ClusterStatus,
) -> Result<(), Error> {
    (status.snapshots, status.bytes) = (listed.snapshots, listed.bytes);
    let cluster = status.cluster.clone();
    let recent = Recent::of(reader.repository, &cluster, &listed.listing, reader.now);
    let window = recent.order().get(..WINDOW).unwrap_or(recent.order());
    // Revisions of one cluster only rise. Where the keys say otherwise, all manifests must tell.
    let rising = window.is_sorted_by(|newer, older| newer.revision() >= older.revision());
    let (mut usable, mut faults, mut sound) = (Vec::new(), Vec::new(), false);
    for (read, id) in window.iter().enumerate() {
        if rising && sound && read >= FEW {
            break;
        }
        let Some(mut one) = recent.one(id).await? else { continue };
        if let Some(fault) = fault(&one, listed) {
            faults.push(format!("{id}: {fault}"));
            continue;
        }
        if proofs.is_damaged(id) {
            one.candidate.proof = Proof::Damaged;
        }
        sound |= one.candidate.proof.is_sound() && one.candidate.taken.time().is_some();
        usable.push(one.candidate);
    }
    note_unreadable(status, &faults);
    let shown = window.first().and_then(|id| listed.listing.shown.get(id));
    status.unsigned = shown.is_some_and(|shown| shown.signature.is_none());
    let clusters = Clusters::of(&usable);
    if let Some(ids) = clusters.ambiguous() {
        let ids = ids.iter().map(ToString::to_string).collect::<Vec<_>>().join(" and ");
        status.add(
            ProblemKind::TwoClusters,
            format!("etcd clusters {ids} are backed up under the same name"),
        );
    }
    let Some(newest) = newest::restorable(&usable, clusters.current) else { return Ok(()) };
    status.newest = Some(newest.id.to_string());
    (status.taken_at, status.newest_bytes) = (newest.taken.time(), Some(newest.stored_size));
    let earlier = usable.iter().filter(|one| one.id < newest.id).map(|one| one.stored_size);
    let images = listed.images.iter().rev();
    let is_earlier = |key: &str| layout::image_of(key).is_some_and(|id| id < newest.id);
    let mut sizes: Vec<_> =
        images.filter(|(key, _)| is_earlier(key)).take(COMPARED).map(|(_, size)| *size).collect();
    // Where nothing may be deleted, images keep their first keys, which hold no id.
    if sizes.is_empty() {
        sizes.extend(earlier);
    }
    note_shrunk(status, newest.stored_size, sizes.into_iter());
    status.archived_until = archived_until(reader, listed, newest.cluster_id).await;
    Ok(())
}

fn fault(one: &RecentSnapshot, listed: &Overview) -> Option<&'static str> {
    let Some(image) = one.loaded.as_ref().map(|loaded| &loaded.manifest.image) else {
        let unsigned = "the manifest is not signed by a trusted key";
        return Some(if one.distrusted { unsigned } else { "the manifest is unusable" });
    };
    let whole = listed.images.get(&image.key) == Some(&image.stored_size);
    (!whole).then_some("the snapshot data is missing or has the wrong size")
}

/// As the newest segments say. Whether those before them are there is for an audit to find.
async fn archived_until(
    reader: ProofReader<'_>,
    listed: &Overview,
    cluster_id: Option<ClusterId>,
) -> Option<DateTime<Utc>> {
    let mut until = None;
    for segment in &listed.segments {
        // A short one may have been packed and deleted since.
        if let Ok(head) = reader.repository.segment_head(segment).await
            && Some(head.history.cluster_id) == cluster_id
        {
            until = until.max(head.until).max(Some(head.to));
        }
    }
    until
}

fn note_unreadable(status: &mut ClusterStatus, faults: &[String]) {
    status.unreadable = faults.len() as u64;
    match faults {
        [] => {}
        [only] => status.add(ProblemKind::Unreadable, only),
        [first, more @ ..] => {
            status.add(ProblemKind::Unreadable, format!("{first} (and {} more)", more.len()));
        }
    }
}

/// Against the median: one large snapshot raises no alarm, and one small one does not end it.
fn note_shrunk(status: &mut ClusterStatus, newest: u64, before: impl Iterator<Item = u64>) {
    let mut before: Vec<_> = before.take(COMPARED).collect();
    before.sort_unstable();
    if let Some(usual) = before.get(before.len() / 2).filter(|usual| newest < **usual / 2) {
        let share = newest.saturating_mul(100) / usual;
        let text = format!("the latest snapshot is only {share}% of the size of earlier snapshots");
        status.add(ProblemKind::Shrunk, text);
    }
}
