//! Sets the gauges from the status report at each scrape, so that the series of a removed member
//! disappear.

use std::sync::atomic::AtomicU64;

use chrono::{DateTime, Utc};
use etcdr_schemas::report::{
    DrillStatus, DrillVerdict, MemberStatus, PeriodKind, StatusReport, StreamStatus,
};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use super::{
    AlarmLabels, BuildInfoLabels, CertificateLabels, ClusterLabels, CodeLabels, DrillStepLabels,
    MemberLabels, OutcomeLabels, RepositoryLabels, ScheduleLabels, UrgencyLabels, register_default,
};

type FloatGauge = Gauge<f64, AtomicU64>;
/// A gauge without labels that can be absent from the output.
type OptionalGauge = Family<[(&'static str, &'static str); 0], FloatGauge>;

/// The gauges that are derived from the status report.
pub(super) struct StatusGauges {
    newest_snapshot_timestamp: FloatGauge,
    newest_snapshot_age: FloatGauge,
    target_snapshot_age: FloatGauge,
    within_target_age: Gauge,
    ready: Gauge,
    alive: Gauge,
    repository_snapshots: OptionalGauge,
    repository_bytes: OptionalGauge,
    repository_unlisted_bytes: OptionalGauge,
    store_up: Gauge,
    store_waiting_seconds: FloatGauge,
    live_clusters: OptionalGauge,
    snapshot_in_progress: Gauge,
    next_run_timestamp: Family<ScheduleLabels, FloatGauge>,
    schedule_paused: Family<ScheduleLabels, Gauge>,
    inconsistent_members: Gauge,
    last_consistency_check_at: OptionalGauge,
    last_verification_ok: OptionalGauge,
    last_verification_at: OptionalGauge,
    last_passed_drill_at: OptionalGauge,
    drill_step_seconds: Family<DrillStepLabels, FloatGauge>,
    drill_outcome: Family<OutcomeLabels, Gauge>,
    quorum: OptionalGauge,
    member_up: Family<MemberLabels, Gauge>,
    db_size: Family<MemberLabels, FloatGauge>,
    db_size_in_use: Family<MemberLabels, FloatGauge>,
    alarms: Family<AlarmLabels, Gauge>,
    quota_bytes: OptionalGauge,
    quota_db_size_bytes: OptionalGauge,
    seconds_until_quota: OptionalGauge,
    certificate_expiry: Family<CertificateLabels, FloatGauge>,
    archive: ChangeArchiveGauges,
    replicas: ReplicaGauges,
    config_rejected: Gauge,
    warnings: Family<UrgencyLabels, Gauge>,
    active_warnings: Family<CodeLabels, Gauge>,
    resident_memory_bytes: OptionalGauge,
    cluster_info: Family<ClusterLabels, Gauge>,
    build_info: Family<BuildInfoLabels, Gauge>,
}

/// The gauges for the change archive.
#[derive(Debug)]
struct ChangeArchiveGauges {
    revision: OptionalGauge,
    revisions_behind: OptionalGauge,
    age_seconds: OptionalGauge,
    gap_seconds: OptionalGauge,
    hash_revision: OptionalGauge,
    hash_members: OptionalGauge,
    compared_revision: OptionalGauge,
}

impl ChangeArchiveGauges {
    fn new(registry: &mut Registry) -> Self {
        Self {
            revision: register_default(registry, "etcdr_stream_revision"),
            revisions_behind: register_default(registry, "etcdr_stream_behind_revisions"),
            age_seconds: register_default(registry, "etcdr_stream_age_seconds"),
            gap_seconds: register_default(registry, "etcdr_stream_gap_seconds"),
            hash_revision: register_default(registry, "etcdr_stream_hash_revision"),
            hash_members: register_default(registry, "etcdr_stream_hash_members"),
            compared_revision: register_default(registry, "etcdr_stream_compared_revision"),
        }
    }

