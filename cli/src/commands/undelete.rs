//! `etcdr undelete`: restores deleted objects into a live cluster.

use std::path::PathBuf;
use std::time::Duration;

use connection::TargetEtcdConnection;
use etcdr_platform::LocalControlPlane;
use etcdr_schemas::escape::shortened;
use etcdr_schemas::message::quote;
use etcdr_schemas::units::{Span, format_bytes};
use etcdr_schemas::{Diagnose as _, Diagnosis, ExitCode, NoticeKind, message};
use etcdr_setup::support::at_rest::EncryptionConfig;
use etcdr_setup::support::stop::StopFlag;
use etcdr_undo::undelete::{self, Options, Outcome, Plan, Planned, Rejection};
use etcdr_upkeep::exit_code;
use layout::Layout;
use receipt::UndeleteReceiptWriter;
use source::ObjectsToRestore;
use tokio::sync::OnceCell;
use transfer::TransferFlags;

use super::objects::{self, ObjectFlags};
use super::rerun::CommandLine;
use crate::exit::CliError;
use crate::failure::Result;
use crate::options::{EtcdFlags, Global};
use crate::overrides::ConfigOverrides;
use crate::resolve::PointFlags;
use crate::{context, output, signals};

mod connection;
mod layout;
mod receipt;
mod render;
mod source;
mod transfer;
mod undo;

const OTHER_CLUSTER_FLAG: &str = "--allow-other-cluster";

/// Restore deleted objects or keys into a running cluster
///
/// Without --yes, it only shows what would happen to each object. Kubernetes objects keep their
/// UIDs, so owner references and volume claims still match. Existing objects are left unchanged,
/// and objects that controllers manage are skipped. If restoring an object would do harm, that
/// object is blocked and the exit code is 3.
///
/// A deleted namespace, CRD, owner or Helm release comes back with the objects that were deleted
/// along with it. An object that is still terminating is saved.
///
/// Exit codes:
///
/// - 0: The preview has no warnings, or every object was restored and still exists.
///
/// - 1: The recovery point has none of the objects; the receipt cannot be stored; etcd rejected a
///   write; or the writes would fill its quota.
///
/// - 2: A name is ambiguous.
///
/// - 3: Nothing is missing; an object is blocked, was deleted again or has a warning; a name was
///   not found; or the target may be a different cluster.
///
/// - 11: Kubernetes is still deleting the namespace or the CRD.
///
/// - 12: Values are encrypted with a key that the API server may not have, or the `--from` input
///   cannot be decrypted.
///
/// - 20: The `--from` input is truncated or corrupt, or the snapshot is corrupt. The objects are
///   written only if the corruption cannot affect them.
///
/// - 21: You must choose a deletion with one of the printed commands, or the target is unrelated to
///   the backup.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  etcdr undelete configmap/prices -n shop
  etcdr undelete -n shop --yes
  etcdr undelete @02:40 -n shop
  etcdr undelete latest secret/db deployments -n shop --yes
  etcdr undelete latest /registry/configmaps/shop/ --prefix --yes
  etcdr undelete @5m -n shop --to shop.age --passphrase-file passphrase.txt
  etcdr undelete -n shop --to -
  etcdr undelete --from - --yes --receipt -
  etcdr undelete --from shop.age --passphrase-file passphrase.txt --yes")]
pub(super) struct Args {
    /// Recovery point, snapshot file or data directory. A recovery point is latest, latest~N, a
    /// snapshot ID or a unique part of one, @TIME, @rREVISION or now [default: the point just
    /// before the most recent deletion]
    ///
    /// Unless you name a recovery point, etcdr searches the change archive and the snapshots for
    /// the deletion, and restores each object as it was just before. An object counts as deleted
    /// once it or its namespace has a `deletionTimestamp`.
    ///
    /// - A named object uses its own last deletion.
    ///
    /// - A namespace, a kind or a prefix uses the last incident that left some of its objects
    ///   missing: one command's deletions, with all that they caused. If another incident did so in
    ///   the day before, you must choose, unless the last one deleted the namespaces or CRDs of all
    ///   those objects.
    ///
    /// - You must also confirm a point from before a restore, a rollback or a corrupt backup, and a
    ///   deletion of several objects that the change archive lacks.
    ///
    /// The search reads at most 100 recovery points and a million deletions.
    #[arg(value_name = "NAME|FILE")]
    source: Option<String>,

