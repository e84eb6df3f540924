//! Modifies the temporary copy of the Kubernetes data so that an API server can run without a
//! cluster.
//!
//! Objects that would make the API server call a service are removed. A role for the read-only user
//! is added as JSON, which the API server can decode for every kind.

use std::collections::BTreeSet;

use etcdr_node::Client;
use etcdr_restore_engine::kubernetes::{
    CRD_KEY_PREFIX, ObjectKind, PREFIXES, UnknownFields, has_service,
};
use etcdr_schemas::pb::etcd as pb;
use etcdr_schemas::{Notice, NoticeKind};
use etcdr_setup::support::at_rest::EncryptionConfig;
use serde_json::{Value, json};

use super::Error;

/// The name of the read-only user, and of the RBAC and admission objects that restrict it.
pub(super) const READ_ONLY_USER: &str = "etcdr-open";
/// The message with which the API server rejects a write.
pub(super) const WRITE_REJECTED_MESSAGE: &str =
    "this is a read-only copy of a backup: only dry runs are allowed";

const RBAC_GROUP: &str = "rbac.authorization.k8s.io";
const ADMISSION_GROUP: &str = "admissionregistration.k8s.io";
/// The number of values per range request. A response is limited to 4 MiB, and one CRD can take 1.5
/// MiB.
const RANGE_PAGE_SIZE: i64 = 2;

/// The Kubernetes data in the sandbox's etcd.
pub(super) struct SandboxKubernetesData<'a> {
    client: Client,
    encryption: &'a EncryptionConfig,
    /// The prefix of all Kubernetes keys, such as `/registry/`.
    pub(super) key_prefix: &'static str,
    /// The built-in API groups and the groups that CRDs define.
    api_groups: BTreeSet<String>,
}

impl<'a> SandboxKubernetesData<'a> {
    /// Removes webhook configurations, conversion webhooks and remote APIServices, and allows the
    /// read-only user to get, list and watch.
    pub(super) async fn isolate(
        client: Client,
        encryption: &'a EncryptionConfig,
    ) -> Result<Self, Error> {
        let groups = ObjectKind::built_in().map(|kind| kind.group).collect();
        let mut store = Self { client, encryption, key_prefix: "", api_groups: groups };
        store.key_prefix = store.find_key_prefix().await?;

        for kind in ["mutatingwebhookconfigurations/", "validatingwebhookconfigurations/"] {
            let (start, end) = store.key_range(kind);
            store.client.writer().delete_range(start, end).await?;
        }
        store.remove_remote_api_services().await?;
        store.remove_conversion_webhooks().await?;

        store.put_admission_policy().await?;
        store.put_read_only_role(false).await?;
        let binding = json!({
            "roleRef": {"apiGroup": RBAC_GROUP, "kind": "ClusterRole", "name": READ_ONLY_USER},
            "subjects": [{"apiGroup": RBAC_GROUP, "kind": "User", "name": READ_ONLY_USER}],
        });
        store.put_object(RBAC_GROUP, "ClusterRoleBinding", "clusterrolebindings", binding).await?;
        Ok(store)
    }

    /// Returns a warning if the API server cannot decrypt the first few Secrets.
    pub(super) async fn check_secrets_readable(&self) -> Result<Option<Notice>, Error> {
        let secrets = self.read_page("secrets/", &[]).await?;
        let has_unreadable =
            secrets.iter().any(|secret| self.encryption.open(&secret.key, &secret.value).is_none());
        let warning = "Secrets are encrypted at rest and cannot be read without the encryption \
                       keys; pass --encryption-config FILE";
        Ok(has_unreadable.then(|| NoticeKind::OpenSecretsEncrypted.with(warning)))
    }

    /// Writes the ClusterRole of the read-only user.
    ///
    /// `kubectl diff` sends a write as a dry run, and RBAC cannot distinguish the two. With
    /// `allow_dry_runs`, the role therefore grants the write verbs, and the admission policy
    /// rejects everything but dry runs. The admission API group is excluded, because policies do
    /// not apply to it.
    pub(super) async fn put_read_only_role(&self, allow_dry_runs: bool) -> Result<(), Error> {
        let groups: Vec<_> = self
            .api_groups
            .iter()
            .filter(|group| ![ADMISSION_GROUP, "*"].contains(&group.as_str()))
            .collect();
        let mut rules = vec![
            json!({"apiGroups": ["*"], "resources": ["*"], "verbs": ["get", "list", "watch"]}),
            json!({"nonResourceURLs": ["*"], "verbs": ["get"]}),
        ];
        if allow_dry_runs {
            rules.push(
                json!({"apiGroups": groups, "resources": ["*"], "verbs": ["create", "patch"]}),
            );
        }
        self.put_object(RBAC_GROUP, "ClusterRole", "clusterroles", json!({"rules": rules})).await
    }

