//! Detects hosts or backup jobs that have stopped writing to a directory that others still write
//! to. Does no I/O.

use std::collections::BTreeMap;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_schemas::{Notice, NoticeKind};

use super::dating::DatedFile;
use super::names;

/// The maximum number of single-file series that can count as scheduled. More than this suggests
/// that the names have a random part.
const MAX_SINGLE_FILE_SERIES: usize = 3;
/// The maximum number of stopped series to report.
const MAX_REPORTED_SERIES: usize = 8;

/// Returns a warning for each series that has stopped. `files` must be sorted newest first.
///
/// A series has stopped if its newest file is older than the newest file overall by more than both
/// `max_age` and twice its own interval.
pub(super) fn stopped_series_warnings<'a>(
    files: impl Iterator<Item = &'a DatedFile>,
    max_age: TimeDelta,
    now: DateTime<Utc>,
) -> Vec<Notice> {
    let mut by_key: BTreeMap<&str, BackupFileSeries<'_>> = BTreeMap::new();
    for file in files {
        if let (Some(key), Some(time)) = (&file.series_key, file.taken_at_from_listing(now)) {
            by_key
                .entry(key)
                .or_insert(BackupFileSeries {
                    name_pattern: key,
                    newest_file: file,
                    taken_times: Vec::new(),
                })
                .taken_times
                .push(time);
        }
    }

    let Some(most_recent) = by_key.values().max_by_key(|series| series.last_taken_at()) else {
        return Vec::new();
    };
    let single_file_count = by_key.values().filter(|series| series.taken_times.len() == 1).count();

    let is_scheduled = |series: &BackupFileSeries<'_>| match series.taken_times.len() {
        _ if names::is_manual_series(series.name_pattern) => false,
        1 if names::is_scheduled_by_k3s(&series.newest_file.listed_file.name) => true,
        1 => {
            single_file_count <= MAX_SINGLE_FILE_SERIES
                && names::is_same_job_on_other_host(series.name_pattern, most_recent.name_pattern)
        }
        _ => true,
    };
    let has_stopped = |series: &BackupFileSeries<'_>| {
        let interval =
            series.latest_interval().or(most_recent.latest_interval()).unwrap_or_default();
        most_recent.last_taken_at() - series.last_taken_at() > max_age.max(interval * 2)
    };

    let stopped = by_key.values().filter(|series| is_scheduled(series) && has_stopped(series));
    let warning = |series: &BackupFileSeries<'_>| {
        NoticeKind::ExternalSeriesStopped.with(format!(
            "no new file has followed {} in its series since {}, although {} is newer. Check the \
             host or backup job that writes this series. If it has been retired, move its files \
             elsewhere",
            series.newest_file.listed_file.name,
            series.last_taken_at().format("%Y-%m-%d %H:%M UTC"),
            most_recent.newest_file.listed_file.name
        ))
    };
    stopped.take(MAX_REPORTED_SERIES).map(warning).collect()
}

/// The files written by one host or backup job.
struct BackupFileSeries<'a> {
    name_pattern: &'a str,
    newest_file: &'a DatedFile,
    /// The times at which the files were taken, newest first.
    taken_times: Vec<DateTime<Utc>>,
}

impl BackupFileSeries<'_> {
    fn last_taken_at(&self) -> DateTime<Utc> {
        self.taken_times.first().copied().unwrap_or_default()
    }

    /// Returns the time between the two newest files. Older files are ignored because retention
    /// thins them out.
    fn latest_interval(&self) -> Option<TimeDelta> {
        self.taken_times.get(1).map(|previous| self.last_taken_at() - *previous)
    }
}

#[cfg(test)]
mod tests {
    use super::super::dating::tests::{dated, hour};
    use super::*;

    #[test]
    fn stopped_series_is_reported_but_one_off_file_is_not() {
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
            let name =
                |pattern: &str, hours| pattern.replace('@', &hour(hours).timestamp().to_string());
            let names: Vec<_> = files.iter().map(|(text, days)| name(text, -24 * days)).collect();
            let listed = names.iter().zip(files).map(|(name, (_, days))| (&**name, -24 * days));
            let dated_files = dated(&listed.collect::<Vec<_>>(), 0);
            let warnings =
                stopped_series_warnings(dated_files.iter(), TimeDelta::hours(26), hour(0));
            assert_eq!(warnings.len(), expected, "{files:?}");
        }
    }
}
