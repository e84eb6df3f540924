//! `etcdr version`: prints the version, build details, and supported formats and etcd versions.

use etcdr_schemas::report::{FormatVersions, VersionReport};
use etcdr_schemas::{ExitCode, TargetVersion, manifest, repository, stream};

use crate::failure::Result;
use crate::options::Global;
use crate::{context, output};

/// Show the version, build details and supported etcd versions
#[derive(Debug, clap::Args)]
pub(super) struct Args {}

/// The optional Cargo features, each with whether it is enabled in this build.
const CARGO_FEATURES: [(&str, bool); 3] = [
    ("azure", cfg!(feature = "azure")),
    ("gcp", cfg!(feature = "gcp")),
    ("ssh", cfg!(feature = "ssh")),
];

impl Args {
    pub(super) fn run(self, global: &Global) -> Result<ExitCode> {
        let non_empty = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        let enabled_features = CARGO_FEATURES.iter().filter(|(_, is_enabled)| *is_enabled);
        let report = VersionReport {
            version: context::VERSION.to_owned(),
            commit: non_empty(env!("ETCDR_COMMIT_HASH")),
            commit_date: non_empty(env!("ETCDR_COMMIT_DATE")),
            formats: FormatVersions {
                repository: repository::FORMAT,
                manifest: manifest::FORMAT,
                stream: stream::STREAM_FORMAT,
            },
            etcd: TargetVersion::ALL.to_vec(),
            features: enabled_features.map(|(name, _)| (*name).to_owned()).collect(),
        };

        output::print(global.output, report, render_text)?;
        Ok(ExitCode::Done)
    }
}

fn render_text(report: &VersionReport) -> String {
    let formats = &report.formats;
    let etcd_versions: Vec<_> = report.etcd.iter().map(ToString::to_string).collect();
    let commit = match (&report.commit, &report.commit_date) {
        (Some(hash), Some(date)) => format!("{hash} ({date})"),
        _ => "unknown".to_owned(),
    };
    let features = match report.features.as_slice() {
        [] => "none".to_owned(),
        names => names.join(", "),
    };

    [
        format!("etcdr      {}", report.version),
        format!("commit     {commit}"),
        format!(
            "formats    repository {}, manifest {}, stream {}",
            formats.repository, formats.manifest, formats.stream
        ),
        format!("etcd       {}", etcd_versions.join(", ")),
        format!("features   {features}"),
    ]
    .join("\n")
}
