//! Stores the data loss declarations and the plan through which supervisors recover a cluster.
//!
//! Each record is written once, and signed if a signing key is given. If a public key is
//! configured, only records with a valid signature are trusted.

use bytes::Bytes;
use etcdr_schemas::recovery::{LossDeclaration, RECOVERY_FORMAT, RecoveryPlan};
use etcdr_schemas::{ClusterId, ClusterName, MemberId};
use object_store::path::Path;
use serde::Deserialize;

use crate::error::{Error, Result};
use crate::layout;
use crate::records::{JsonRecord, none_if_missing, was_created};
use crate::repository::Repository;
use crate::sign::{SignatureSubject, SigningKey};

/// The field of a recovery record that identifies the repository it was written to.
#[derive(Deserialize)]
struct RecoveryRecordOrigin {
    repository_id: Option<String>,
}

/// The maximum number of data loss declarations that are read.
const MAX_DATA_LOSS_DECLARATIONS: usize = 256;

impl Repository {
    /// Declares that a member's data is lost. An existing declaration by the member is kept.
    ///
    /// # Errors
    /// Returns [`Error::Store`] if a request fails.
    pub async fn declare_loss(
        &self,
        cluster: &ClusterName,
        loss: &LossDeclaration,
        signing_key: Option<&SigningKey>,
    ) -> Result<()> {
        let key = layout::loss(cluster, loss.cluster_id, loss.member_id);
        let loss = LossDeclaration { repository_id: Some(self.id().to_owned()), ..loss.clone() };
        if signing_key.is_some() && self.head_object(&key).await?.is_some() {
            return Ok(());
        }

        // Only the member itself writes this record, so an existing signature is left over.
        self.sign_record(&key, &loss, &SignatureSubject::recovery_record(&key), signing_key)
            .await?;
        self.create_record(&key, &loss).await.map(drop)
    }

    /// Deletes a member's data loss declaration, if it exists.
    ///
    /// # Errors
    /// Returns [`Error::Store`] if a request fails.
    pub async fn withdraw_loss(
        &self,
        cluster: &ClusterName,
        lost: ClusterId,
        member: MemberId,
    ) -> Result<()> {
        let key = layout::loss(cluster, lost, member);
        if self.head_object(&key).await?.is_some() {
            self.delete_and_verify(&key).await?;
        }
        Ok(())
    }

    /// Returns the data loss declarations of the members of the etcd cluster `lost`. Skips
    /// declarations that are invalid or lack a required signature.
    ///
    /// # Errors
    /// Returns [`Error::Store`] if a request fails.
    pub async fn losses(
        &self,
        cluster: &ClusterName,
        lost: ClusterId,
    ) -> Result<Vec<LossDeclaration>> {
        let prefix = layout::losses(cluster, lost);
        // Double the limit, because each declaration may have a signature.
        let keys = self
            .list_records(&prefix, MAX_DATA_LOSS_DECLARATIONS * 2, |entry| Some(entry.location));

        let mut losses = Vec::new();
        for key in keys.await?.iter().filter(|key| key.as_ref().ends_with(".json")) {
            match self.read_recovery_record::<LossDeclaration>(key).await {
                Ok(Some(loss)) if *key == layout::loss(cluster, lost, loss.member_id) => {
                    losses.push(loss);
                }
                Ok(_) => {}
                Err(error @ Error::Damaged { .. }) => {
                    let next = "Delete the object so that the member's supervisor writes a new \
                         declaration.";
                    tracing::warn!(%key, %error, next, "ignoring an invalid data loss declaration");
                }
                Err(error) => return Err(error),
            }
        }
        Ok(losses)
    }

