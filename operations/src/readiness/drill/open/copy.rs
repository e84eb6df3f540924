//! Makes the copy of a Kubernetes store fit for an API server that has no cluster around it.
//!
//! What would make it call a service is taken out. A role for the reader is put in, as JSON, which
//! an API server reads for every kind.

use std::collections::BTreeSet;

use etcdr_node::Client;
use etcdr_restore_engine::kubernetes::{DEFINITIONS, ObjectKind, PREFIXES, has_service};
use etcdr_schemas::pb::etcd as pb;
use etcdr_schemas::{Notice, NoticeKind};
use serde_json::{Value, json};

use super::Error;
use crate::snapshots::get::EncryptionConfig;

/// The user of the kubeconfig, and the name of the objects that say what it may do.
pub(super) const READER: &str = "etcdr-open";
/// What the API server says to a write.
pub(super) const REFUSAL: &str = "this is a read-only copy of a backup: only dry runs are allowed";

const RBAC: &str = "rbac.authorization.k8s.io";
const ADMISSION: &str = "admissionregistration.k8s.io";
/// Values of one answer, which may have 4 MiB: a definition can have 1.5 MiB.
const PAGE: i64 = 2;

/// The keys of Kubernetes in the etcd of the sandbox.
pub(super) struct Store<'a> {
    client: Client,
    encryption: &'a EncryptionConfig,
    pub(super) prefix: &'static str,
    /// All API groups.
    groups: BTreeSet<String>,
}

impl<'a> Store<'a> {
    /// Removes webhook configurations, conversion webhooks and remote APIServices, and lets the
    /// reader get, list and watch.
    pub(super) async fn isolate(
        client: Client,
        encryption: &'a EncryptionConfig,
    ) -> Result<Self, Error> {
        let groups = ObjectKind::built_in().map(|kind| kind.group).collect();
        let mut store = Self { client, encryption, prefix: "", groups };
        store.prefix = store.find_prefix().await?;
        for kind in ["mutatingwebhookconfigurations/", "validatingwebhookconfigurations/"] {
            let (first, end) = store.range(kind);
            store.client.writer().delete_range(first, end).await?;
        }
        store.remove_remote_services().await?;
        store.remove_conversions().await?;
        store.put_policy().await?;
        store.put_role(false).await?;
        let binding = json!({
            "roleRef": {"apiGroup": RBAC, "kind": "ClusterRole", "name": READER},
            "subjects": [{"apiGroup": RBAC, "kind": "User", "name": READER}],
        });
        store.put(RBAC, "ClusterRoleBinding", "clusterrolebindings", binding).await?;
        Ok(store)
    }

    /// A warning, where the first Secrets show that the API server cannot list them.
    pub(super) async fn unreadable_secrets(&self) -> Result<Option<Notice>, Error> {
        let secrets = self.page("secrets/", &[]).await?;
        let unreadable =
            secrets.iter().any(|one| self.encryption.open(&one.key, &one.value).is_none());
        let warning = "Secrets are encrypted at rest and cannot be read without the encryption \
                       keys; pass --encryption-config FILE";
        Ok(unreadable.then(|| NoticeKind::OpenSecretsEncrypted.with(warning)))
    }

    /// `kubectl diff` is a dry run of a write, and RBAC cannot tell the two apart: so `dry_runs`
    /// grants the verbs, and the policy refuses all that is no dry run. Policies do not apply to
    /// their own group, which therefore is left out.
    pub(super) async fn put_role(&self, dry_runs: bool) -> Result<(), Error> {
        let groups: Vec<_> =
            self.groups.iter().filter(|one| ![ADMISSION, "*"].contains(&one.as_str())).collect();
        let mut rules = vec![
            json!({"apiGroups": ["*"], "resources": ["*"], "verbs": ["get", "list", "watch"]}),
            json!({"nonResourceURLs": ["*"], "verbs": ["get"]}),
        ];
        if dry_runs {
            rules.push(
                json!({"apiGroups": groups, "resources": ["*"], "verbs": ["create", "patch"]}),
            );
        }
        self.put(RBAC, "ClusterRole", "clusterroles", json!({"rules": rules})).await
    }