    #[command(flatten)]
    objects: ObjectFlags,

    /// Undo only the incident that follows this recovery point, as listed by a preview
    ///
    /// Unlike a recovery point as the first argument, this leaves out the objects that were deleted
    /// later, and includes those that were written while the incident went on.
    #[arg(long, value_name = "POINT", conflicts_with_all = ["from", "undo", "snapshot_only"])]
    incident: Option<String>,

    /// Restore the objects instead of only showing them
    #[arg(long)]
    yes: bool,

    /// Also overwrite live objects that differ
    #[arg(long)]
    replace: bool,

    /// Restore blocked objects anyway, if they are named individually
    ///
    /// To restore a blocked object, pass `--force` and name the object individually, either as
    /// `KIND/NAME` or by etcd key. `--force` does not apply to the following:
    ///
    /// - The API server's internal keys.
    ///
    /// - A version of an object that is marked for deletion.
    ///
    /// - Objects that are blocked with `transaction_too_large`.
    #[arg(long)]
    force: bool,

    /// Also restore objects that controllers manage
    ///
    /// When you restore a whole namespace, or a prefix such as `/registry/` that contains several
    /// kinds of objects, etcdr skips the following objects unless you pass `--all-kinds`:
    ///
    /// - Controller-managed Pods, ReplicaSets, ControllerRevisions, ResourceSlices and
    ///   CSIStorageCapacities, as well as anything that is owned only by these objects. Because
    ///   ReplicaSets are skipped, a Deployment's rollout history is not restored.
    ///
    /// - The Endpoints of a Service with a selector, and the EndpointSlices that Kubernetes
    ///   manages.
    ///
    /// - Events, Leases, IPAddresses and VolumeAttachments. Events have an etcd lease, so they also
    ///   need `--skip-leased=false`.
    #[arg(long)]
    all_kinds: bool,

    /// Skip keys that had a lease, such as locks, unless they are named individually
    ///
    /// Leases cannot be restored. With `--skip-leased=false`, such keys never expire, and a
    /// restored lock stays held until you delete its key.
    #[arg(long, value_name = "BOOL", conflicts_with_all = ["to", "undo"])]
    #[arg(action = clap::ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(default_value_t = true, default_missing_value = "true", hide_possible_values = true)]
    skip_leased: bool,

    /// Write into a cluster that is unrelated to the backup
    ///
    /// A cluster is unrelated unless it shares its ID, a record or the UID of `kube-system` with
    /// the backup. It is also unrelated if that UID differs, or if its history lacks the oldest key
    /// that etcdr has sampled from the backup, as after a restart without its data.
    #[arg(long, conflicts_with_all = ["to", "undo"])]
    allow_other_cluster: bool,

    /// Assume that kube-controller-manager has restarted since the deletion. If it has not, its
    /// garbage collector may delete restored objects again
    ///
    /// etcdr restores an ownership tree without a block or a note if etcd's revision history shows
    /// that the Lease `kube-system/kube-controller-manager` changed its holder after the tree was
    /// deleted. Kubernetes compacts that history after 5 minutes, and etcdr reads at most 100,000
    /// revisions or about 32 MiB of it, and 20,000 revisions if the database is larger than that.
    /// If the restart is older, or the controller manager runs without leader election, pass
    /// `--assume-restarted`. That flag is also correct for a cluster that never contained the
    /// objects.
    #[arg(long, conflicts_with_all = ["to", "undo"])]
    assume_restarted: bool,

