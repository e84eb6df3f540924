//! Runs every check that must pass before an undelete writes to a cluster.

use etcdr_node::{Client, Error, Status};
use etcdr_schemas::report::UndeleteReport;
use etcdr_schemas::report::undelete::ClusterRelation;
use etcdr_schemas::{Notice, NoticeKind};

use super::Objects;
use super::options::{ExtendedOptions, Options, PreflightInputs};
use super::plan::Plan;
use crate::snapshots::get::EncryptionConfig;

/// The objects to restore, and the cluster to restore them into.
#[derive(Clone, Copy)]
pub struct Request<'a> {
    /// The objects of the recovery point.
    pub objects: &'a Objects,
    /// The connection to the target cluster.
    pub client: &'a Client,
    /// The status of the target cluster before any comparison or write.
    pub status: &'a Status,
    /// Whether to overwrite live objects, and whether to write blocked ones.
    pub options: Options,
    /// The API server's configuration for encryption at rest.
    pub encryption: &'a EncryptionConfig,
}

/// The reason why no object of a request may be written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Rejection {
    /// [`Options::force`] is set, but no object was requested by its own name.
    ForceWithoutNames,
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
    /// Calls `warn` before the preflight if the target is unrelated to the cluster that was backed
    /// up, because that may explain an error or a rejection.
    ///
    /// # Errors
    /// Fails if a request to etcd fails.
    pub async fn plan_with(
        self,
        extended: ExtendedOptions,
        warn: impl FnOnce(&Notice),
    ) -> Result<Result<(Plan, UndeleteReport), Rejection>, Error> {
        let Self { objects, client, status, options, encryption } = self;
        if options.force && !objects.has_individual_names() {
            return Ok(Err(Rejection::ForceWithoutNames));
        }

        let target = objects.identity.compare(client, status.cluster_id, encryption).await?;
        if target.relation == ClusterRelation::Other {
            warn(&NoticeKind::UndeleteOtherCluster.with(format!(
                "the cluster at {} is not the cluster that {} was taken from, and was not restored \
                 from a backup of that cluster; check --endpoints and --cluster",
                target.endpoint, objects.from
            )));
        }

        let newest_revision = objects.identity.newest_revision;
        let inputs = PreflightInputs { options, extended, newest_revision };
        let plan = Plan::preflight_with(client, &objects.all, inputs, encryption).await?;
        if let Some(key) = plan.terminating.first() {
            return Ok(Err(Rejection::Terminating(key.clone())));
        }

        let unreadable = plan.unreadable(encryption);
        if !unreadable.is_empty() {
            return Ok(Err(Rejection::Unreadable(unreadable)));
        }

        let preview = UndeleteReport { target: Some(target), ..plan.preview(objects) };
        Ok(Ok((plan, preview)))
    }
}
