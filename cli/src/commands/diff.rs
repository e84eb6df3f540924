//! `etcdr diff`: shows what has changed, and how to take it back.

use chrono::{DateTime, Utc};
use etcdr_backup::get::Check;
use etcdr_backup::lookup::Reference;
use etcdr_backup::lookup::keyspace::Keyspace;
use etcdr_repository::ReadMemory;
use etcdr_repository::SnapshotName;
use etcdr_restore_engine::plan::Selection;
use etcdr_schemas::report::DiffReport;
use etcdr_schemas::{ExitCode, Notice, NoticeKind, Subcommand, message};
use etcdr_undo::diff::{self, ArchivedWrites, DiffRules, Differences, UndeleteGroup};
use etcdr_undo::revert::recent::RecentChangesQuery;
use etcdr_upkeep::exit_code;

use super::objects::ObjectFlags;
use super::point_pair::{self, EncryptionFlag, point_or_object};
use crate::exit::CliError;
use crate::failure::Result;
use crate::options::Global;
use crate::resolve::{PointFlags, RecoveryPointLookup, ResolvedWithNotices};
use crate::{context, output, scratch};

mod recent;
pub(super) mod render;

/// Show what has changed, and how to take it back
///
/// Without a recovery point, it lists the recent changes of people and their tools, newest first,
/// each with the command that previews taking it back. It reads back until it has a screenful or
/// has spent four seconds, and prints how far it looked. With a selection, it shows the fields.
///
/// With a recovery point, it lists each object that was created, changed or deleted since, with the
/// fields that differ. Without a selection, it compares all keys. If the change archive covers the
/// whole period, it adds the time of each change and the Kubernetes field manager that made it.
///
/// The exit code is 0 whether or not there are differences. It is 3 if the selection matches
/// nothing, or if `now` is more than five minutes old.
///
/// The values of Secrets are never printed. These are printed only if you name the object or key
/// individually: values that are encrypted at rest, keys outside Kubernetes, Helm's records,
/// embedded Secrets, private keys, unknown fields, and values whose names suggest a credential.
///
/// At most 10,000 objects are listed, with 100 fields each, from at most 256 MiB of values. A long
/// value is shown as a unified diff, and `--output json` also has values of up to 32 KiB whole.
///
/// `diff` builds no database. It checks the signatures, checksums and continuity of what it reads,
/// but does not compare the HashKV.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  etcdr diff
  etcdr diff deployment/web -n shop --since 1d
  etcdr diff @14:00 @14:10 -n shop
  etcdr diff latest~1 latest -A -l app=web
  etcdr diff old.db new.db /app/ --prefix")]
pub(super) struct Args {
    /// The earlier recovery point, snapshot file or data directory. A recovery point is latest,
    /// latest~N, a snapshot ID or a unique part of one, @TIME, @rREVISION or now
    #[arg(value_name = "NAME|FILE")]
    from: Option<String>,

    /// The later recovery point, snapshot file or data directory [default: now]
    #[arg(value_name = "NAME|FILE")]
    to: Option<String>,

    #[command(flatten)]
    objects: ObjectFlags,

    /// Without a recovery point, list all changes since this time, such as 1d or 02:40
    #[arg(long, value_name = "TIME")]
    since: Option<DateTime<Utc>>,

    /// Also show routine objects and status updates
    ///
    /// Routine objects are those that `etcdr undelete` skips, such as events, leases and the pods
    /// of controllers. They are also shown if you select their kind. The omitted fields are
    /// `status`, `managedFields`, `resourceVersion`, `generation`, and the annotations that count
    /// the rollouts of a Deployment or DaemonSet.
    #[arg(long)]
    all_kinds: bool,

    #[command(flatten)]
    encryption: EncryptionFlag,

    #[command(flatten)]
    point: PointFlags,
}

impl Args {
    pub(super) async fn run(self, global: &Global) -> Result<ExitCode> {
        // The two points often have the same base snapshot, and the search for the writers needs
        // many of the listings and headers that finding the points has read.
        let memory = ReadMemory::default();
        let mut global = global.clone();
        *global.settings = global.settings.with_shared_downloads().remembering(&memory);
        let global = &global;

        let mut rest = self.objects.clone();
        if let Some(word) = &self.to {
            rest = rest.with_leading_name(word);
        }
        let (from, flags) = point_or_object(global, self.from.as_deref(), &rest)?;
        let Some(from) = from else { return Box::pin(self.list_recent(global, &flags)).await };
        if self.since.is_some() {
            let next = "Omit --since to compare the recovery points, or omit the recovery points.";
            return Err(CliError::usage("cannot use --since with a recovery point", next).into());
        }

        let (to, flags) = point_or_object(global, self.to.as_deref(), &self.objects)?;
        Box::pin(self.compare(global, [from, to.unwrap_or("now")], &flags)).await
    }