    fn set_from_report(&self, report: &StatusReport) {
        let archive = report.stream.as_ref();

        let durable = archive.and_then(|archive| archive.durable);
        set_optional_gauge(&self.revision, durable.map(|revision| revision.0 as f64));
        set_optional_gauge(&self.revisions_behind, archive.map(|archive| archive.behind as f64));

        let archive_age = |archive: &StreamStatus| {
            archive.until.map_or(f64::INFINITY, |until| age_seconds(report, until))
        };
        set_optional_gauge(&self.age_seconds, archive.map(archive_age));

        let total_gap = |archive: &StreamStatus| {
            let gaps = archive.periods.iter().filter(|period| period.kind == PeriodKind::Gap);
            gaps.map(|gap| (gap.to - gap.from).num_seconds()).sum::<i64>() as f64
        };
        set_optional_gauge(&self.gap_seconds, archive.map(total_gap));

        let hashed = archive.and_then(|archive| archive.hashed);
        set_optional_gauge(&self.hash_revision, hashed.map(|hashed| hashed.revision.0 as f64));
        set_optional_gauge(&self.hash_members, hashed.map(|hashed| hashed.members as f64));

        let compared = archive.and_then(|archive| archive.compared);
        set_optional_gauge(&self.compared_revision, compared.map(|revision| revision.0 as f64));
    }
}

/// The gauges for replication, by secondary repository.
struct ReplicaGauges {
    lag: Family<RepositoryLabels, FloatGauge>,
    target_lag: Family<RepositoryLabels, FloatGauge>,
    missing_snapshots: Family<RepositoryLabels, Gauge>,
    archive_age: Family<RepositoryLabels, FloatGauge>,
    up: Family<RepositoryLabels, Gauge>,
}

impl ReplicaGauges {
    fn new(registry: &mut Registry) -> Self {
        Self {
            lag: register_default(registry, "etcdr_copy_lag_seconds"),
            target_lag: register_default(registry, "etcdr_copy_within_seconds"),
            missing_snapshots: register_default(registry, "etcdr_copy_missing_snapshots"),
            archive_age: register_default(registry, "etcdr_copy_stream_age_seconds"),
            up: register_default(registry, "etcdr_copy_up"),
        }
    }

    fn set_from_report(&self, report: &StatusReport) {
        self.lag.clear();
        self.target_lag.clear();
        self.missing_snapshots.clear();
        self.archive_age.clear();
        self.up.clear();

        for replica in &report.copies {
            let label = RepositoryLabels { repository: replica.repository.clone() };
            self.lag.get_or_create(&label).set(replica.lag_seconds as f64);
            self.target_lag.get_or_create(&label).set(replica.within_seconds as f64);
            let missing = i64::try_from(replica.missing).unwrap_or(i64::MAX);
            self.missing_snapshots.get_or_create(&label).set(missing);
            self.up.get_or_create(&label).set(replica.error.is_none().into());
            if let Some(until) = replica.changes_until {
                self.archive_age.get_or_create(&label).set(age_seconds(report, until));
            }
        }
    }
}

impl StatusGauges {
    pub(super) fn new(registry: &mut Registry) -> Self {
        Self {
            newest_snapshot_timestamp: register_default(
                registry,
                "etcdr_newest_restorable_snapshot_timestamp_seconds",
            ),
            newest_snapshot_age: register_default(
                registry,
                "etcdr_newest_restorable_snapshot_age_seconds",
            ),
            target_snapshot_age: register_default(registry, "etcdr_target_age_seconds"),
            within_target_age: register_default(registry, "etcdr_on_target"),
            ready: register_default(registry, "etcdr_ready"),
            alive: register_default(registry, "etcdr_alive"),
            repository_snapshots: register_default(registry, "etcdr_repository_snapshots"),
            repository_bytes: register_default(registry, "etcdr_repository_bytes"),
            repository_unlisted_bytes: register_default(
                registry,
                "etcdr_repository_unlisted_bytes",
            ),
            store_up: register_default(registry, "etcdr_store_up"),
            store_waiting_seconds: register_default(registry, "etcdr_store_waiting_seconds"),
            live_clusters: register_default(registry, "etcdr_live_clusters"),
            snapshot_in_progress: register_default(registry, "etcdr_capturing"),
            next_run_timestamp: register_default(
                registry,
                "etcdr_schedule_next_run_timestamp_seconds",
            ),
            schedule_paused: register_default(registry, "etcdr_schedule_paused"),
            inconsistent_members: register_default(registry, "etcdr_members_dissenting"),
            last_consistency_check_at: register_default(
                registry,
                "etcdr_last_full_comparison_timestamp_seconds",
            ),
            last_verification_ok: register_default(registry, "etcdr_last_verify_ok"),
            last_verification_at: register_default(registry, "etcdr_last_verify_timestamp_seconds"),
            last_passed_drill_at: register_default(
                registry,
                "etcdr_last_proven_restore_timestamp_seconds",
            ),
            drill_step_seconds: register_default(registry, "etcdr_drill_rto_seconds"),
            drill_outcome: register_default(registry, "etcdr_drill_outcome"),
            quorum: register_default(registry, "etcdr_quorum"),
            member_up: register_default(registry, "etcdr_member_up"),
            db_size: register_default(registry, "etcdr_member_db_size_bytes"),
            db_size_in_use: register_default(registry, "etcdr_member_db_in_use_bytes"),
            alarms: register_default(registry, "etcdr_alarms"),
            quota_bytes: register_default(registry, "etcdr_quota_bytes"),
            quota_db_size_bytes: register_default(registry, "etcdr_quota_db_size_bytes"),
            seconds_until_quota: register_default(registry, "etcdr_quota_left_seconds"),
            archive: ChangeArchiveGauges::new(registry),
            certificate_expiry: register_default(
                registry,
                "etcdr_certificate_expiry_timestamp_seconds",
            ),
            replicas: ReplicaGauges::new(registry),
            config_rejected: register_default(registry, "etcdr_config_refused"),
            warnings: register_default(registry, "etcdr_warnings"),
            active_warnings: register_default(registry, "etcdr_warning_active"),
            resident_memory_bytes: register_default(registry, "etcdr_resident_memory_bytes"),
            cluster_info: register_default(registry, "etcdr_cluster_info"),
            build_info: register_default(registry, "etcdr_build_info"),
        }
    }

