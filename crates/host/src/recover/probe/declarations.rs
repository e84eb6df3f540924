//! Records in the repository that a host has stopped its member, so that another host can restore
//! without `--others-stopped`. The records are the same loss declarations that
//! [`etcdr_recovery::node::recover`] uses.

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_schemas::manifest::Member;
use etcdr_schemas::recovery::{LossDeclaration, RECOVERY_FORMAT};
use etcdr_schemas::{ClusterId, MemberId, RaftIndex};
use etcdr_setup::settings::Settings;
use etcdr_setup::settings::secondaries::open_optional;

use crate::Error;

/// The age at which a declaration expires, because the host may have been started manually since.
const MAX_STOP_DECLARATION_AGE: TimeDelta = TimeDelta::hours(12);

/// The cluster and the members whose stop declarations are read and written.
#[derive(Debug, Clone, Default)]
pub(crate) struct StopDeclarations {
    /// The ID of the etcd cluster, or `None` if it is unknown.
    pub(crate) cluster_id: Option<ClusterId>,
    /// This host's member, or `None` if it is unknown.
    pub(crate) own_member: Option<Member>,
    /// The members on other hosts.
    pub(crate) other_members: Vec<Member>,
}

impl StopDeclarations {
    /// Declares that this host's member has stopped. Returns `false` if the member is unknown, or
    /// if other hosts would not trust the declaration.
    pub(crate) async fn declare_own_member_stopped(
        &self,
        settings: &Settings,
        now: DateTime<Utc>,
    ) -> Result<bool, Error> {
        let (Some(cluster_id), Some(own)) = (self.cluster_id, &self.own_member) else {
            return Ok(false);
        };

        // Without permission to delete, an earlier declaration remains. The final read checks
        // whether a valid declaration exists.
        let _ = self.withdraw(settings).await;

        let loss = LossDeclaration {
            format: RECOVERY_FORMAT,
            cluster_id,
            member_id: own.id,
            members: self.other_members.iter().chain([own]).cloned().collect(),
            raft_index: RaftIndex::default(),
            repository_id: None,
            why: "its etcd was stopped for a recovery".to_owned(),
            declared_at: now,
        };

        let repository = open_optional(settings).await?;
        let signing_key = settings.signing_key()?;
        if signing_key.is_none() && repository.checks_signatures() {
            return Ok(false);
        }

        repository.declare_loss(&settings.config.cluster, &loss, signing_key.as_ref()).await?;
        Ok(self.read_stopped_members(settings, None, now).await?.contains(&own.id))
    }

    /// Deletes this host's declaration from the repository.
    pub(crate) async fn withdraw(&self, settings: &Settings) -> Result<(), Error> {
        let (Some(cluster_id), Some(own)) = (self.cluster_id, &self.own_member) else {
            return Ok(());
        };
        let repository = open_optional(settings).await?;
        Ok(repository.withdraw_loss(&settings.config.cluster, cluster_id, own.id).await?)
    }

    /// Returns the IDs of the members whose declarations are later than `since` and have not
    /// expired.
    pub(crate) async fn read_stopped_members(
        &self,
        settings: &Settings,
        since: Option<DateTime<Utc>>,
        now: DateTime<Utc>,
    ) -> Result<Vec<MemberId>, Error> {
        let Some(cluster_id) = self.cluster_id else { return Ok(Vec::new()) };
        let repository = open_optional(settings).await?;
        let losses = repository.losses(&settings.config.cluster, cluster_id).await?;

        let mut stopped = Vec::new();
        for loss in losses {
            let is_current = (now - loss.declared_at).abs() < MAX_STOP_DECLARATION_AGE;
            if is_current && since.is_none_or(|since| loss.declared_at > since) {
                stopped.push(loss.member_id);
            }
        }
        Ok(stopped)
    }
}
