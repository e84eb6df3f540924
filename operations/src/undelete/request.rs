//! Runs every check that must pass before an undelete writes to a cluster.

use etcdr_node::{Client, Error, Status};
use etcdr_schemas::report::UndeleteReport;
use etcdr_schemas::report::undelete::{ClusterRelation, UndeleteTarget};
use etcdr_schemas::{Notice, NoticeKind};

use super::Objects;
use super::options::Options;
use super::plan::Plan;
use crate::support::at_rest::EncryptionConfig;

/// The objects to restore, and the cluster to restore them into.
#[derive(Clone, Copy)]
pub struct Request<'a> {
    /// The objects of the recovery point.
    pub objects: &'a Objects,
    /// The connection to the target cluster.
    pub client: &'a Client,
    /// The status of the target cluster before any comparison or write.
    pub status: &'a Status,
    /// The settings that affect what is written.
    pub options: Options,
    /// Whether the plan is only shown. A preview of an unrelated cluster is not rejected.
    pub is_preview: bool,
    /// The API server's configuration for encryption at rest.
    pub encryption: &'a EncryptionConfig,
}

/// An undelete that has passed the checks.
#[derive(Debug, Clone)]
pub struct Planned {
    /// The writes.
    pub plan: Plan,
    /// The report before any write.
    pub preview: UndeleteReport,
    /// Whether the target may be the wrong cluster, without [`Options::allow_other_cluster`].
    pub has_doubtful_target: bool,
}

/// The reason why no object of a request may be written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Rejection {
    /// [`Options::force`] is set, but no object was requested by its own name.
    ForceWithoutNames,
    /// The target is proved unrelated to the backup, and [`Options::allow_other_cluster`] is not
    /// set.
    UnrelatedCluster(UndeleteTarget),
    /// Kubernetes is still deleting the namespace or CRD with this etcd key, and would delete the
    /// restored objects again.
    Terminating(String),
    /// The API server may not be able to read these values, as listed by [`Plan::unreadable`].
    Unreadable(Vec<String>),
}

impl Request<'_> {
    /// Plans the undelete and returns the plan with its preview report, or a [`Rejection`] if the
    /// whole request is unsafe. Nothing is written.
    ///
    /// Calls `warn` before the preflight if the target may be the wrong cluster, because that may
    /// explain an error or a rejection.
    ///
    /// # Errors
    /// Fails if a request to etcd fails.
    pub async fn plan(
        self,
        warn: impl FnOnce(&Notice),
    ) -> Result<Result<Planned, Rejection>, Error> {
        let Self { objects, client, status, options, is_preview, encryption } = self;
        if options.force && !objects.has_individual_names() {
            return Ok(Err(Rejection::ForceWithoutNames));
        }

        let target = objects.identity.compare(client, status.cluster_id, encryption).await?;
        let has_doubtful_target =
            target.relation == ClusterRelation::Other && !options.allow_other_cluster;
        if has_doubtful_target {
            if target.unrelated && !is_preview {
                return Ok(Err(Rejection::UnrelatedCluster(target)));
            }
            warn(&other_cluster_warning(&target, &objects.from));
        }

        let plan = Plan::preflight(client, objects, options, encryption).await?;
        if let Some(key) = plan.terminating.first() {
            return Ok(Err(Rejection::Terminating(key.clone())));
        }

        let unreadable = plan.unreadable(encryption);
        if !unreadable.is_empty() {
            return Ok(Err(Rejection::Unreadable(unreadable)));
        }

        let preview = UndeleteReport { target: Some(target), ..plan.preview(objects) };
        Ok(Ok(Planned { plan, preview, has_doubtful_target }))
    }
}

fn other_cluster_warning(target: &UndeleteTarget, from: &str) -> Notice {
    let finding = if target.unrelated { "is not" } else { "has no data which shows that it is" };
    NoticeKind::UndeleteOtherCluster.with(format!(
        "the cluster at {} {finding} the cluster that {from} was taken from, or a restore of that \
         cluster; check --endpoints and --cluster",
        target.endpoint
    ))
}
