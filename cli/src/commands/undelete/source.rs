//! Reads the requested objects from the recovery point that the user named, or from the one before
//! their deletion.

use etcdr_backup::lookup::Reference;
use etcdr_backup::lookup::keyspace::Keyspace;
use etcdr_node::Client;
use etcdr_repository::SnapshotName;
use etcdr_restore_engine::kubernetes::Selector;
use etcdr_schemas::report::undelete::IncidentChoice;
use etcdr_schemas::{
    Diagnose as _, Diagnosis, ExitCode, Notice, NoticeKind, Subcommand, SuggestedCommand, message,
};
use etcdr_setup::support::at_rest::EncryptionConfig;
use etcdr_undo::undelete::{
    self, Adjustments, Ambiguity, Choice, ChosenObjects, ChosenPoint, DeletionSearch, Objects, Pin,
    ReadObjects,
};
use etcdr_upkeep::exit_code;

use super::Args;
use crate::commands::objects;
use crate::commands::rerun::CommandLine;
use crate::exit::CliError;
use crate::failure::Result;
use crate::options::Global;
use crate::resolve::{RecoveryPointLookup, new_recovery_point_finder};
use crate::{name_cache, output};

const INCIDENT_FLAG: &str = "--incident";
/// The maximum number of deletions to print. JSON output has all of them.
pub(super) const MAX_LISTED_INCIDENTS: usize = 10;

/// The objects to restore, as read from a backup or an export.
pub(super) struct ObjectsToRestore {
    pub(super) objects: Objects,
    /// The exit code if nothing else goes wrong.
    pub(super) exit_code: ExitCode,
    /// The user's command line with a fixed recovery point, so that a rerun selects the same data.
    pub(super) repeatable_command: Option<CommandLine>,
    /// The reason why the automatic choice needs confirmation.
    pub(super) ambiguity: Option<Ambiguity>,
    /// The deletions to choose from, each with its description, its point and its command line.
    pub(super) candidates: Vec<(undelete::Candidate, CommandLine)>,
}

impl ObjectsToRestore {
    /// Wraps the objects of an export, whose recovery point has been chosen already.
    pub(super) const fn from_export(objects: Objects) -> Self {
        let exit_code = ExitCode::Done;
        Self {
            objects,
            exit_code,
            repeatable_command: None,
            ambiguity: None,
            candidates: Vec::new(),
        }
    }

    /// Returns the deletions to choose from, with the commands that undo them.
    pub(super) fn incidents(&self) -> Vec<IncidentChoice> {
        let mut incidents = Vec::new();
        for (candidate, command) in &self.candidates {
            let (Pin::Point(point) | Pin::Incident(point)) = &candidate.pin;
            incidents.push(IncidentChoice {
                description: candidate.description.clone(),
                from: point.clone(),
                command: command.clone().with_flag("--yes").into_command().to_string(),
            });
        }
        incidents
    }

    /// Refuses to go on with a choice that needs confirmation.
    pub(super) fn require_certain_choice(&self) -> Result<(), CliError> {
        let Some(ambiguity) = self.ambiguity else { return Ok(()) };
        let mut next = message!["Choose the deletion."];
        for (candidate, command) in self.candidates.iter().take(MAX_LISTED_INCIDENTS) {
            let description = format!(" To undo that of {}, run ", candidate.description);
            next = message![next, description, command.clone().into_command(), "."];
        }
        Err(CliError {
            what: format!("cannot choose a recovery point: {}", describe_ambiguity(ambiguity)),
            diagnosis: Diagnosis::permanent(ExitCode::NotCovered, "Nothing was changed.", next),
        })
    }
}

pub(super) const fn describe_ambiguity(ambiguity: Ambiguity) -> &'static str {
    match ambiguity {
        Ambiguity::SeveralIncidents => "several deletions have left these objects missing",
        Ambiguity::LateChanges => "these deletions were archived late, so they may be unrelated",
        Ambiguity::NotArchived => {
            "the change archive lacks the deletion, so the backup may be outdated"
        }
        Ambiguity::AcrossBreak => {
            "the cluster was restored or replaced after the objects' last backup"
        }
        Ambiguity::UnusableBackup => {
            "a later backup is corrupt or cannot be read, so the values may be outdated"
        }
        Ambiguity::Limit => "the search ended at a limit before it found the start of the deletion",
    }
}