    /// How long to watch for controllers that delete restored objects again
    ///
    /// After this time, etcdr reports any object that has been deleted, recreated or marked for
    /// deletion. It cannot detect changes that controllers make later.
    #[arg(long, value_name = "TIME", default_value = "5s")]
    watch: Span,

    /// Where to store the receipt. With -, it is printed on stdout and the report goes to stderr
    /// [default: a new file in ~/.local/state/etcdr/receipts]
    ///
    /// The receipt lists etcd keys and revisions, but no values. Its `in_progress` field is true
    /// until etcdr has recorded the results of the writes.
    ///
    /// If etcdr cannot write to the default directory, it uses the `receipts` directory under
    /// `agent.state_dir`. With `--receipt -`, etcdr prints the receipt to stdout as one line of
    /// JSON, and prints it again after each update. etcdr still saves the file if one of the
    /// default directories is writable.
    #[arg(long, value_name = "FILE")]
    receipt: Option<PathBuf>,

    /// Revert the writes in a receipt; - reads it from stdin
    ///
    /// If `etcdr undelete` overwrote an existing Kubernetes object, `--undo` also reverts any
    /// updates that were made to that object afterward.
    ///
    /// If `etcdr undelete` timed out or was killed, the receipt may not show whether a write
    /// succeeded. `--undo` reverts such a write only if the first version that was written after
    /// the undelete began matches the receipt's 16-bit `value_checksum`. If the version differs,
    /// has been compacted or is more than 100 updates old, `--undo` leaves the object unchanged.
    #[arg(long, value_name = "RECEIPT")]
    #[arg(conflicts_with_all = ["source", "namespace", "transfer", "replace", "force", "receipt"])]
    undo: Option<PathBuf>,

    /// The API server's EncryptionConfiguration file [default: the --encryption-provider-config of
    /// the API server on this host]
    #[arg(long, value_name = "FILE")]
    encryption_config: Option<PathBuf>,

    #[command(flatten)]
    point: PointFlags,

    #[command(flatten)]
    transfer: TransferFlags,

    #[command(flatten)]
    etcd: EtcdFlags,
}

impl Args {
    /// Adds the command's flags to the configuration overrides.
    pub(super) fn add_overrides(&self, overrides: &mut ConfigOverrides) {
        self.etcd.add_overrides(overrides);
    }

    pub(super) async fn run(self, global: &Global, stop: StopFlag) -> Result<ExitCode> {
        let host = LocalControlPlane::detect();
        if let Some(receipt) = &self.undo {
            return undo::run(global, host.as_ref(), receipt, self.yes).await;
        }

        let encryption = objects::read_encryption_config_or_default(
            self.encryption_config.as_deref(),
            host.as_ref(),
        )?;
        let destination = self.transfer.open_export_destination()?;
        let connection = OnceCell::new();
        let connect =
            || connection.get_or_try_init(|| TargetEtcdConnection::open(global, host.as_ref()));
        let request = if self.transfer.reads_from_export() {
            let objects = self.transfer.read_exported_objects(global).await?;
            ObjectsToRestore::from_export(objects)
        } else {
            let target = async {
                if destination.is_some() { Ok(None) } else { Ok(Some(&connect().await?.client)) }
            };
            source::read_objects_to_restore(&self, global, &encryption, target).await?
        };
        let code =
            objects::warn_about_unreadable_revisions(&request.objects.unread, request.exit_code);

        let has_warnings = match destination {
            Some(destination) => {
                request.require_certain_choice()?;
                destination.export(global, request).await?
            }
            None => {
                self.restore_objects(global, connect().await?, &request, &encryption, &stop).await?
            }
        };
        Ok(exit_code::with_warnings(code, has_warnings))
    }