    /// Sets every gauge from `report`. `memory` is the resident memory of the process, in bytes.
    pub(super) fn set_from_report(&self, report: &StatusReport, memory: Option<u64>) {
        self.set_snapshot_age_gauges(report);
        self.ready.set(report.ready.into());
        self.alive.set(report.alive.into());

        let stored = report.stored.as_ref();
        set_optional_gauge(
            &self.repository_snapshots,
            stored.map(|stored| stored.snapshots as f64),
        );
        set_optional_gauge(&self.repository_bytes, stored.map(|stored| stored.bytes as f64));
        set_optional_gauge(
            &self.repository_unlisted_bytes,
            stored.map(|stored| stored.unlisted_bytes as f64),
        );

        let store = report.store.as_ref();
        let waiting_since = store.and_then(|store| store.waiting_since);
        let is_up = store.is_some_and(|store| {
            store.answered_at.is_some() && store.error.is_none() && store.waiting_since.is_none()
        });
        self.store_up.set(is_up.into());
        let waiting_seconds =
            waiting_since.map_or(0, |since| (report.at - since).num_seconds().max(0));
        self.store_waiting_seconds.set(waiting_seconds as f64);

        let live = stored.map(|_| report.live_clusters.len().max(1) as f64);
        set_optional_gauge(&self.live_clusters, live);
        self.snapshot_in_progress.set(report.capture.is_some().into());
        set_optional_gauge(&self.last_consistency_check_at, report.compared_at.map(unix_seconds));

        let verify = report.last_verify.as_ref();
        set_optional_gauge(
            &self.last_verification_ok,
            verify.map(|verify| f64::from(u8::from(verify.failure.is_none()))),
        );
        set_optional_gauge(
            &self.last_verification_at,
            verify.map(|verify| unix_seconds(verify.at)),
        );
        let has_quorum = report.quorum.map(|quorum| f64::from(u8::from(quorum.held)));
        set_optional_gauge(&self.quorum, has_quorum);

        self.set_quota_gauges(report);

        self.archive.set_from_report(report);
        self.certificate_expiry.clear();
        for certificate in &report.certificates {
            let label = CertificateLabels { certificate: certificate.name.clone() };
            self.certificate_expiry.get_or_create(&label).set(unix_seconds(certificate.expires_at));
        }

        self.config_rejected.set((!report.refused_config.is_empty()).into());
        set_optional_gauge(&self.resident_memory_bytes, memory.map(|bytes| bytes as f64));
        let etcd_cluster = report.cluster.to_string();
        self.cluster_info.get_or_create(&ClusterLabels { etcd_cluster }).set(1);
        self.build_info.clear();
        let version = report.version.clone();
        let agent = report.agent.clone();
        self.build_info.get_or_create(&BuildInfoLabels { version, agent }).set(1);

        self.set_drill_gauges(report.drills.as_ref());
        self.set_schedule_gauges(report);
        self.set_member_gauges(&report.members);
        self.replicas.set_from_report(report);

        for kind in ["NOSPACE", "CORRUPT", "other"] {
            let active =
                report.alarms.iter().filter(|alarm| super::alarm_label(&alarm.kind) == kind);
            self.alarms.get_or_create(&AlarmLabels { kind }).set(saturating_i64(active.count()));
        }
        self.set_warning_gauges(report);
    }

