//! Runs every check that must pass before an undelete writes to a cluster.

use etcdr_node::{Client, ConnectOptions, Error, Metrics, Status};
use etcdr_schemas::report::UndeleteReport;
use etcdr_schemas::report::undelete::{ClusterRelation, UndeleteTarget};
use etcdr_schemas::{Notice, NoticeKind};
use etcdr_setup::support::DEFAULT_QUOTA_BYTES;
use etcdr_setup::support::at_rest::EncryptionConfig;

use super::options::Options;
use super::plan::Plan;
use super::{MIN_OBJECT_BYTES_LIMIT, Objects};

/// The objects to restore, and the cluster to restore them into.
#[derive(Clone, Copy)]
pub struct Request<'a> {
    /// The objects of the recovery point.
    pub objects: &'a Objects,
    /// The connection to the target cluster.
    pub client: &'a Client,
    /// The options of that connection.
    pub connect: &'a ConnectOptions,
    /// The URL of the target's metrics, if it is not the client endpoint.
    pub metrics_url: Option<&'a str>,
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
    /// The target is unrelated to the backup, and [`Options::allow_other_cluster`] is not
    /// set.
    UnrelatedCluster(UndeleteTarget),
    /// Kubernetes is still deleting a namespace or CRD, and would delete the restored objects
    /// again.
    Terminating {
        /// The etcd key of the namespace or CRD.
        key: String,
        /// The volumes whose disks the deletion erases if it completes.
        volumes: Vec<String>,
    },
    /// The writes would fill etcd's quota, after which it refuses all writes.
    Quota {
        /// The estimated size of the database after the writes, in bytes.
        needed: u64,
        /// The quota, in bytes.
        quota: u64,
    },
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
        let Self { objects, client, status, options, is_preview, encryption, .. } = self;
        if options.force && !objects.has_individual_names() {
            return Ok(Err(Rejection::ForceWithoutNames));
        }

        let target = objects.identity.compare(client, status.cluster_id, encryption).await?;
        let is_other = target.unrelated || target.relation == ClusterRelation::Other;
        let has_doubtful_target = is_other && !options.allow_other_cluster;
        if has_doubtful_target {
            if target.unrelated && !is_preview {
                return Ok(Err(Rejection::UnrelatedCluster(target)));
            }
            warn(&other_cluster_warning(&target, &objects.from));
        }

        let mut plan = Plan::preflight(client, objects, options, encryption).await?;
        if let Some(key) = plan.terminating.first() {
            let volumes = plan.endangered_volumes.iter().cloned().collect();
            return Ok(Err(Rejection::Terminating { key: key.clone(), volumes }));
        }

        let unreadable = plan.unreadable(encryption);
        if !unreadable.is_empty() {
            return Ok(Err(Rejection::Unreadable(unreadable)));
        }

        if !plan.lost.is_empty() {
            let quota = Metrics::quota(status.quota, self.connect, self.metrics_url).await;
            let sizes = (status.db_size, status.db_size_in_use);
            if let Some(rejection) = check_quota(sizes, plan.database_bytes(), quota) {
                return Ok(Err(rejection));
            }
        }

        if is_preview {
            plan.add_replaced_fields(client, encryption).await?;
        }
        let preview = UndeleteReport { target: Some(target), ..plan.preview(objects) };
        Ok(Ok(Planned { plan, preview, has_doubtful_target }))
    }
}

/// Rejects writes of `added` bytes that would fill the quota of a database, whose `sizes` are those
/// of its file and of its used pages. If etcd does not report a quota, large writes assume the
/// default.
fn check_quota(sizes: (u64, u64), added: u64, reported: Option<u64>) -> Option<Rejection> {
    let (file, used) = sizes;
    let quota = match reported {
        Some(0) => return None,
        Some(quota) => quota,
        None if file < DEFAULT_QUOTA_BYTES && added > MIN_OBJECT_BYTES_LIMIT as u64 => {
            DEFAULT_QUOTA_BYTES
        }
        None => return None,
    };
    let needed = file.max(used.saturating_add(added));
    if needed < quota { None } else { Some(Rejection::Quota { needed, quota }) }
}

fn other_cluster_warning(target: &UndeleteTarget, from: &str) -> Notice {
    let finding =
        if target.unrelated { "has no data which shows that it is" } else { "may not be" };
    NoticeKind::UndeleteOtherCluster.with(format!(
        "the cluster at {} {finding} the cluster that {from} was taken from, or a restore of that \
         cluster; check --endpoints and --cluster",
        target.endpoint
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_writes_that_would_fill_the_quota_are_rejected() {
        // The file, its used pages, the writes and the quota, in MiB.
        let cases = [
            (90, 90, 9, Some(100), false),
            (90, 90, 10, Some(100), true),
            (90, 10, 80, Some(100), false),
            (100, 10, 1, Some(100), true),
            (2040, 2040, 10, None, false),
            (2000, 2000, 100, None, true),
            (4000, 4000, 100, None, false),
        ];
        for (file, used, added, quota, expected) in cases {
            let quota = quota.map(|quota: u64| quota << 20);
            let rejection = check_quota((file << 20, used << 20), added << 20, quota);
            assert_eq!(rejection.is_some(), expected, "{file} {used} {added}");
        }
    }
}
