//! Checks the repository and the planned settings, and creates the repository if it is absent.

use std::io;
use std::os::unix::fs::symlink;
use std::path::Path;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_backup::save::ancestor::{AncestorCheck, Initiator, REHEARSAL_GUIDE};
use etcdr_recovery::restore::revision::was_restored_after_revision;
use etcdr_repository::{Error as RepositoryError, RecentSnapshots, Repository};
use etcdr_schemas::config::Config;
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::report::{Checked, ConfigCheck};
use etcdr_schemas::repository::{FORMAT, RepositoryInfo};
use etcdr_schemas::{ExitCode, NoticeKind, message};
use etcdr_setup::Error as SetupError;
use etcdr_setup::settings::{Settings, ignored_key_notes};
use etcdr_setup::support::peer_addresses::{Overlap, PeerAddresses};
use etcdr_setup::support::wait::Event;
use etcdr_setup::support::webhook;
use etcdr_upkeep::doctor;

use super::changes::Owner;
use super::error::refusal;
use super::installed::Installed;
use super::member::ProvedMember;
use super::paths::{HEADER, STATE_DIR};
use super::probe::HostFacts;
use super::trusted_keys::report_distrusted;
use super::{Context, directory};
use crate::Error;

/// A cluster whose newest snapshot is older than this is no longer being backed up.
const MAX_ACTIVE_SNAPSHOT_AGE: TimeDelta = TimeDelta::hours(25);

/// Runs every check that is possible. Returns `false` if the repository must be created.
pub(super) async fn check(
    settings: &Settings,
    context: &Context<'_>,
    host: &HostFacts,
) -> Result<bool, Error> {
    let repository = match settings.open().await {
        Err(SetupError::Repository(RepositoryError::RepositoryMissing { .. })) => None,
        opened => Some(opened?),
    };
    if let Some(current) = host.current() {
        check_same_repository(current, settings, repository.as_ref()).await?;
    }
    let exists = repository.is_some();
    if !exists && has_used_location(settings, host)? {
        let reason =
            format!("{} has no repository, but this host has used one there", host.location);
        let next = "Mount its disk, or check the bucket. If the repository is lost for good, \
                    create a new one with `etcdr init`, and run this command again.";
        return Err(refusal(ExitCode::RepositoryMissing, reason, next));
    }
    for file in &host.missing_keys {
        let text = format!(
            "{file} was in repository.trust, and is not on this machine. To verify the backups \
             that its key signed, add that key again"
        );
        (context.on_event)(Event::Notice(&NoticeKind::AgentInstallCheck.with(text)));
    }
    if let Some(keys) = host.planned_public_keys(&settings.config)? {
        let next = "Pass a public key file that has the key with which this host signs.";
        let signer = settings
            .signing_key()?
            .ok_or_else(|| refusal(ExitCode::Key, "the agent has no signing key", next))?;
        signer.check_matches(&keys).map_err(|error| refusal(ExitCode::Key, error, next))?;
        if let Some((repository, current)) = repository.as_ref().zip(host.current()) {
            report_distrusted(repository, &current.config, &keys, context).await?;
        }
    }
    if let Some(repository) = repository {
        check_contents(repository, settings, host, (context.clock)()).await?;
    }
    run_config_checks(settings, context, host, |check| exists || check.name != "store.open")
        .await?;
    Ok(exists)
}

/// Returns `true` if an installation or the local state shows that the location had a repository.
fn has_used_location(planned: &Settings, host: &HostFacts) -> Result<bool, Error> {
    let installed = host.installed.as_ref();
    let is_installed = installed.is_some_and(|it| {
        it.text.contains(HEADER) && it.config.repository.url == planned.config.repository.url
    });
    let settings = with_agent_state(planned, host);
    Ok(is_installed || settings.state()?.is_some_and(|state| state.has_seen_backups()))
}

/// Returns the planned settings with the state directory of this host's agent.
fn with_agent_state(planned: &Settings, host: &HostFacts) -> Settings {
    let installed = host.installed.as_ref().and_then(|it| it.config.agent.state_dir.clone());
    let mut settings = planned.clone();
    settings.config.agent.state_dir = installed.or(Some(STATE_DIR.to_owned()));
    settings
}