    /// Runs the preflight checks and, with `--yes`, writes the objects. Returns `true` if there
    /// were warnings.
    async fn restore_objects(
        &self,
        global: &Global,
        etcd: &TargetEtcdConnection,
        source: &ObjectsToRestore,
        encryption: &EncryptionConfig,
        stop: &StopFlag,
    ) -> Result<bool> {
        let ObjectsToRestore { objects, repeatable_command, .. } = source;
        let TargetEtcdConnection { client, initial_status: status, options: connect, .. } = etcd;
        let request = undelete::Request {
            objects,
            client,
            connect,
            metrics_url: global.settings.config.etcd.metrics_url.as_deref(),
            status,
            options: self.options(),
            is_preview: !self.yes,
            encryption,
        };
        let planned = request.plan(output::print_notice).await?;
        let Planned { plan, preview: mut report, has_doubtful_target } =
            planned.map_err(|rejection| {
                undelete_rejected_error(rejection, source, &etcd.kubectl_command())
            })?;

        report.incidents = source.incidents();
        if self.yes {
            source.require_certain_choice()?;
        } else if let Some(ambiguity) = source.ambiguity {
            let text = format!("{}; --yes needs a choice", source::describe_ambiguity(ambiguity));
            output::print_notice(&NoticeKind::UndeleteResolved.with(text).into_warning());
        }

        let mut completion = Ok(());
        if !self.yes {
            if let Some(mut command) = repeatable_command.clone() {
                if report.target.as_ref().is_some_and(|target| target.unrelated) {
                    command = command.with_flag(OTHER_CLUSTER_FLAG);
                }
                report.pinned_command = Some(command.with_flag("--yes").into_command().to_string());
            }
        } else if plan.lost.is_empty() {
            report.back = Some(0);
            report.revision_before = Some(status.revision);
        } else {
            let store =
                UndeleteReceiptWriter::record_planned_writes(global, self, etcd, &plan, &report)?;
            // After a signal, wait for the requests in flight, so that the receipt is accurate.
            drop(stop.request_grace_period(signals::SAVE_RESULTS_GRACE_PERIOD));
            let mut outcome = plan.carry_out(client, stop).await;
            let watch_result =
                self.watch_restored_objects(global, etcd, &mut outcome, encryption, stop).await;
            report = store.record_write_results(&plan, report, &outcome);
            completion = ensure_all_writes_finished(&plan, outcome, stop).and(watch_result);
        }

        let has_warnings = has_doubtful_target
            || source.ambiguity.is_some()
            || plan.lost.is_empty()
            || report.has_warnings();
        let layout = Layout::new(global.wide);
        let render_text =
            |report: &_| render::restore_report(report, layout, self.transfer.reads_stdin());
        if self.prints_receipt() {
            output::print_result_to_stderr(report, render_text);
        } else {
            output::print(global.output, report, render_text)?;
        }
        completion?;
        Ok(has_warnings)
    }

    fn options(&self) -> Options {
        Options {
            replace: self.replace,
            force: self.force,
            restore_leased: !self.skip_leased,
            assume_restarted: self.assume_restarted,
            allow_other_cluster: self.allow_other_cluster,
            now: context::now(),
        }
    }

    /// Returns `true` if the receipt goes to stdout (`--receipt -`).
    fn prints_receipt(&self) -> bool {
        self.receipt.as_deref().is_some_and(transfer::is_stdio)
    }

    /// Watches the restored objects for the `--watch` duration, in case a controller deletes them.
    async fn watch_restored_objects(
        &self,
        global: &Global,
        etcd: &TargetEtcdConnection,
        outcome: &mut Outcome<'_>,
        encryption: &EncryptionConfig,
        stop: &StopFlag,
    ) -> Result<(), CliError> {
        let Span(duration) = self.watch;
        let count = outcome.kubernetes_objects().len();
        if count > 0 && duration > Duration::ZERO && !global.quiet {
            output::print_stderr(format!(
                "watching {} for {}",
                render::format_object_count(count),
                self.watch
            ));
        }

        outcome.confirm(&etcd.client, duration, encryption, stop).await.map_err(|error| CliError {
            what: format!("cannot confirm that the restored objects still exist: {error}"),
            diagnosis: Diagnosis::permanent(
                ExitCode::Failed,
                "The objects were written, and the receipt lists them.",
                "Run the command without --yes to see which objects still exist.",
            ),
        })
    }
}

