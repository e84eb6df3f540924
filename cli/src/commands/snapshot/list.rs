//! `etcdr snapshot list`: prints a table of a cluster's snapshots.

use etcdr_backup::list::{self, Listed};
use etcdr_backup::verify;
use etcdr_repository::SnapshotName;
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{FileList, FileState, SnapshotFile, SnapshotList, SnapshotSummary};
use etcdr_schemas::units::format_bytes;
use etcdr_schemas::{ExitCode, HasNotices as _, Notice, NoticeKind, NoticeLevel};
use etcdr_setup::trust::memory::Memory;
use etcdr_upkeep::status;

use crate::failure::Result;
use crate::files::ExternalSnapshots;
use crate::options::Global;
use crate::short_ids::ShortSnapshotIds;
use crate::{context, name_cache, output};

/// List the cluster's snapshots, newest first
///
/// The REMARKS column shows what to consider before a restore: DAMAGED (an audit found corruption,
/// or the snapshot data is missing), SUSPECT (a problem was recorded when it was saved), WRONG
/// CLOCK (dated in the future), REVISION ROLLED BACK, imported, cluster ID (from another etcd
/// cluster), held, not encrypted, drilled (a drill restored it), and not audited (it has not yet
/// passed an audit, a drill, or `verify` on this host).
///
/// On a terminal, IDs are shortened and columns are dropped to fit. Use --wide to see everything.
///
/// REVISION ROLLED BACK means that the snapshot follows a rollback, reset or fork, and the alarm is
/// active or its revision is lower than before. Each break between lineages is listed below the
/// table, and under `breaks` in the JSON output. If the repository has no cluster with the name
/// that you specify, the command prints the available cluster names and exits with code 21.
///
/// If the host's clock was wrong when a snapshot was taken, the snapshot's real age is unknown.
/// Where dates decide the order, etcdr treats such a snapshot as older than all correctly dated
/// snapshots. It assumes that the clock was wrong in either of these cases:
///
/// - The snapshot's timestamp is more than 5 minutes ahead of the current time.
///
/// - The snapshot's timestamp is more than an hour ahead of the upload time that the storage
///   backend recorded. This rule still applies after the timestamp has passed.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  etcdr snapshot list --repository s3://bucket/etcd --cluster prod
  etcdr snapshot list --output json")]
pub(in crate::commands) struct Args {}

impl Args {
    pub(super) async fn run(self, global: &Global) -> Result<ExitCode> {
        if let Some(files) = ExternalSnapshots::open(global).await? {
            return list_external_snapshots(global, &files).await;
        }

        let mut repository = global.open_repository().await?;
        if let Some(cache) = context::cache_dir() {
            repository = repository.with_cache(&cache);
        }
        let memory = Memory::from_settings(&global.settings);
        let now = context::now();
        let cluster = &global.cluster;
        let drill_keys = global.settings.drill_public_keys()?;

        let listed = list::snapshots(&repository, cluster, &memory, &drill_keys, now).await?;
        let Listed { mut list, notices, missing, .. } = listed;

        name_cache::record_snapshot_ids(
            global,
            list.snapshots.iter().map(|snapshot| snapshot.id).collect(),
        );
        let verified_ids = verify::verified_snapshots(&global.settings);
        for snapshot in &mut list.snapshots {
            snapshot.verified |= verified_ids.contains(&snapshot.id);
        }

        missing.iter().for_each(|snapshot| output::print_notice(&snapshot.notice()));
        for unusable in &list.unusable {
            output::print_notice(
                &NoticeKind::ManifestUnusable
                    .with(format!("{}: {}", unusable.key, unusable.reason)),
            );
        }
        notices.iter().for_each(output::print_notice);
        output::print_notices(&notes_below_table(&list), global.quiet);
        if list.snapshots.is_empty() && !global.quiet {
            let cluster = &list.cluster;
            let location = repository.location();
            output::print_stderr(format!("no snapshots found for cluster {cluster} in {location}"));
        }

        let is_intact = list.unusable.is_empty() && missing.is_empty();
        let code = if is_intact { ExitCode::Done } else { ExitCode::Warnings };
        output::print(global.output, list, render_text)?;
        Ok(code)
    }
}

/// Returns the notes that do not fit in the table: the meaning of `latest`, and corruption details.
fn notes_below_table(list: &SnapshotList) -> Vec<Notice> {
    let mut notes = Vec::new();
    let current = list.cluster_id.filter(|current| list.live_clusters.contains(current));
    if let Some(current) = current {
        notes.push(NoticeKind::ListLatestAmbiguous.with(format!(
            "`latest` is ambiguous because several etcd clusters save snapshots under this name; \
             select one with latest@ID, such as latest@{current}"
        )));
    } else if list.snapshots.iter().any(|snapshot| snapshot.other_cluster) {
        let current = list.cluster_id.map_or("?".to_owned(), |id| id.to_string());
        notes.push(NoticeKind::ListOtherCluster.with(format!(
            "`latest` refers to etcd cluster {current}; for snapshots marked \"cluster ID\", use \
             latest@ID"
        )));
    }

    for snapshot in list.snapshots.iter().filter(|snapshot| snapshot.damaged.is_some()).take(5) {
        notes.push(NoticeKind::ListCorrupt.with(format!(
            "{}: {}",
            snapshot.id,
            snapshot.damaged.as_deref().unwrap_or_default()
        )));
    }
    notes
}

