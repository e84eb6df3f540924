//! Opens every watch on all keys, unless its start in the past would cost etcd too much memory.
//!
//! For a watch from a past revision, etcd loads every record from that revision to the current one,
//! however few the client reads (`syncWatchers` in etcd's `watchable_store.go`). It blocks writes
//! meanwhile, and needs about four times the size of that backlog in memory.
//!
//! etcd does not report the size of a range of revisions, and compaction hides it in the size of
//! the database. The gate therefore measures it with probes: short watches that each start a few
//! revisions before the previous one, so that etcd never loads much more than is known to fit.
//! That takes about a second per 1,000 revisions.
//!
//! If the gate refuses a watch, an agent joins at another agent's next segment or starts a new
//! timeline, a comparison covers fewer segments or none, a witness starts with the next segment,
//! and `undelete` finds no restart. The gate cannot limit a watch that is already open.

use std::time::Duration;

use etcdr_node::{Client, Error, Watch, WatchEvent};
use etcdr_restore_engine::mvcc::KeyValue;
use etcdr_schemas::Revision;
use tokio::time::{Instant, timeout};

/// The maximum estimated size of the records that a watch makes etcd load.
const MAX_BACKLOG_BYTES: u64 = 32 << 20;

/// The assumed size of a revision before the first probe: etcd's default `--max-request-bytes`.
const MAX_REQUEST_BYTES: u64 = 3 << 19;

/// The memory that etcd needs for an event in addition to its key and value, roughly.
const EVENT_OVERHEAD_BYTES: u64 = 128;

/// The maximum number of revisions of unknown size that a probe or a watch covers. It limits the
/// excess if large values precede small ones. etcd serves one probe every 100 ms.
const MAX_UNMEASURED_REVISIONS: u64 = 128;

/// The time after which a measurement is repeated, because the cluster has moved on.
const MAX_MEASUREMENT_AGE: Duration = Duration::from_secs(10);

const PROBE_TIMEOUT: Duration = Duration::from_secs(15);

/// Decides which watches may start in the past on one member. Consecutive watches share its probes.
pub struct WatchGate<'a> {
    pub(crate) client: &'a Client,
    /// The maximum number of revisions to probe, which limits the time that a decision takes.
    max_probed_revisions: i64,
    measurement: Option<(BacklogEstimate, Instant)>,
}

impl<'a> WatchGate<'a> {
    /// Creates a gate whose measurement reads at most `max_probed_revisions` revisions.
    pub const fn new(client: &'a Client, max_probed_revisions: i64) -> Self {
        Self { client, max_probed_revisions, measurement: None }
    }

    /// Opens a watch at revision `from`. Returns `None` if the backlog may be too large.
    ///
    /// # Errors
    /// Fails if a request fails.
    pub async fn open(&mut self, from: Revision) -> Result<Option<Watch>, Error> {
        if !self.allows(from).await? {
            return Ok(None);
        }
        self.client.watch_all(from).await.map(Some)
    }

    /// Returns `true` if a watch may start at revision `from`. Ask for the latest start first,
    /// because probing ends with the first probe that exceeds the limit.
    ///
    /// # Errors
    /// Fails if a request fails.
    pub(crate) async fn allows(&mut self, from: Revision) -> Result<bool, Error> {
        let client = self.client;
        let recent = self.measurement.filter(|(_, time)| time.elapsed() < MAX_MEASUREMENT_AGE);
        let (mut estimate, mut measured_at) = match recent {
            Some(measurement) => measurement,
            None => {
                let database_bytes = client.status().await.ok().map(|it| it.db_size_in_use);
                let current = client.current_revision().await?;
                (BacklogEstimate::new(current, database_bytes), Instant::now())
            }
        };

        let is_allowed = loop {
            let first = match estimate.decide(from, self.max_probed_revisions) {
                WatchDecision::Allow => break true,
                WatchDecision::Refuse => break false,
                WatchDecision::Probe(first) => first,
            };
            let probe = timeout(PROBE_TIMEOUT, measure_revisions(client, first, estimate.first));
            let bytes = probe.await.unwrap_or(Ok(None))?;
            estimate.record_probe(first, bytes, client.current_revision().await?);
            measured_at = Instant::now();
        };

        if is_allowed {
            estimate.allowed_from = estimate.allowed_from.min(from);
        } else {
            tracing::debug!(%from, ?estimate, "the backlog of a watch may be too large");
        }
        self.measurement = Some((estimate, measured_at));
        Ok(is_allowed)
    }