/// Reads the objects that `args` selects from the named or automatically chosen recovery point.
/// `target` connects to the cluster to restore into, if there is one. Only the choice needs it.
pub(super) async fn read_objects_to_restore(
    args: &Args,
    global: &Global,
    encryption: &EncryptionConfig,
    target: impl Future<Output = Result<Option<&Client>>>,
) -> Result<ObjectsToRestore> {
    // The search for a recovery point reads the backup that the objects then come from.
    let mut global = global.clone();
    *global.settings = global.settings.with_shared_downloads();
    let global = &global;

    let has_external_snapshots = global.settings.config.repository.has_files();
    let is_source = |word: &&str| {
        objects::is_backup_source_argument(
            word,
            args.objects.key_or_object_names(),
            has_external_snapshots,
        )
    };
    let named_source = args.source.as_deref().filter(is_source);
    let flags = match args.source.as_deref() {
        Some(object) if named_source.is_none() => args.objects.with_leading_name(object),
        _ => args.objects.clone(),
    };
    let selector = flags.to_key_selector()?;

    let (mut choice, exit_code) = match named_source {
        Some(_) if args.incident.is_some() => {
            let what = "--incident cannot be combined with a recovery point";
            return Err(CliError::usage(what, "Remove one of them.").into());
        }
        Some(_) => (Choice::default(), ExitCode::Done),
        None => search_deletion(args, global, &selector, encryption, target)
            .await
            .map_err(|failure| flags.explain_ambiguous_name(failure))?,
    };

    let mut command = CommandLine::current();
    if named_source.is_some() {
        command = command.without_first_argument();
    }
    // Without a deletion, the lookup in the latest snapshot reports the missing objects.
    let name = named_source.unwrap_or("latest").to_owned();
    let fallback = ChosenPoint { name, selector, adjustments: Adjustments::default() };
    let read = async |point| {
        let is_named = named_source.is_some();
        read_point(args, global, point, is_named, encryption, &command).await
    };
    let ChosenObjects { objects, exit_code, pin } = choice
        .read(fallback, exit_code, read)
        .await
        .map_err(|failure| flags.explain_ambiguous_name(failure))?;

    let mut candidates = Vec::new();
    for candidate in choice.candidates {
        let command = pinned(&command, &candidate.pin);
        candidates.push((candidate, command));
    }
    let repeatable_command = pin.map(|pin| pinned(&command, &pin));
    let ambiguity = choice.ambiguity;
    Ok(ObjectsToRestore { objects, exit_code, repeatable_command, ambiguity, candidates })
}

/// Reads the objects from one recovery point. Also returns the exit code of its lookup.
/// `command` is the user's command line without a recovery point.
async fn read_point(
    args: &Args,
    global: &Global,
    ChosenPoint { name, selector, adjustments }: ChosenPoint,
    is_named: bool,
    encryption: &EncryptionConfig,
    command: &CommandLine,
) -> Result<(ReadObjects, ExitCode)> {
    let (keyspace, code, notices) =
        objects::open_backup_keyspace(global, &name, args.point, command).await?;
    let read = undelete::read_objects(
        &keyspace,
        selector.clone(),
        adjustments,
        args.all_kinds,
        encryption,
    );
    let read = match read.await {
        Err(error) if error.exit_code() == ExitCode::Damaged => {
            return Err(corrupt_source_error(&error, &keyspace, &selector, command).await.into());
        }
        result => result?,
    };

    name_cache::record_custom_resource_kinds(global, read.matches.custom_kinds.clone());
    let has_unreadable = objects::warn_about_unreadable_labels(read.unreadable_labels);
    let code = exit_code::with_warnings(code, has_unreadable);
    if read.objects.all.is_empty() {
        return Err(objects::no_matching_keys_error(&name, &read.matches, &[]).into());
    }

    let is_moving = !is_named || is_moving_name(&name);
    if args.yes
        && is_moving
        && notices.iter().any(|notice| notice.is(NoticeKind::SnapshotUnverified))
    {
        let pin = Pin::Point(keyspace.label.clone());
        return Err(unverified_source_error(pinned(command, &pin)).into());
    }
    Ok((read, code))
}