fn render_text(list: &SnapshotList) -> String {
    let ids = ShortSnapshotIds::new(list.snapshots.iter().map(|snapshot| &snapshot.id));
    let rows = list.snapshots.iter().map(|snapshot| {
        let taken = snapshot.taken_at.map(|time| time.format("%Y-%m-%d %H:%M:%S").to_string());
        [
            ids.abbreviate(&snapshot.id),
            taken.unwrap_or_else(|| "unknown".to_owned()),
            snapshot.revision.to_string(),
            format_bytes(snapshot.plain_size),
            format_bytes(snapshot.stored_size),
            snapshot.server_version.clone().unwrap_or_else(|| "-".into()),
            render_remarks(snapshot),
        ]
    });

    let columns = [
        ("ID", 0),
        ("TAKEN (UTC)", 1),
        ("REVISION", 3),
        ("SIZE", 5),
        ("STORED", 2),
        ("ETCD", 4),
        ("REMARKS", 0),
    ];
    output::render_table(columns, &rows.collect::<Vec<_>>()) + &output::render_breaks(&list.breaks)
}

/// Returns the text of a snapshot's REMARKS column.
fn render_remarks(snapshot: &SnapshotSummary) -> String {
    let cluster_label =
        snapshot.cluster_id.map_or("unknown cluster".to_owned(), |id| format!("cluster {id}"));
    let candidates = [
        (snapshot.damaged.is_some(), "DAMAGED"),
        (snapshot.suspect, "SUSPECT"),
        (snapshot.went_back_from.is_some(), "REVISION ROLLED BACK"),
        (snapshot.dated_ahead, "WRONG CLOCK"),
        (snapshot.imported, "imported"),
        (snapshot.other_cluster, cluster_label.as_str()),
        (snapshot.held.is_some(), "held"),
        (!snapshot.encrypted, "not encrypted"),
        (snapshot.proven_at.is_some(), "drilled"),
        (!snapshot.verified && snapshot.damaged.is_none(), "not audited"),
    ];
    let labels: Vec<&str> =
        candidates.iter().filter(|(applies, _)| *applies).map(|(_, label)| *label).collect();
    labels.join(", ")
}

// External snapshots: files written by other tools.

/// Prints the external snapshots of the cluster.
async fn list_external_snapshots(
    global: &Global,
    files: &ExternalSnapshots<'_>,
) -> Result<ExitCode> {
    let mut listing = files.list_cluster_files(&global.cluster).await?;
    status::mark_files(&global.settings, &mut listing, context::now()).await?;
    let time_conflict = listing.latest_time_conflict();
    let disorder = files.fetcher().order_for_name(&mut listing, &SnapshotName::latest()).await;

    let unusable = listing.complete().filter_map(|file| file.check().err());
    let mut notes: Vec<_> =
        unusable.map(|error| NoticeKind::ExternalUnusable.with(error.to_string())).collect();
    notes.extend(listing.skipped_notices(context::now()));
    notes.extend(
        disorder.map(|notice| Notice { level: NoticeLevel::Note, ..notice }).or(time_conflict),
    );
    let code =
        if notes.iter().any(Notice::is_warning) { ExitCode::Warnings } else { ExitCode::Done };

    let repository = files.repository.url();
    let objects = files.repository.objects;
    if listing.files.is_empty() {
        notes.push(
            NoticeKind::ExternalNone
                .with(format!("no snapshots found in {repository} (objects examined: {objects})")),
        );
    } else if listing.older > 0 {
        notes.push(
            NoticeKind::ExternalNotListed
                .with(format!("{} not listed", counted(listing.older, "older file"))),
        );
    }
    output::print_notices(&notes, global.quiet);
    notes.extend(files.repository.notices.clone());

    let report = FileList {
        repository,
        cluster: listing.cluster,
        files: listing.files.into_iter().map(|file| file.facts).collect(),
        objects,
        warnings: Vec::new(),
        notes: Vec::new(),
        notices: Vec::new(),
    };
    output::print(global.output, report.with_notices(notes), render_external_snapshots)?;
    Ok(code)
}

fn render_external_snapshots(list: &FileList) -> String {
    let columns = [
        ("ID", 0),
        ("TAKEN (UTC)", 1),
        ("TIME SOURCE", 2),
        ("STORED", 3),
        ("FORMAT", 4),
        ("FILE", 0),
        ("REMARKS", 0),
    ];
    output::render_table(columns, &list.files.iter().map(external_snapshot_row).collect::<Vec<_>>())
}

fn external_snapshot_row(file: &SnapshotFile) -> [String; 7] {
    let remark = match file.state {
        FileState::Listed if file.proven_at.is_some() => "drilled",
        FileState::Listed => "",
        FileState::Incomplete => "incomplete",
        FileState::Unreadable => "UNREADABLE",
        FileState::Damaged => "DAMAGED",
    };
    [
        format!("{:08x}", file.id.nonce()),
        file.taken_at
            .map_or("unknown".to_owned(), |time| time.format("%Y-%m-%d %H:%M:%S").to_string()),
        file.time_from.map_or("-", |source| source.name()).to_owned(),
        format_bytes(file.size),
        file.form.clone(),
        file.name.clone(),
        remark.to_owned(),
    ]
}
