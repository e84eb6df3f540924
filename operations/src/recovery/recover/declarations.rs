//! Records in the repository that a host has stopped its member, so that another host can restore
//! without `--others-stopped`. The objects are those of [`crate::recovery::member::recover`].

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_schemas::manifest::Member;
use etcdr_schemas::recovery::{LossDeclaration, RECOVERY_FORMAT};
use etcdr_schemas::{ClusterId, MemberId, RaftIndex};

use crate::Error;
use crate::setup::settings::Settings;

/// Declarations expire, because the host may have been started manually since.
const VALID_FOR: TimeDelta = TimeDelta::hours(12);

/// The cluster and the member that declarations refer to, as far as they are known.
#[derive(Debug, Clone, Default)]
pub(super) struct Declarations {
    pub(super) cluster_id: Option<ClusterId>,
    pub(super) own: Option<Member>,
    pub(super) others: Vec<Member>,
}

impl Declarations {
    /// Declares that this host's member has stopped. Returns `false` if the member is unknown, or
    /// if other hosts would not trust the declaration.
    pub(super) async fn declare(
        &self,
        settings: &Settings,
        now: DateTime<Utc>,
    ) -> Result<bool, Error> {
        let (Some(cluster_id), Some(own)) = (self.cluster_id, &self.own) else { return Ok(false) };
        // Without permission to delete, an earlier declaration stays. It is checked below.
        let _ = self.withdraw(settings).await;

        let loss = LossDeclaration {
            format: RECOVERY_FORMAT,
            cluster_id,
            member_id: own.id,
            members: self.others.iter().chain([own]).cloned().collect(),
            raft_index: RaftIndex::default(),
            repository_id: None,
            why: "its etcd was stopped for a recovery".to_owned(),
            declared_at: now,
        };
        let repository = settings.open().await?;
        let key = settings.signing_key()?;
        if key.is_none() && repository.checks_signatures() {
            return Ok(false);
        }

        repository.declare_loss(&settings.config.cluster, &loss, key.as_ref()).await?;
        Ok(self.read(settings, now).await?.contains(&own.id))
    }

    /// Deletes this host's declaration.
    pub(super) async fn withdraw(&self, settings: &Settings) -> Result<(), Error> {
        let (Some(cluster_id), Some(own)) = (self.cluster_id, &self.own) else { return Ok(()) };
        let repository = settings.open().await?;
        Ok(repository.withdraw_loss(&settings.config.cluster, cluster_id, own.id).await?)
    }

    /// Returns the members that have a valid declaration.
    pub(super) async fn read(
        &self,
        settings: &Settings,
        now: DateTime<Utc>,
    ) -> Result<Vec<MemberId>, Error> {
        let Some(cluster_id) = self.cluster_id else { return Ok(Vec::new()) };
        let losses = settings.open().await?.losses(&settings.config.cluster, cluster_id).await?;
        let valid = losses.iter().filter(|loss| (now - loss.declared_at).abs() < VALID_FOR);
        Ok(valid.map(|loss| loss.member_id).collect())
    }
}
