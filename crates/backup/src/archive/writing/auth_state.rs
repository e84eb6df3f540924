//! Reads etcd's authentication state, if possible without appending to the Raft log.

use etcdr_node::{Client, ConnectOptions, Error as NodeError, Metrics};
use etcdr_schemas::pb::etcd::RangeRequest;
use etcdr_schemas::stream::AccountsState;
use etcdr_schemas::{Behavior, EtcdVersion};

/// A token that no member has issued.
const PLACEHOLDER_TOKEN: &str = "etcdr-checks-if-authentication-is-enabled";

/// A member whose authentication state is read.
pub(super) struct AuthStateSource<'a> {
    pub(super) client: &'a Client,
    pub(super) options: ConnectOptions,
    pub(super) metrics_url: Option<&'a str>,
    /// The member's version, as in its status.
    pub(super) version: &'a str,
}

impl AuthStateSource<'_> {
    /// Returns the authentication state, or `None` if there is no safe way to read it.
    pub(super) async fn read(
        &self,
        previous: Option<AccountsState>,
    ) -> Result<Option<AccountsState>, NodeError> {
        let revision = Metrics::read_auth_revision(&self.options, self.metrics_url).await;
        let revision = revision.inspect_err(|error| tracing::debug!(%error, "cannot read metrics"));
        let Ok(Some(revision)) = revision else { return self.read_through_raft().await };

        // Disabling authentication advances the revision, but enabling it does not.
        let is_still_enabled = previous == Some(AccountsState { enabled: true, revision });
        let enabled = is_still_enabled || self.rejects_anonymous_read().await?;
        Ok(Some(AccountsState { enabled, revision }))
    }

    async fn rejects_anonymous_read(&self) -> Result<bool, NodeError> {
        // etcd takes the user from the client certificate, unless the request has a token.
        let needs_token =
            self.options.cert.is_some() && Behavior::IgnoresTokenWithoutAuth.is_in(self.version);
        let token = needs_token.then(|| PLACEHOLDER_TOKEN.into());
        let anonymous =
            ConnectOptions { user: None, password: None, token, ..self.options.clone() };

        let request = RangeRequest {
            key: vec![0].into(),
            serializable: true,
            count_only: true,
            ..Default::default()
        };
        match Client::connect(&anonymous).await?.range(request).await {
            Err(error) if error.is_auth_error() => Ok(true),
            response => response.map(|_| false),
        }
    }

    /// Sends `AuthStatus`, unless a member may run etcd 3.4, which panics on it before 3.4.31.
    async fn read_through_raft(&self) -> Result<Option<AccountsState>, NodeError> {
        let versions = etcdr_node::read_versions(&self.options).await;
        if !versions.is_ok_and(|response| all_members_support_auth_status(&response)) {
            return Ok(None);
        }
        let (enabled, revision) = self.client.auth_revision().await?;
        Ok(Some(AccountsState { enabled, revision }))
    }
}

/// Returns `true` if a member's response to `GET /version` has a cluster version of at least 3.5.
/// That is the lowest version among the members, so it is still 3.4 during a rolling upgrade.
fn all_members_support_auth_status(response: &[u8]) -> bool {
    let read_version = || {
        let versions: serde_json::Value = serde_json::from_slice(response).ok()?;
        versions.get("etcdcluster")?.as_str()?.parse::<EtcdVersion>().ok()
    };
    read_version().is_some_and(|version| version.has(Behavior::AppliesAuthStatus))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn auth_status_needs_a_known_cluster_version_of_3_5() {
        let cases = [
            (r#"{"etcdserver":"3.5.30","etcdcluster":"3.5.0"}"#, true),
            (r#"{"etcdserver":"3.6.4","etcdcluster":"3.6.0","storage":"3.6.0"}"#, true),
            (r#"{"etcdserver":"3.5.30","etcdcluster":"3.4.0"}"#, false),
            (r#"{"etcdserver":"3.5.30","etcdcluster":"not_decided"}"#, false),
            (r#"{"etcdserver":"3.5.30"}"#, false),
            ("404 page not found", false),
        ];
        for (response, expected) in cases {
            assert_eq!(
                all_members_support_auth_status(response.as_bytes()),
                expected,
                "{response}"
            );
        }
    }
}
