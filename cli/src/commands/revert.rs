//! `etcdr revert`: takes back a change through the Kubernetes API server.

use std::io::IsTerminal as _;
use std::path::PathBuf;

use clap::builder::NonEmptyStringValueParser;
use etcdr_backup::get::ChosenKeyspace;
use etcdr_revert::{Kubeconfig, Writers};
use etcdr_schemas::ExitCode;
use etcdr_schemas::report::RevertReport;
use etcdr_schemas::units::Span;
use etcdr_undo::revert::{self, RevertCommand};
use etcdr_upkeep::exit_code;

use super::choice::refuse_name;
use super::objects::ObjectFlags;
use super::point_pair::{self, EncryptionFlag, point_or_object};
use super::rerun::CommandLine;
use crate::exit::CliError;
use crate::failure::Result;
use crate::options::Global;
use crate::resolve::{PointFlags, RecoveryPointLookup, ResolvedWithNotices};
use crate::{output, scratch};

mod render;

/// Take back a change through the Kubernetes API server
///
/// Like `git revert`, it makes a new edit: it applies the inverse of the writes between two
/// recovery points to the live objects, with your kubeconfig. It needs no access to etcd. Edited
/// fields get their earlier values, created objects are deleted, and deleted objects are created
/// again. The status and all later changes stay. `etcdr diff` prints the command for each recent
/// change.
///
/// Only the writes of tools are taken back: kubectl, k9s, Lens, web consoles, Helm, Terraform,
/// Argo CD, Flux and etcdr. For a Helm upgrade, it prints `helm rollback` instead.
///
/// Without `--yes`, it sends each request as a dry run. With `--yes`, it writes nothing if a field
/// has changed again or a dry run fails, unless you add `--partial`.
///
/// It never deletes or creates a namespace, CRD, claim or volume. These steps need a selection
/// that names the kind: editing a volume or a CRD, scaling down a StatefulSet that deletes its
/// claims, deleting a StatefulSet or a custom resource, and creating a Job or a Pod.
///
/// Exit codes:
///    0  Everything was reverted, or would be
///    1  A write has failed, or another writer has put the change back
///    3  Something was skipped or is a conflict, or there is nothing to revert
///   21  Nothing was written because of a conflict, or the context is another cluster
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
#[command(after_long_help = "Examples:
  etcdr revert @14:00 @14:10 -n shop
  etcdr revert @14:00 @14:10 -n shop --yes
  etcdr revert @1h configmaps -A --by scanner-operator")]
pub(super) struct Args {
    /// The recovery point, snapshot file or data directory before the change
    #[arg(value_name = "NAME|FILE")]
    from: String,

    /// The recovery point, snapshot file or data directory after the change [default: now]
    #[arg(value_name = "NAME|FILE")]
    to: Option<String>,

    #[command(flatten)]
    objects: ObjectFlags,

    /// Take back the writes of the field managers that start with PREFIX, instead of those of tools
    #[arg(long, value_name = "PREFIX", value_parser = NonEmptyStringValueParser::new())]
    by: Vec<String>,

    /// Write the changes
    #[arg(long, short)]
    yes: bool,

    /// Skip the fields and objects that are conflicts or fail their dry run
    #[arg(long)]
    partial: bool,

    /// The kubeconfig file [default: $KUBECONFIG or ~/.kube/config]
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,

    /// The context of the kubeconfig [default: the current one]
    #[arg(long, value_name = "NAME")]
    context: Option<String>,

    /// How long to wait before reading the written objects again
    #[arg(long, value_name = "TIME", default_value = "3s")]
    watch: Span,

    #[command(flatten)]
    encryption: EncryptionFlag,

    #[command(flatten)]
    point: PointFlags,
}

