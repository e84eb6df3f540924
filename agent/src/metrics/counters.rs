//! Maintains the counters and histograms, which are updated by events.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use etcdr_backup::save::Stages;
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::report::{AuditOutcome, Level};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

use super::{
    LOCK_OUTCOMES, OutcomeLabels, RepositoryLabels, ScheduleOutcomeLabels, SnapshotStageLabels,
    TaskLabels, VerificationLabels, register_default, register_metric, verification_labels,
};
use crate::event::{Event, PruneSummary, ScheduleState};

/// The maximum number of schedules with their own label. Further schedules share the label `other`.
const MAX_SCHEDULE_LABELS: usize = 64;
/// The schedule label for on-demand snapshots.
const ON_DEMAND_LABEL: &str = "on-demand";

/// The names of the agent's built-in tasks, which run in addition to the scheduled ones.
const INTERNAL_TASK_NAMES: [&str; 4] = ["_members", "_store", "_ticks", "request"];

type StageHistograms = Family<SnapshotStageLabels, Histogram, fn() -> Histogram>;

/// The counters and histograms, and the gauges that are set directly from a single event.
pub(super) struct EventMetrics {
    /// The schedule and task names that have their own label value.
    labeled_schedules: Mutex<BTreeSet<String>>,
    snapshots: Family<ScheduleOutcomeLabels, Counter>,
    snapshot_stage_seconds: StageHistograms,
    snapshot_stage_bytes: StageHistograms,
    read_transaction_seconds: Histogram,
    lock_outcomes: Family<ScheduleOutcomeLabels, Counter>,
    hash_mismatches: Counter,
    verifications: Family<VerificationLabels, Counter>,
    prunes: Family<OutcomeLabels, Counter>,
    pruned_snapshots: Counter,
    pruned_orphans: Counter,
    pruned_bytes: Counter,
    undeletable_objects: Counter,
    defragmentations: Family<OutcomeLabels, Counter>,
    defragmentation_seconds: Histogram,
    reclaimed_bytes: Counter,
    compactions: Family<OutcomeLabels, Counter>,
    store_errors: Counter,
    task_panics: Family<TaskLabels, Counter>,
    heartbeats: Family<OutcomeLabels, Counter>,
    config_reloads: Family<OutcomeLabels, Counter>,
    conditional_write_support: Family<[(&'static str, &'static str); 0], Gauge>,
    clock_skew_seconds: Gauge,
    repository_changed: Gauge,
    missing_snapshots: Gauge,
    name_conflicts: Counter,
    copied_snapshots: Family<RepositoryLabels, Counter>,
    copied_bytes: Family<RepositoryLabels, Counter>,
}

/// Creates a histogram with buckets from 10 ms to about 19 min.
fn duration_histogram() -> Histogram {
    Histogram::new(exponential_buckets(0.01, 3.2, 11))
}

/// Creates a histogram with buckets from 64 KiB to 16 GiB.
fn size_histogram() -> Histogram {
    Histogram::new(exponential_buckets(65_536.0, 4.0, 10))
}

impl EventMetrics {
    pub(super) fn new(registry: &mut Registry) -> Self {
        let per_stage =
            |constructor: fn() -> Histogram| StageHistograms::new_with_constructor(constructor);
        let counters = Self {
            labeled_schedules: Mutex::default(),
            snapshots: register_default(registry, "etcdr_snapshots_total"),
            snapshot_stage_seconds: register_metric(
                registry,
                "etcdr_capture_stage_seconds",
                per_stage(duration_histogram),
            ),
            snapshot_stage_bytes: register_metric(
                registry,
                "etcdr_capture_stage_bytes",
                per_stage(size_histogram),
            ),
            read_transaction_seconds: register_metric(
                registry,
                "etcdr_read_transaction_seconds",
                duration_histogram(),
            ),
            lock_outcomes: register_default(registry, "etcdr_claims_total"),
            hash_mismatches: register_default(registry, "etcdr_dissents_total"),
            verifications: register_default(registry, "etcdr_verifications_total"),
            prunes: register_default(registry, "etcdr_prunes_total"),
            pruned_snapshots: register_default(registry, "etcdr_pruned_snapshots_total"),
            pruned_orphans: register_default(registry, "etcdr_pruned_orphans_total"),
            pruned_bytes: register_default(registry, "etcdr_pruned_bytes_total"),
            undeletable_objects: register_default(registry, "etcdr_prune_withheld_objects_total"),
            defragmentations: register_default(registry, "etcdr_defragmentations_total"),
            defragmentation_seconds: register_metric(
                registry,
                "etcdr_defragmentation_seconds",
                duration_histogram(),
            ),
            reclaimed_bytes: register_default(
                registry,
                "etcdr_defragmentation_reclaimed_bytes_total",
            ),
            compactions: register_default(registry, "etcdr_compactions_total"),
            store_errors: register_default(registry, "etcdr_store_errors_total"),
            task_panics: register_default(registry, "etcdr_task_panics_total"),
            heartbeats: register_default(registry, "etcdr_heartbeats_total"),
            config_reloads: register_default(registry, "etcdr_config_reloads_total"),
            repository_changed: register_default(registry, "etcdr_repository_changed"),
            missing_snapshots: register_default(registry, "etcdr_snapshots_missing"),
            conditional_write_support: register_default(registry, "etcdr_store_keeps_condition"),
            clock_skew_seconds: register_default(registry, "etcdr_clock_skew_seconds"),
            name_conflicts: register_default(registry, "etcdr_name_conflicts_total"),
            copied_snapshots: register_default(registry, "etcdr_copied_snapshots_total"),
            copied_bytes: register_default(registry, "etcdr_copied_bytes_total"),
        };
        counters.init_known_series();
        counters
    }

