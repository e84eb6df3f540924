//! Reads the requested objects from the recovery point that the user named, or from the one before
//! their deletion.

use std::path::Path;

use etcdr_node::Client;
use etcdr_operations::exit_code;
use etcdr_operations::get::Keys;
use etcdr_operations::lookup::Reference;
use etcdr_operations::platform::layout::DATABASE;
use etcdr_operations::support::at_rest::EncryptionConfig;
use etcdr_operations::undelete::{self, Objects};
use etcdr_repository::SnapshotName;
use etcdr_restore_engine::kubernetes::{ObjectName, Selector};
use etcdr_schemas::{ExitCode, NoticeKind, message};

use super::Args;
use crate::commands::objects;
use crate::commands::rerun::CommandLine;
use crate::exit::CliError;
use crate::failure::Result;
use crate::options::Global;
use crate::resolve::{RecoveryPointLookup, new_recovery_point_finder};
use crate::{name_cache, output};

/// Suffixes that mark an argument as a mistyped file name, rather than a custom kind or a key.
const BACKUP_FILE_SUFFIXES: [&str; 7] = [".db", ".age", ".zst", ".gz", ".tgz", ".zip", ".tar"];

/// The objects to restore, as read from a backup or an export.
pub(super) struct ObjectsToRestore {
    pub(super) objects: Objects,
    /// The exit code if nothing else goes wrong.
    pub(super) exit_code: ExitCode,
    /// The user's command line with a fixed recovery point, so that a rerun selects the same data.
    pub(super) repeatable_command: Option<CommandLine>,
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
        is_backup_source_argument(word, args.objects.key_or_object_names(), has_external_snapshots)
    };
    let named_source = args.source.as_deref().filter(is_source);
    let flags = match args.source.as_deref() {
        Some(object) if named_source.is_none() => args.objects.with_leading_name(object),
        _ => args.objects.clone(),
    };
    let selector = flags.to_key_selector()?;

    let (name, has_warning) = match named_source {
        Some(name) => (name.to_owned(), false),
        None => recovery_point_before_deletion(args, global, &selector, encryption, target)
            .await
            .map_err(|failure| flags.explain_ambiguous_name(failure))?,
    };
    let (Keys { source, label, cluster_id, .. }, code, notices) =
        objects::open_backup_keyspace(global, &name, args.point).await?;

    let read = undelete::read_objects(source, selector, args.all_kinds, encryption.clone()).await;
    let (mut objects, search) = read.map_err(|error| flags.explain_ambiguous_name(error.into()))?;
    name_cache::record_custom_resource_kinds(global, search.custom_kinds());
    if objects.all.is_empty() {
        return Err(objects::no_matching_keys_error(&name, &search).into());
    }

    objects.from = label;
    objects.identity.cluster_id = cluster_id;
    let mut command = CommandLine::current();
    if named_source.is_some() {
        command = command.without_first_argument();
    }
    let command = command.with_first_argument(&objects.from);
    let is_moving = named_source.is_none()
        || name
            .parse::<SnapshotName>()
            .is_ok_and(|name| name.is_now() || name.is_latest() || name.time().is_some());
    if args.yes && is_moving && notices.iter().any(|it| it.is(NoticeKind::SnapshotUnverified)) {
        return Err(unverified_source_error(command).into());
    }

    let repeatable_command = Some(command);
    let exit_code = exit_code::with_warnings(code, has_warning);
    Ok(ObjectsToRestore { objects, exit_code, repeatable_command })
}

fn unverified_source_error(pinned: CommandLine) -> CliError {
    CliError {
        what: "cannot undelete from data that the public key does not verify".into(),
        safe: "Nothing was changed.".into(),
        next: message![
            "To use only signed data, pass --public-key. If you know who stored this data, run ",
            pinned.into_command(),
            "."
        ],
        code: ExitCode::NotCovered,
    }
}

/// Returns `true` if the first argument names the source, rather than the first object or key.
fn is_backup_source_argument(word: &str, rest: &[String], has_external_snapshots: bool) -> bool {
    let path = Path::new(word);
    if path.join(DATABASE).exists() || path.exists() && !path.is_dir() {
        return true;
    }
    // Check built-in kinds first, because `crd` and `rc` look like parts of a snapshot ID.
    if ObjectName::parse(word).is_some_and(|object| object.is_built_in()) {
        return false;
    }

    let is_name = word.parse::<SnapshotName>().is_ok()
        || ["@", "latest~", "latest@", "now@"].iter().any(|prefix| word.starts_with(prefix));
    let looks_like_file = BACKUP_FILE_SUFFIXES.iter().any(|suffix| word.ends_with(suffix))
        || word.starts_with('.')
        || word.starts_with('/') && rest.iter().any(|next| !next.starts_with('/'));
    let is_directory = path.is_dir() && word != "/" && !rest.is_empty();
    is_name || looks_like_file || is_directory || has_external_snapshots && !word.starts_with('/')
}

/// Returns the name of the recovery point just before the selected objects were last deleted.
/// Also returns whether the choice came with a warning.
async fn recovery_point_before_deletion(
    args: &Args,
    global: &Global,
    selector: &Selector,
    encryption: &EncryptionConfig,
    target: impl Future<Output = Result<Option<&Client>>>,
) -> Result<(String, bool)> {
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

    let choice = undelete::choose_point_for(
        target.await?,
        &finder,
        selector,
        args.point.snapshot_only,
        encryption,
    );
    // Fall back to the latest snapshot, whose lookup reports the missing objects and similar names.
    let Some(point) = Box::pin(choice).await? else { return Ok(("latest".to_owned(), false)) };
    let has_warning = point.notice.is_warning() || selection.exit_code() == ExitCode::Warnings;
    output::print_notices(&[point.notice], global.quiet);
    Ok((point.name, has_warning))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_argument_is_a_source_or_an_object() {
        let cases = [
            ("latest cm/a", true),
            ("now", true),
            ("@02:40", true),
            ("latest~x", true),
            ("3fa9c1", true),
            ("Cargo.toml", true),
            ("missing.db", true),
            ("./missing", true),
            ("/missing/snapshot cm/a", true),
            ("configmap/prices", false),
            ("configmap/app.db", false),
            ("crd", false),
            ("deploy,svc", false),
            ("widgets.example.com/a", false),
            ("/registry/secrets/a/b /registry/secrets/a/c", false),
            ("/", false),
        ];
        for (line, expected) in cases {
            let words: Vec<_> = line.split(' ').map(str::to_owned).collect();
            assert_eq!(
                is_backup_source_argument(&words[0], &words[1..], false),
                expected,
                "{line}"
            );
        }
    }
}
