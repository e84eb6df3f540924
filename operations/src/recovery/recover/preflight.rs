//! Checks that a plan can succeed before anything is stopped. Nothing on the host is changed.

use etcdr_repository::SnapshotName;
use etcdr_schemas::report::{Finding, History, Level, Severity, VerifyReport};
use etcdr_schemas::{Diagnose as _, ExitCode, HasNotices as _, NoticeKind};

use super::context::Context;
use super::encryption;
use super::error::RecoverError;
use super::facts::Facts;
use super::health::MIN_FREE_BYTES;
use super::host_control::edit_for_cluster;
use super::join::check_join;
use super::plan::{RestoreSource, SourceData, Task};
use super::probe::connect_options;
use super::replay;
use super::request::{Action, Request};
use super::target::ExpectedCluster;
use super::wait::Wait;
use crate::Error;
use crate::archive::{BuiltMoment, MomentName};
use crate::kubernetes::kubeadm::Host;
use crate::recovery::restore::{Fallback, OpenedSource};
use crate::snapshots::resolve::{self, BuildOptions, Reference};

/// The maximum number of corrupt sources to skip before giving up.
const MAX_FALLBACKS: usize = 5;

/// Checks that a task can succeed. For a restore, replaces the candidate sources with a single
/// verified source, under a name that keeps referring to the same data.
pub(super) async fn preflight(
    request: &Request,
    context: &Context<'_>,
    facts: &Facts,
    task: &mut Task,
) -> Result<(), Error> {
    if matches!(task, Task::Restore(sources) if sources.is_empty()) {
        return Err(RecoverError::NoSource.into());
    }
    let Some(host) = &facts.host else { return Ok(()) };
    if matches!(task, Task::Restore(_) | Task::Join(..) | Task::Continue(_) | Task::Stop)
        && let Some(copy) = facts.health.duplicate_manifests.first()
    {
        return Err(RecoverError::DuplicateManifest(copy.clone()).into());
    }

    match task {
        Task::Restore(sources) => {
            check_host(facts, host)?;
            let may_fall_back = request.action == Action::Recover;
            let verification =
                first_intact_source(context, facts, std::mem::take(sources), may_fall_back);
            let mut wait = Wait::start(context.on_event);
            *sources =
                vec![wait.run_attempt("the verification of the source", verification).await?];
        }
        Task::Join(url, options) => {
            check_host(facts, host)?;
            let (connect, _credentials) = connect_options(context, facts)?;
            let expectation = ExpectedCluster::new(facts, *options, request.force);
            check_join(host, &connect, url, &expectation, context.on_event).await?;
        }
        _ => {}
    }
    Ok(())
}

/// Checks that no host files are missing, that etcd's manifest can be edited, and that the disk is
/// not full.
fn check_host(facts: &Facts, host: &Host) -> Result<(), Error> {
    if let Some(file) = facts.health.missing_files.first() {
        return Err(Error::MissingFile(file.clone()));
    }
    edit_for_cluster(&host.etcd, &host.single_member_initial_cluster())?;
    check_space(facts, 0)
}

/// Checks that the disk has space for a database of `database_bytes`, plus a minimum reserve.
fn check_space(facts: &Facts, database_bytes: u64) -> Result<(), Error> {
    let needed = database_bytes.saturating_add(MIN_FREE_BYTES);
    match facts.health.free_bytes {
        Some(free) if free < needed => Err(Error::NoRoom { needed, free }),
        _ => Ok(()),
    }
}

/// Verifies the sources in order, and returns the first intact one. A corrupt source is skipped
/// only if `may_fall_back` is `true`.
async fn first_intact_source(
    context: &Context<'_>,
    facts: &Facts,
    mut sources: Vec<RestoreSource>,
    may_fall_back: bool,
) -> Result<RestoreSource, Error> {
    let mut last_error = Error::from(RecoverError::NoSource);

    for _ in 0..=MAX_FALLBACKS {
        if sources.is_empty() {
            break;
        }
        let source = sources.remove(0);
        last_error = match Box::pin(verify_source(context, facts, &source)).await {
            Err(error) if may_fall_back && error.exit_code() == ExitCode::Damaged => error,
            result => return result,
        };

        // Try an older backup last, after the data directory, whose revision is known.
        sources.extend(older_backup(context, &source, &last_error).await);
        if !sources.is_empty() {
            let text = format!("skipping {}: {last_error}", source.name());
            context.notify(&NoticeKind::RecoverSourceSkipped.with(text));
        }
    }
    Err(last_error)
}

