//! Exports the metrics of monitor-only mode. They are rebuilt for each scrape, so the series of a
//! cluster that is no longer monitored disappear.

use std::sync::atomic::AtomicU64;

use chrono::{DateTime, Utc};
use etcdr_schemas::report::{ClusterStatus, ClusterUpkeep, ClustersReport, ProblemKind};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use super::upkeep::UpkeepGauges;
use super::{MetricDefinition, encode_open_metrics, gauge, with_labels};

const CLUSTER_LABELS: &[&str] = &["repository", "etcd_cluster"];

/// The definitions of the first 12 metrics in monitor-only mode. [`cluster_definitions`] returns
/// all of them.
#[rustfmt::skip]
pub const CLUSTERS_TABLE: [MetricDefinition; 12] = [
    with_labels(&["repository"], gauge("etcdr_watch_repository_up",
        "1 if the last listing of the repository succeeded")),
    with_labels(&["repository", "etcd_cluster", "problem"], gauge("etcdr_watch_problem",
        "1 if the cluster has this problem: gone, damaged, stale, two_clusters, unreadable, \
         shrunk, unproven")),
    with_labels(CLUSTER_LABELS, gauge("etcdr_watch_snapshot_age_seconds",
        "Age of the newest snapshot with no known problem; +Inf if there is none")),
    with_labels(CLUSTER_LABELS, gauge("etcdr_watch_target_age_seconds",
        "Target for the maximum snapshot age")),
    with_labels(CLUSTER_LABELS, gauge("etcdr_watch_loss_seconds",
        "Upper bound on the potential data loss; +Inf if nothing can be restored")),
    with_labels(CLUSTER_LABELS, gauge("etcdr_watch_proven_timestamp_seconds",
        "Unix time of the last successful drill; 0 if none has passed")),
    with_labels(CLUSTER_LABELS, gauge("etcdr_watch_audited_timestamp_seconds",
        "Unix time of the last audit report; 0 if there is none")),
    with_labels(CLUSTER_LABELS, gauge("etcdr_watch_unsigned",
        "1 if the newest snapshot is unsigned; always 0 for external snapshots")),
    with_labels(CLUSTER_LABELS, gauge("etcdr_watch_snapshots",
        "Number of snapshots of the cluster")),
    with_labels(CLUSTER_LABELS, gauge("etcdr_watch_unreadable_snapshots",
        "Number of recent snapshots that are corrupt or unreadable")),
    with_labels(CLUSTER_LABELS, gauge("etcdr_watch_newest_bytes",
        "Stored size of the newest snapshot")),
    with_labels(CLUSTER_LABELS, gauge("etcdr_watch_stored_bytes",
        "Stored size of all backups of the cluster, measured hourly")),
];

/// The remaining metrics. [`CLUSTERS_TABLE`] cannot grow, because its length is part of its type.
#[rustfmt::skip]
const UPKEEP_METRICS: [MetricDefinition; 2] = [
    with_labels(&["repository", "etcd_cluster", "task"],
        gauge("etcdr_watch_upkeep_timestamp_seconds",
        "Unix time of the last prune, audit or drill, with any outcome; 0 if none is recorded")),
    with_labels(&["repository", "etcd_cluster", "task", "outcome"],
        gauge("etcdr_watch_upkeep_outcome",
        "1 for the outcome of the last prune, audit or drill: ok, warnings, incomplete, damaged, \
         not_recorded")),
];

/// Returns the definitions of all metrics in monitor-only mode.
pub fn cluster_definitions() -> impl Iterator<Item = &'static MetricDefinition> {
    CLUSTERS_TABLE.iter().chain(&UPKEEP_METRICS)
}

/// Returns a cluster's metric values, in the order of [`CLUSTERS_TABLE`] without its first two
/// rows.
fn cluster_metric_values(cluster: &ClusterStatus) -> [f64; CLUSTERS_TABLE.len() - 2] {
    let age = |seconds: Option<u64>| seconds.map_or(f64::INFINITY, |seconds| seconds as f64);
    let timestamp = |time: Option<DateTime<Utc>>| time.map_or(0.0, |time| time.timestamp() as f64);
    [
        age(cluster.age_seconds),
        cluster.target_age_seconds as f64,
        age(cluster.loss_seconds),
        timestamp(cluster.proven_at),
        timestamp(cluster.audited_at),
        cluster.unsigned.into(),
        cluster.snapshots as f64,
        cluster.unreadable as f64,
        cluster.newest_bytes.unwrap_or(0) as f64,
        cluster.bytes as f64,
    ]
}

/// Encodes the metrics of all clusters in the OpenMetrics text format.
#[must_use]
pub fn encode_clusters(report: &ClustersReport) -> String {
    encode_clusters_with_upkeep(report, &[])
}

/// Like [`encode_clusters`], with the last prune, audit and drill of each cluster.
pub(crate) fn encode_clusters_with_upkeep(
    report: &ClustersReport,
    upkeep: &[ClusterUpkeep],
) -> String {
    let mut registry = Registry::default();
    let [set_up, set_problem, other_setters @ ..] = CLUSTERS_TABLE.map(|row| {
        let family = Family::<Vec<(&str, String)>, Gauge<f64, AtomicU64>>::default();
        registry.register(row.name, row.help, family.clone());
        move |labels: &[&str], value: f64| {
            let labels =
                row.labels.iter().zip(labels).map(|(name, label)| (*name, (*label).to_owned()));
            family.get_or_create(&labels.collect()).set(value);
        }
    });

    for repository in &report.repositories {
        set_up(&[&repository.name], repository.error.is_none().into());
    }
    for cluster in &report.clusters {
        let repository = cluster.repository.as_str();
        let name = cluster.cluster.as_str();
        for kind in ProblemKind::ALL {
            set_problem(&[repository, name, kind.name()], cluster.has(kind).into());
        }
        for (set, value) in other_setters.iter().zip(cluster_metric_values(cluster)) {
            set(&[repository, name], value);
        }
    }

    let gauges = UpkeepGauges::default();
    for (row, family) in UPKEEP_METRICS.iter().zip([&gauges.timestamp, &gauges.outcome]) {
        registry.register(row.name, row.help, family.clone());
    }
    for ClusterUpkeep { repository, cluster, upkeep, .. } in upkeep {
        let labels = [("repository", repository.clone()), ("etcd_cluster", cluster.to_string())];
        gauges.set(&labels, Some(upkeep));
    }

    encode_open_metrics(&registry)
}
