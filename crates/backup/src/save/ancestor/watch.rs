//! Decides from the uploads to a change archive whether its cluster is running.

use std::time::Duration;

use etcdr_repository::Activity;

pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The longest `stream.interval` that a configuration may have.
const MAX_UPLOAD_INTERVAL: Duration = Duration::from_secs(60);
/// The time for which a change archive is watched while late uploads arrive, unless four uploads
/// take longer.
const WATCH_TIMEOUT: Duration = Duration::from_secs(60);

/// The uploads that have arrived in a change archive while it was watched.
pub(super) struct UploadWatch {
    last: Option<Activity>,
    /// The first upload that arrived. It was stored after the restore, but may have older changes.
    first_arrival: Option<Activity>,
    /// The time without an upload after which the archive counts as silent.
    silence: Duration,
    /// The time since the start of the watch at which it ends.
    pub(super) until: Duration,
}

impl UploadWatch {
    /// Starts a watch on an archive whose `last` upload has this `age`. That upload may show a
    /// longer interval than this host's, which need not have the ancestor's configuration.
    pub(super) fn new(last: Option<Activity>, age: Duration, own_interval: Duration) -> Self {
        let span = last.and_then(|last| last.span.to_std().ok()).unwrap_or_default();
        let interval = own_interval.max(span).min(MAX_UPLOAD_INTERVAL);
        let silence = interval * 2 + POLL_INTERVAL;
        Self { last, first_arrival: None, silence, until: silence.saturating_sub(age) }
    }

    /// Records the archive's last change. Returns `true` if it was made during the watch.
    pub(super) fn observe(&mut self, change: Option<Activity>, elapsed: Duration) -> bool {
        let Some(change) = change.filter(|change| Some(*change) != self.last) else { return false };
        self.last = Some(change);
        let timeout = WATCH_TIMEOUT.max(self.silence * 2);
        self.until = elapsed.saturating_add(self.silence).min(timeout);

        // Spooled changes can be minutes apart, so only the time of the arrival is a bound.
        let arrived_at = self.first_arrival.get_or_insert(change).stored_at;
        change.follows(&Activity::new(arrived_at, arrived_at))
    }
}

#[cfg(test)]
mod tests {
    use chrono::{DateTime, TimeDelta};

    use super::*;

    /// Watches `uploads`, which each have the changes of `span` seconds.
    fn watch(uploads: &[(i64, i64)], span: i64, own_interval: u64) -> (bool, u64) {
        let time = |second| DateTime::UNIX_EPOCH + TimeDelta::seconds(second);
        let last_at = |elapsed: Duration| {
            let now = elapsed.as_secs().cast_signed();
            let (at, stored_at) = uploads.iter().rfind(|(_, stored_at)| *stored_at <= now)?;
            let mut last = Activity::new(time(*at), time(*stored_at));
            last.span = TimeDelta::seconds(span);
            Some(last)
        };

        let age = Duration::from_secs(uploads[0].1.unsigned_abs());
        let mut elapsed = Duration::ZERO;
        let mut watch = UploadWatch::new(last_at(elapsed), age, Duration::from_secs(own_interval));
        let mut is_running = false;
        while !is_running && elapsed < watch.until {
            elapsed += POLL_INTERVAL;
            is_running = watch.observe(last_at(elapsed), elapsed);
        }
        (is_running, elapsed.as_secs())
    }

    #[test]
    fn watch_ends_with_a_new_change_or_with_silence() {
        // The seconds at which changes were received and stored, from the start of the watch. Then
        // whether the ancestor is running, and the second at which the watch ends.
        type Case = (&'static str, &'static [(i64, i64)], (bool, u64));
        let cases: [Case; 6] = [
            ("it ended long ago", &[(-99, -98)], (false, 0)),
            ("it has just ended", &[(-5, -4)], (false, 7)),
            ("its last upload arrives", &[(-5, -4), (-1, 1)], (false, 12)),
            ("a spool arrives", &[(-900, -1), (-600, 1), (-300, 2), (-3, 3)], (false, 14)),
            ("it goes on", &[(-5, -4), (-1, 1), (4, 6)], (true, 6)),
            ("it goes on after a spool", &[(-900, -1), (-600, 1), (-3, 3), (7, 8)], (true, 8)),
        ];
        for (name, uploads, expected) in cases {
            assert_eq!(watch(uploads, 0, 5), expected, "{name}");
        }
    }

    #[test]
    fn busy_ancestor_is_noticed_at_every_interval() {
        for interval in 2..=60_i64 {
            for age in 0..interval {
                let uploads = [0, 1, 2].map(|it| it * interval - age).map(|at| (at - 1, at));
                assert!(watch(&uploads, 0, interval.unsigned_abs()).0, "{interval}, {age}");
                assert!(watch(&uploads, interval - 1, 5).0, "only its own is {interval}, {age}");
            }
        }
    }

    #[test]
    fn watch_is_limited_however_long_segments_are_and_late_uploads_arrive() {
        assert_eq!(watch(&[(-1, 0)], 9000, 5), (false, 121));

        let spool: Vec<_> = (0..900).map(|second| (second - 9000, second)).collect();
        assert_eq!(watch(&spool, 0, 5), (false, 60));
        assert_eq!(watch(&spool, 0, 60), (false, 242));
    }
}
