//! `etcdr diff`: shows what differs between two recovery points, and how to revert it.

use std::path::{Path, PathBuf};

use etcdr_operations::diff::{self, ArchivedWrites, Detail, DiffRules, Differences, RevertGroup};
use etcdr_operations::exit_code;
use etcdr_operations::get::Check;
use etcdr_operations::lookup::Reference;
use etcdr_operations::lookup::keyspace::{self, Keyspace, find_saved_encryption_configs};
use etcdr_operations::platform::LocalControlPlane;
use etcdr_repository::SnapshotName;
use etcdr_restore_engine::plan::Selection;
use etcdr_schemas::report::DiffReport;
use etcdr_schemas::{ExitCode, Notice, NoticeKind, Subcommand};

use super::objects::{self, ObjectFlags};
use crate::failure::Result;
use crate::options::Global;
use crate::resolve::{self, PointFlags, RecoveryPointLookup, ResolvedWithNotices};
use crate::{context, output, scratch, typed_flags};

mod render;

/// Show what changed between two recovery points, and how to revert it
///
/// It lists each object that was created, changed or deleted, with the fields that differ. Without
/// a selection, it compares all keys. If the change archive covers the whole period, it adds the
/// time of each change and the Kubernetes field manager that made it. The exit code is 0 whether or
/// not there are differences.
///
/// The values of Secrets are never printed. Other values that are encrypted at rest, and those of
/// keys outside Kubernetes, are printed only if you name the object or key individually.
///
/// The output ends with `etcdr undelete` commands that preview the revert. They delete no created
/// object, and omit the objects that have changed again since the second point.
///
/// At most 10,000 objects are listed, with 100 fields each. Values above 32 KiB are not printed.
/// The table shows only the differing part of a long value, and `--output json` has all of it.
///
/// `diff` builds no database. It checks the signatures, checksums and continuity of what it reads,
/// but does not compare the HashKV.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  etcdr diff @14:00 @14:10 -n shop
  etcdr diff @1h deployment/web -n shop
  etcdr diff latest~1 latest -A -l app=web
  etcdr diff old.db new.db /app/ --prefix")]
pub(super) struct Args {
    /// The earlier recovery point, snapshot file or data directory. A recovery point is latest,
    /// latest~N, a snapshot ID or a unique part of one, @TIME, @rREVISION or now
    #[arg(value_name = "NAME|FILE")]
    from: String,

    /// The later recovery point, snapshot file or data directory [default: now]
    #[arg(value_name = "NAME|FILE")]
    to: Option<String>,

    #[command(flatten)]
    objects: ObjectFlags,

    /// Also show routine objects and status updates
    ///
    /// Routine objects are those that `etcdr undelete` skips, such as events, leases and the pods
    /// of controllers. They are also shown if you select their kind. The omitted fields are
    /// `status`, `managedFields`, `resourceVersion`, `generation`, and the annotations that count
    /// the rollouts of a Deployment or DaemonSet.
    #[arg(long)]
    all_kinds: bool,

    /// The API server's EncryptionConfiguration file [default: the --encryption-provider-config of
    /// the API server on this host, and the saved ones]
    #[arg(long, value_name = "FILE")]
    encryption_config: Option<PathBuf>,

    #[command(flatten)]
    point: PointFlags,
}

impl Args {
    pub(super) async fn run(self, global: &Global) -> Result<ExitCode> {
        // The two points often have the same base snapshot.
        let mut global = global.clone();
        *global.settings = global.settings.with_shared_downloads();
        let global = &global;

        let (to_name, flags) = self.second_point_and_objects(global);
        let selector =
            if flags.is_empty() { DiffRules::all_keys() } else { flags.to_key_selector()? };
        let host = LocalControlPlane::detect();
        let encryption = self.encryption_config.as_deref();
        let encryption = objects::read_encryption_config_or_default(encryption, host.as_ref())?;

        let [from, to] = self.open(global, [&self.from, to_name]).await?;
        let writes = ArchivedWrites::between(&to.global.settings, &from.value, &to.value);
        let selector = keyspace::resolve_kinds([&from.value, &to.value], selector);
        let mut rules = DiffRules {
            selector: selector.await.map_err(|error| flags.explain_ambiguous_name(error.into()))?,
            all_kinds: self.all_kinds,
            detail: Detail::Fields,
            encryption: vec![encryption],
        };

        let mut differences = self.compare(global, &from.value, &to.value, &mut rules).await?;
        let mut notices = Vec::new();
        if differences.key_count == 0 && !flags.is_empty() {
            let text = format!("nothing at either point matches {}", rules.selector);
            notices.push(NoticeKind::DiffNoMatch.with(text));
        }
        if let Some(writes) = writes
            && let Err(error) = Box::pin(differences.add_writes(writes, &rules)).await
        {
            let text = format!("cannot read the times and writers of the changes: {error}");
            notices.push(NoticeKind::DiffWritersUnknown.with(text));
        }
        if to_name != "now" && differences.has_revert() {
            notices.extend(exclude_changed_again(&to, &mut differences, &rules).await);
        }
        output::print_notices(&notices, global.quiet);
        let notices = [from.notices, to.notices, notices].concat();
        let code = exit_code::of_resolution(&notices);

        let groups = differences.revert_groups();
        let report = DiffReport {
            objects: differences.objects(),
            omitted: differences.omitted,
            revert_commands: groups.iter().map(|group| self.revert(&from.value, group)).collect(),
            from: from.value.label.clone(),
            to: to.value.label.clone(),
            notices,
        };
        output::print(global.output, report, |report| render::report(report, context::now()))?;
        Ok(code)
    }

