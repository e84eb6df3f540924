//! Exports the metrics of monitor-only mode. They are rebuilt for each scrape, so the series of a
//! cluster that is no longer monitored disappear.

use chrono::{DateTime, Utc};
use etcdr_schemas::ClusterName;
use etcdr_schemas::report::{ClusterStatus, ClusterUpkeep, ClustersReport, ProblemKind};
use prometheus_client::registry::Registry;

use super::upkeep::{LabeledGauge, UpkeepGauges};
use super::{MetricDefinition, encode_open_metrics, gauge, with_labels};

const CLUSTER_LABELS: &[&str] = &["repository", "etcd_cluster"];

/// The definitions of all metrics in monitor-only mode.
#[rustfmt::skip]
pub const CLUSTERS_TABLE: [MetricDefinition; 14] = [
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
    with_labels(&["repository", "etcd_cluster", "task"],
        gauge("etcdr_watch_upkeep_timestamp_seconds",
        "Unix time of the last prune, audit or drill, with any outcome; 0 if none is recorded")),
    with_labels(&["repository", "etcd_cluster", "task", "outcome"],
        gauge("etcdr_watch_upkeep_outcome",
        "1 for the outcome of the last prune, audit or drill: ok, warnings, incomplete, damaged, \
         not_recorded")),
];

/// Returns a cluster's metric values, in the order of [`CLUSTERS_TABLE`] without its first two
/// and last two rows.
fn cluster_metric_values(cluster: &ClusterStatus) -> [f64; CLUSTERS_TABLE.len() - 4] {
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
    let mut registry = Registry::default();
    let [up, problem, per_cluster @ .., timestamp, outcome] = CLUSTERS_TABLE.map(|row| {
        let family = LabeledGauge::default();
        registry.register(row.name, row.help, family.clone());
        family
    });

    for repository in &report.repositories {
        let labels = vec![("repository", repository.name.clone())];
        up.get_or_create(&labels).set(repository.error.is_none().into());
    }

    for cluster in &report.clusters {
        let labels = cluster_labels(&cluster.repository, &cluster.cluster);
        for kind in ProblemKind::ALL {
            let mut labels = labels.clone();
            labels.push(("problem", kind.name().to_owned()));
            problem.get_or_create(&labels).set(cluster.has(kind).into());
        }
        for (family, value) in per_cluster.iter().zip(cluster_metric_values(cluster)) {
            family.get_or_create(&labels).set(value);
        }
    }

    let gauges = UpkeepGauges { timestamp, outcome };
    for ClusterUpkeep { repository, cluster, upkeep, .. } in &report.upkeep {
        gauges.set(&cluster_labels(repository, cluster), Some(upkeep));
    }

    encode_open_metrics(&registry)
}

fn cluster_labels(repository: &str, cluster: &ClusterName) -> Vec<(&'static str, String)> {
    vec![("repository", repository.to_owned()), ("etcd_cluster", cluster.to_string())]
}
