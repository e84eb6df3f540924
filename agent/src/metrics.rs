//! Exports the Prometheus metrics of a running agent.
//!
//! Counters and histograms are updated by events. Gauges are set from the status report at each
//! scrape, so that ages are current and the series of a removed member disappear. Every label has a
//! bounded set of values.

use std::fs::File;
use std::io::Read as _;
use std::sync::{Mutex, PoisonError};

use counters::EventMetrics;
use etcdr_schemas::report::{AuditOutcome, Level, StatusReport};
use gauges::StatusGauges;
use prometheus_client::encoding::{EncodeLabelSet, text};
use prometheus_client::registry::{Metric, Registry};
use upkeep::UpkeepGauges;

use crate::event::{ClaimOutcome, Event};

mod clusters;
mod counters;
mod gauges;
mod upkeep;

pub use clusters::{CLUSTERS_TABLE, encode_clusters};

/// The HTTP content type of the text that [`Metrics::encode`] returns.
pub const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The metrics of an agent, shared between tasks through an `Arc`.
pub struct Metrics {
    registry: Registry,
    counters: EventMetrics,
    /// The gauges, locked so that only one scrape at a time sets and encodes them.
    gauges: Mutex<StatusGauges>,
    /// Set only while `gauges` is locked.
    upkeep: UpkeepGauges,
}

impl Metrics {
    /// Registers all metrics, with the counters at zero.
    #[must_use]
    pub fn new() -> Self {
        let mut registry = Registry::default();
        let gauges = StatusGauges::new(&mut registry);
        let counters = EventMetrics::new(&mut registry);
        let upkeep = UpkeepGauges {
            timestamp: register_default(&mut registry, "etcdr_upkeep_timestamp_seconds"),
            outcome: register_default(&mut registry, "etcdr_upkeep_outcome"),
        };
        Self { registry, counters, gauges: Mutex::new(gauges), upkeep }
    }

    /// Updates the counters and histograms for an event.
    pub fn apply(&self, event: &Event) {
        self.counters.record_event(event);
    }

    /// Encodes all metrics in the OpenMetrics text format. `memory` is the resident memory of the
    /// process in bytes, if known.
    #[must_use]
    pub fn encode(&self, report: &StatusReport, memory: Option<u64>) -> String {
        let gauges = self.gauges.lock().unwrap_or_else(PoisonError::into_inner);
        gauges.set_from_report(report, memory);
        self.upkeep.clear();
        self.upkeep.set(&[], report.upkeep.as_ref());
        encode_open_metrics(&self.registry)
    }
}

impl Default for Metrics {
    fn default() -> Self {
        Self::new()
    }
}

impl std::fmt::Debug for Metrics {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Metrics").finish_non_exhaustive()
    }
}

fn encode_open_metrics(registry: &Registry) -> String {
    let mut text = String::new();
    // Writing to a `String` cannot fail. If it did, the partial output would be served.
    let _ = text::encode(&mut text, registry);
    // OpenMetrics spells infinity `+Inf`. Labels contain no newlines, so this matches only values.
    text.replace(" inf\n", " +Inf\n")
}

/// Registers a metric with its help text from [`TABLE`], and returns the metric.
fn register_metric<M: Metric + Clone>(registry: &mut Registry, name: &'static str, metric: M) -> M {
    let help = find_metric_definition(name).map_or("", |row| row.help);
    // The encoder appends `_total` to counter names.
    registry.register(name.strip_suffix("_total").unwrap_or(name), help, metric.clone());
    metric
}

/// Registers a metric that starts at its default value, and returns the metric.
fn register_default<M: Metric + Clone + Default>(registry: &mut Registry, name: &'static str) -> M {
    register_metric(registry, name, M::default())
}

/// Returns the resident memory of this process (VmRSS) in bytes, or `None` if it is unavailable.
#[must_use]
pub(crate) fn resident_memory() -> Option<u64> {
    let mut text = String::new();
    File::open("/proc/self/status").ok()?.take(16 << 10).read_to_string(&mut text).ok()?;

    let line = text.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    kib.checked_mul(1024)
}