    /// Creates all known series at zero. Prometheus sees no increase in a series that first appears
    /// with its first event.
    fn init_known_series(&self) {
        let outcomes_by_family = [
            (&self.prunes, ["ok", "failed"].as_slice()),
            (&self.defragmentations, &["ok", "failed", "skipped"]),
            (&self.compactions, &["ok", "failed"]),
            (&self.heartbeats, &["ok", "failed"]),
            (&self.config_reloads, &["ok", "refused"]),
        ];
        for (family, outcomes) in outcomes_by_family {
            for outcome in outcomes {
                drop(family.get_or_create(&OutcomeLabels { outcome }));
            }
        }

        for level in Level::ALL {
            for outcome in [AuditOutcome::Good, AuditOutcome::Damaged, AuditOutcome::Unchecked] {
                drop(self.verifications.get_or_create(&verification_labels(level, outcome)));
            }
        }

        for stage in ["examine", "agreement", "stream", "upload", "read_back", "commit"] {
            drop(self.snapshot_stage_seconds.get_or_create(&SnapshotStageLabels { stage }));
        }
        for stage in ["stream", "upload", "read_back"] {
            drop(self.snapshot_stage_bytes.get_or_create(&SnapshotStageLabels { stage }));
        }

        for task in INTERNAL_TASK_NAMES {
            drop(self.task_panics.get_or_create(&TaskLabels { task: task.to_owned() }));
        }
        self.init_schedule_series(ON_DEMAND_LABEL.to_owned());
    }

    fn init_schedule_series(&self, schedule: String) {
        for outcome in ["ok", "suspect", "failed", "retried"] {
            let label = ScheduleOutcomeLabels { schedule: schedule.clone(), outcome };
            drop(self.snapshots.get_or_create(&label));
        }
        for outcome in LOCK_OUTCOMES.map(super::lock_outcome_label) {
            let label = ScheduleOutcomeLabels { schedule: schedule.clone(), outcome };
            drop(self.lock_outcomes.get_or_create(&label));
        }
    }

    pub(super) fn record_event(&self, event: &Event) {
        match event {
            Event::Schedules(schedules) => self.init_schedules(schedules),
            Event::WriteCondition { kept, .. } => {
                self.conditional_write_support.get_or_create(&[]).set((*kept).into());
            }
            Event::StoreFailed { .. } => increment(&self.store_errors, 1),
            Event::TaskFailed { task, .. } => {
                // Most tasks are named after schedules, so they share the same bounded set of
                // labels.
                let task = self.schedule_label(Some(task));
                self.task_panics.get_or_create(&TaskLabels { task }).inc();
            }
            Event::Claim { schedule, outcome, .. } => {
                let schedule = self.schedule_label(Some(schedule));
                let outcome = super::lock_outcome_label(*outcome);
                self.lock_outcomes
                    .get_or_create(&ScheduleOutcomeLabels { schedule, outcome })
                    .inc();
            }
            Event::Saved(saved) => {
                let is_ok = saved.manifest.suspect.is_empty();
                self.count_snapshot(
                    saved.schedule.as_deref(),
                    super::outcome_label(is_ok, "suspect"),
                );
                self.observe_snapshot_stages(&saved.stages, &saved.manifest);
            }
            Event::SaveFailed { schedule, again, .. } => {
                let outcome = if *again { "retried" } else { "failed" };
                self.count_snapshot(schedule.as_deref(), outcome);
            }
            Event::Dissent { members, .. } if !members.is_empty() => {
                increment(&self.hash_mismatches, 1);
            }
            Event::Verified { level, verdict, .. } => {
                let label = verification_labels(*level, verdict.outcome());
                self.verifications.get_or_create(&label).inc();
            }
            Event::Pruned(totals) => self.record_prune(totals),
            Event::PruneFailed { .. } => count_outcome(&self.prunes, "failed"),
            Event::Defragmented { result, took, .. } => self.record_defragmentation(result, *took),
            Event::DefragmentSkipped { .. } => count_outcome(&self.defragmentations, "skipped"),
            Event::Compacted { result } => {
                count_outcome(&self.compactions, super::outcome_label(result.is_ok(), "failed"));
            }
            Event::Heartbeat { failure } => {
                count_outcome(&self.heartbeats, super::outcome_label(failure.is_none(), "failed"));
            }
            Event::Reloaded => count_outcome(&self.config_reloads, "ok"),
            Event::ReloadRefused { .. } => count_outcome(&self.config_reloads, "refused"),
            Event::Copies(replica) => self.record_replication(&replica.repository, 0, 0),
            Event::SnapshotsCopied { repository, snapshots, bytes } => {
                self.record_replication(repository, *snapshots, *bytes);
            }
            Event::NameTwice { .. } => increment(&self.name_conflicts, 1),
            Event::ClockSkew { seconds } => {
                self.clock_skew_seconds.set(*seconds);
            }
            Event::Recipients { changed, .. } => {
                self.repository_changed.set(changed.is_some().into());
            }
            Event::SnapshotsMissing(missing) => {
                self.missing_snapshots.set(i64::try_from(missing.len()).unwrap_or(i64::MAX));
            }
            _ => {}
        }
    }