async fn corrupt_source_error(
    cause: &etcdr_backup::Error,
    keyspace: &Keyspace,
    selector: &Selector,
    command: &CommandLine,
) -> CliError {
    let mut next = message!["Use an intact copy of the backup if there is one. "];
    if let Ok(Some(earlier)) = keyspace.earlier_snapshot().await {
        let command = pinned(command, &Pin::Point(earlier.to_string())).into_command();
        next = message![next, "To restore the older values of the snapshot before, run ", command];
        next = message![next, ". "];
    }

    let mut get = Subcommand::SnapshotGet.command().value(&keyspace.label);
    get = selector.to_arguments().iter().fold(get, SuggestedCommand::value);
    if selector.prefix {
        get = get.value("--prefix");
    }
    CliError {
        what: format!("cannot read the objects from {}: {cause}", keyspace.label),
        diagnosis: Diagnosis::permanent(
            ExitCode::Damaged,
            "Nothing was changed.",
            message![next, "To see what is readable, which may be outdated, run ", get, "."],
        ),
    }
}

fn is_moving_name(name: &str) -> bool {
    let name = name.parse::<SnapshotName>();
    name.is_ok_and(|name| name.is_now() || name.is_latest() || name.time().is_some())
}

/// Adds `pin` to a command line that has no recovery point.
fn pinned(command: &CommandLine, pin: &Pin) -> CommandLine {
    let command = command.clone().without_option(INCIDENT_FLAG);
    match pin {
        Pin::Point(point) => command.with_first_argument(point),
        Pin::Incident(point) => {
            command.with_first_argument(point).with_first_argument(INCIDENT_FLAG)
        }
    }
}

fn unverified_source_error(pinned: CommandLine) -> CliError {
    CliError {
        what: "cannot undelete from data that the public key does not verify".into(),
        diagnosis: Diagnosis::permanent(
            ExitCode::NotCovered,
            "Nothing was changed.",
            message![
                "To use only signed data, pass --public-key. If you know who stored this data, \
                 run ",
                pinned.into_command(),
                "."
            ],
        ),
    }
}

/// Searches for the deletion of the selected objects. Also returns the exit code for the choice.
async fn search_deletion(
    args: &Args,
    global: &Global,
    selector: &Selector,
    encryption: &EncryptionConfig,
    target: impl Future<Output = Result<Option<&Client>>>,
) -> Result<(Choice, ExitCode)> {
    if global.settings.config.repository.has_files() {
        let what = "cannot choose a recovery point automatically when the repository contains \
             external snapshots";
        return Err(CliError::usage(
            what,
            "Specify a recovery point, such as latest, before the object names.",
        )
        .into());
    }

    let lookup = RecoveryPointLookup::new(global, args.point);
    lookup.require_repository(&Reference::Name(SnapshotName::now()))?;
    let selection = lookup.select_repository(&SnapshotName::now()).await?;
    let selected = &selection.global;
    let repository = selected.open_repository().await?;
    let identities = selected.load_identities()?;
    let finder = new_recovery_point_finder(selected, &repository, &identities);

    let search = DeletionSearch {
        finder: &finder,
        target: target.await?,
        selector,
        encryption,
        snapshot_only: args.point.snapshot_only,
        incident: args.incident.as_deref(),
    };
    let choice = Box::pin(search.choose()).await?;
    output::print_notices(&choice.notices, global.quiet);
    if choice.points.is_empty() && choice.has_unusable_backup {
        let next = message![
            "Check the names, and use an intact copy of the backups if there is one. To list the \
             recovery points, run ",
            Subcommand::Timeline,
            "."
        ];
        return Err(CliError {
            what: "cannot find the deletion: a backup that may show it is unusable".into(),
            diagnosis: Diagnosis::permanent(ExitCode::Damaged, "Nothing was changed.", next),
        }
        .into());
    }
    if let Some(point) = &args.incident
        && choice.points.is_empty()
    {
        return Err(CliError {
            what: format!("cannot find a deletion of these objects that follows {point}"),
            diagnosis: Diagnosis::permanent(
                ExitCode::NotCovered,
                "Nothing was changed.",
                "To list the deletions, run the command without --incident and --yes.",
            ),
        }
        .into());
    }

    let has_warning = choice.notices.iter().any(Notice::is_warning);
    Ok((choice, exit_code::with_warnings(selection.exit_code(), has_warning)))
}