impl Args {
    pub(super) async fn run(self, global: &Global) -> Result<ExitCode> {
        // The two points often have the same base snapshot.
        let mut global = global.clone();
        *global.settings = global.settings.with_shared_downloads();
        let global = &global;

        let (to_name, flags) = point_or_object(global, self.to.as_deref(), &self.objects)?;
        let mut rules = self.encryption.rules(&flags, false)?;
        let [from, to] = Box::pin(self.open(global, to_name)).await?;
        point_pair::resolve_kinds(&[&from.value, &to.value], &flags, &mut rules).await?;

        let (settings, points) = (&to.global.settings, [&from.value, &to.value]);
        let writers = &Writers::new(&self.by);
        let mut prepared = Box::pin(revert::prepare(settings, points, &rules, writers)).await?;
        if self.encryption.add_saved_keys(global, &mut rules, &prepared.undecrypted).await {
            prepared = Box::pin(revert::prepare(settings, points, &rules, writers)).await?;
        }
        let second_point = (to_name.unwrap_or("now"), &*to.value);
        let doubts = point_pair::report_doubts(global, &rules, prepared.has_match, second_point);

        let mut cluster = None;
        let mut has_written = false;
        if prepared.revert.needs_cluster() {
            let api = self.kubeconfig().connect().await?;
            Box::pin(prepared.revert.preview(&api)).await?;
            if self.yes {
                has_written =
                    Box::pin(prepared.revert.write(&api, self.partial, self.watch.0)).await;
            }
            cluster = Some((api.context, api.server));
        }

        let request = RevertCommand {
            commands: &self.encryption.commands(),
            points: [&from.value.label, &to.value.label],
            flags: [self.cluster_flags("--context"), self.writer_flags()].concat(),
            helm_flags: self.cluster_flags("--kube-context"),
            is_partial: self.partial,
            has_written,
        };
        let notices = [from.notices, to.notices, doubts].concat();
        let mut code = prepared.exit_code(self.yes && cluster.is_some() && !has_written);
        if code == ExitCode::Done {
            code = exit_code::of_resolution(&notices);
        }

        let (context, server) = cluster.unzip();
        let report = RevertReport {
            from: from.value.label.clone(),
            to: to.value.label.clone(),
            context,
            server,
            dry_run: !has_written,
            objects: prepared.objects(&rules),
            left_out: prepared.left_out(),
            next: prepared.next_steps(&rules, &request),
            notices,
        };
        output::print(global.output, report, render::report)?;
        Ok(code)
    }

    async fn open(
        &self,
        global: &Global,
        to_name: Option<&str>,
    ) -> Result<[ResolvedWithNotices<ChosenKeyspace>; 2]> {
        let lookup = RecoveryPointLookup::new(global, self.point);
        let names = [self.from.as_str(), to_name.unwrap_or("now")];
        let [from, to] = point_pair::parse_points(global, &lookup, names)?;
        let new_file = &scratch::create_file_in_temp_dir;
        let [from_keys, to_keys] =
            lookup.resolver.choose_pair_of_keyspaces([&from, &to], new_file).await;

        if let Err(etcdr_backup::Error::AmbiguousName(ambiguity)) = &from_keys.result {
            let line = CommandLine::current().without_first_argument();
            return Err(refuse_name(ambiguity, "revert from", &line));
        }
        if let Err(etcdr_backup::Error::AmbiguousName(ambiguity)) = &to_keys.result {
            let line = CommandLine::current().without_second_point(to_name.is_some());
            return Err(refuse_name(ambiguity, "revert up to", &line));
        }

        let from = lookup.report_resolution(&from, from_keys).await?;
        let to = lookup.report_resolution(&to, to_keys).await?;
        if let (Some(first), Some(second)) = (from.value.position, to.value.position)
            && first.at > second.at
            && first.revision > second.revision
        {
            let what = format!("cannot revert: {} is later than {}", names[0], names[1]);
            return Err(CliError::usage(what, "Pass the point before the change first.").into());
        }
        Ok([from, to])
    }

    fn kubeconfig(&self) -> Kubeconfig {
        let (path, context) = (self.kubeconfig.clone(), self.context.clone());
        Kubeconfig { path, context, is_interactive: std::io::stdin().is_terminal() }
    }

    /// Returns the flags that select the cluster, with the program's name for the context's flag.
    fn cluster_flags(&self, context_flag: &str) -> Vec<String> {
        let mut flags = Vec::new();
        if let Some(path) = &self.kubeconfig {
            flags.extend(["--kubeconfig".to_owned(), path.display().to_string()]);
        }
        if let Some(context) = &self.context {
            flags.extend([context_flag.to_owned(), context.clone()]);
        }
        flags
    }

    fn writer_flags(&self) -> Vec<String> {
        self.by.iter().flat_map(|prefix| ["--by".to_owned(), prefix.clone()]).collect()
    }
}