    fn set_warning_gauges(&self, report: &StatusReport) {
        self.active_warnings.clear();
        for code in report.warnings.iter().map(|warning| warning.code.clone()) {
            self.active_warnings.get_or_create(&CodeLabels { code }).set(1);
        }
        for (urgency, urgent) in [("urgent", true), ("mild", false)] {
            let matching = report.warnings.iter().filter(|warning| warning.urgent == urgent);
            self.warnings
                .get_or_create(&UrgencyLabels { urgency })
                .set(saturating_i64(matching.count()));
        }
    }

    fn set_quota_gauges(&self, report: &StatusReport) {
        let quota = report.quota.as_ref();
        set_optional_gauge(&self.quota_bytes, quota.map(|quota| quota.quota as f64));
        set_optional_gauge(&self.quota_db_size_bytes, quota.map(|quota| quota.size as f64));
        let left = quota.map(|quota| quota.seconds_left.map_or(f64::INFINITY, |left| left as f64));
        set_optional_gauge(&self.seconds_until_quota, left);
    }

    fn set_snapshot_age_gauges(&self, report: &StatusReport) {
        let newest = &report.newest;
        let dated_id = newest.id.filter(|_| newest.age_seconds.is_some());
        self.newest_snapshot_timestamp.set(dated_id.map_or(0.0, |id| unix_seconds(id.time())));
        self.newest_snapshot_age.set(newest.age_seconds.map_or(f64::INFINITY, |age| age as f64));
        self.target_snapshot_age.set(newest.target_age_seconds as f64);
        self.within_target_age.set(newest.on_target.into());
    }

    fn set_drill_gauges(&self, drills: Option<&DrillStatus>) {
        let proven = drills.and_then(|drills| drills.proven.as_ref());
        set_optional_gauge(
            &self.last_passed_drill_at,
            drills.map(|_| proven.map_or(0.0, |drill| unix_seconds(drill.ended_at))),
        );

        self.drill_step_seconds.clear();
        let restore = proven.and_then(|drill| drill.proven.as_ref());
        for step in restore.iter().flat_map(|restore| &restore.steps) {
            self.drill_step_seconds
                .get_or_create(&DrillStepLabels { step: step.step.name() })
                .set(step.seconds);
        }

        self.drill_outcome.clear();
        if let Some(last) = drills.and_then(|drills| drills.last.as_ref()) {
            for verdict in DrillVerdict::ALL {
                let label = OutcomeLabels { outcome: verdict.name() };
                self.drill_outcome.get_or_create(&label).set((verdict == last.verdict).into());
            }
        }
    }

    fn set_schedule_gauges(&self, report: &StatusReport) {
        self.next_run_timestamp.clear();
        self.schedule_paused.clear();
        for schedule in &report.schedules {
            let label = ScheduleLabels { schedule: schedule.name.clone() };
            self.schedule_paused.get_or_create(&label).set(schedule.paused.into());
            if let Some(next) = schedule.next {
                self.next_run_timestamp.get_or_create(&label).set(unix_seconds(next));
            }
        }
    }

    fn set_member_gauges(&self, members: &[MemberStatus]) {
        self.member_up.clear();
        self.db_size.clear();
        self.db_size_in_use.clear();

        for member in members {
            let label = MemberLabels { member: member.id.to_string() };
            self.member_up.get_or_create(&label).set(member.answered.into());
            if let Some(size) = member.db_size {
                self.db_size.get_or_create(&label).set(size as f64);
            }
            if let Some(size) = member.db_size_in_use {
                self.db_size_in_use.get_or_create(&label).set(size as f64);
            }
        }
        self.inconsistent_members
            .set(saturating_i64(members.iter().filter(|member| member.dissents).count()));
    }
}

/// Sets the gauge to `value`, or removes it from the output if `value` is `None`.
fn set_optional_gauge(gauge: &OptionalGauge, value: Option<f64>) {
    gauge.clear();
    if let Some(value) = value {
        gauge.get_or_create(&[]).set(value);
    }
}

/// Returns the seconds from `time` to the time of the report, or 0 if `time` is later.
fn age_seconds(report: &StatusReport, time: DateTime<Utc>) -> f64 {
    (report.at - time).num_milliseconds().max(0) as f64 / 1e3
}

fn unix_seconds(time: DateTime<Utc>) -> f64 {
    time.timestamp() as f64
}

fn saturating_i64(count: usize) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}
