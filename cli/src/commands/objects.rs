//! Flags and helpers shared by the commands that read etcd keys or Kubernetes objects.

use std::path::Path;

use etcdr_backup::get::{ChosenKeyspace, FoundKeys};
use etcdr_backup::lookup::keyspace::{KeyMatches, Values};
use etcdr_platform::LocalControlPlane;
use etcdr_platform::layout::DATABASE;
use etcdr_repository::SnapshotName;
use etcdr_restore_engine::kubernetes::{
    AmbiguousKind, InvalidNames, LabelSelector, ObjectName, Selector,
};
use etcdr_schemas::report::UnreadRevisions;
use etcdr_schemas::{Diagnosis, ExitCode, Notice, NoticeKind, Subcommand, message};
use etcdr_setup::support::at_rest::EncryptionConfig;

use super::choice::refuse_name;
use super::rerun::CommandLine;
use crate::exit::CliError;
use crate::failure::{Failure, Result};
use crate::options::Global;
use crate::resolve::{self, PointFlags, RecoveryPointLookup};
use crate::{name_cache, output, scratch};

/// Suffixes that mark an argument as a mistyped file name, rather than a custom kind or a key.
const BACKUP_FILE_SUFFIXES: [&str; 7] = [".db", ".age", ".zst", ".gz", ".tgz", ".zip", ".tar"];

/// The arguments that select etcd keys or Kubernetes objects.
#[derive(Debug, Clone, clap::Args)]
#[group(skip)]
pub(super) struct ObjectFlags {
    /// etcd key, or KIND, KIND/NAME or KIND NAME... as in kubectl [default: all objects in the
    /// namespace]
    ///
    /// If no argument has a slash, the first is the kind and the others are names. Separate several
    /// kinds with commas, as in `secrets,configmaps`. A name that is also a kind needs `KIND/NAME`,
    /// and so does every name beside an argument with a slash.
    ///
    /// If your argument exactly matches an etcd key and you pass neither `-n` nor `-A`, etcdr uses
    /// that key. You can also refer to a custom resource by its singular name or short name. etcdr
    /// looks up these names in the CustomResourceDefinitions (CRDs) of the snapshot that you
    /// specify. Because `stream history` has no snapshot argument, it uses the CRDs in the newest
    /// snapshot.
    #[arg(value_name = "KEY|OBJECT")]
    objects: Vec<String>,

    /// Kubernetes namespace [default: default]
    #[arg(long, short, value_name = "NAME", conflicts_with = "prefix")]
    namespace: Option<String>,

    /// Match objects in all namespaces. Without a kind, match every Kubernetes object
    #[arg(long, short = 'A', conflicts_with_all = ["namespace", "prefix"])]
    all_namespaces: bool,

    /// Match only objects with these labels, as in kubectl: app=web, tier!=db or 'env in (a,b)'
    ///
    /// Without a recovery point, `undelete` finds the deletion by the other arguments, and then
    /// restores its objects that have the labels. `diff` and `stream history` also show the objects
    /// whose labels they cannot decrypt.
    #[arg(long = "selector", short = 'l', value_name = "LABELS", conflicts_with = "prefix")]
    labels: Option<LabelSelector>,

    /// Match all keys with this prefix
    #[arg(long)]
    prefix: bool,
}

impl ObjectFlags {
    /// Returns the keys or object names given on the command line.
    pub(super) fn key_or_object_names(&self) -> &[String] {
        &self.objects
    }

    /// Returns `true` if nothing is selected.
    pub(super) const fn is_empty(&self) -> bool {
        self.objects.is_empty()
            && self.namespace.is_none()
            && !self.all_namespaces
            && self.labels.is_none()
    }

    /// Returns these flags with one more key or object in front.
    pub(super) fn with_leading_name(&self, name: &str) -> Self {
        Self { objects: [&[name.to_owned()], self.key_or_object_names()].concat(), ..self.clone() }
    }

    /// Converts the flags into a selector. Without a namespace, an argument that does not start
    /// with `/` can match either an etcd key or a Kubernetes object.
    pub(super) fn to_key_selector(&self) -> Result<Selector, CliError> {
        let Self { objects: words, namespace, all_namespaces, labels, prefix } = self;
        if self.is_empty() {
            let next = "Pass a key, an object such as `secret/db -n shop`, or a namespace with `-n \
                shop`.";
            return Err(CliError::usage("no key or object specified", next));
        }

        let only_objects = namespace.is_some() || *all_namespaces || labels.is_some();
        let key_count = words.iter().filter(|word| *prefix || word.starts_with('/')).count();
        if key_count > 0 && (key_count < words.len() || only_objects) {
            let next = "Pass either Kubernetes objects or etcd keys (which start with /).";
            return Err(CliError::usage(
                "cannot select both Kubernetes objects and etcd keys in one command",
                next,
            ));
        }

        let objects = match ObjectName::parse_arguments(words) {
            _ if key_count > 0 => Vec::new(),
            Ok(objects) => objects,
            Err(InvalidNames::Mixed { meant })
                if only_objects || words.iter().any(|word| has_built_in_kind(word)) =>
            {
                let command = CommandLine::current().with_last_arguments(words.len(), &meant);
                let next = message![
                    "Write each object as KIND/NAME, and join kinds with commas, as in ",
                    command.into_command()
                ];
                let what = format!("cannot mix KIND NAME with KIND/NAME in: {}", words.join(" "));
                return Err(CliError::usage(what, next));
            }
            Err(_) if only_objects => {
                let what = format!("invalid object name in: {}", words.join(" "));
                return Err(CliError::usage(what, "Specify objects as KIND or KIND/NAME."));
            }
            // The words can still be etcd keys.
            Err(_) => Vec::new(),
        };

        let mut namespace = namespace.clone();
        if words.is_empty() && !all_namespaces {
            namespace.get_or_insert_with(|| "default".to_owned());
        }
        Ok(Selector {
            keys: words.iter().filter(|_| !only_objects).map(|key| key.clone().into()).collect(),
            prefix: *prefix,
            objects,
            namespace,
            all_namespaces: *all_namespaces,
            labels: labels.clone(),
        })
    }

