//! Determines from a member's metrics whether the member has finished its latest compaction.
//!
//! etcd compacts its index and then its database, and records the duration of each step when that
//! step ends (`scheduleCompaction` in etcd's `kvstore_compaction.go`).

use super::{Metrics, fetch_and_parse, float_to_count, metric_name, parse_metric_value};
use crate::error::Error;
use crate::options::ConnectOptions;

const INDEX_COMPACTIONS_METRIC: &str =
    "etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds_count";
const DATABASE_COMPACTIONS_METRIC: &str =
    "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds_count";

impl Metrics {
    /// Returns `true` if the member has finished a compaction since it started, and is not
    /// compacting its database now. The metrics come from the same place as for [`Metrics::read`].
    ///
    /// # Errors
    /// See [`Metrics::read`].
    pub async fn has_finished_compacting(
        options: &ConnectOptions,
        url: Option<&str>,
    ) -> Result<bool, Error> {
        fetch_and_parse(options, url, |text| Ok(shows_finished_compactions(text))).await
    }
}

fn shows_finished_compactions(text: &[u8]) -> bool {
    let text = String::from_utf8_lossy(text);
    let count = |name| {
        let line = text.lines().find(|line| metric_name(line) == name)?;
        float_to_count(parse_metric_value(line)?)
    };
    let finished = count(DATABASE_COMPACTIONS_METRIC);
    finished > Some(0) && finished == count(INDEX_COMPACTIONS_METRIC)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compaction_is_finished_only_if_both_steps_have_ended() {
        for (index, database, expected) in [
            ("3", "3", true),
            ("0", "0", false),
            ("4", "3", false),
            ("", "3", false),
            ("x", "x", false),
        ] {
            let text = format!(
                "{INDEX_COMPACTIONS_METRIC} {index}\n{DATABASE_COMPACTIONS_METRIC} {database}\n"
            );
            assert_eq!(shows_finished_compactions(text.as_bytes()), expected, "{text}");
        }
    }
}
