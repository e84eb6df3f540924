//! `undelete --undo`: reverts the writes in a receipt.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::Path;

use etcdr_platform::LocalControlPlane;
use etcdr_schemas::report::UndeleteReport;
use etcdr_schemas::report::undelete::ObjectVerdict;
use etcdr_schemas::{Diagnosis, ExitCode};
use etcdr_undo::undelete::{Reversal, WrongCluster};

use super::connection::TargetEtcdConnection;
use super::layout::Layout;
use super::render;
use super::transfer::is_stdio;
use crate::exit::CliError;
use crate::failure::Result;
use crate::options::Global;
use crate::output;

const MAX_RECEIPT_BYTES: u64 = 256 << 20;

/// Reverts the writes in the receipt at `path`. Unless `apply` is set, only prints a preview.
pub(super) async fn run(
    global: &Global,
    host: Option<&LocalControlPlane>,
    path: &Path,
    apply: bool,
) -> Result<ExitCode> {
    let receipt = read_receipt(path).map_err(|error| {
        let what = format!("cannot read the receipt {}: {error}", path.display());
        CliError::usage(
            what,
            "Set --undo to the path of the receipt file saved by `etcdr undelete --yes`.",
        )
    })?;
    let Some(reversal) = Reversal::from_receipt(receipt) else {
        let what = format!("{} contains no writes that --undo can revert", path.display());
        return Err(CliError::usage(
            what,
            "Run the commands in the receipt's `undo_commands` field.",
        )
        .into());
    };

    let TargetEtcdConnection { client, initial_status: status, .. } =
        TargetEtcdConnection::open(global, host).await?;
    let reverted = reversal.run(&client, &status, path.display().to_string(), apply).await;
    let reverted = reverted.map_err(|error| CliError {
        what: format!("cannot undo the writes in the receipt: {error}"),
        diagnosis: Diagnosis::permanent(
            ExitCode::Failed,
            "Each key is either reverted or unchanged.",
            "Run the same command again to revert the remaining keys.",
        ),
    })?;
    let report = reverted.map_err(|WrongCluster { expected }| {
        let endpoint = client.endpoint();
        let what = format!(
            "the receipt is for etcd cluster {}, but {endpoint} is cluster {}",
            expected.cluster_id, status.cluster_id
        );
        CliError::usage(what, format!("Pass --endpoints {}.", expected.endpoint))
    })?;

    let has_warnings = report.objects.iter().any(ObjectVerdict::has_warnings);
    output::print(global.output, report, |report| {
        render::undo_report(report, Layout::new(global.wide))
    })?;
    Ok(if has_warnings { ExitCode::Warnings } else { ExitCode::Done })
}

/// Reads a receipt from a file or stdin. `--receipt -` prints the receipt both before and after the
/// writes, so the last complete document is used.
fn read_receipt(path: &Path) -> io::Result<UndeleteReport> {
    let input: Box<dyn Read> =
        if is_stdio(path) { Box::new(io::stdin()) } else { Box::new(File::open(path)?) };
    let input = BufReader::new(input.take(MAX_RECEIPT_BYTES));

    let mut documents = serde_json::Deserializer::from_reader(input).into_iter();
    let first = documents.next().ok_or_else(|| io::Error::other("the file is empty"))??;
    Ok(documents.map_while(Result::ok).last().unwrap_or(first))
}