    fn init_schedules(&self, schedules: &[ScheduleState]) {
        for schedule in schedules {
            let label = self.schedule_label(Some(&schedule.name));
            drop(self.task_panics.get_or_create(&TaskLabels { task: label.clone() }));
            self.init_schedule_series(label);
        }
    }

    /// Returns the label for a schedule: its name, `on-demand` for `None`, or `other` beyond the
    /// limit.
    fn schedule_label(&self, name: Option<&str>) -> String {
        let Some(name) = name else { return ON_DEMAND_LABEL.to_owned() };
        let mut labeled_schedules =
            self.labeled_schedules.lock().unwrap_or_else(PoisonError::into_inner);
        if !labeled_schedules.contains(name) {
            if labeled_schedules.len() >= MAX_SCHEDULE_LABELS {
                return "other".to_owned();
            }
            labeled_schedules.insert(name.to_owned());
        }
        name.to_owned()
    }

    fn count_snapshot(&self, schedule: Option<&str>, outcome: &'static str) {
        let schedule = self.schedule_label(schedule);
        self.snapshots.get_or_create(&ScheduleOutcomeLabels { schedule, outcome }).inc();
    }

    fn observe_snapshot_stages(&self, stages: &Stages, manifest: &Manifest) {
        let Stages { examine, agreement, stream, upload, read_back, commit } = *stages;
        let durations = [
            ("examine", examine),
            ("agreement", agreement),
            ("stream", stream),
            ("upload", upload),
            ("read_back", read_back),
            ("commit", commit),
        ];
        for (stage, duration) in durations {
            self.snapshot_stage_seconds
                .get_or_create(&SnapshotStageLabels { stage })
                .observe(duration.as_secs_f64());
        }

        let plain = manifest.image.plain_size;
        let stored = manifest.image.stored_size;
        for (stage, size) in [("stream", plain), ("upload", stored), ("read_back", stored)] {
            self.snapshot_stage_bytes
                .get_or_create(&SnapshotStageLabels { stage })
                .observe(size as f64);
        }
        self.read_transaction_seconds.observe(stream.as_secs_f64());
    }

    fn record_replication(&self, repository: &str, snapshots: u64, bytes: u64) {
        let label = RepositoryLabels { repository: repository.to_owned() };
        self.copied_snapshots.get_or_create(&label).inc_by(snapshots);
        self.copied_bytes.get_or_create(&label).inc_by(bytes);
    }

    fn record_prune(&self, totals: &PruneSummary) {
        count_outcome(&self.prunes, "ok");
        increment(&self.pruned_snapshots, totals.deleted);
        increment(&self.pruned_orphans, totals.swept);
        increment(&self.pruned_bytes, totals.bytes);
        increment(&self.undeletable_objects, totals.withheld);
    }

    fn record_defragmentation(&self, result: &Result<(u64, u64), String>, duration: Duration) {
        count_outcome(&self.defragmentations, super::outcome_label(result.is_ok(), "failed"));
        self.defragmentation_seconds.observe(duration.as_secs_f64());
        if let Ok((before, after)) = result {
            increment(&self.reclaimed_bytes, before.saturating_sub(*after));
        }
    }
}

fn increment(counter: &Counter, amount: u64) {
    counter.inc_by(amount);
}

fn count_outcome(family: &Family<OutcomeLabels, Counter>, outcome: &'static str) {
    family.get_or_create(&OutcomeLabels { outcome }).inc();
}
