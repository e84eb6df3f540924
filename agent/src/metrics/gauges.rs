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
    BuildLabels, ByCertificate, ByCluster, ByKind, ByMember, ByOutcome, ByRepository, BySchedule,
    ByStep, ByUrgency, register,
};

type FloatGauge = Gauge<f64, AtomicU64>;
/// A gauge without labels that can be absent from the output.
type OptionalGauge = Family<[(&'static str, &'static str); 0], FloatGauge>;

/// The gauges that are derived from the status report.
pub(super) struct Gauges {
    newest_timestamp: FloatGauge,
    age: FloatGauge,
    target_age: FloatGauge,
    on_target: Gauge,
    ready: Gauge,
    alive: Gauge,
    snapshots: OptionalGauge,
    bytes: OptionalGauge,
    unlisted: OptionalGauge,
    store_up: Gauge,
    store_waiting: FloatGauge,
    live_clusters: OptionalGauge,
    capturing: Gauge,
    next_run: Family<BySchedule, FloatGauge>,
    paused: Family<BySchedule, Gauge>,
    inconsistent_members: Gauge,
    last_comparison_at: OptionalGauge,
    verify_ok: OptionalGauge,
    verified_at: OptionalGauge,
    last_passed_drill_at: OptionalGauge,
    drill_step_seconds: Family<ByStep, FloatGauge>,
    drill_outcome: Family<ByOutcome, Gauge>,
    quorum: OptionalGauge,
    member_up: Family<ByMember, Gauge>,
    db_size: Family<ByMember, FloatGauge>,
    db_in_use: Family<ByMember, FloatGauge>,
    alarms: Family<ByKind, Gauge>,
    quota: OptionalGauge,
    quota_size: OptionalGauge,
    quota_left: OptionalGauge,
    certificates: Family<ByCertificate, FloatGauge>,
    archive: ArchiveGauges,
    replicas: ReplicaGauges,
    config_rejected: Gauge,
    warnings: Family<ByUrgency, Gauge>,
    memory: OptionalGauge,
    cluster: Family<ByCluster, Gauge>,
    build: Family<BuildLabels, Gauge>,
}

/// The gauges for the change archive.
#[derive(Debug)]
struct ArchiveGauges {
    revision: OptionalGauge,
    revisions_behind: OptionalGauge,
    age: OptionalGauge,
    gap_seconds: OptionalGauge,
    hash_revision: OptionalGauge,
    hash_members: OptionalGauge,
    compared_revision: OptionalGauge,
}

impl ArchiveGauges {
    fn new(registry: &mut Registry) -> Self {
        Self {
            revision: register(registry, "etcdr_stream_revision", Family::default()),
            revisions_behind: register(
                registry,
                "etcdr_stream_behind_revisions",
                Family::default(),
            ),
            age: register(registry, "etcdr_stream_age_seconds", Family::default()),
            gap_seconds: register(registry, "etcdr_stream_gap_seconds", Family::default()),
            hash_revision: register(registry, "etcdr_stream_hash_revision", Family::default()),
            hash_members: register(registry, "etcdr_stream_hash_members", Family::default()),
            compared_revision: register(
                registry,
                "etcdr_stream_compared_revision",
                Family::default(),
            ),
        }
    }

    fn fill(&self, report: &StatusReport) {
        let archive = report.stream.as_ref();

        let durable = archive.and_then(|archive| archive.durable);
        set_optional(&self.revision, durable.map(|revision| revision.0 as f64));
        set_optional(&self.revisions_behind, archive.map(|archive| archive.behind as f64));

        let archive_age = |archive: &StreamStatus| {
            archive.until.map_or(f64::INFINITY, |until| age_seconds(report, until))
        };
        set_optional(&self.age, archive.map(archive_age));

        let total_gap = |archive: &StreamStatus| {
            let gaps = archive.periods.iter().filter(|period| period.kind == PeriodKind::Gap);
            gaps.map(|gap| (gap.to - gap.from).num_seconds()).sum::<i64>() as f64
        };
        set_optional(&self.gap_seconds, archive.map(total_gap));

        let hashed = archive.and_then(|archive| archive.hashed);
        set_optional(&self.hash_revision, hashed.map(|hashed| hashed.revision.0 as f64));
        set_optional(&self.hash_members, hashed.map(|hashed| hashed.members as f64));

        let compared = archive.and_then(|archive| archive.compared);
        set_optional(&self.compared_revision, compared.map(|revision| revision.0 as f64));
    }
}

