//! The arguments that `diff` and `revert` share: two recovery points, and a selection.

use std::path::{Path, PathBuf};

use etcdr_backup::lookup::Reference;
use etcdr_backup::lookup::keyspace::{self, Keyspace};
use etcdr_platform::LocalControlPlane;
use etcdr_schemas::{Notice, NoticeKind};
use etcdr_undo::diff::{Detail, DiffRules, UndecryptedValues, stale_backups_warning};
use etcdr_undo::revert::Commands;

use super::objects::{self, ObjectFlags};
use crate::exit::CliError;
use crate::failure::Result;
use crate::options::Global;
use crate::resolve::{self, RecoveryPointLookup};
use crate::{context, output, times, typed_flags};

/// The flag that decrypts the values of a backup.
#[derive(Debug, clap::Args)]
#[group(skip)]
pub(super) struct EncryptionFlag {
    /// The API server's EncryptionConfiguration file [default: the --encryption-provider-config of
    /// the API server on this host, and the saved ones]
    #[arg(long, value_name = "FILE")]
    encryption_config: Option<PathBuf>,
}

impl EncryptionFlag {
    /// Returns the rules for a selection, whose custom kinds are not resolved yet.
    pub(super) fn rules(&self, flags: &ObjectFlags, all_kinds: bool) -> Result<DiffRules> {
        let selector =
            if flags.is_empty() { DiffRules::all_keys() } else { flags.to_key_selector()? };
        let host = LocalControlPlane::detect();
        let path = self.encryption_config.as_deref();
        let encryption = vec![objects::read_encryption_config_or_default(path, host.as_ref())?];
        Ok(DiffRules { selector, all_kinds, detail: Detail::Fields, encryption })
    }

    /// Adds the keys for `values` from the saved host files, unless a file was given. Returns
    /// `true` if there is one, so that the values should be read again.
    pub(super) async fn add_saved_keys(
        &self,
        global: &Global,
        rules: &mut DiffRules,
        values: &UndecryptedValues,
    ) -> bool {
        if self.encryption_config.is_some() {
            return false;
        }
        let known_count = rules.encryption.len();
        if let Err(error) = rules.add_saved_keys(&global.settings, values).await {
            objects::saved_configs_or_note(Err(error));
        }
        rules.encryption.len() > known_count
    }

    /// Returns the flags that each printed command needs to read the same backups.
    pub(super) fn commands(&self) -> Commands {
        let mut flags = Vec::new();
        if let Some(path) = &self.encryption_config {
            flags.extend(["--encryption-config".to_owned(), path.display().to_string()]);
        }
        for flag in typed_flags::recorded() {
            flags.extend([format!("--{}", flag.name), flag.value.clone()]);
        }
        Commands { flags }
    }
}

/// Tells whether the argument `word` is a recovery point, or the first object of `flags`.
pub(super) fn point_or_object<'w>(
    global: &Global,
    word: Option<&'w str>,
    flags: &ObjectFlags,
) -> Result<(Option<&'w str>, ObjectFlags), CliError> {
    let Some(word) = word else { return Ok((None, flags.clone())) };
    let has_files = global.settings.config.repository.has_files();
    if objects::is_backup_source_argument(word, flags.key_or_object_names(), has_files) {
        return Ok((Some(word), flags.clone()));
    }
    if times::is_time(word) {
        let next = format!("Write a time with @, as in '@{word}'.");
        return Err(CliError::usage(format!("{word} is a time, but no recovery point"), next));
    }
    Ok((None, flags.with_leading_name(word)))
}

pub(super) fn parse_points(
    global: &Global,
    lookup: &RecoveryPointLookup<'_>,
    names: [&str; 2],
) -> Result<[Reference; 2]> {
    let parse = |name: &str| -> Result<_> {
        let reference = resolve::parse_backup_reference(global, Path::new(name))?;
        lookup.require_repository(&reference)?;
        Ok(reference)
    };
    Ok([parse(names[0])?, parse(names[1])?])
}

/// Resolves the custom kinds of the rules, and refuses a word that is neither a kind nor a key.
pub(super) async fn resolve_kinds(
    keyspaces: &[&Keyspace],
    flags: &ObjectFlags,
    rules: &mut DiffRules,
) -> Result<()> {
    let resolved = keyspace::resolve_kinds(keyspaces, rules.selector.clone()).await;
    let (selector, unknown) =
        resolved.map_err(|error| flags.explain_ambiguous_name(error.into()))?;
    rules.selector = selector;

    let Some(word) = unknown else { return Ok(()) };
    let next = if word == "all" {
        "Omit `all` to select every kind, including those that kubectl's `all` lacks."
    } else {
        "Check the name with `kubectl api-resources`. Write a time with @."
    };
    Err(CliError::usage(format!("the backups have no kind or key {word}"), next).into())
}

/// Prints and returns the warnings that make a result without differences doubtful.
pub(super) fn report_doubts(
    global: &Global,
    rules: &DiffRules,
    has_match: bool,
    (to_name, to): (&str, &Keyspace),
) -> Vec<Notice> {
    let mut notices = Vec::new();
    if !has_match && rules.selector != DiffRules::all_keys() {
        let text = format!("nothing at either point matches {}", rules.selector);
        notices.push(NoticeKind::DiffNoMatch.with(text));
    }
    if let Some(position) = to.position
        && (to_name == "now" || to_name.starts_with("now@"))
    {
        notices.extend(stale_backups_warning(position, context::now()));
    }
    output::print_notices(&notices, global.quiet);
    notices
}