    /// Writes an admission policy that rejects the read-only user's writes, except for dry runs.
    async fn put_admission_policy(&self) -> Result<(), Error> {
        let all_resources = json!({
            "apiGroups": ["*"], "apiVersions": ["*"], "operations": ["*"], "resources": ["*/*"],
        });
        let allowed = format!("request.userInfo.username != '{READ_ONLY_USER}' || request.dryRun");
        let policy = json!({"spec": {
            "failurePolicy": "Fail",
            "matchConstraints": {"resourceRules": [all_resources]},
            "validations": [{
                "expression": allowed,
                "message": WRITE_REJECTED_MESSAGE,
                "reason": "Forbidden",
            }],
        }});
        self.put_object(
            ADMISSION_GROUP,
            "ValidatingAdmissionPolicy",
            "validatingadmissionpolicies",
            policy,
        )
        .await?;
        let binding =
            json!({"spec": {"policyName": READ_ONLY_USER, "validationActions": ["Deny"]}});
        let plural = "validatingadmissionpolicybindings";
        self.put_object(ADMISSION_GROUP, "ValidatingAdmissionPolicyBinding", plural, binding).await
    }

    /// Adds the type and metadata to `object`, and stores it under the name [`READ_ONLY_USER`].
    async fn put_object(
        &self,
        group: &str,
        kind: &str,
        plural: &str,
        mut object: Value,
    ) -> Result<(), Error> {
        object["apiVersion"] = format!("{group}/v1").into();
        object["kind"] = kind.into();
        object["metadata"] =
            json!({"name": READ_ONLY_USER, "uid": format!("{READ_ONLY_USER}-{plural}")});
        self.put_unencrypted(
            format!("{}{plural}/{READ_ONLY_USER}", self.key_prefix).into(),
            &object,
        )
        .await
    }

    /// Stores `object` as unencrypted JSON. Fails if the API server would be unable to read it.
    async fn put_unencrypted(&self, key: Vec<u8>, object: &Value) -> Result<(), Error> {
        let value = object.to_string();
        if self.encryption.open(&key, value.as_bytes()).is_none() {
            let problem = "the encryption configuration prevents the API server from reading \
                        unencrypted objects, but etcdr needs to add such objects to the temporary \
                        copy";
            let advice = "Copy the --encryption-config file, add `identity: {}` as the last \
                provider, and pass that copy instead.";
            return Err(Error::unfit(problem, advice));
        }
        Ok(self.client.writer().put(key, value, 0).await.map(drop)?)
    }

    /// Returns the first known Kubernetes key prefix that contains namespaces.
    async fn find_key_prefix(&self) -> Result<&'static str, Error> {
        for prefix in PREFIXES {
            if !self.read_page(&format!("{prefix}namespaces/"), &[]).await?.is_empty() {
                return Ok(prefix);
            }
        }
        Err(Error::unfit(
            "this backup contains no Kubernetes namespaces",
            "Run the command without --kube-apiserver.",
        ))
    }

    /// Deletes the APIServices that refer to a service or cannot be read.
    async fn remove_remote_api_services(&self) -> Result<(), Error> {
        let directory = "apiregistration.k8s.io/apiservices/";
        let mut page = self.read_page(directory, &[]).await?;
        while !page.is_empty() {
            for entry in &page {
                let value = self.encryption.open(&entry.key, &entry.value);
                if value.and_then(|value| has_service(&value)) != Some(false) {
                    self.client.writer().delete_range(entry.key.clone(), "").await?;
                }
            }
            page = self.read_page(directory, &page).await?;
        }
        Ok(())
    }

    /// Disables the conversion webhooks of all CRDs, and adds their API groups to `api_groups`.
    async fn remove_conversion_webhooks(&mut self) -> Result<(), Error> {
        let mut page = self.read_page(CRD_KEY_PREFIX, &[]).await?;
        while !page.is_empty() {
            for entry in &page {
                let (kind, decoded) = {
                    let object = self.encryption.object(&entry.key, &entry.value);
                    (object.defined_kind(), object.decode(UnknownFields::Omitted))
                };
                let Some(kind) = kind else { continue };
                self.api_groups.insert(kind.group);
                let Some(decoded) = decoded else { continue };
                let mut definition = decoded.json;
                let conversion = definition.pointer_mut("/spec/conversion");
                if let Some(conversion) =
                    conversion.filter(|conversion| conversion["strategy"] == "Webhook")
                {
                    *conversion = json!({"strategy": "None"});
                    self.put_unencrypted(entry.key.to_vec(), &definition).await?;
                }
            }
            page = self.read_page(CRD_KEY_PREFIX, &page).await?;
        }
        Ok(())
    }

    /// Reads the page of keys under `directory` that follows `previous_page`. An empty
    /// `previous_page` reads the first page.
    async fn read_page(
        &self,
        directory: &str,
        previous_page: &[pb::KeyValue],
    ) -> Result<Vec<pb::KeyValue>, Error> {
        let (start, end) = self.key_range(directory);
        let key =
            previous_page.last().map_or(start.into(), |last| [&last.key[..], &[0]].concat()).into();
        let request = pb::RangeRequest {
            key,
            range_end: end.into(),
            limit: RANGE_PAGE_SIZE,
            ..Default::default()
        };
        Ok(self.client.range(request).await?.kvs)
    }

    /// Returns the start and end of the key range under `directory`. The end uses `0`, the byte
    /// that follows `/`.
    fn key_range(&self, directory: &str) -> (String, String) {
        let name = format!("{}{}", self.key_prefix, directory.trim_end_matches('/'));
        (format!("{name}/"), format!("{name}0"))
    }
}