/// Returns the error for a request that the preflight checks rejected.
fn undelete_rejected_error(
    rejection: Rejection,
    source: &ObjectsToRestore,
    kubectl: &str,
) -> CliError {
    let (from, pinned) = (&source.objects.from, source.repeatable_command.as_ref());
    let safe = "Nothing was changed.";
    match rejection {
        Rejection::UnrelatedCluster(target) => {
            let what = format!(
                "cannot write to {}: nothing shows that this is the cluster that {from} was taken \
                 from, or a restore of it",
                target.endpoint
            );
            let command = pinned.cloned().unwrap_or_else(CommandLine::current);
            let next = message![
                "Check --endpoints and --cluster, and the kubectl context of a pipe. To copy the \
                 objects into this other cluster, run ",
                command.with_flag(OTHER_CLUSTER_FLAG).into_command(),
                if pinned.is_some() { "" } else { " with the same input" }
            ];
            CliError { what, diagnosis: Diagnosis::permanent(ExitCode::NotCovered, safe, next) }
        }
        Rejection::ForceWithoutNames => CliError::usage(
            "--force applies only to objects that you specify by name",
            "Specify each object as KIND/NAME, or by its key.",
        ),
        Rejection::Terminating { key, volumes } => {
            let mut next =
                "Wait until `kubectl get` no longer shows the object, then try again.".to_owned();
            if !volumes.is_empty() {
                let names: Vec<_> = volumes.iter().map(|volume| quote(volume)).collect();
                let patch = r#"{"spec":{"persistentVolumeReclaimPolicy":"Retain"}}"#;
                next = format!(
                    "Its volumes would be erased. First keep them with `{kubectl} patch pv {} -p \
                     '{patch}'`. Then try again when `kubectl get` no longer shows the object.",
                    names.join(" ")
                );
            }
            let what = format!(
                "Kubernetes is still deleting {key}, and would delete the restored objects again"
            );
            CliError { what, diagnosis: Diagnosis::permanent(ExitCode::Claimed, safe, next) }
        }
        Rejection::Quota { needed, quota } => CliError {
            what: format!(
                "cannot write the objects: etcd's database would grow to about {}, and its quota \
                 is {}",
                format_bytes(needed),
                format_bytes(quota)
            ),
            diagnosis: Diagnosis::permanent(
                ExitCode::Failed,
                safe,
                "Compact and defragment etcd, or raise its --quota-backend-bytes. The deleted \
                values take up space until they are compacted.",
            ),
        },
        Rejection::Unreadable(mut unreadable) => {
            unreadable.truncate(5);
            CliError {
                what: format!("the API server may not be able to read {}", unreadable.join(", ")),
                diagnosis: Diagnosis::permanent(
                    ExitCode::Key,
                    safe,
                    "Make sure that the --encryption-provider-config of every API server \
                    contains these keys. Then pass that file with --encryption-config FILE. A \
                    single unreadable object makes every list request for its kind fail.",
                ),
            }
        }
    }
}

/// Returns an error if a failed write or a signal ended the run early.
fn ensure_all_writes_finished(
    plan: &Plan,
    outcome: Outcome<'_>,
    stop: &StopFlag,
) -> Result<(), CliError> {
    let retry_advice = "Run the same command again to write the remaining objects.";
    let (what, next, code) = match outcome.refused {
        Some((key, error)) => (
            format!("cannot write {}: {error}", shortened(&key)),
            message![crate::exit::as_sentence(&error.diagnosis().next), " ", retry_advice],
            ExitCode::Failed,
        ),
        None if stop.is_raised() => {
            ("interrupted".to_owned(), retry_advice.into(), ExitCode::Interrupted)
        }
        None => return Ok(()),
    };

    let safe = format!(
        "{} of {} objects were written and remain in etcd. A write that timed out may also have \
         been applied.",
        outcome.back.len(),
        plan.lost.len()
    );
    Err(CliError { what, diagnosis: Diagnosis::permanent(code, safe, next) })
}