    /// Adds a command for each meaning to the error for a name that is also a kind. Returns
    /// other errors unchanged.
    pub(super) fn explain_ambiguous_name(&self, failure: Failure) -> Failure {
        let Some(etcdr_backup::Error::Ambiguous(AmbiguousKind::NameIsKind {
            as_names,
            as_kinds,
            ..
        })) = failure.downcast_ref()
        else {
            return failure;
        };

        let command = |words| CommandLine::current().with_last_arguments(self.objects.len(), words);
        let next = message![
            "For the name, run ",
            command(as_names).into_command(),
            ". For all objects of that type, run ",
            command(as_kinds).into_command()
        ];
        CliError::usage(failure.to_string(), next).into()
    }
}

fn has_built_in_kind(word: &str) -> bool {
    word.split(',').filter_map(ObjectName::parse).any(|object| object.is_built_in())
}

/// Returns `true` if an optional argument names a source, rather than the first object or key.
pub(super) fn is_backup_source_argument(
    word: &str,
    rest: &[String],
    has_external_snapshots: bool,
) -> bool {
    let path = Path::new(word);
    if path.join(DATABASE).exists() || path.exists() && !path.is_dir() {
        return true;
    }
    // Check built-in kinds first, because `crd` and `rc` look like parts of a snapshot ID.
    if ObjectName::parse(word).is_some_and(|object| object.is_built_in()) {
        return false;
    }

    let is_name = word.parse::<SnapshotName>().is_ok()
        || ["@", "latest~", "latest@", "now@", "now-"]
            .iter()
            .any(|prefix| word.starts_with(prefix));
    let looks_like_file = BACKUP_FILE_SUFFIXES.iter().any(|suffix| word.ends_with(suffix))
        || word.starts_with('.')
        || word.starts_with('/') && rest.iter().any(|next| !next.starts_with('/'));
    let is_directory = path.is_dir() && word != "/" && !rest.is_empty();
    is_name || looks_like_file || is_directory || has_external_snapshots && !word.starts_with('/')
}

/// Opens the keys of a `NAME|FILE` argument to write them back, and returns the exit code for a
/// successful command. `command` is the user's command line without a recovery point.
pub(super) async fn open_backup_keyspace(
    global: &Global,
    from: &str,
    flags: PointFlags,
    command: &CommandLine,
) -> Result<(ChosenKeyspace, ExitCode, Vec<Notice>)> {
    let reference = resolve::parse_backup_reference(global, Path::new(from))?;
    let lookup = RecoveryPointLookup::new(global, flags);
    lookup.require_repository(&reference)?;

    let new_file = &scratch::create_file_in_temp_dir;
    let resolution = Box::pin(lookup.resolver.choose_keyspace(&reference, new_file)).await;
    if let Err(etcdr_backup::Error::AmbiguousName(ambiguity)) = &resolution.result {
        return Err(refuse_name(ambiguity, "restore from", command));
    }
    let resolved = lookup.report_resolution(&reference, resolution).await?;
    if let Some(ids) = resolved.value.listed.clone() {
        name_cache::record_snapshot_ids(&resolved.global, ids);
    }

    let code =
        if resolved.value.has_corrupt_base { ExitCode::Damaged } else { resolved.exit_code() };
    Ok((resolved.value, code, resolved.notices))
}

/// Like [`open_backup_keyspace`], but returns only the keys that match `selector`.
pub(super) async fn search_backup_keyspace(
    global: &Global,
    from: &str,
    flags: PointFlags,
    selector: &Selector,
    values: Values,
) -> Result<(FoundKeys, ExitCode)> {
    let reference = resolve::parse_backup_reference(global, Path::new(from))?;
    let lookup = RecoveryPointLookup::new(global, flags);
    lookup.require_repository(&reference)?;

    let new_file = &scratch::create_file_in_temp_dir;
    let search = lookup.resolver.search_keys(&reference, selector, values, new_file);
    let mut resolved = lookup.report_resolution(&reference, Box::pin(search).await).await?;
    if let Some(ids) = resolved.value.keyspace.listed.take() {
        name_cache::record_snapshot_ids(&resolved.global, ids);
    }

    let is_corrupt = resolved.value.keyspace.has_corrupt_base;
    let code = if is_corrupt { ExitCode::Damaged } else { resolved.exit_code() };
    Ok((resolved.value, code))
}