// Label sets. The values come from fixed sets, except for names and member IDs, which are bounded
// by the configuration and the member list.

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ScheduleLabels {
    schedule: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ScheduleOutcomeLabels {
    schedule: String,
    outcome: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct OutcomeLabels {
    outcome: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct VerificationLabels {
    level: &'static str,
    outcome: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct SnapshotStageLabels {
    stage: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct DrillStepLabels {
    step: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct MemberLabels {
    member: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct AlarmLabels {
    kind: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct CodeLabels {
    code: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct UrgencyLabels {
    urgency: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ClusterLabels {
    etcd_cluster: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct CertificateLabels {
    certificate: String,
}

/// The label for a secondary repository, by its name in the configuration.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RepositoryLabels {
    repository: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct TaskLabels {
    task: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct BuildInfoLabels {
    version: String,
    agent: String,
}

const LOCK_OUTCOMES: [ClaimOutcome; 6] = [
    ClaimOutcome::Won,
    ClaimOutcome::Lost,
    ClaimOutcome::TakenOver,
    ClaimOutcome::Done,
    ClaimOutcome::LostLater,
    ClaimOutcome::Failed,
];

const fn lock_outcome_label(outcome: ClaimOutcome) -> &'static str {
    match outcome {
        ClaimOutcome::Won => "won",
        ClaimOutcome::Lost => "lost",
        ClaimOutcome::TakenOver => "taken_over",
        ClaimOutcome::Done => "done",
        ClaimOutcome::LostLater => "lost_later",
        ClaimOutcome::Failed => "failed",
    }
}

/// Maps an alarm kind to a fixed set of labels, because etcd may add new kinds.
fn alarm_label(kind: &str) -> &'static str {
    match kind {
        "NOSPACE" => "NOSPACE",
        "CORRUPT" => "CORRUPT",
        _ => "other",
    }
}

/// Returns `"ok"` if `is_ok` is `true`, and `failure_label` otherwise.
const fn outcome_label(is_ok: bool, failure_label: &'static str) -> &'static str {
    if is_ok { "ok" } else { failure_label }
}

const fn verification_labels(level: Level, outcome: AuditOutcome) -> VerificationLabels {
    let outcome = match outcome {
        AuditOutcome::Good => "ok",
        AuditOutcome::Damaged => "damaged",
        AuditOutcome::Unchecked => "unchecked",
    };
    VerificationLabels { level: level.name(), outcome }
}

// The table of all metrics, used for registration, the documentation and the tests of the examples.

/// The definition of a metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MetricDefinition {
    /// The sample name. For a histogram, this excludes the `_bucket`, `_sum` and `_count` suffixes.
    pub name: &'static str,
    /// The metric type: `gauge`, `counter` or `histogram`.
    pub kind: &'static str,
    /// The label names.
    pub labels: &'static [&'static str],
    /// The help text, including the unit.
    pub help: &'static str,
}

const fn gauge(name: &'static str, help: &'static str) -> MetricDefinition {
    MetricDefinition { name, kind: "gauge", labels: &[], help }
}

const fn counter(name: &'static str, help: &'static str) -> MetricDefinition {
    MetricDefinition { name, kind: "counter", labels: &[], help }
}

const fn histogram(name: &'static str, help: &'static str) -> MetricDefinition {
    MetricDefinition { name, kind: "histogram", labels: &[], help }
}

const fn with_labels(labels: &'static [&'static str], row: MetricDefinition) -> MetricDefinition {
    MetricDefinition { labels, ..row }
}

/// The definitions of all agent metrics, starting with the most important.
#[rustfmt::skip]
pub const TABLE: &[MetricDefinition] = &[
    gauge("etcdr_newest_restorable_snapshot_timestamp_seconds",
        "Unix time at which the newest restorable snapshot was started; 0 if there is none"),
    gauge("etcdr_newest_restorable_snapshot_age_seconds",
        "Age of the newest restorable snapshot; +Inf if there is none or its age is unknown"),
    gauge("etcdr_target_age_seconds", "Target for the maximum snapshot age (watch.target_age)"),
    gauge("etcdr_on_target",
        "1 if the newest restorable snapshot is within the target age and the etcd cluster has \
         not been rolled back"),
    gauge("etcdr_ready",
        "1 if the agent can take a snapshot: etcd and the storage backend responded recently"),
    gauge("etcdr_alive", "1 if the agent's main loop is running and no task keeps panicking"),
    gauge("etcdr_repository_snapshots",
        "Number of snapshots of this cluster in the repository at the last listing"),
    gauge("etcdr_repository_bytes", "Total size of this cluster's snapshots"),
    gauge("etcdr_repository_unlisted_bytes",
        "Size of snapshot data that belongs to no snapshot: deleted snapshots within the grace \
         period, and unfinished uploads"),
    gauge("etcdr_live_clusters",
        "Number of etcd clusters that are backed up under this name; more than 1 is a \
         misconfiguration; absent until the repository has been listed"),
    with_labels(&["schedule", "outcome"], counter("etcdr_snapshots_total",
        "Snapshot attempts by this agent, by outcome: ok, suspect, failed, retried")),
    gauge("etcdr_capturing", "1 while a snapshot is in progress"),
    with_labels(&["stage"], histogram("etcdr_capture_stage_seconds",
        "Duration of each snapshot stage: examine, agreement, stream, upload, read_back, commit")),
    with_labels(&["stage"], histogram("etcdr_capture_stage_bytes",
        "Bytes transferred in each snapshot stage: stream, upload, read_back")),
    histogram("etcdr_read_transaction_seconds",
        "Time for which a snapshot kept etcd's read transaction open"),
    with_labels(&["schedule"], gauge("etcdr_schedule_next_run_timestamp_seconds",
        "Unix time of the schedule's next run; absent if it is paused or has no next run")),
    with_labels(&["schedule"], gauge("etcdr_schedule_paused",
        "1 if the schedule is paused on this agent or on all agents")),
    with_labels(&["schedule", "outcome"], counter("etcdr_claims_total",
        "Attempts to lock a scheduled run, by outcome: won, lost, taken_over, done, lost_later, \
         failed")),
    gauge("etcdr_members_dissenting",
        "Number of members whose hash differed from the majority in the last consistency check"),
    gauge("etcdr_last_full_comparison_timestamp_seconds",
        "Unix time of the last full consistency check (agreement.full_every); absent if no \
         recent snapshot records one"),
    counter("etcdr_dissents_total", "Consistency checks that found a hash mismatch"),
    with_labels(&["level", "outcome"], counter("etcdr_verifications_total",
        "Snapshot verifications, by level and outcome: ok, damaged, unchecked (could not be \
         completed)")),
    gauge("etcdr_last_verify_ok",
        "1 if the last verification passed; absent before the first verification"),
    gauge("etcdr_last_verify_timestamp_seconds",
        "Unix time at which the last verification finished; absent before the first verification"),
    gauge("etcdr_last_proven_restore_timestamp_seconds",
        "Unix time at which the last successful drill finished, on any host; 0 if none has \
         passed; absent if drills are not in use"),
    with_labels(&["step"], gauge("etcdr_drill_rto_seconds",
        "Duration of each step of the last successful drill: list, fetch, write, prove, boot, \
         healthy; the sum is the measured recovery time")),
    with_labels(&["outcome"], gauge("etcdr_drill_outcome",
        "1 for the outcome of the last drill: proven, proven_with_warnings, not_carried_out \
         (the backup was not tested), backup_bad; absent before the first drill")),
    with_labels(&["outcome"], counter("etcdr_prunes_total", "Prune runs, by outcome: ok, failed")),
    counter("etcdr_pruned_snapshots_total", "Snapshots deleted by pruning"),
    counter("etcdr_pruned_orphans_total",
        "Orphaned objects (without a snapshot manifest) deleted by pruning"),
    counter("etcdr_pruned_bytes_total", "Bytes deleted by pruning, even if kept as old versions"),
    counter("etcdr_prune_withheld_objects_total",
        "Objects that pruning could not delete because of bucket retention or missing permissions"),
    with_labels(&["member"], gauge("etcdr_member_up", "1 if the member is reachable")),
    gauge("etcdr_quorum",
        "1 if the etcd cluster has quorum, 0 if it does not; absent if unknown"),
    with_labels(&["member"], gauge("etcdr_member_db_size_bytes",
        "Size of the member's database file")),
    with_labels(&["member"], gauge("etcdr_member_db_in_use_bytes",
        "Bytes in use in the member's database file")),
    with_labels(&["kind"], gauge("etcdr_alarms",
        "Number of active etcd alarms, by kind: NOSPACE, CORRUPT, other")),
    gauge("etcdr_quota_bytes", "etcd's backend quota; absent if unknown"),
    gauge("etcdr_quota_db_size_bytes",
        "Size of the largest member's database file; absent if the quota is unknown"),
    gauge("etcdr_quota_left_seconds",
        "Projected time until the database reaches its quota; +Inf if there is no forecast; \
         absent if the quota is unknown"),
    gauge("etcdr_stream_revision",
        "Last revision in the change archive; absent if continuous backup is disabled"),
    gauge("etcdr_stream_behind_revisions", "Number of revisions that have not been archived yet"),
    gauge("etcdr_stream_age_seconds",
        "Age of the newest recovery point in the change archive, which is the potential data \
         loss; +Inf until it is known"),
    gauge("etcdr_stream_gap_seconds",
        "Total duration of the gaps in the change archive, in which only snapshots can be \
         restored"),
    gauge("etcdr_stream_hash_revision",
        "Last revision for which members reported a HashKV; restores to later points in time \
         are verified against it"),
    gauge("etcdr_stream_hash_members",
        "Number of members that reported the same HashKV for that revision"),
    gauge("etcdr_stream_compared_revision",
        "Last revision up to which two members reported identical changes; absent if changes \
         are not compared"),
    with_labels(&["certificate"], gauge("etcdr_certificate_expiry_timestamp_seconds",
        "Unix time at which a certificate expires: client (the agent's etcd client \
         certificate), server (etcd's) and peer (that of a supervised member)")),
    with_labels(&["outcome"], counter("etcdr_defragmentations_total",
        "Member defragmentations, by outcome: ok, failed, skipped")),
    histogram("etcdr_defragmentation_seconds",
        "Duration of a member's defragmentation"),
    counter("etcdr_defragmentation_reclaimed_bytes_total",
        "Bytes reclaimed by defragmentation"),
    with_labels(&["outcome"], counter("etcdr_compactions_total",
        "Compactions, by outcome: ok, failed")),
    counter("etcdr_store_errors_total", "Storage requests that failed after all retries"),
    gauge("etcdr_store_up", "1 if the storage backend is reachable and accepts snapshots"),
    gauge("etcdr_store_keeps_condition",
        "1 if the storage backend supports conditional writes, which agents need for locking; \
         absent until tested"),
    gauge("etcdr_store_waiting_seconds",
        "Time for which requests have been waiting for the storage backend; 0 if none has \
         waited for 10 s"),
    with_labels(&["repository"], gauge("etcdr_copy_lag_seconds",
        "Replication lag: time for which a snapshot newer than the replica's newest has been \
         waiting; 0 if none is waiting")),
    with_labels(&["repository"], gauge("etcdr_copy_within_seconds",
        "Target for the maximum replication lag (repositories[].within)")),
    with_labels(&["repository"], gauge("etcdr_copy_missing_snapshots",
        "Number of snapshots waiting to be replicated")),
    with_labels(&["repository"], gauge("etcdr_copy_stream_age_seconds",
        "Age of the newest recovery point in the replica's change archive; absent if another \
         agent replicates the change archive")),
    with_labels(&["repository"], gauge("etcdr_copy_up",
        "1 if the replica is readable, and writable when there is data to replicate")),
    with_labels(&["repository"], counter("etcdr_copied_snapshots_total",
        "Snapshots replicated by this agent")),
    with_labels(&["repository"], counter("etcdr_copied_bytes_total",
        "Bytes of snapshot data replicated by this agent")),
    with_labels(&["task"], counter("etcdr_task_panics_total",
        "Times an agent task panicked and was restarted")),
    with_labels(&["outcome"], counter("etcdr_heartbeats_total",
        "Heartbeat requests (watch.heartbeat_url), by outcome: ok, failed")),
    with_labels(&["outcome"], counter("etcdr_config_reloads_total",
        "Configuration reloads, by outcome: ok, refused")),
    gauge("etcdr_config_refused",
        "1 if the latest configuration was rejected and the previous one is still in use"),
    gauge("etcdr_repository_changed",
        "1 if etcdr.json differs from this host's local state; snapshots are still encrypted to \
         the previously trusted recipients"),
    gauge("etcdr_snapshots_missing",
        "Number of recent snapshots and archived changes that this host has seen and that are \
         now missing or modified"),
    gauge("etcdr_clock_skew_seconds",
        "This host's clock minus the storage backend's clock at the last comparison"),
    counter("etcdr_name_conflicts_total", "Times another agent with the same name was detected"),
    with_labels(&["urgency"], gauge("etcdr_warnings",
        "Number of active warnings on the status page, by urgency: urgent, mild")),
    gauge("etcdr_resident_memory_bytes", "Resident memory of the process (VmRSS)"),
    with_labels(&["etcd_cluster"], gauge("etcdr_cluster_info",
        "Always 1; the label is the cluster name from the configuration (`cluster`), for joins \
         with other series")),
    with_labels(&["version", "agent"], gauge("etcdr_build_info",
        "Always 1; the labels are the etcdr version and the agent name")),
    with_labels(&["code"], gauge("etcdr_warning_active",
        "1 for each code of an active warning, such as store.failed or file.failed")),
    with_labels(&["task"], gauge("etcdr_upkeep_timestamp_seconds",
        "Unix time of the cluster's last prune, audit or drill, on any host and with any outcome; \
         0 if none is recorded or the repository has not been read")),
    with_labels(&["task", "outcome"], gauge("etcdr_upkeep_outcome",
        "1 for the outcome of the cluster's last prune, audit or drill: ok, warnings, incomplete, \
         damaged, not_recorded, unknown (the repository has not been read)")),
];

/// Returns the definition of the metric called `name`.
fn find_metric_definition(name: &str) -> Option<&'static MetricDefinition> {
    TABLE.iter().find(|row| row.name == name)
}