    async fn put_policy(&self) -> Result<(), Error> {
        let all = json!({
            "apiGroups": ["*"], "apiVersions": ["*"], "operations": ["*"], "resources": ["*/*"],
        });
        let allowed = format!("request.userInfo.username != '{READER}' || request.dryRun");
        let policy = json!({"spec": {
            "failurePolicy": "Fail",
            "matchConstraints": {"resourceRules": [all]},
            "validations": [{"expression": allowed, "message": REFUSAL, "reason": "Forbidden"}],
        }});
        self.put(ADMISSION, "ValidatingAdmissionPolicy", "validatingadmissionpolicies", policy)
            .await?;
        let binding = json!({"spec": {"policyName": READER, "validationActions": ["Deny"]}});
        let plural = "validatingadmissionpolicybindings";
        self.put(ADMISSION, "ValidatingAdmissionPolicyBinding", plural, binding).await
    }

    async fn put(
        &self,
        group: &str,
        kind: &str,
        plural: &str,
        mut object: Value,
    ) -> Result<(), Error> {
        object["apiVersion"] = format!("{group}/v1").into();
        object["kind"] = kind.into();
        object["metadata"] = json!({"name": READER, "uid": format!("{READER}-{plural}")});
        self.put_plain(format!("{}{plural}/{READER}", self.prefix).into(), &object).await
    }

    async fn put_plain(&self, key: Vec<u8>, object: &Value) -> Result<(), Error> {
        let value = object.to_string();
        if self.encryption.open(&key, value.as_bytes()).is_none() {
            let what = "the encryption configuration prevents the API server from reading \
                        unencrypted objects, but etcdr needs to add such objects to the temporary \
                        copy";
            let next = "Copy the --encryption-config file, add `identity: {}` as the last \
                provider, and pass that copy instead.";
            return Err(Error::unfit(what, next));
        }
        Ok(self.client.writer().put(key, value, 0).await.map(drop)?)
    }

    async fn find_prefix(&self) -> Result<&'static str, Error> {
        for prefix in PREFIXES {
            if !self.page(&format!("{prefix}namespaces/"), &[]).await?.is_empty() {
                return Ok(prefix);
            }
        }
        Err(Error::unfit(
            "this backup contains no Kubernetes namespaces",
            "Run the command without --kube-apiserver.",
        ))
    }

    async fn remove_remote_services(&self) -> Result<(), Error> {
        let folder = "apiregistration.k8s.io/apiservices/";
        let mut page = self.page(folder, &[]).await?;
        while !page.is_empty() {
            for one in &page {
                if self
                    .encryption
                    .open(&one.key, &one.value)
                    .is_none_or(|value| has_service(&value))
                {
                    self.client.writer().delete_range(one.key.clone(), "").await?;
                }
            }
            page = self.page(folder, &page).await?;
        }
        Ok(())
    }

    async fn remove_conversions(&mut self) -> Result<(), Error> {
        let mut page = self.page(DEFINITIONS, &[]).await?;
        while !page.is_empty() {
            for one in &page {
                let value = self.encryption.open(&one.key, &one.value).unwrap_or_default();
                let Some(kind) = ObjectKind::defined_by(&value) else { continue };
                self.groups.insert(kind.group);
                let mut definition: Value = serde_json::from_slice(&value).unwrap_or_default();
                let conversion = definition.pointer_mut("/spec/conversion");
                if let Some(conversion) = conversion.filter(|it| it["strategy"] == "Webhook") {
                    *conversion = json!({"strategy": "None"});
                    self.put_plain(one.key.to_vec(), &definition).await?;
                }
            }
            page = self.page(DEFINITIONS, &page).await?;
        }
        Ok(())
    }

    /// The keys of a folder that follow the page before.
    async fn page(
        &self,
        folder: &str,
        before: &[pb::KeyValue],
    ) -> Result<Vec<pb::KeyValue>, Error> {
        let (first, end) = self.range(folder);
        let key = before.last().map_or(first.into(), |last| [&last.key[..], &[0]].concat()).into();
        let request =
            pb::RangeRequest { key, range_end: end.into(), limit: PAGE, ..Default::default() };
        Ok(self.client.range(request).await?.kvs)
    }

    /// `0` is the byte after `/`.
    fn range(&self, folder: &str) -> (String, String) {
        let name = format!("{}{}", self.prefix, folder.trim_end_matches('/'));
        (format!("{name}/"), format!("{name}0"))
    }
}