/// Returns the backup that precedes a corrupt one, or `None` if there is none or the corrupt source
/// is not a backup.
async fn older_backup(
    context: &Context<'_>,
    corrupt: &RestoreSource,
    error: &Error,
) -> Option<RestoreSource> {
    let SourceData::Backup(name) = &corrupt.data else { return None };
    let mut fallback = Fallback::new(name.clone(), false);

    let scratch = std::env::temp_dir();
    let has_older = fallback.step_back(context.settings, error, &scratch, (context.clock)()).await;
    context.warn(&fallback.notices());
    has_older
        .ok()?
        .then_some(RestoreSource { data: SourceData::Backup(fallback.name), revision: None })
}

/// Verifies every record of a source, and checks the disk space and the encryption keys. Returns
/// the source with its pinned name and its verified revision.
async fn verify_source(
    context: &Context<'_>,
    facts: &Facts,
    source: &RestoreSource,
) -> Result<RestoreSource, Error> {
    let resolver = context.resolver(context.settings);
    let new_file = context.new_file;
    let new_file = move || new_file(None);
    let replayed = replay_wal(context, facts, source).await?;
    let reference = match &source.data {
        SourceData::Backup(name) => Reference::Name(name.clone()),
        SourceData::Database { file, .. } => {
            let replayed_file = replayed.as_ref().and_then(OpenedSource::written_file);
            Reference::Path(replayed_file.unwrap_or(file).to_owned())
        }
    };

    let progress = &resolver.progress;
    let options = BuildOptions { history: History::All, file: &new_file, progress };
    let resolution = resolver.build(&reference, options).await;
    context.warn(&resolution.notices);
    let built = resolution.result?;
    let pinned = pinned_name(&built).map(SourceData::Backup);

    let mut report = resolver.verify(built, Level::Semantic, &new_file, &context.stop).await?;
    if let Reference::Path(file) = &reference
        && first_corruption(&report).is_some()
    {
        // A running etcd can reuse pages while they are being read, so report corruption only if a
        // second check also finds it.
        let same_file = resolve::Source::File(file.clone());
        report = resolver.verify(same_file, Level::Semantic, &new_file, &context.stop).await?;
    }
    if let Some(Finding { code, place, message, .. }) = first_corruption(&report) {
        let finding = format!("{code}: {place}: {message}");
        return Err(RecoverError::CorruptSource { name: source.name(), finding }.into());
    }

    check_space(facts, report.plain_size.unwrap_or_default())?;
    if facts.host.as_ref().is_some_and(|host| host.api_server.is_some()) {
        let config = encryption::load_config(facts)?;
        let resolved = resolver.find(&reference).await.result?;
        let keys = resolver.unchecked_keys(resolved, &new_file).await?;
        encryption::check_decryptable(config, keys.source).await?;
    }

    let revision = match source.data {
        SourceData::Backup(_) => report.revision,
        SourceData::Database { .. } => report.revision.max(source.revision),
    };
    Ok(RestoreSource { data: pinned.unwrap_or_else(|| source.data.clone()), revision })
}

/// Replays the WAL of a local source. Returns `None` if the probe did not replay that WAL, for
/// example because etcd is running on it.
async fn replay_wal(
    context: &Context<'_>,
    facts: &Facts,
    source: &RestoreSource,
) -> Result<Option<OpenedSource>, Error> {
    let SourceData::Database { replay: Some(replay), .. } = &source.data else { return Ok(None) };
    let database = facts.requested_database.as_ref().or(facts.database.as_ref());
    if database.is_none_or(|database| database.replayed().is_none()) {
        return Ok(None);
    }

    let opened = replay::build_database(context, replay, None).await?;
    context.warn(&replay::warnings(&opened));
    Ok(Some(opened))
}

fn first_corruption(report: &VerifyReport) -> Option<&Finding> {
    report.findings.iter().find(|finding| finding.severity == Severity::Damage)
}

/// Returns a name that keeps referring to the same data, unlike `now` and `latest`. Returns `None`
/// if the source should keep its original name.
fn pinned_name(source: &resolve::Source<BuiltMoment>) -> Option<SnapshotName> {
    match source {
        resolve::Source::Snapshot(_, snapshot) => Some(snapshot.id.into()),
        // Pin only the newest revision. The number of a revision in an older timeline could also
        // refer to a revision in the newer timeline.
        resolve::Source::PointInTime(_, built)
            if built.found.name == MomentName::Now
                && built.found.revision == built.found.newest =>
        {
            format!("{}@{}", built.found.lasting_name(), built.found.history.cluster_id)
                .parse()
                .ok()
        }
        _ => None,
    }
}
