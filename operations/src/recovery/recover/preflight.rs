//! Checks that a plan can succeed, before anything is stopped. Nothing on the host is changed.

use etcdr_repository::SnapshotName;
use etcdr_schemas::report::{Finding, History, Level, Severity, VerifyReport};
use etcdr_schemas::{Diagnose as _, ExitCode, HasNotices as _, NoticeKind};

use super::context::Context;
use super::encryption;
use super::error::RecoverError;
use super::facts::Facts;
use super::health::FULL;
use super::host_control::edit_for_cluster;
use super::join::check_join;
use super::plan::{Source, SourceData, Task};
use super::probe::connect_options;
use super::replay;
use super::request::{Action, Request};
use super::target::Expectation;
use super::wait::Wait;
use crate::Error;
use crate::archive::{BuiltMoment, MomentName};
use crate::kubernetes::kubeadm::Host;
use crate::recovery::restore::{Fallback, Opened};
use crate::snapshots::resolve::{self, BuildOptions, Reference};

/// The number of corrupt backups that are skipped before giving up.
const MAX_FALLBACKS: usize = 5;

/// Checks a task. A restore is left with one verified source, under a name that stays valid.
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
            let chosen = first_intact(context, facts, std::mem::take(sources), may_fall_back);
            let mut wait = Wait::start(context.on_event);
            *sources = vec![wait.attempt("the verification of the source", chosen).await?];
        }
        Task::Join(url, options) => {
            check_host(facts, host)?;
            let (connect, _credentials) = connect_options(context, facts)?;
            let expectation = Expectation::new(facts, *options, request.force);
            check_join(host, &connect, url, &expectation, context.on_event).await?;
        }
        _ => {}
    }
    Ok(())
}

fn check_host(facts: &Facts, host: &Host) -> Result<(), Error> {
    if let Some(file) = facts.health.missing.first() {
        return Err(Error::MissingFile(file.clone()));
    }
    edit_for_cluster(&host.etcd, &host.alone())?;
    check_space(facts, 0)
}

fn check_space(facts: &Facts, database_bytes: u64) -> Result<(), Error> {
    let needed = database_bytes.saturating_add(FULL);
    match facts.health.free_bytes {
        Some(free) if free < needed => Err(Error::NoRoom { needed, free }),
        _ => Ok(()),
    }
}

/// Verifies the sources in order, and returns the first that is intact.
async fn first_intact(
    context: &Context<'_>,
    facts: &Facts,
    mut sources: Vec<Source>,
    may_fall_back: bool,
) -> Result<Source, Error> {
    let mut failure = Error::from(RecoverError::NoSource);

    for _ in 0..=MAX_FALLBACKS {
        if sources.is_empty() {
            break;
        }
        let source = sources.remove(0);
        failure = match Box::pin(verify(context, facts, &source)).await {
            Err(error) if may_fall_back && error.exit_code() == ExitCode::Damaged => error,
            result => return result,
        };

        // An older backup ranks below the data directory, whose revision is known.
        sources.extend(older_backup(context, &source, &failure).await);
        if !sources.is_empty() {
            let text = format!("skipping {}: {failure}", source.name());
            context.notify(&NoticeKind::RecoverSourceSkipped.with(text));
        }
    }
    Err(failure)
}

async fn older_backup(context: &Context<'_>, corrupt: &Source, error: &Error) -> Option<Source> {
    let SourceData::Backup(name) = &corrupt.data else { return None };
    let mut fallback = Fallback::new(name.clone(), false);

    let scratch = std::env::temp_dir();
    let found = fallback.step_back(context.settings, error, &scratch, (context.clock)()).await;
    context.warn(&fallback.notices());
    found.ok()?.then_some(Source { data: SourceData::Backup(fallback.name), revision: None })
}

/// Checks every record of a source, the disk space, and the encryption keys.
async fn verify(context: &Context<'_>, facts: &Facts, source: &Source) -> Result<Source, Error> {
    let resolver = context.resolver(context.settings);
    let new_file = context.new_file;
    let new_file = move || new_file(None);
    let replayed = replayed(context, facts, source).await?;
    let reference = match &source.data {
        SourceData::Backup(name) => Reference::Name(name.clone()),
        SourceData::Database { file, .. } => {
            let written = replayed.as_ref().and_then(Opened::written_file);
            Reference::Path(written.unwrap_or(file).to_owned())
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
        && first_damage(&report).is_some()
    {
        // A running etcd can reuse pages while they are read, so only a repeated finding counts.
        let again = resolve::Source::File(file.clone());
        report = resolver.verify(again, Level::Semantic, &new_file, &context.stop).await?;
    }
    if let Some(Finding { code, place, message, .. }) = first_damage(&report) {
        let finding = format!("{code}: {place}: {message}");
        return Err(RecoverError::CorruptSource { name: source.name(), finding }.into());
    }

    check_space(facts, report.plain_size.unwrap_or_default())?;
    if facts.host.as_ref().is_some_and(|host| host.api_server.is_some()) {
        let config = encryption::configuration(facts)?;
        let found = resolver.find(&reference).await.result?;
        encryption::check(config, resolver.unchecked_keys(found, &new_file).await?.source).await?;
    }

    let revision = match source.data {
        SourceData::Backup(_) => report.revision,
        SourceData::Database { .. } => report.revision.max(source.revision),
    };
    Ok(Source { data: pinned.unwrap_or_else(|| source.data.clone()), revision })
}

/// Replays the WAL of a local source, unless etcd is running on it.
async fn replayed(
    context: &Context<'_>,
    facts: &Facts,
    source: &Source,
) -> Result<Option<Opened>, Error> {
    let SourceData::Database { replay: Some(replay), .. } = &source.data else { return Ok(None) };
    let database = facts.requested.as_ref().or(facts.data.as_ref());
    if database.is_none_or(|database| database.replayed().is_none()) {
        return Ok(None);
    }

    let opened = replay::open(context, replay, None).await?;
    context.warn(&replay::warnings(&opened));
    Ok(Some(opened))
}

fn first_damage(report: &VerifyReport) -> Option<&Finding> {
    report.findings.iter().find(|finding| finding.severity == Severity::Damage)
}

/// Returns a name that keeps referring to the same data, unlike `now` and `latest`.
fn pinned_name(source: &resolve::Source<BuiltMoment>) -> Option<SnapshotName> {
    match source {
        resolve::Source::Snapshot(_, snapshot) => Some(snapshot.id.into()),
        // In an older timeline, a revision number could refer to the newer one.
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
