//! Monitors the source member's latency during a snapshot, and pauses the stream when it is high.

use std::sync::Arc;
use std::time::Duration;

use etcdr_node::{Client, ConnectOptions, Metrics};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::Pace;
use super::limit::LatencySample;

/// The quantile of the fsync duration that is compared with the limit.
const FSYNC_QUANTILE: f64 = 0.99;

/// A handle to a running latency monitor. Dropping the handle stops the monitor.
pub(crate) struct LatencyMonitorGuard(JoinHandle<()>);

impl Drop for LatencyMonitorGuard {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Pace {
    /// Starts monitoring a member's latency. Returns `None` if back-off is disabled in the
    /// configuration.
    pub(crate) fn start_latency_monitor(
        self: &Arc<Self>,
        client: &Client,
        options: &ConnectOptions,
    ) -> Option<LatencyMonitorGuard> {
        let monitor = LatencyMonitor {
            stream_throttle: Arc::clone(self),
            client: client.clone(),
            options: options.clone(),
            previous_metrics: None,
        };
        self.back_off.enabled.then(|| LatencyMonitorGuard(tokio::spawn(monitor.run())))
    }
}

/// The background task that samples a member's latency and reports it to a [`Pace`].
struct LatencyMonitor {
    stream_throttle: Arc<Pace>,
    client: Client,
    options: ConnectOptions,
    previous_metrics: Option<Metrics>,
}

impl LatencyMonitor {
    async fn run(mut self) {
        let interval = self.stream_throttle.back_off.every.0.max(Duration::from_millis(10));
        loop {
            if let Some(reading) = self.sample_latency().await {
                let is_slow = reading.exceeds_limit(&self.stream_throttle.back_off);
                let is_pause_started = {
                    let now = self.stream_throttle.created_at.elapsed();
                    self.stream_throttle.lock().pauses.pause_if_slow(is_slow, now)
                };
                if is_pause_started {
                    tracing::info!(?reading, "etcd latency has increased; throttling the snapshot");
                }
            }
            tokio::time::sleep(interval).await;
        }
    }

    /// Measures the member's latency from its metrics, or with a read if the metrics are
    /// unavailable. The first scrape yields `None`, because the metrics are cumulative since the
    /// member started.
    async fn sample_latency(&mut self) -> Option<LatencySample> {
        match Metrics::read(&self.options, self.stream_throttle.metrics_url.as_deref()).await {
            Ok(metrics) => {
                let previous = self.previous_metrics.replace(metrics.clone())?;
                let recent_fsyncs = metrics.wal_fsync.since(&previous.wal_fsync)?;
                Some(LatencySample::Fsync(recent_fsyncs.quantile(FSYNC_QUANTILE)))
            }
            Err(error) => {
                tracing::debug!(
                    %error,
                    "cannot read etcd's metrics; timing a linearizable read instead"
                );
                self.previous_metrics = None;
                Some(LatencySample::Read(self.measure_read_latency().await))
            }
        }
    }

    /// Times a linearizable read. Returns `None` if the read times out, which counts as slow.
    ///
    /// A failed read, for example without quorum or permission, reveals nothing about the disk. It
    /// counts as instantaneous, so that it does not delay what may be the last chance of a backup.
    async fn measure_read_latency(&self) -> Option<Duration> {
        let start = Instant::now();
        let timeout =
            self.stream_throttle.back_off.latency.0.saturating_mul(4).max(Duration::from_secs(1));
        match tokio::time::timeout(timeout, self.client.current_revision()).await {
            Ok(Ok(_)) => Some(start.elapsed()),
            Ok(Err(_)) => Some(Duration::ZERO),
            Err(_) => None,
        }
    }
}
