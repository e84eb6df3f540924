//! Reverts all writes in a receipt, after checking that the receipt belongs to the target cluster.

use etcdr_node::{Client, Error, Status};
use etcdr_schemas::Revision;
use etcdr_schemas::report::UndeleteReport;
use etcdr_schemas::report::undelete::{UndeleteTarget, WriteResult};

use super::undo::{UndoOptions, undo};

/// A receipt with writes that [`undo`] can revert.
#[derive(Debug, Clone)]
pub struct Reversal {
    target: UndeleteTarget,
    /// etcd's revision before the first write in the receipt.
    revision_before: Revision,
    receipt: UndeleteReport,
}

/// The error returned when a receipt belongs to a different etcd cluster.
#[derive(Debug, Clone)]
pub struct WrongCluster {
    /// The cluster that the receipt was written for.
    pub expected: UndeleteTarget,
}

impl Reversal {
    /// Creates a reversal from a receipt. Returns `None` if the report is only a preview, or if
    /// only kubectl can revert its writes.
    #[must_use]
    pub fn from_receipt(mut receipt: UndeleteReport) -> Option<Self> {
        let target = receipt.target.take()?;
        let revision_before = receipt.revision_before?;
        (!receipt.undo_entries.is_empty()).then_some(Self { target, revision_before, receipt })
    }

    /// Reverts the writes if `apply` is set, and otherwise only reports the verdicts. `name`
    /// identifies the receipt in the report.
    ///
    /// # Errors
    /// Fails if a request to etcd fails. Each key is then either reverted or unchanged.
    pub async fn run(
        self,
        client: &Client,
        status: &Status,
        name: String,
        apply: bool,
    ) -> Result<Result<UndeleteReport, WrongCluster>, Error> {
        let Self { target, revision_before, receipt } = self;
        if status.cluster_id != target.cluster_id {
            return Ok(Err(WrongCluster { expected: target }));
        }

        let endpoint = client.endpoint().to_owned();
        let options = UndoOptions { before: revision_before, apply };
        let objects = undo(client, &receipt.undo_entries, options).await?;

        let reverted = objects.iter().filter(|object| object.result == Some(WriteResult::Written));
        Ok(Ok(UndeleteReport {
            from: name,
            back: apply.then(|| reverted.count() as u64),
            target: Some(UndeleteTarget { endpoint, unrelated: false, ..target }),
            objects,
            // Skip the first command, which is the `undelete --undo` that is running.
            undo_commands: receipt.undo_commands.into_iter().skip(1).collect(),
            undo_limits: receipt.undo_limits,
            ..UndeleteReport::default()
        }))
    }
}
