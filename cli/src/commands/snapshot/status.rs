//! `etcdr snapshot status`: prints the same summary as `etcdctl` and `etcdutl snapshot status`.

use std::path::PathBuf;

use clap::ValueEnum;
use etcdr_schemas::report::inspect::{ClusterFacts, InspectReport, StatusFacts};
use etcdr_schemas::report::{Severity, SnapshotStatusReport};
use etcdr_schemas::{Behavior, Diagnosis, ExitCode, Subcommand, message};
use serde::Serialize;

use crate::commands::inspect;
use crate::exit::CliError;
use crate::failure::Result;
use crate::options::Global;
use crate::output;

/// Summarize a snapshot, like `etcdutl snapshot status`
///
/// Prints the hash, revision, key count and size in the format of etcd's tools, which --write-out
/// selects. `--output json` prints etcdr's own, more detailed format. Keys are counted as the tools
/// of the snapshot's etcd version count them: all database records up to 3.5, and live keys from
/// 3.6 on.
///
/// All pages and etcd's checksum are verified first, and the exit code is 20 if the data is
/// damaged. For more details, use `etcdr inspect`.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  etcdr snapshot status backup.db")]
pub(in crate::commands) struct Args {
    /// Snapshot file, copy of member/snap/db, or snapshot name
    #[arg(value_name = "FILE|NAME")]
    target: PathBuf,

    /// Output format, as in etcd's tools
    #[arg(long, short, value_enum, env = "ETCDCTL_WRITE_OUT", default_value_t)]
    write_out: WriteOut,
}

/// An output format of etcd's tools, selected with `--write-out`.
#[derive(Debug, Clone, Copy, Default, ValueEnum)]
enum WriteOut {
    /// Hash, revision, key count and size on one line
    #[default]
    Simple,
    /// A table
    Table,
    /// One line of JSON
    Json,
    /// One field per line
    Fields,
}

impl Args {
    pub(super) async fn run(self, global: &Global) -> Result<ExitCode> {
        let report = inspect::Args::with_defaults(self.target).build_report(global).await?;
        let Some(status) = report.status.clone() else {
            return Err(corruption_error(&report).into());
        };

        let summary = EtcdutlSnapshotStatus::new(&status, &report.cluster);
        let report = SnapshotStatusReport {
            subject: report.subject,
            status,
            storage_version: report.cluster.storage_version,
            digest: report.digest,
        };
        output::print(global.output, report, |_| summary.render(self.write_out))?;
        Ok(ExitCode::Done)
    }
}

/// The values that etcd's tools print, under the same field names.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct EtcdutlSnapshotStatus {
    hash: u32,
    revision: i64,
    total_key: u64,
    total_size: u64,
    /// The storage version, or `None` before etcd 3.6. Later tools print it even if it is empty.
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<String>,
}

impl EtcdutlSnapshotStatus {
    fn new(status: &StatusFacts, cluster: &ClusterFacts) -> Self {
        let mut versions = cluster.version.iter().chain(&cluster.storage_version);
        let counts_live_keys = versions.any(|text| Behavior::StatusCountsLiveKeys.is_in(text));

        Self {
            hash: status.hash,
            revision: status.revision,
            total_key: status.total_keys.filter(|_| counts_live_keys).unwrap_or(status.total_rows),
            total_size: status.total_size,
            version: counts_live_keys.then(|| cluster.storage_version.clone().unwrap_or_default()),
        }
    }