/// Checks that the member is not a restored copy of a cluster that still uses the cluster name.
pub(super) async fn check_ancestor_ended(
    planned: &Settings,
    context: &Context<'_>,
    host: &HostFacts,
) -> Result<(), Error> {
    let check = AncestorCheck::new(&with_agent_state(planned, host), Initiator::Operator);
    let repository = planned.open().await?;
    let found = check.find_at(&repository, &planned.own_member()?, (context.clock)()).await?;
    let Some(found) = found else { return Ok(()) };

    let next = format!(
        "For a rehearsal, choose another name with --cluster. If this cluster replaces the other \
         one, stop that one, and add --take-over. See {REHEARSAL_GUIDE}."
    );
    Err(refusal(ExitCode::NotCovered, found, next))
}

/// Calls the planned heartbeat URL, because a task or the agent may not do so for a while.
pub(super) async fn test_heartbeat(planned: &Settings) -> Result<(), Error> {
    let Some(url) = planned.heartbeat()? else { return Ok(()) };
    webhook::call(&url).await.map_err(|error| {
        let next = "Check that this host can reach the URL, or correct --heartbeat-url.";
        refusal(ExitCode::Failed, format!("cannot call the heartbeat URL: {error}"), next)
    })
}

/// Checks that a new address leads to the repository that the agent has been using.
async fn check_same_repository(
    current: &Installed,
    planned: &Settings,
    found: Option<&Repository>,
) -> Result<(), Error> {
    let mut old = Settings { config: current.config.clone(), ..Settings::default() };
    let address =
        |it: &Settings| Some(it.location().ok()?.canonical_name(&*it.storage_variables().ok()?));
    let has_same_url = old.config.repository.url == planned.config.repository.url;
    if address(&old).map_or(has_same_url, |old| Some(old) == address(planned)) {
        return Ok(());
    }

    let mut id = old.state().ok().flatten().and_then(|it| Some(it.pin().ok()??.repository_id));
    if id.is_none() {
        old.config.agent.state_dir = None;
        id = old.open().await.ok().map(|it| it.info().repository_id.clone());
    }
    let reason = match (found, id) {
        (Some(found), Some(id)) if found.info().repository_id == id => return Ok(()),
        (Some(_), Some(_)) => "the new address has another repository",
        (Some(_), None) => "the ID of the current repository cannot be read for a comparison",
        (None, _) => "the new address has no repository",
    };
    Err(current.refuse_other_target(reason))
}

/// Links the local state to the repository's new address, so that its spool is still uploaded.
pub(super) fn keep_local_state(current: &Config, planned: &Settings) -> io::Result<()> {
    let directory = |config: &Config| {
        let config = Config { agent: current.agent.clone(), ..config.clone() };
        let state = Settings { config, ..Settings::default() }.state().ok()??;
        state.pin_file().parent().map(Path::to_owned)
    };
    match (directory(current), directory(&planned.config)) {
        (Some(old), Some(new)) if old.exists() && !new.exists() => {
            symlink(old.canonicalize()?, new)
        }
        _ => Ok(()),
    }
}

/// Creates the repository, or checks the one that another host has just created.
pub(super) async fn create(
    settings: &Settings,
    context: &Context<'_>,
    host: &HostFacts,
    owner: Owner,
) -> Result<(), Error> {
    let now = (context.clock)();
    let info = RepositoryInfo {
        format: FORMAT,
        repository_id: format!("{:032x}", context.random),
        created_at: now,
        recipients: settings.recipients()?.map(|it| it.texts().to_vec()).unwrap_or_default(),
        unencrypted: false,
        conditional_writes: None,
        extra: serde_json::Map::new(),
    };
    match Repository::init(&host.location, &settings.store_options()?, info).await {
        Err(RepositoryError::AlreadyRepository { .. }) => {
            check_contents(settings.open().await?, settings, host, now).await?;
        }
        created => {
            if let (repository, Some(key)) = (created?, settings.signing_key()?) {
                repository.sign_info(&key, now).await?;
            }
            directory::hand_over(&host.location, owner).await?;
        }
    }
    let needs_repository = |check: &ConfigCheck| {
        ["store.", "clock.", "files"].iter().any(|prefix| check.name.starts_with(prefix))
    };
    run_config_checks(settings, context, host, needs_repository).await
}

