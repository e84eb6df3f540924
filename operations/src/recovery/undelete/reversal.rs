//! Reverts a whole receipt, but only in the cluster that it was written for.

use etcdr_node::{Client, Error, Status};
use etcdr_schemas::Revision;
use etcdr_schemas::report::UndeleteReport;
use etcdr_schemas::report::undelete::{UndeleteTarget, WriteResult};

use super::undo::{UndoOptions, undo};

/// A receipt with writes that [`undo`] can revert.
#[derive(Debug, Clone)]
pub struct Reversal {
    target: UndeleteTarget,
    before: Revision,
    receipt: UndeleteReport,
}

/// The receipt was written for another etcd cluster.
#[derive(Debug, Clone)]
pub struct WrongCluster {
    /// The cluster that the receipt was written for.
    pub expected: UndeleteTarget,
}

impl Reversal {
    /// Returns `None` if the report is only a preview, or if only kubectl can revert its writes.
    #[must_use]
    pub fn from_receipt(mut receipt: UndeleteReport) -> Option<Self> {
        let target = receipt.target.take()?;
        let before = receipt.revision_before?;
        (!receipt.undo_entries.is_empty()).then_some(Self { target, before, receipt })
    }

    /// Reverts the writes if `apply` is set, and otherwise only reports the verdicts. `name`
    /// identifies the receipt in the report.
    ///
    /// # Errors
    /// Those of [`undo`]. Each key is then either reverted or unchanged.
    pub async fn run(
        self,
        client: &Client,
        status: &Status,
        name: String,
        apply: bool,
    ) -> Result<Result<UndeleteReport, WrongCluster>, Error> {
        let Self { target, before, receipt } = self;
        if status.cluster_id != target.cluster_id {
            return Ok(Err(WrongCluster { expected: target }));
        }

        let endpoint = client.endpoint().to_owned();
        let objects = undo(client, &receipt.undo_entries, UndoOptions { before, apply }).await?;

        let reverted = objects.iter().filter(|object| object.result == Some(WriteResult::Written));
        Ok(Ok(UndeleteReport {
            from: name,
            back: apply.then(|| reverted.count() as u64),
            target: Some(UndeleteTarget { endpoint, ..target }),
            objects,
            // The first command is the one that runs this reversal.
            undo_commands: receipt.undo_commands.into_iter().skip(1).collect(),
            undo_limits: receipt.undo_limits,
            ..UndeleteReport::default()
        }))
    }
}