    /// Tells whether the second argument is a recovery point or the first object.
    fn second_point_and_objects(&self, global: &Global) -> (&str, ObjectFlags) {
        let rest = self.objects.key_or_object_names();
        let has_files = global.settings.config.repository.has_files();
        match self.to.as_deref() {
            Some(word) if objects::is_backup_source_argument(word, rest, has_files) => {
                (word, self.objects.clone())
            }
            Some(word) => ("now", self.objects.with_leading_name(word)),
            None => ("now", self.objects.clone()),
        }
    }

    /// Opens both points at once, and prints their notices in order.
    async fn open(
        &self,
        global: &Global,
        names: [&str; 2],
    ) -> Result<[ResolvedWithNotices<Keyspace>; 2]> {
        let lookup = RecoveryPointLookup::new(global, self.point);
        let parse = |name: &str| -> Result<_> {
            let reference = resolve::parse_backup_reference(global, Path::new(name))?;
            lookup.require_repository(&reference)?;
            Ok(reference)
        };
        let (from, to) = (parse(names[0])?, parse(names[1])?);

        let new_file = &scratch::create_file_in_temp_dir;
        let (from_keys, to_keys) = lookup.resolver.pair_of_keyspaces([&from, &to], new_file).await;
        let from = lookup.report_resolution(&from, from_keys).await?;
        Ok([from, lookup.report_resolution(&to, to_keys).await?])
    }

    /// Compares the points. Compares them again if the saved host files have a missing encryption
    /// key, and then adds that to `rules`.
    async fn compare(
        &self,
        global: &Global,
        from: &Keyspace,
        to: &Keyspace,
        rules: &mut DiffRules,
    ) -> Result<Differences> {
        let everything = Selection::default();
        let differences = diff::compare(from, to, rules, &everything).await?;
        if self.encryption_config.is_some() {
            return Ok(differences);
        }

        let known_count = rules.encryption.len();
        for state in differences.undecrypted_values() {
            let value = [(&*state.key, &*state.value, state.revision)];
            let search = find_saved_encryption_configs(&global.settings, &value, &rules.encryption);
            let saved = objects::saved_configs_or_note(Box::pin(search).await);
            rules.encryption.extend(saved);
        }
        if rules.encryption.len() == known_count {
            return Ok(differences);
        }
        Ok(diff::compare(from, to, rules, &everything).await?)
    }

    /// Returns the command that previews the revert of a group.
    fn revert(&self, from: &Keyspace, RevertGroup { namespace, names }: &RevertGroup) -> String {
        let mut flags = Vec::new();
        if let Some(namespace) = namespace {
            flags.extend(["-n".to_owned(), namespace.clone()]);
        }
        flags.push("--replace".to_owned());
        if let Some(path) = &self.encryption_config {
            flags.extend(["--encryption-config".to_owned(), path.display().to_string()]);
        }
        for flag in typed_flags::recorded() {
            flags.extend([format!("--{}", flag.name), flag.value.clone()]);
        }

        let words = if names.iter().any(|name| name.starts_with('-')) {
            [&flags[..], &["--".to_owned()], names].concat()
        } else {
            [&names[..], &flags].concat()
        };
        let mut command = Subcommand::Undelete.command().value(&from.label);
        for word in words {
            command = command.value(word);
        }
        command.to_string()
    }
}

/// Takes the objects that have changed since `to` out of the revert. Returns a note if it cannot.
async fn exclude_changed_again(
    to: &ResolvedWithNotices<Keyspace>,
    differences: &mut Differences,
    rules: &DiffRules,
) -> Option<Notice> {
    let cause = if to.value.position.is_none() {
        "the second point is a file".to_owned()
    } else {
        let resolver = RecoveryPointLookup::new(&to.global, PointFlags::default()).resolver;
        let exclude = async {
            let now = Reference::Name(SnapshotName::now());
            let new_file = &scratch::create_file_in_temp_dir;
            let newest = resolver.keyspace(&now, Check::FileChecksum, new_file).await.result?;
            if newest.label == to.value.label {
                return Ok(());
            }
            differences.exclude_changed_again(&newest, rules).await
        };
        Box::pin(exclude).await.err()?.to_string()
    };
    Some(NoticeKind::DiffLaterChangesUnknown.with(format!(
        "cannot check for changes after the second point, which a revert would discard: {cause}"
    )))
}