/// The gauges for replication, by secondary repository.
struct ReplicaGauges {
    lag: Family<ByRepository, FloatGauge>,
    target_lag: Family<ByRepository, FloatGauge>,
    missing: Family<ByRepository, Gauge>,
    archive_age: Family<ByRepository, FloatGauge>,
    up: Family<ByRepository, Gauge>,
}

impl ReplicaGauges {
    fn new(registry: &mut Registry) -> Self {
        Self {
            lag: register(registry, "etcdr_copy_lag_seconds", Family::default()),
            target_lag: register(registry, "etcdr_copy_within_seconds", Family::default()),
            missing: register(registry, "etcdr_copy_missing_snapshots", Family::default()),
            archive_age: register(registry, "etcdr_copy_stream_age_seconds", Family::default()),
            up: register(registry, "etcdr_copy_up", Family::default()),
        }
    }

    fn fill(&self, report: &StatusReport) {
        self.lag.clear();
        self.target_lag.clear();
        self.missing.clear();
        self.archive_age.clear();
        self.up.clear();

        for replica in &report.copies {
            let label = ByRepository { repository: replica.repository.clone() };
            self.lag.get_or_create(&label).set(replica.lag_seconds as f64);
            self.target_lag.get_or_create(&label).set(replica.within_seconds as f64);
            let missing = i64::try_from(replica.missing).unwrap_or(i64::MAX);
            self.missing.get_or_create(&label).set(missing);
            self.up.get_or_create(&label).set(replica.error.is_none().into());
            if let Some(until) = replica.changes_until {
                self.archive_age.get_or_create(&label).set(age_seconds(report, until));
            }
        }
    }
}

impl Gauges {
    pub(super) fn new(registry: &mut Registry) -> Self {
        Self {
            newest_timestamp: register(
                registry,
                "etcdr_newest_restorable_snapshot_timestamp_seconds",
                Gauge::default(),
            ),
            age: register(
                registry,
                "etcdr_newest_restorable_snapshot_age_seconds",
                Gauge::default(),
            ),
            target_age: register(registry, "etcdr_target_age_seconds", Gauge::default()),
            on_target: register(registry, "etcdr_on_target", Gauge::default()),
            ready: register(registry, "etcdr_ready", Gauge::default()),
            alive: register(registry, "etcdr_alive", Gauge::default()),
            snapshots: register(registry, "etcdr_repository_snapshots", Family::default()),
            bytes: register(registry, "etcdr_repository_bytes", Family::default()),
            unlisted: register(registry, "etcdr_repository_unlisted_bytes", Family::default()),
            store_up: register(registry, "etcdr_store_up", Gauge::default()),
            store_waiting: register(registry, "etcdr_store_waiting_seconds", Gauge::default()),
            live_clusters: register(registry, "etcdr_live_clusters", Family::default()),
            capturing: register(registry, "etcdr_capturing", Gauge::default()),
            next_run: register(
                registry,
                "etcdr_schedule_next_run_timestamp_seconds",
                Family::default(),
            ),
            paused: register(registry, "etcdr_schedule_paused", Family::default()),
            inconsistent_members: register(registry, "etcdr_members_dissenting", Gauge::default()),
            last_comparison_at: register(
                registry,
                "etcdr_last_full_comparison_timestamp_seconds",
                Family::default(),
            ),
            verify_ok: register(registry, "etcdr_last_verify_ok", Family::default()),
            verified_at: register(
                registry,
                "etcdr_last_verify_timestamp_seconds",
                Family::default(),
            ),
            last_passed_drill_at: register(
                registry,
                "etcdr_last_proven_restore_timestamp_seconds",
                Family::default(),
            ),
            drill_step_seconds: register(registry, "etcdr_drill_rto_seconds", Family::default()),
            drill_outcome: register(registry, "etcdr_drill_outcome", Family::default()),
            quorum: register(registry, "etcdr_quorum", Family::default()),
            member_up: register(registry, "etcdr_member_up", Family::default()),
            db_size: register(registry, "etcdr_member_db_size_bytes", Family::default()),
            db_in_use: register(registry, "etcdr_member_db_in_use_bytes", Family::default()),
            alarms: register(registry, "etcdr_alarms", Family::default()),
            quota: register(registry, "etcdr_quota_bytes", Family::default()),
            quota_size: register(registry, "etcdr_quota_db_size_bytes", Family::default()),
            quota_left: register(registry, "etcdr_quota_left_seconds", Family::default()),
            archive: ArchiveGauges::new(registry),
            certificates: register(
                registry,
                "etcdr_certificate_expiry_timestamp_seconds",
                Family::default(),
            ),
            replicas: ReplicaGauges::new(registry),
            config_rejected: register(registry, "etcdr_config_refused", Gauge::default()),
            warnings: register(registry, "etcdr_warnings", Family::default()),
            memory: register(registry, "etcdr_resident_memory_bytes", Family::default()),
            cluster: register(registry, "etcdr_cluster_info", Family::default()),
            build: register(registry, "etcdr_build_info", Family::default()),
        }
    }