    /// Renders the summary in one of the `--write-out` formats of etcd's tools.
    fn render(&self, format: WriteOut) -> String {
        let Self { hash, revision, total_key, total_size, version } = self;
        let size = format_size(*total_size);
        let cells = [format!("{hash:x}"), revision.to_string(), total_key.to_string(), size];
        let cells: Vec<_> = cells.into_iter().chain(version.clone()).collect();

        match format {
            WriteOut::Simple => cells.join(", "),
            WriteOut::Table => {
                let titles = ["HASH", "REVISION", "TOTAL KEYS", "TOTAL SIZE", "VERSION"];
                render_framed_table(&titles, &cells)
            }
            // Serializing numbers and strings cannot fail.
            WriteOut::Json => serde_json::to_string(self).unwrap_or_default(),
            WriteOut::Fields => {
                let version = version.iter().map(|version| format!("\"Version\" : {version}"));
                let numbers = [
                    format!("\"Hash\" : {hash}"),
                    format!("\"Revision\" : {revision}"),
                    format!("\"Keys\" : {total_key}"),
                    format!("\"Size\" : {total_size}"),
                ];
                numbers.into_iter().chain(version).collect::<Vec<_>>().join("\n")
            }
        }
    }
}

/// Formats a size as etcd's tools do: in powers of 1000, with one decimal for values below ten.
fn format_size(bytes: u64) -> String {
    let (mut unit, mut scaled) = ("B", bytes as f64);
    for next_unit in ["kB", "MB", "GB", "TB", "PB", "EB"] {
        if scaled < 1000.0 {
            break;
        }
        (unit, scaled) = (next_unit, scaled / 1000.0);
    }

    let rounded = (scaled * 10.0 + 0.5).floor() / 10.0;
    match bytes {
        0..10 => format!("{bytes} B"),
        _ if rounded < 10.0 => format!("{rounded:.1} {unit}"),
        _ => format!("{rounded:.0} {unit}"),
    }
}

/// Renders a one-row table with an ASCII frame.
fn render_framed_table(titles: &[&str], cells: &[String]) -> String {
    let columns = titles.iter().zip(cells);
    let column_width = |(title, cell): (&&str, &String)| title.len().max(cell.chars().count());
    let widths: Vec<_> = columns.clone().map(column_width).collect();
    let border: String = widths.iter().map(|width| "-".repeat(width + 2) + "+").collect();

    let format_title = |(index, title): (usize, &&str)| {
        format!(" {title:^0$} |", widths.get(index).copied().unwrap_or(0))
    };
    let format_cell = |(index, cell): (usize, &String)| {
        format!(" {cell:>0$} |", widths.get(index).copied().unwrap_or(0))
    };
    let header: String = titles.iter().take(cells.len()).enumerate().map(format_title).collect();
    let row: String = cells.iter().enumerate().map(format_cell).collect();
    format!("+{border}\n|{header}\n+{border}\n|{row}\n+{border}")
}

/// Returns the error for a corrupt snapshot, which names the first finding and counts the rest.
fn corruption_error(report: &InspectReport) -> CliError {
    let mut damage = report.findings.iter().filter(|finding| finding.severity == Severity::Damage);
    let first = damage.next().map(|finding| format!(": {}: {}", finding.place, finding.message));
    let more = match damage.count() {
        0 => String::new(),
        count => format!(" (and {count} more)"),
    };

    CliError {
        what: format!("{} is damaged{}{more}", report.subject, first.unwrap_or_default()),
        diagnosis: Diagnosis::permanent(
            ExitCode::Damaged,
            "Nothing was changed.",
            message![
                "Run ",
                Subcommand::Inspect.command().value(&report.subject),
                " to see all findings and what is still readable. If you need to restore, use \
                 another snapshot."
            ],
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected values come from `etcdctl snapshot status` and `etcdutl snapshot status`.
    #[test]
    fn sizes_are_rounded_as_etcds_tools_do() {
        let cases = [
            (0, "0 B"),
            (999, "999 B"),
            (1000, "1.0 kB"),
            (20_480, "20 kB"),
            (9_949, "9.9 kB"),
            (9_950, "10 kB"),
            (36_864, "37 kB"),
            (2_097_152, "2.1 MB"),
            (8_589_934_592, "8.6 GB"),
        ];
        for (bytes, text) in cases {
            assert_eq!(format_size(bytes), text, "{bytes}");
        }
    }
}