/// Runs the checks of `config check`. Of those that `applies` to, a failure is an error.
async fn run_config_checks(
    settings: &Settings,
    context: &Context<'_>,
    host: &HostFacts,
    applies: impl Fn(&ConfigCheck) -> bool,
) -> Result<(), Error> {
    let instance = format!("{:016x}", context.random >> 64);
    let checks = doctor::examine(settings, &host.manifests, &instance, &*context.clock);
    let checks = Box::pin(checks).await;
    report_checks(checks.iter().filter(|check| applies(check)), context)
}

/// Passes on the notes about the files of `settings`, and about a `public_key` that is copied.
pub(super) fn report_file_notes(
    settings: &Settings,
    public_key: Option<&Path>,
    context: &Context<'_>,
) {
    let notes = settings.file_notices(&serde_json::Value::Null).into_iter();
    for note in notes.chain(public_key.into_iter().flat_map(ignored_key_notes)) {
        (context.on_event)(Event::Info(&format!("note: {}", note.text)));
    }
}

/// Passes on the warnings among `checks`, and returns the first failure as an error.
pub(super) fn report_checks<'a>(
    checks: impl Iterator<Item = &'a ConfigCheck>,
    context: &Context<'_>,
) -> Result<(), Error> {
    for check in checks {
        let next = check.next.clone();
        match check.result {
            Checked::Failed => return Err(refusal(ExitCode::Failed, &check.detail, next)),
            Checked::Warning => {
                let text = message![format!("{}. ", check.detail), next];
                (context.on_event)(Event::Notice(&NoticeKind::AgentInstallCheck.with(text)));
            }
            Checked::Passed | Checked::Skipped => {}
        }
    }
    Ok(())
}

/// Checks that an existing repository has the given keys, and no other cluster under this name.
async fn check_contents(
    repository: Repository,
    settings: &Settings,
    host: &HostFacts,
    now: DateTime<Utc>,
) -> Result<(), Error> {
    let (location, cluster) = (&host.location, &settings.config.cluster);
    let listed = &repository.info().recipients;
    let covers = |all: &[String], some: &[String]| some.iter().all(|it| all.contains(it));
    let pinned = settings.recipients()?;
    if pinned.is_some_and(|it| !covers(listed, it.texts()) || !covers(it.texts(), listed)) {
        let keys = if listed.is_empty() { "no key".to_owned() } else { listed.join(", ") };
        let reason = format!("{location} is encrypted to {keys}, not to the given recipients");
        let next = "Pass exactly the repository's recipients, or use another repository.";
        return Err(refusal(ExitCode::Key, reason, next));
    }

    let listing = repository.list(cluster).await?;
    let mut recent = RecentSnapshots::new(&repository, cluster, &listing, now);
    recent.load_until_usable().await?;
    let Some(newest) = recent.manifests().find(|it| !it.members.is_empty()).cloned() else {
        return Ok(());
    };
    if is_other_active_cluster(&newest, &host.member, now) {
        let reason = format!(
            "the name {cluster} belongs to another etcd cluster in {location}. That one has the \
             peers {}, and this one has {}",
            PeerAddresses::of(&newest.members),
            PeerAddresses::of(&host.member.members)
        );
        return Err(refusal(ExitCode::NotCovered, reason, "Choose another name with --cluster."));
    }

    // With a public key, the configuration checks compare the two keys.
    let is_unchecked = settings.config.repository.public_key.is_none();
    let Some(key) = settings.signing_key()?.filter(|_| is_unchecked) else { return Ok(()) };
    let keys = host.planned_public_keys(&settings.config)?.unwrap_or(key.public_key()?);
    let signed = repository.with_public_key(keys).manifest(cluster, &newest.id).await;
    signed.map(drop).map_err(|error| {
        let next = "Pass the signing key that the other hosts use, or --unsigned if they use none.";
        refusal(ExitCode::Key, format!("the agent would not trust the backups: {error}"), next)
    })
}

/// Returns `true` if `newest` is a recent snapshot of a cluster that `member` does not continue.
fn is_other_active_cluster(newest: &Manifest, member: &ProvedMember, now: DateTime<Utc>) -> bool {
    let overlap = PeerAddresses::of(&newest.members).overlap(&PeerAddresses::of(&member.members));
    let is_other = match overlap {
        Overlap::Shared => false,
        Overlap::OtherPorts => true,
        Overlap::None => !was_restored_after_revision(member.revision, newest.revision),
    };
    is_other && now - newest.finished_at < MAX_ACTIVE_SNAPSHOT_AGE
}