    /// Sets every gauge from `report`. `memory` is the resident memory of the process, in bytes.
    pub(super) fn fill(&self, report: &StatusReport, memory: Option<u64>) {
        self.fill_age(report);
        self.ready.set(report.ready.into());
        self.alive.set(report.alive.into());

        let stored = report.stored.as_ref();
        set_optional(&self.snapshots, stored.map(|stored| stored.snapshots as f64));
        set_optional(&self.bytes, stored.map(|stored| stored.bytes as f64));
        set_optional(&self.unlisted, stored.map(|stored| stored.unlisted_bytes as f64));

        let store = report.store.as_ref();
        let waiting_since = store.and_then(|store| store.waiting_since);
        let is_up = store.is_some_and(|store| {
            store.answered_at.is_some() && store.error.is_none() && store.waiting_since.is_none()
        });
        self.store_up.set(is_up.into());
        let waiting_seconds =
            waiting_since.map_or(0, |since| (report.at - since).num_seconds().max(0));
        self.store_waiting.set(waiting_seconds as f64);

        let live = stored.map(|_| report.live_clusters.len().max(1) as f64);
        set_optional(&self.live_clusters, live);
        self.capturing.set(report.capture.is_some().into());
        set_optional(&self.last_comparison_at, report.compared_at.map(unix_seconds));

        let verify = report.last_verify.as_ref();
        set_optional(
            &self.verify_ok,
            verify.map(|verify| f64::from(u8::from(verify.failure.is_none()))),
        );
        set_optional(&self.verified_at, verify.map(|verify| unix_seconds(verify.at)));
        let has_quorum = report.quorum.map(|quorum| f64::from(u8::from(quorum.held)));
        set_optional(&self.quorum, has_quorum);

        let quota = report.quota.as_ref();
        set_optional(&self.quota, quota.map(|quota| quota.quota as f64));
        set_optional(&self.quota_size, quota.map(|quota| quota.size as f64));
        let left = quota.map(|quota| quota.seconds_left.map_or(f64::INFINITY, |left| left as f64));
        set_optional(&self.quota_left, left);

        self.archive.fill(report);
        self.certificates.clear();
        for certificate in &report.certificates {
            let label = ByCertificate { certificate: certificate.name.clone() };
            self.certificates.get_or_create(&label).set(unix_seconds(certificate.expires_at));
        }

        self.config_rejected.set((!report.refused_config.is_empty()).into());
        set_optional(&self.memory, memory.map(|bytes| bytes as f64));
        let etcd_cluster = report.cluster.to_string();
        self.cluster.get_or_create(&ByCluster { etcd_cluster }).set(1);
        self.build.clear();
        let version = report.version.clone();
        let agent = report.agent.clone();
        self.build.get_or_create(&BuildLabels { version, agent }).set(1);

        self.fill_drills(report.drills.as_ref());
        self.fill_schedules(report);
        self.fill_members(&report.members);
        self.replicas.fill(report);

        for kind in ["NOSPACE", "CORRUPT", "other"] {
            let active =
                report.alarms.iter().filter(|alarm| super::alarm_label(&alarm.kind) == kind);
            self.alarms.get_or_create(&ByKind { kind }).set(saturating_i64(active.count()));
        }
        for (urgency, urgent) in [("urgent", true), ("mild", false)] {
            let matching = report.warnings.iter().filter(|warning| warning.urgent == urgent);
            self.warnings
                .get_or_create(&ByUrgency { urgency })
                .set(saturating_i64(matching.count()));
        }
    }

