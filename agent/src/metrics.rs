//! Prometheus metrics of a running agent.
//!
//! Counters and histograms follow the events; gauges are filled from the status report at each
//! scrape, so that an age is right at the second and a member that went takes its series with it.
//! Every label has a bounded set of values.

use std::fs::File;
use std::io::Read as _;
use std::sync::{Mutex, PoisonError};

use etcdr_schemas::report::{AuditOutcome, Level, StatusReport};
use prometheus_client::encoding::{EncodeLabelSet, text};
use prometheus_client::registry::{Metric, Registry};

use crate::event::{ClaimOutcome, Event};
use counters::Counters;
use gauges::Gauges;

mod clusters;
mod counters;
mod gauges;

pub use clusters::{CLUSTERS_TABLE, of_clusters};

/// What [`Metrics::encode`] gives is of this type.
pub const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// All metrics. Shared behind an `Arc`.
pub struct Metrics {
    registry: Registry,
    counters: Counters,
    /// One scrape at a time fills and writes them.
    gauges: Mutex<Gauges>,
}

impl Metrics {
    /// Counters at zero.
    #[must_use]
    pub fn new() -> Self {
        let mut registry = Registry::default();
        let gauges = Gauges::new(&mut registry);
        let counters = Counters::new(&mut registry);
        Self { registry, counters, gauges: Mutex::new(gauges) }
    }

    /// Counts what happened.
    pub fn apply(&self, event: &Event) {
        self.counters.apply(event);
    }

