//! Runs the stages of a join.

use etcdr_platform::error::unconfirmed_recovery_error;
use etcdr_platform::layout::DATABASE;
use etcdr_platform::member::LocalMember;
use etcdr_schemas::Revision;
use etcdr_schemas::plural::counted;
use etcdr_setup::support::wait::Event;

use super::RecoveryRun;
use super::join::ClusterJoin;
use crate::Error;
use crate::recover::confirm;
use crate::recover::host::journal::{Journal, Origin, RecoveryPhase};
use crate::recover::host::local::{WalReplayState, revision_of};
use crate::recover::omissions::Omissions;
use crate::recover::outcomes::Done;
use crate::recover::plan::removable_members;
use crate::recover::plan::target::ExpectedCluster;
use crate::recover::preflight::admission::identify_cluster;
use crate::recover::preflight::server_token::token_of_cluster;
use crate::recover::probe::replay::read_stopped_data;
use crate::recover::request::{Action, JoinOptions};

impl RecoveryRun<'_> {
    /// Waits for the expected cluster, and removes the lost members that block the join.
    pub(super) async fn find_cluster(
        &mut self,
        host: &LocalMember,
        journal: &mut Journal,
    ) -> Result<Done, Error> {
        let Self { request, context, facts, .. } = *self;
        if journal.join.wait && facts.local_revision().is_some() {
            let undo = request.follow_up(Action::Undo).confirmed().render();
            (context.on_event)(Event::Info(&format!("To cancel, press Ctrl-C and run: {undo}")));
        }

        let url = cluster_url(journal);
        let expectation = Box::pin(self.expect_cluster(host, journal.join)).await?;
        let writes = expectation.check_no_newer_local_writes(journal.join.seed_revision);
        writes.map_err(|rejection| expectation.rejection_error(rejection, url))?;
        let connect = host.connect.with_endpoint(url);
        let target = identify_cluster(&connect, &expectation, context.on_event).await?;
        self.join_token = Box::pin(token_of_cluster(context, facts, host, &connect)).await?;

        journal.joined_cluster = Some(target.cluster_id);
        self.write_journal_with_warnings(journal)?;
        let removable = removable_members(request, facts);
        let removed = self.cluster_join(host, journal).remove_lost_members(&removable).await?;
        if removed == 0 {
            return Ok(Done::default());
        }
        Ok(Done::with(format!("Removed {}", counted(removed, "lost member"))))
    }

    /// Removes this host's old member from the cluster, and moves its data aside.
    pub(super) async fn retire_member(
        &mut self,
        host: &LocalMember,
        journal: &mut Journal,
    ) -> Result<Done, Error> {
        self.cluster_join(host, journal).retire_old_member().await?;
        if let Some(token) = self.join_token.take()
            && let Some(tokens) = self.facts.tokens()
        {
            tokens.install(&token)?;
        }
        journal.before = journal.moved_aside_from(&host.data_dir);
        self.host_control.complete_phase(journal, RecoveryPhase::Restored)?;

        let cluster = journal.joined_cluster.map(|id| id.to_string()).unwrap_or_default();
        Ok(Done::with(format!("Found cluster {cluster}, and moved the old data aside")))
    }

    pub(super) async fn prepare_learner(
        &self,
        host: &LocalMember,
        journal: &Journal,
    ) -> Result<Done, Error> {
        let id = self.cluster_join(host, journal).prepare_learner().await?;
        Ok(Done::with(format!("Prepared {} for the new member {id}", host.data_dir.display())))
    }

    /// Starts a new member, and confirms that it serves.
    pub(super) async fn join(
        &self,
        host: &LocalMember,
        journal: &mut Journal,
    ) -> Result<Done, Error> {
        let join = self.cluster_join(host, journal);
        host.platform.join(&join).await?;
        let client = confirm::wait_for_etcd(host, self.context.on_event).await?;
        if let Some(cluster_id) = join.cluster_id {
            confirm::check_cluster_identity(&client, cluster_id, Revision(0)).await?;
        }
        join.disarm_stale_alarms().await.map_err(unconfirmed_recovery_error)?;

        self.host_control.complete_phase(journal, RecoveryPhase::Confirmed)?;
        Ok(Done::with("Joined the cluster as a voting member"))
    }

    fn cluster_join<'j>(&'j self, host: &'j LocalMember, journal: &'j Journal) -> ClusterJoin<'j> {
        ClusterJoin {
            host,
            cluster_url: cluster_url(journal),
            clock: &*self.context.clock,
            cluster_id: journal.joined_cluster,
            on_event: self.context.on_event,
        }
    }

    /// Returns the criteria for the cluster to join. Reads the stopped member's data again, because
    /// it may have accepted more writes since the diagnosis, and no longer locks its WAL.
    async fn expect_cluster(
        &mut self,
        host: &LocalMember,
        options: JoinOptions,
    ) -> Result<ExpectedCluster, Error> {
        let facts = self.facts;
        let mut expectation = ExpectedCluster::new(facts, options, self.request.force);
        let final_revision = revision_of(&host.data_dir.join(DATABASE));
        if expectation.local_revision.is_some() && final_revision.is_some() {
            expectation.local_revision = final_revision;
        }

        let is_unexamined = facts.database.as_ref().is_some_and(|data| {
            matches!(data.wal, WalReplayState::NotExamined | WalReplayState::Locked)
        });
        if is_unexamined
            && !options.rollback
            && facts.may_join_other_cluster(options)
            && let Some(data) =
                read_stopped_data(self.context, host, facts.spare_dir.as_deref()).await
        {
            let is_foreign = facts.is_foreign_cluster(data.cluster_uid.as_deref());
            expectation.wal_revision = if is_foreign { None } else { data.restorable_revision() };
            self.accept_omissions(Omissions::of_join(facts, Some(&data), options))?;
        }
        Ok(expectation)
    }
}

/// Returns the client URL in the journal of a join.
fn cluster_url(journal: &Journal) -> &str {
    if let Origin::Cluster(url) = &journal.origin { url } else { "" }
}