/// Warns about revision ranges that are unreadable because of corruption. Returns
/// `ExitCode::Damaged` if there are any, and `code` otherwise.
pub(super) fn warn_about_unreadable_revisions(
    unread: &[UnreadRevisions],
    code: ExitCode,
) -> ExitCode {
    for UnreadRevisions { first, last } in unread {
        let last = last.map_or("the end".to_owned(), |last| format!("@r{last}"));
        output::print_notice(&NoticeKind::GetUnreadableRevisions.with(format!(
            "the snapshot is damaged from @r{first} to {last}: keys written in that range are \
             missing or have an older value"
        )));
    }
    if unread.is_empty() { code } else { ExitCode::Damaged }
}

/// Returns the error for a search of the backup `from` that matched no key, and that could not
/// read the `unread` revisions.
pub(super) fn no_matching_keys_error(
    from: &str,
    search: &KeyMatches,
    unread: &[UnreadRevisions],
) -> CliError {
    let what = match &search.selector {
        Selector { prefix: true, .. } => "no key with the prefix",
        Selector { keys, .. } if keys.is_empty() => "no object matching",
        _ => "no key",
    };
    let next = message![
        "If continuous backup is enabled, run ",
        Subcommand::StreamHistory.args(["KEY"]),
        " to see when the key was deleted and which recovery point still contains the key. To list \
         the existing keys, pass a shorter key with --prefix."
    ];

    let scope = if unread.is_empty() { "" } else { "the readable part of " };
    CliError {
        what: format!(
            "{scope}{from} has {what} {}{}",
            search.selector,
            similar_names_suffix(search)
        ),
        diagnosis: Diagnosis::permanent(
            warn_about_unreadable_revisions(unread, ExitCode::Failed),
            "Nothing was written.",
            next,
        ),
    }
}

/// Returns the list of similar names to append to a "not found" message, or an empty string.
pub(super) fn similar_names_suffix(search: &KeyMatches) -> String {
    match search.nearest.as_slice() {
        [] => String::new(),
        names => format!("; similar names: {}", names.join(", ")),
    }
}

/// Returns the encryption configurations that a search of the saved host files has found. If the
/// search failed, prints a note and returns none.
pub(super) fn saved_configs_or_note(
    result: Result<Vec<EncryptionConfig>, impl std::fmt::Display>,
) -> Vec<EncryptionConfig> {
    result.unwrap_or_else(|error| {
        let text = format!("cannot search the saved host files for the key: {error}");
        output::print_notice(&NoticeKind::GetSavedKeysUnreadable.with(text));
        Vec::new()
    })
}

/// Warns that `count` objects could not be matched against `--selector`. Returns `true` if there
/// are any.
pub(super) fn warn_about_unreadable_labels(count: usize) -> bool {
    if count > 0 {
        output::print_notice(&NoticeKind::GetUnreadableLabels.with(format!(
            "cannot read the labels of {count} objects, so they are left out: pass \
             --encryption-config if they are encrypted"
        )));
    }
    count > 0
}

/// Reads the file of `--encryption-config`, or else the one that this host's API server uses.
pub(super) fn read_encryption_config_or_default(
    path: Option<&Path>,
    host: Option<&LocalControlPlane>,
) -> Result<EncryptionConfig, CliError> {
    let host_path =
        host.and_then(|host| host.encryption_config.clone()).filter(|path| path.exists());
    read_encryption_config(path.or(host_path.as_deref()))
}

/// Reads the file of `--encryption-config`. Without a path, returns the default configuration.
pub(super) fn read_encryption_config(path: Option<&Path>) -> Result<EncryptionConfig, CliError> {
    let Some(path) = path else { return Ok(EncryptionConfig::default()) };
    EncryptionConfig::read(path).map_err(|error| {
        let next = "Pass --encryption-config FILE, where FILE is the API server's \
            --encryption-provider-config file.";
        let what = format!("cannot read {}: {error}", path.display());
        CliError::usage(what, next).with_code(ExitCode::Key)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mixed_forms_select_no_object() {
        // The arguments, the namespace, and whether they are accepted as etcd keys.
        let cases = [
            ("secret db cm/x", None, false),
            ("widgets a mice/x", Some("shop"), false),
            ("left right app/x", None, true),
        ];
        for (line, namespace, is_accepted) in cases {
            let flags = ObjectFlags {
                objects: line.split(' ').map(str::to_owned).collect(),
                namespace: namespace.map(str::to_owned),
                all_namespaces: false,
                labels: None,
                prefix: false,
            };
            let objects = flags.to_key_selector().ok().map(|selector| selector.objects);
            assert_eq!(objects, is_accepted.then(Vec::new), "{line}");
        }
    }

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