    /// Writes a recovery plan. Returns `false` if a plan already exists, in which case that plan
    /// applies.
    ///
    /// # Errors
    /// Returns [`Error::Store`] if a request fails.
    pub async fn propose_recovery(
        &self,
        cluster: &ClusterName,
        plan: &RecoveryPlan,
        signing_key: Option<&SigningKey>,
    ) -> Result<bool> {
        let plan = RecoveryPlan { repository_id: Some(self.id().to_owned()), ..plan.clone() };
        let key = layout::recovery_plan(cluster, plan.lost);
        let Some(signer) = signing_key else { return self.create_record(&key, &plan).await };
        if self.head_object(&key).await?.is_some() {
            return Ok(false);
        }

        // The signature comes first, so that a crash leaves no unsigned plan. Other supervisors may
        // be proposing too, and only the one whose plan is stored may overwrite a signature.
        let subject = SignatureSubject::recovery_record(&key);
        let signature = Bytes::from(signer.sign(&subject, &plan.encode(&key)?)?);
        let signed = was_created(self.create_object(&layout::signature_of(&key), &signature).await);
        if signed.is_err() && self.head_object(&key).await?.is_some() {
            // That supervisor replaced this signature before it was read back.
            return Ok(false);
        }
        signed?;

        let is_first = self.create_record(&key, &plan).await?;
        if is_first {
            self.sign_record(&key, &plan, &subject, signing_key).await?;
        }
        Ok(is_first)
    }

    /// Returns the recovery plan for the etcd cluster `lost`, or `None` if there is no plan.
    ///
    /// # Errors
    /// Returns [`Error::Store`], or [`Error::Damaged`] if the plan is invalid or lacks a required
    /// signature.
    pub async fn recovery_plan(
        &self,
        cluster: &ClusterName,
        lost: ClusterId,
    ) -> Result<Option<RecoveryPlan>> {
        let key = layout::recovery_plan(cluster, lost);
        let plan = self.read_recovery_record::<RecoveryPlan>(&key).await?;
        match plan {
            Some(plan) if plan.format != RECOVERY_FORMAT || plan.lost != lost => {
                Err(Error::damaged(&key, "it is not a valid recovery plan for this cluster"))
            }
            plan => Ok(plan),
        }
    }

    /// Records that a member may have started from a recovery plan. Returns `false` if a different
    /// record exists. A member that loses its data after this point must not start from the plan
    /// again.
    ///
    /// # Errors
    /// Returns [`Error::Store`] if the request fails.
    pub async fn record_started(
        &self,
        cluster: &ClusterName,
        plan: &RecoveryPlan,
        member: &str,
    ) -> Result<bool> {
        let Some(key) = layout::started_marker(cluster, plan.lost, member) else {
            return Ok(false);
        };
        let text = format!("{{\"cluster_id\":\"{}\",\"member\":{member:?}}}\n", plan.cluster_id);
        match self.create_without_precheck(&key, &Bytes::from(text)).await {
            // This includes an identical record from an earlier run.
            Ok(_) => Ok(true),
            Err(Error::AlreadyExists { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Returns `true` if a member may have started from the recovery plan.
    ///
    /// # Errors
    /// Returns [`Error::Store`] if the request fails.
    pub async fn has_started(
        &self,
        cluster: &ClusterName,
        plan: &RecoveryPlan,
        member: &str,
    ) -> Result<bool> {
        match layout::started_marker(cluster, plan.lost, member) {
            Some(key) => Ok(self.head_object(&key).await?.is_some()),
            None => Ok(true),
        }
    }

    /// Reads a recovery record, and verifies its signature and origin. Returns `None` if it does
    /// not exist.
    async fn read_recovery_record<T: JsonRecord>(&self, key: &Path) -> Result<Option<T>> {
        let read = self
            .read_signed_object(key, T::MAX_BYTES, &SignatureSubject::recovery_record(key))
            .await;
        let Some(bytes) = none_if_missing(read)? else { return Ok(None) };

        // The signature covers only the key, which is the same in other repositories.
        if let Ok(RecoveryRecordOrigin { repository_id: Some(origin_id) }) =
            serde_json::from_slice(&bytes)
            && origin_id != self.id()
        {
            let own_id = self.id();
            let reason =
                format!("it belongs to repository {origin_id}, not to this repository ({own_id})");
            return Err(Error::damaged(key, reason));
        }
        T::decode(key, &bytes).map(Some)
    }
}
