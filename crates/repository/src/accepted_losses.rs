//! Stores and reads the records with which an operator ends the alarm of a loss for every host.

use chrono::{DateTime, Utc};
use etcdr_schemas::recovery::{LossAcceptance, RECOVERY_FORMAT};
use etcdr_schemas::{ClusterName, SnapshotId};
use futures_util::StreamExt as _;

use crate::error::Result;
use crate::layout;
use crate::lineages::Lineages;
use crate::records::{JsonRecord as _, none_if_missing};
use crate::repository::Repository;
use crate::sign::{SignatureSubject, SigningKey};
use crate::store::overlap::Work;

/// The maximum number of accepted losses that are read.
const MAX_ACCEPTED_LOSSES: usize = 1000;

impl Repository {
    /// Records that the data which ends with the snapshot `last` is not wanted back.
    ///
    /// # Errors
    /// Returns [`crate::Error::BadKey`] if `signer` does not match the configured public key, or
    /// [`crate::Error::Store`].
    pub async fn accept_loss(
        &self,
        cluster: &ClusterName,
        last: SnapshotId,
        signer: Option<&SigningKey>,
        now: DateTime<Utc>,
    ) -> Result<()> {
        if let Some(signer) = signer {
            self.check_signer(signer)?;
        }
        let key = layout::accepted_loss(cluster, &last);
        let record =
            LossAcceptance { format: RECOVERY_FORMAT, last_snapshot: last, accepted_at: now };
        let subject = SignatureSubject::accepted_loss(cluster, &last);
        self.sign_record(&key, &record, &subject, signer).await?;
        self.put_record(&key, &record).await
    }

    /// Returns the last snapshot before each accepted loss. A record that cannot be read, or that
    /// the configured or found keys do not verify, is left out, so that its alarm stays.
    pub async fn accepted_losses(&self, cluster: &ClusterName) -> Vec<SnapshotId> {
        let prefix = layout::accepted_losses(cluster);
        let listed = self.list_records(&prefix, MAX_ACCEPTED_LOSSES, |object| {
            layout::parse_accepted_loss(&object.location)
        });
        let listed = match listed.await {
            Ok(listed) if !listed.is_empty() => listed,
            Ok(_) => return Vec::new(),
            Err(error) => {
                tracing::warn!(%error, "cannot list the accepted losses");
                return Vec::new();
            }
        };

        let verifying = Box::pin(self.verifying(cluster)).await;
        let repository = verifying.as_ref().map_or(self, |verifying| &verifying.repository);
        let reads = listed.into_iter().map(|last| repository.read_accepted_loss(cluster, last));
        let results: Vec<_> = self.overlap(Work::Request).run(reads).collect().await;

        let mut accepted = Vec::new();
        for result in results {
            match result {
                Ok(last) => accepted.push(last),
                Err(error) => tracing::warn!(%error, "cannot use the acceptance of a loss"),
            }
        }
        accepted
    }

    /// Adds the accepted losses to `lineages`. Makes no request if those have no loss.
    pub async fn with_accepted_losses(
        &self,
        cluster: &ClusterName,
        lineages: Lineages,
    ) -> Lineages {
        if !lineages.has_loss() {
            return lineages;
        }
        lineages.with_accepted_losses(self.accepted_losses(cluster).await)
    }

    /// Copies the records that `source` accepts and this repository lacks, with their signatures.
    ///
    /// # Errors
    /// Returns [`crate::Error::Store`].
    pub async fn copy_accepted_losses(&self, source: &Self, cluster: &ClusterName) -> Result<()> {
        for last in source.accepted_losses(cluster).await {
            let key = layout::accepted_loss(cluster, &last);
            if self.head_object(&key).await?.is_some() {
                continue;
            }
            for key in [layout::signature_of(&key), key] {
                let read = source.read_small_object(&key, LossAcceptance::MAX_BYTES).await;
                if let Some(bytes) = none_if_missing(read)? {
                    self.put_object(&key, &bytes).await?;
                }
            }
        }
        Ok(())
    }

    async fn read_accepted_loss(
        &self,
        cluster: &ClusterName,
        last: SnapshotId,
    ) -> Result<SnapshotId> {
        let key = layout::accepted_loss(cluster, &last);
        let subject = SignatureSubject::accepted_loss(cluster, &last);
        let bytes = self.read_signed_object(&key, LossAcceptance::MAX_BYTES, &subject).await?;
        Ok(LossAcceptance::decode(&key, &bytes)?.last_snapshot)
    }
}