    async fn list_recent(&self, global: &Global, flags: &ObjectFlags) -> Result<ExitCode> {
        let started = tokio::time::Instant::now();
        let mut rules = self.encryption.rules(flags, self.all_kinds)?;
        let lookup = RecoveryPointLookup::new(global, self.point);
        let now = Reference::Name(SnapshotName::now());
        lookup.require_repository(&now)?;

        let new_file = &scratch::create_file_in_temp_dir;
        let mut newest = lookup.resolver.keyspace(&now, Check::None, new_file).await;
        newest.notices.retain(Notice::is_warning);
        let newest = lookup.report_resolution(&now, newest).await?;
        point_pair::resolve_kinds(&[&newest.value], flags, &mut rules).await?;

        let query = RecentChangesQuery {
            settings: &newest.global.settings,
            rules,
            has_selection: !flags.is_empty(),
            since: self.since,
            commands: &self.encryption.commands(),
            started,
            now: context::now(),
        };
        let Some(mut report) = query.run(&newest.value).await? else {
            let next =
                message!["Compare two of them: ", Subcommand::Diff.args(["latest~1", "latest"])];
            return Err(
                CliError::usage("the snapshots of other tools record no changes", next).into()
            );
        };

        output::print_notices(&report.notices, global.quiet);
        report.notices.splice(..0, newest.notices);
        let code = exit_code::of_resolution(&report.notices);
        output::print(global.output, report, |report| recent::report(report, context::now()))?;
        Ok(code)
    }

    async fn compare(
        &self,
        global: &Global,
        names: [&str; 2],
        flags: &ObjectFlags,
    ) -> Result<ExitCode> {
        let mut rules = self.encryption.rules(flags, self.all_kinds)?;
        let [from, to] = self.open(global, names).await?;
        let writes = ArchivedWrites::between(&to.global.settings, &from.value, &to.value);
        point_pair::resolve_kinds(&[&from.value, &to.value], flags, &mut rules).await?;

        let everything = Selection::default();
        let mut differences = diff::compare(&from.value, &to.value, &rules, &everything).await?;
        if self.encryption.add_saved_keys(global, &mut rules, &differences.undecrypted).await {
            differences = diff::compare(&from.value, &to.value, &rules, &everything).await?;
        }

        let has_match = differences.key_count > 0;
        let doubts = point_pair::report_doubts(global, &rules, has_match, (names[1], &to.value));
        let mut notes = Vec::new();
        if let Some(writes) = writes
            && let Err(error) = Box::pin(differences.add_writes(writes, &rules)).await
        {
            let text = format!("cannot read the times and writers of the changes: {error}");
            notes.push(NoticeKind::DiffWritersUnknown.with(text));
        }
        if names[1] != "now" && differences.replaces_keys() {
            notes.extend(exclude_changed_again(&to, &mut differences, &rules).await);
        }
        output::print_notices(&notes, global.quiet);
        let notices = [from.notices, to.notices, doubts, notes].concat();
        let code = exit_code::of_resolution(&notices);

        let (from, to) = (from.value, to.value);
        let report = DiffReport {
            objects: differences.objects(),
            omitted: differences.omitted,
            revert_commands: self.revert_commands([&from.label, &to.label], &differences, &rules),
            until: to.position.map(|position| position.until),
            from: from.label,
            to: to.label,
            notices,
        };
        output::print(global.output, report, |report| render::report(report, context::now()))?;
        Ok(code)
    }

    /// Opens both points at once, and prints their notices in order.
    async fn open(
        &self,
        global: &Global,
        names: [&str; 2],
    ) -> Result<[ResolvedWithNotices<Keyspace>; 2]> {
        let lookup = RecoveryPointLookup::new(global, self.point);
        let [from, to] = point_pair::parse_points(global, &lookup, names)?;
        let new_file = &scratch::create_file_in_temp_dir;
        let (from_keys, to_keys) = lookup.resolver.pair_of_keyspaces([&from, &to], new_file).await;
        let from = lookup.report_resolution(&from, from_keys).await?;
        Ok([from, lookup.report_resolution(&to, to_keys).await?])
    }

    fn revert_commands(
        &self,
        points: [&str; 2],
        differences: &Differences,
        rules: &DiffRules,
    ) -> Vec<String> {
        let commands = self.encryption.commands();
        let mut lines = Vec::new();
        for UndeleteGroup { namespace, names, replaces } in differences.undelete_groups() {
            let mut flags = Vec::new();
            if let Some(namespace) = namespace {
                flags.extend(["-n".to_owned(), namespace]);
            }
            if replaces {
                flags.push("--replace".to_owned());
            }
            lines.push(commands.build(Subcommand::Undelete, &points[..1], &names, &flags));
        }
        if differences.needs_revert() {
            lines.push(commands.for_selection(Subcommand::Revert, &points, &rules.selector, &[]));
        }
        lines
    }
}

/// Takes the plain keys that have changed since `to` out of the revert. Returns a note if it
/// cannot.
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