    /// Returns the number of revisions that have been probed.
    pub(crate) fn probed_revisions(&self) -> u64 {
        self.measurement.map_or(0, |(estimate, _)| estimate.probed_revisions())
    }
}

/// Returns the cluster's current revision, and a watch for the changes after it.
///
/// # Errors
/// Fails if a request fails.
pub(crate) async fn watch_new_changes(client: &Client) -> Result<(Revision, Watch), Error> {
    let current = client.current_revision().await?;
    Ok((current, client.watch_all(Revision(current.0.saturating_add(1))).await?))
}

/// The next step for a watch that is to start in the past.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WatchDecision {
    Allow,
    Refuse,
    /// Measure the revisions from this one, and decide again.
    Probe(Revision),
}

/// The known size of a member's most recent revisions.
#[derive(Debug, Clone, Copy)]
struct BacklogEstimate {
    /// The size in use of the database, which contains every revision that can be watched.
    database_bytes: Option<u64>,
    /// The first probed revision, or the one after `last` before the first probe.
    first: Revision,
    /// The cluster's revision before the first probe.
    last: Revision,
    /// The size of the revisions from `first` to `last`. A failed probe makes it `u64::MAX`.
    bytes: u64,
    /// The expected size of a revision before `first`.
    bytes_per_earlier_revision: u64,
    /// The cluster's revision after the latest probe.
    current: Revision,
    /// The earliest start that has been allowed.
    allowed_from: Revision,
}

impl BacklogEstimate {
    fn new(current: Revision, database_bytes: Option<u64>) -> Self {
        let next = Revision(current.0.saturating_add(1));
        Self {
            // A server that does not report the size sends 0.
            database_bytes: database_bytes.filter(|bytes| *bytes > 0),
            first: next,
            last: current,
            bytes: 0,
            bytes_per_earlier_revision: MAX_REQUEST_BYTES,
            current,
            allowed_from: next,
        }
    }

    /// Decides on a watch that starts at revision `from`.
    fn decide(&self, from: Revision, max_probed_revisions: i64) -> WatchDecision {
        let is_small = self.database_bytes.is_some_and(|bytes| bytes <= MAX_BACKLOG_BYTES);
        if is_small || from >= self.allowed_from {
            return WatchDecision::Allow;
        }
        if self.last.0.saturating_sub(from.0) >= max_probed_revisions {
            return WatchDecision::Refuse;
        }

        // Revisions that were written during the probes are assumed to have the average size.
        let average = self.bytes.checked_div(self.probed_revisions()).unwrap_or(0);
        let new_bytes = average.saturating_mul(revisions_between(self.last, self.current));
        let Some(room) = MAX_BACKLOG_BYTES.checked_sub(self.bytes.saturating_add(new_bytes)) else {
            return WatchDecision::Refuse;
        };

        // A probe of the last step would cost etcd as much as the watch itself.
        let step = (room / self.bytes_per_earlier_revision.max(1)).min(MAX_UNMEASURED_REVISIONS);
        if revisions_between(from, self.first) <= step {
            WatchDecision::Allow
        } else if step == 0 {
            WatchDecision::Refuse
        } else {
            WatchDecision::Probe(Revision(self.first.0.saturating_sub_unsigned(step)))
        }
    }

    /// Adds the result of a probe that started at revision `first`.
    fn record_probe(&mut self, first: Revision, bytes: Option<u64>, current: Revision) {
        let bytes = bytes.unwrap_or(u64::MAX);
        self.bytes_per_earlier_revision = bytes / revisions_between(first, self.first).max(1);
        self.bytes = self.bytes.saturating_add(bytes);
        self.first = first;
        self.current = current;
    }

    fn probed_revisions(&self) -> u64 {
        revisions_between(self.first, Revision(self.last.0.saturating_add(1)))
    }
}

fn revisions_between(earlier: Revision, later: Revision) -> u64 {
    u64::try_from(later.0.saturating_sub(earlier.0)).unwrap_or(0)
}