    fn fill_age(&self, report: &StatusReport) {
        let newest = &report.newest;
        let dated_id = newest.id.filter(|_| newest.age_seconds.is_some());
        self.newest_timestamp.set(dated_id.map_or(0.0, |id| unix_seconds(id.time())));
        self.age.set(newest.age_seconds.map_or(f64::INFINITY, |age| age as f64));
        self.target_age.set(newest.target_age_seconds as f64);
        self.on_target.set(newest.on_target.into());
    }

    fn fill_drills(&self, drills: Option<&DrillStatus>) {
        let proven = drills.and_then(|drills| drills.proven.as_ref());
        set_optional(
            &self.last_passed_drill_at,
            drills.map(|_| proven.map_or(0.0, |drill| unix_seconds(drill.ended_at))),
        );

        self.drill_step_seconds.clear();
        let restore = proven.and_then(|drill| drill.proven.as_ref());
        for step in restore.iter().flat_map(|restore| &restore.steps) {
            self.drill_step_seconds
                .get_or_create(&ByStep { step: step.step.name() })
                .set(step.seconds);
        }

        self.drill_outcome.clear();
        if let Some(last) = drills.and_then(|drills| drills.last.as_ref()) {
            for verdict in DrillVerdict::ALL {
                let label = ByOutcome { outcome: verdict.name() };
                self.drill_outcome.get_or_create(&label).set((verdict == last.verdict).into());
            }
        }
    }

    fn fill_schedules(&self, report: &StatusReport) {
        self.next_run.clear();
        self.paused.clear();
        for schedule in &report.schedules {
            let label = BySchedule { schedule: schedule.name.clone() };
            self.paused.get_or_create(&label).set(schedule.paused.into());
            if let Some(next) = schedule.next {
                self.next_run.get_or_create(&label).set(unix_seconds(next));
            }
        }
    }

    fn fill_members(&self, members: &[MemberStatus]) {
        self.member_up.clear();
        self.db_size.clear();
        self.db_in_use.clear();

        for member in members {
            let label = ByMember { member: member.id.to_string() };
            self.member_up.get_or_create(&label).set(member.answered.into());
            if let Some(size) = member.db_size {
                self.db_size.get_or_create(&label).set(size as f64);
            }
            if let Some(size) = member.db_size_in_use {
                self.db_in_use.get_or_create(&label).set(size as f64);
            }
        }
        self.inconsistent_members
            .set(saturating_i64(members.iter().filter(|member| member.dissents).count()));
    }
}

/// Sets the gauge to `value`, or removes it from the output if `value` is `None`.
fn set_optional(gauge: &OptionalGauge, value: Option<f64>) {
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
