//! Finds nodes or jobs that have stopped writing into a folder that others still write into. Pure.

use std::collections::BTreeMap;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_schemas::{Notice, NoticeKind};

use super::dating::DatedFile;
use super::names;

/// With more series than this that have only one file, the names contain something random.
const MAX_SINGLE_FILE_SERIES: usize = 3;
/// Most series that are reported.
const MAX_REPORTED: usize = 8;

/// Returns a warning for each series whose newest file is more than `max_age`, and more than two of
/// its intervals, older than the newest of all `files`, which come first.
pub(super) fn stopped_series<'a>(
    files: impl Iterator<Item = &'a DatedFile>,
    max_age: TimeDelta,
    now: DateTime<Utc>,
) -> Vec<Notice> {
    let mut by_key: BTreeMap<&str, Series<'_>> = BTreeMap::new();
    for file in files {
        if let (Some(key), Some(time)) = (&file.series, file.listed_time(now)) {
            by_key
                .entry(key)
                .or_insert(Series { key, newest: file, times: Vec::new() })
                .times
                .push(time);
        }
    }
    let Some(leader) = by_key.values().max_by_key(|series| series.last()) else {
        return Vec::new();
    };
    let single_files = by_key.values().filter(|series| series.times.len() == 1).count();

    let is_scheduled = |series: &Series<'_>| match series.times.len() {
        _ if names::is_manual(series.key) => false,
        1 if names::is_scheduled_by_k3s(&series.newest.listed.name) => true,
        1 => single_files <= MAX_SINGLE_FILE_SERIES && names::are_peers(series.key, leader.key),
        _ => true,
    };
    let has_stopped = |series: &Series<'_>| {
        let interval = series.interval().or(leader.interval()).unwrap_or_default();
        leader.last() - series.last() > max_age.max(interval * 2)
    };
    let stopped = by_key.values().filter(|series| is_scheduled(series) && has_stopped(series));
    let warning = |series: &Series<'_>| {
        NoticeKind::ExternalSeriesStopped.with(format!(
            "no new file has followed {} in its series since {}, although {} is newer. Check the \
             host or backup job that writes this series. If it has been retired, move its files \
             elsewhere",
            series.newest.listed.name,
            series.last().format("%Y-%m-%d %H:%M UTC"),
            leader.newest.listed.name
        ))
    };
    stopped.take(MAX_REPORTED).map(warning).collect()
}

/// The files that one node or job has written.
struct Series<'a> {
    key: &'a str,
    newest: &'a DatedFile,
    /// The newest first.
    times: Vec<DateTime<Utc>>,
}

impl Series<'_> {
    fn last(&self) -> DateTime<Utc> {
        self.times.first().copied().unwrap_or_default()
    }

    /// The time between the two newest files: a retention policy thins out the older ones.
    fn interval(&self) -> Option<TimeDelta> {
        self.times.get(1).map(|previous| self.last() - *previous)
    }
}

#[cfg(test)]
mod tests {
    use super::super::dating::tests::{dated, hour};
    use super::*;

    #[test]
    fn a_stopped_writer_is_reported_and_a_one_off_file_is_not() {
        // Names with `@` for the Unix time, their ages in days, and the number of warnings.
        let cases: [(&[(&str, i64)], usize); 13] = [
            (&[("etcd-snapshot-staging-@", 0), ("etcd-snapshot-prod-eu-1-@", 9)], 1),
            (&[("etcd-snapshot-a-@", 0), ("etcd-snapshot-a-@", 1), ("etcd-snapshot-b-@", 1)], 0),
            (&[("node-1-@.db", 0), ("node-2-@.db", 9), ("node-3-@.db", 9)], 2),
            (&[("e-@.db", 0), ("old-job-@.db", 9), ("old-job-@.db", 10)], 1),
            (&[("@/a.db", 0), ("@/a.db", 9), ("@/a.db", 8), ("@/b.db", 9)], 0),
            (&[("@/a.db", 0), ("@/a.db", 1), ("@/b.db", 9)], 1),
            (&[("etcd-snapshot-a-@", 0), ("on-demand-a-@", 9), ("on-demand-a-@", 10)], 0),
            (&[("etcd-@.db", 0), ("etcd-migration-@.db", 9)], 0),
            (&[("daily-@.db", 0), ("weekly-@.db", 6), ("weekly-@.db", 13)], 0),
            (&[("etcd-@.db.gz", 0), ("etcd-@.db", 9), ("etcd-@.db", 10)], 0),
            (&[("Full-00000000-00000900-@.gz", 0), ("Full-00000000-00000004-@.gz", 9)], 0),
            (&[("c-7w8nc-rs-s45pk_@.zip", 0), ("c-7w8nc-rs-lxlrw_@.zip", 9)], 0),
            (&[("@-000017/etcd.backup.gz", 0), ("@-000002/etcd.backup.gz", 9)], 0),
        ];
        for (files, expected) in cases {
            let name = |pattern: &str, at| pattern.replace('@', &hour(at).timestamp().to_string());
            let names: Vec<_> = files.iter().map(|(text, days)| name(text, -24 * days)).collect();
            let listed = names.iter().zip(files).map(|(name, (_, days))| (&**name, -24 * days));
            let all = dated(&listed.collect::<Vec<_>>(), 0);
            let found = stopped_series(all.iter(), TimeDelta::hours(26), hour(0));
            assert_eq!(found.len(), expected, "{files:?}");
        }
    }
}
