//! Exports the last prune, audit and drill, for one cluster or for many.

use std::sync::atomic::AtomicU64;

use etcdr_schemas::report::{Upkeep, UpkeepTask};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;

pub(super) type LabeledGauge = Family<Vec<(&'static str, String)>, Gauge<f64, AtomicU64>>;

/// The gauges for the last run of each upkeep task.
pub(super) struct UpkeepGauges {
    pub(super) timestamp: LabeledGauge,
    pub(super) outcome: LabeledGauge,
}

impl UpkeepGauges {
    pub(super) fn clear(&self) {
        self.timestamp.clear();
        self.outcome.clear();
    }

    /// Sets the series of the cluster with `cluster_labels`. `upkeep` is `None` while unknown.
    pub(super) fn set(&self, cluster_labels: &[(&'static str, String)], upkeep: Option<&Upkeep>) {
        for task in UpkeepTask::ALL {
            let (timestamp, outcome) = match upkeep.map(|upkeep| upkeep.last(task)) {
                Some(Some(run)) => (run.at.timestamp() as f64, run.outcome.name()),
                Some(None) => (0.0, "not_recorded"),
                None => (0.0, "unknown"),
            };

            let mut labels = cluster_labels.to_vec();
            labels.push(("task", task.name().to_owned()));
            self.timestamp.get_or_create(&labels).set(timestamp);
            labels.push(("outcome", outcome.to_owned()));
            self.outcome.get_or_create(&labels).set(1.0);
        }
    }
}