    /// All metrics in OpenMetrics text. `memory`: bytes of the process, where known.
    #[must_use]
    pub fn encode(&self, report: &StatusReport, memory: Option<u64>) -> String {
        let gauges = self.gauges.lock().unwrap_or_else(PoisonError::into_inner);
        gauges.fill(report, memory);
        encode(&self.registry)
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

fn encode(registry: &Registry) -> String {
    let mut text = String::new();
    // Writing to a `String` does not fail; if it did, what was written by then would be shown.
    let _ = text::encode(&mut text, registry);
    // As the format writes it; a value is what ends a line, and no label holds the end of one.
    text.replace(" inf\n", " +Inf\n")
}

/// Registers a metric under its row of the table.
fn register<M: Metric + Clone>(registry: &mut Registry, name: &'static str, metric: M) -> M {
    let help = row(name).map_or("", |row| row.help);
    // The format adds `_total` itself.
    registry.register(name.strip_suffix("_total").unwrap_or(name), help, metric.clone());
    metric
}

/// Bytes of memory of this process (VmRSS); `None` where the kernel does not say.
#[must_use]
pub fn resident_memory() -> Option<u64> {
    let mut text = String::new();
    File::open("/proc/self/status").ok()?.take(16 << 10).read_to_string(&mut text).ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    kib.checked_mul(1024)
}

// The labels. Their values come from closed sets, except names of schedules and ids of members,
// which the configuration and the member list bound.

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct BySchedule {
    schedule: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ByScheduleOutcome {
    schedule: String,
    outcome: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ByOutcome {
    outcome: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ByLevelOutcome {
    level: &'static str,
    outcome: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ByStage {
    stage: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ByStep {
    step: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ByMember {
    member: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ByKind {
    kind: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ByUrgency {
    urgency: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ByCluster {
    etcd_cluster: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ByCertificate {
    certificate: String,
}

/// One of the configuration.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ByRepository {
    repository: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ByTask {
    task: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Build {
    version: String,
    agent: String,
}

const CLAIMS: [ClaimOutcome; 6] = [
    ClaimOutcome::Won,
    ClaimOutcome::Lost,
    ClaimOutcome::TakenOver,
    ClaimOutcome::Done,
    ClaimOutcome::LostLater,
    ClaimOutcome::Failed,
];

const fn claim_label(outcome: ClaimOutcome) -> &'static str {
    match outcome {
        ClaimOutcome::Won => "won",
        ClaimOutcome::Lost => "lost",
        ClaimOutcome::TakenOver => "taken_over",
        ClaimOutcome::Done => "done",
        ClaimOutcome::LostLater => "lost_later",
        ClaimOutcome::Failed => "failed",
    }
}

/// etcd may learn new alarms; a label does not.
fn alarm_label(kind: &str) -> &'static str {
    match kind {
        "NOSPACE" => "NOSPACE",
        "CORRUPT" => "CORRUPT",
        _ => "other",
    }
}

const fn ok_or(ok: bool, other: &'static str) -> &'static str {
    if ok { "ok" } else { other }
}

const fn verification(level: Level, outcome: AuditOutcome) -> ByLevelOutcome {
    let outcome = match outcome {
        AuditOutcome::Good => "ok",
        AuditOutcome::Damaged => "damaged",
        AuditOutcome::Unchecked => "unchecked",
    };
    ByLevelOutcome { level: level.name(), outcome }
}

// Every metric, in one table: registration, documentation, and the tests of examples read it.

/// One metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Row {
    /// Name of its samples; of a histogram, without `_bucket`, `_sum`, `_count`.
    pub name: &'static str,
    /// `gauge`, `counter` or `histogram`.
    pub kind: &'static str,
    /// Its labels.
    pub labels: &'static [&'static str],
    /// What it says, with its unit.
    pub help: &'static str,
}

const fn gauge(name: &'static str, help: &'static str) -> Row {
    Row { name, kind: "gauge", labels: &[], help }
}

const fn counter(name: &'static str, help: &'static str) -> Row {
    Row { name, kind: "counter", labels: &[], help }
}

const fn histogram(name: &'static str, help: &'static str) -> Row {
    Row { name, kind: "histogram", labels: &[], help }
}

const fn by(labels: &'static [&'static str], row: Row) -> Row {
    Row { labels, ..row }
}

/// All of them, the one that matters first.
#[rustfmt::skip]
pub const TABLE: [Row; 75] = [
    gauge("etcdr_newest_restorable_snapshot_timestamp_seconds",
        "When the capture of the newest restorable snapshot began, as Unix time; 0 when none is \
         known"),
    gauge("etcdr_newest_restorable_snapshot_age_seconds",
        "Age of the newest restorable snapshot at this scrape; +Inf when none is known"),
    gauge("etcdr_target_age_seconds", "The age that it is not to exceed (watch.target_age)"),
    gauge("etcdr_on_target",
        "1 while the newest restorable snapshot is younger than the target, and no earlier one of \
         the etcd cluster holds a higher revision"),
    gauge("etcdr_ready", "1 while the agent can save: etcd and the store answered lately"),
    gauge("etcdr_alive", "1 while the agent's loop turns"),
    gauge("etcdr_repository_snapshots",
        "Snapshots of the cluster in the repository, when it was last listed"),
    gauge("etcdr_repository_bytes", "Bytes of their images"),
    gauge("etcdr_repository_unlisted_bytes",
        "Bytes of images besides: of deleted snapshots until the grace has passed, and of uploads \
         under way or given up"),
    gauge("etcdr_live_clusters",
        "Etcd clusters that save under this name in turns: 1 is right, more share a name by \
         mistake; absent before the repository was listed"),
    by(&["schedule", "outcome"], counter("etcdr_snapshots_total",
        "Captures of this agent by outcome: ok, suspect, failed, retried")),
    gauge("etcdr_capturing", "1 while a capture is going on"),
    by(&["stage"], histogram("etcdr_capture_stage_seconds",
        "Time of each stage of a capture: examine, agreement, stream, upload, read_back, commit")),
    by(&["stage"], histogram("etcdr_capture_stage_bytes",
        "Bytes of the stages that move some: stream, upload, read_back")),
    histogram("etcdr_read_transaction_seconds",
        "Time for which a capture held etcd's read transaction open"),
    by(&["schedule"], gauge("etcdr_schedule_next_run_timestamp_seconds",
        "When the schedule fires next, as Unix time; absent when never or paused")),
    by(&["schedule"], gauge("etcdr_schedule_paused", 
        "1 while the schedule is paused, at this agent or for all")),
    by(&["schedule", "outcome"], counter("etcdr_claims_total",
        "Claims of ticks by outcome: won, lost, taken_over, done, lost_later, failed")),
    gauge("etcdr_members_dissenting",
        "Members that held other data than the majority when they were last compared"),
    gauge("etcdr_last_full_comparison_timestamp_seconds",
        "When the members were last compared by all their rows (agreement.full_every), as Unix \
         time, as the newest snapshots say; absent where none says so"),
    counter("etcdr_dissents_total", "Comparisons in which a member dissented"),
    by(&["level", "outcome"], counter("etcdr_verifications_total",
        "Verifications by level and outcome: ok, damaged, unchecked (could not be made)")),
    gauge("etcdr_last_verify_ok",
        "1 when the last verification found the snapshot sound; absent before the first"),
    gauge("etcdr_last_verify_timestamp_seconds",
        "When it ended, as Unix time; absent before the first"),
    gauge("etcdr_last_proven_restore_timestamp_seconds",
        "When the last drill ended that proved a restore, as Unix time, whoever ran it; 0 when \
         none has, absent where none is expected"),
    by(&["step"], gauge("etcdr_drill_rto_seconds",
        "How long each step of that restore took: list, fetch, write, prove, boot, healthy; their \
         sum is the measured RTO")),
    by(&["outcome"], gauge("etcdr_drill_outcome",
        "1 for what the last drill came to: proven, proven_with_warnings, not_carried_out (no \
         verdict on the backup), backup_bad; absent before the first")),
    by(&["outcome"], counter("etcdr_prunes_total", "Prunes by outcome: ok, failed")),
    counter("etcdr_pruned_snapshots_total", "Snapshots that pruning deleted"),
    counter("etcdr_pruned_orphans_total", "Objects without a manifest that pruning deleted"),
    counter("etcdr_pruned_bytes_total", "Bytes of what pruning deleted"),
    counter("etcdr_prune_withheld_objects_total",
        "Objects that the store kept when pruning would have deleted them"),
    by(&["member"], gauge("etcdr_member_up", "1 while the member answers")),
    gauge("etcdr_quorum",
        "1 while the etcd cluster has quorum, 0 while it has none; absent while nobody says"),
    by(&["member"], gauge("etcdr_member_db_size_bytes", "Bytes of the member's database file")),
    by(&["member"], gauge("etcdr_member_db_in_use_bytes", "Bytes of it in use")),
    by(&["kind"], gauge("etcdr_alarms", "Alarms that are raised in etcd: NOSPACE, CORRUPT, other")),
    gauge("etcdr_quota_bytes", "The members' quota; absent while not known"),
    gauge("etcdr_quota_db_size_bytes",
        "Bytes of the largest member's database file; absent while the quota is not known"),
    gauge("etcdr_quota_left_seconds",
        "Time until the quota is reached; +Inf when there is no forecast, absent while not \
         known"),
    gauge("etcdr_stream_revision",
        "The last revision whose changes are archived; absent without a stream"),
    gauge("etcdr_stream_behind_revisions", "Revisions of the cluster that are not archived yet"),
    gauge("etcdr_stream_age_seconds",
        "Age of the moment up to which no change is missing: what would be lost now (the RPO); \
         +Inf before that is known"),
    gauge("etcdr_stream_gap_seconds",
        "Time between archived changes of which others are missing: it has snapshots only"),
    gauge("etcdr_stream_hash_revision",
        "The last revision of which members said the hash: restores of later moments are compared \
         with it"),
    gauge("etcdr_stream_hash_members", "Members that said the same hash of that revision"),
    gauge("etcdr_stream_compared_revision",
        "The last revision up to which two members had the same changes, where they are compared"),
    by(&["certificate"], gauge("etcdr_certificate_expiry_timestamp_seconds",
        "When a certificate expires, as Unix time: client (the agent's for etcd), server and peer \
         (those of the member that a node runs)")),
    by(&["outcome"], counter("etcdr_defragmentations_total",
        "Defragmentations of members by outcome: ok, failed, skipped")),
    histogram("etcdr_defragmentation_seconds",
        "Time for which a member was busy with defragmentation"),
    counter("etcdr_defragmentation_reclaimed_bytes_total",
        "Bytes by which defragmentation made files smaller"),
    by(&["outcome"], counter("etcdr_compactions_total", "Compactions by outcome: ok, failed")),
    counter("etcdr_store_errors_total", "Requests to the store that failed for good"),
    gauge("etcdr_store_up", "1 while the store answers and takes snapshots"),
    gauge("etcdr_store_keeps_condition",
        "1 while the store writes only where there is nothing when it is asked to, as agents need \
         to exclude one another; absent before that was tried"),
    gauge("etcdr_store_waiting_seconds",
        "For how long requests have waited for the store; 0 while none has for 10 s"),
    by(&["repository"], gauge("etcdr_copy_lag_seconds",
        "For how long a snapshot that is newer than the newest copy has been waiting; 0 when none \
         is")),
    by(&["repository"], gauge("etcdr_copy_within_seconds",
        "The time that this is not to exceed (repositories[].within)")),
    by(&["repository"], gauge("etcdr_copy_missing_snapshots",
        "Snapshots that are still to be copied")),
    by(&["repository"], gauge("etcdr_copy_stream_age_seconds",
        "Age of the moment up to which every change of the stream is copied; absent where another \
         agent copies them")),
    by(&["repository"], gauge("etcdr_copy_up",
        "1 while the repository with the copies can be read, and written where there is something \
         to copy")),
    by(&["repository"], counter("etcdr_copied_snapshots_total",
        "Snapshots that this agent copied")),
    by(&["repository"], counter("etcdr_copied_bytes_total", "Bytes of their images")),
    by(&["task"], counter("etcdr_task_panics_total",
        "Times that a task of the agent failed unexpectedly and was started again")),
    by(&["outcome"], counter("etcdr_heartbeats_total",
        "Requests to the dead man's switch by outcome: ok, failed")),
    by(&["outcome"], counter("etcdr_config_reloads_total",
        "Times that the configuration was read again, by outcome: ok, refused")),
    gauge("etcdr_config_refused",
        "1 while the newest configuration was refused and an older one is in use"),
    gauge("etcdr_repository_changed",
        "1 while etcdr.json is not what this machine knows; snapshots go to the recipients that it \
         knows"),
    gauge("etcdr_snapshots_missing",
        "Newest snapshots, and archived changes, that this machine has seen and that are gone or \
         changed"),
    gauge("etcdr_clock_skew_seconds",
        "This machine's clock minus that of the store or of etcd, when last compared"),
    counter("etcdr_name_conflicts_total", "Times that another agent of the same name was seen"),
    by(&["urgency"], gauge("etcdr_warnings", "Warnings of the status page: urgent, mild")),
    gauge("etcdr_resident_memory_bytes", "Memory of the process (VmRSS)"),
    by(&["etcd_cluster"], gauge("etcdr_cluster_info",
        "Always 1; names the cluster in the repository (`cluster`), to join other series with")),
    by(&["version", "agent"], gauge("etcdr_build_info", "1, with the version as a label")),
];

/// The row of a name.
fn row(name: &str) -> Option<&'static Row> {
    TABLE.iter().find(|row| row.name == name)
}