/// Returns the size of the revisions from `first` up to but excluding `end`, or `None` if the
/// member cannot send them.
async fn measure_revisions(
    client: &Client,
    first: Revision,
    end: Revision,
) -> Result<Option<u64>, Error> {
    let mut watch = client.watch_all(first).await?;
    let mut bytes = 0_u64;
    let mut reached = Revision(0);
    while reached.0 < end.0.saturating_sub(1) {
        let changes = match watch.next().await? {
            WatchEvent::Begun { .. } => continue,
            WatchEvent::Changes(changes) => changes,
            WatchEvent::Compacted(_) | WatchEvent::TooLarge => return Ok(None),
        };
        for change in changes {
            let Some(record) = KeyValue::parse(&change.message) else { return Ok(None) };
            reached = record.mod_revision;
            if reached < end {
                bytes = bytes.saturating_add(change.message.len() as u64 + EVENT_OVERHEAD_BYTES);
            }
        }
    }
    Ok(Some(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    const KB: u64 = 1000;
    const MB: u64 = 1000 * KB;

    /// Runs the probes for a watch of all `writes`, which are counts and sizes of revisions, oldest
    /// first. The cluster adds `growth` revisions during each probe. Returns the verdict, the
    /// number of probes, and the most bytes of `writes` that a probe or the watch loaded.
    fn run(writes: &[(usize, u64)], database: Option<u64>, growth: i64) -> (bool, u64, u64) {
        let sizes: Vec<_> = writes.iter().flat_map(|(count, size)| vec![*size; *count]).collect();
        let bytes_from =
            |from: Revision| sizes[usize::try_from(from.0).unwrap() - 1..].iter().sum::<u64>();
        let mut estimate =
            BacklogEstimate::new(Revision(sizes.len().try_into().unwrap()), database);

        let mut probes = 0;
        loop {
            match estimate.decide(Revision(1), 5000) {
                WatchDecision::Allow => return (true, probes, bytes_from(Revision(1))),
                WatchDecision::Refuse => return (false, probes, bytes_from(estimate.first)),
                WatchDecision::Probe(first) => {
                    let bytes = bytes_from(first) - bytes_from(estimate.first);
                    let current = Revision(estimate.current.0 + growth);
                    estimate.record_probe(first, Some(bytes), current);
                    probes += 1;
                }
            }
        }
    }

    #[test]
    fn watch_is_allowed_only_if_its_backlog_is_small() {
        let large = Some(2000 * MB);
        // The writes, the size of the database, and its growth. Then the verdict, the number of
        // probes, and a limit for the largest load in MB.
        type Case<'a> = (&'a str, &'a [(usize, u64)], Option<u64>, i64, (bool, u64, u64));
        let cases: [Case<'_>; 13] = [
            ("no backlog", &[], large, 0, (true, 0, 0)),
            ("a small database", &[(9000, KB)], Some(30 * MB), 0, (true, 0, 9)),
            ("a few of the largest values", &[(21, 1500 * KB)], large, 0, (true, 0, 32)),
            ("a short restart", &[(200, 2 * KB)], large, 0, (true, 2, 1)),
            ("a long restart", &[(5000, 6 * KB)], large, 0, (true, 39, 30)),
            ("too many revisions to probe", &[(5001, KB)], large, 0, (false, 0, 0)),
            ("large values", &[(1000, 300 * KB)], large, 0, (false, 2, 34)),
            ("an unknown size", &[(1000, 300 * KB)], None, 0, (false, 2, 34)),
            ("an unreported size", &[(1000, 300 * KB)], Some(0), 0, (false, 2, 34)),
            ("large, then small", &[(1000, 300 * KB), (2069, KB)], large, 0, (false, 18, 41)),
            ("small, then a few large", &[(2000, KB), (20, MB)], large, 0, (true, 17, 22)),
            ("medium values", &[(1000, 20 * KB)], large, 0, (true, 8, 20)),
            ("the same, and more arrive", &[(1000, 20 * KB)], large, 200, (false, 6, 14)),
        ];
        for (name, writes, database, growth, (is_allowed, probes, max_load)) in cases {
            let actual = run(writes, database, growth);
            assert_eq!((actual.0, actual.1), (is_allowed, probes), "{name}");
            assert!(actual.2 <= max_load * MB, "{name}: {actual:?}");
        }
    }

    #[test]
    fn failed_probe_refuses_every_start_that_was_not_allowed_before() {
        let mut estimate = BacklogEstimate::new(Revision(1000), None);
        estimate.allowed_from = Revision(990);
        estimate.record_probe(Revision(980), None, Revision(1000));

        assert_eq!(estimate.decide(Revision(990), 5000), WatchDecision::Allow);
        assert_eq!(estimate.decide(Revision(989), 5000), WatchDecision::Refuse);
    }
}
