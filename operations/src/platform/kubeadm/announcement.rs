//! Gives the cluster the new address of a control-plane host, through that host's own API server.

use std::path::Path;
use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_repository::BoxError;
use etcdr_schemas::report::RecoverInstruction;
use serde_json::{Value, json};

use super::api_server::ApiServerClient;
use crate::platform::kubeadm::host::Host;
use crate::platform::readdress::{contains_address, replace_addresses, replacement_command};
use crate::platform::relocation::{MoveChecklist, Moved};
use crate::support::wait::PollTimer;

/// The ConfigMaps that name the API server, as their namespace, their name and their key.
const CONFIG_MAPS: [[&str; 3]; 3] = [
    ["kube-public", "cluster-info", "kubeconfig"],
    ["kube-system", "kube-proxy", "kubeconfig.conf"],
    ["kube-system", "kubeadm-config", "ClusterConfiguration"],
];
/// The resources that are searched for the old address. The status of an object corrects itself.
const SEARCHED_RESOURCES: [(&str, &str); 6] = [
    ("/api/v1", "configmaps"),
    ("/api/v1", "services"),
    ("/api/v1", "persistentvolumes"),
    ("/apis/apps/v1", "daemonsets"),
    ("/apis/apps/v1", "deployments"),
    ("/apis/apps/v1", "statefulsets"),
];
const MAX_LISTED_OBJECTS: usize = 500;
/// The number of workers up to which each gets an instruction of its own.
const MAX_NAMED_WORKERS: usize = 10;
const LEASE_TIMEOUT: Duration = Duration::from_secs(60);

struct Announcement<'a> {
    api_server: ApiServerClient,
    moved: &'a Moved<'a>,
    checklist: MoveChecklist,
}

pub(super) async fn announce(
    host: &Host,
    kubernetes_dir: &Path,
    moved: &Moved<'_>,
) -> MoveChecklist {
    let (old, new) = moved.change;
    let by_hand = |error: BoxError| {
        format!(
            "Replace {old} with {new} in the ConfigMaps cluster-info and kube-proxy and in each \
         worker's kubelet.conf, because etcdr could not finish that: {error}"
        )
    };
    let mut checklist = MoveChecklist::default();
    let api_server = match ApiServerClient::new(host, kubernetes_dir) {
        Ok(api_server) => api_server,
        Err(error) => {
            checklist.redirections.extend(host.api_server.is_some().then(|| by_hand(error)));
            return checklist;
        }
    };

    let mut announcement = Announcement { api_server, moved, checklist };
    if let Err(error) = announcement.update_endpoint().await {
        announcement.checklist.redirections.push(by_hand(error));
    }
    announcement.wait_for_lease(&host.name).await;
    announcement.list_old_address().await;
    announcement.checklist.tasks.push(
        "Check the kubelet's --node-ip, the network plug-in, any virtual IP and local volumes. If \
         a cloud provider names the Nodes, join a new host and then delete this Node"
            .to_owned(),
    );
    announcement.checklist
}

impl Announcement<'_> {
    async fn get(&self, path: &str) -> Result<Value, BoxError> {
        Ok(serde_json::from_slice(&self.api_server.get(path).await?)?)
    }

    /// Returns the object `name` of a collection, or null if there is none.
    async fn find(&self, collection: &str, name: &str) -> Result<Value, BoxError> {
        let list = self.get(&format!("{collection}?fieldSelector=metadata.name={name}")).await?;
        Ok(list["items"][0].clone())
    }

    /// Updates the ConfigMaps that have the old address, and says what else must follow.
    async fn update_endpoint(&mut self) -> Result<(), BoxError> {
        let (old, new) = self.moved.change;
        let mut is_endpoint = false;
        for [namespace, name, key] in CONFIG_MAPS {
            let collection = format!("/api/v1/namespaces/{namespace}/configmaps");
            let object = self.find(&collection, name).await?;
            let text = object["data"][key].as_str().unwrap_or_default();
            let updated = replace_addresses(text, &[(old, new)]);
            if updated != text {
                let patch = json!({"data": {key: updated}});
                self.api_server.patch(&format!("{collection}/{name}"), &patch).await?;
                self.checklist.done.push(format!("updated the ConfigMap {name}"));
            }
            // An interrupted run may have made the change.
            match name {
                "cluster-info" => is_endpoint = contains_address(&updated, new),
                "kube-proxy" if contains_address(&updated, new) => {
                    self.restart_kube_proxy().await?;
                }
                _ => {}
            }
        }

        if is_endpoint {
            return self.instruct_workers().await;
        }
        self.checklist.redirections.push(format!(
            "Point the DNS name or the load balancer of the control-plane endpoint to {new} \
             instead of {old}, within five minutes, or Kubernetes evicts the workers' pods"
        ));
        Ok(())
    }

    async fn restart_kube_proxy(&self) -> Result<(), BoxError> {
        let collection = "/apis/apps/v1/namespaces/kube-system/daemonsets";
        if self.find(collection, "kube-proxy").await?.is_null() {
            return Ok(());
        }
        let annotations = json!({"kubectl.kubernetes.io/restartedAt": self.moved.since});
        let patch = json!({"spec": {"template": {"metadata": {"annotations": annotations}}}});
        self.api_server.patch(&format!("{collection}/kube-proxy"), &patch).await
    }

    async fn instruct_workers(&mut self) -> Result<(), BoxError> {
        let change = self.moved.change;
        let selector = "labelSelector=!node-role.kubernetes.io/control-plane";
        let nodes =
            self.get(&format!("/api/v1/nodes?{selector}&limit={MAX_LISTED_OBJECTS}")).await?;
        let names: Vec<_> =
            items(&nodes).filter_map(|it| it["metadata"]["name"].as_str()).collect();
        let instruction = |host: Option<&str>| RecoverInstruction {
            host: host.map(str::to_owned),
            why: format!(
                "Give {} the new address within five minutes, or Kubernetes evicts its pods:",
                host.unwrap_or("each worker")
            ),
            commands: vec![
                replacement_command(change, "/etc/kubernetes/kubelet.conf"),
                "systemctl restart kubelet".to_owned(),
            ],
        };
        if names.len() <= MAX_NAMED_WORKERS {
            self.checklist.instructions.extend(names.into_iter().map(Some).map(instruction));
        } else {
            self.checklist.instructions.push(instruction(None));
        }

        self.checklist.instructions.push(RecoverInstruction {
            host: None,
            why: "Update every other copy of a kubeconfig, such as:".to_owned(),
            commands: vec![replacement_command(change, "~/.kube/config")],
        });
        Ok(())
    }

    /// Waits for a sign of the kubelet. A restored Node is `Ready` whether or not it has one.
    async fn wait_for_lease(&mut self, node: &str) {
        let path = format!("/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/{node}");
        let mut wait = PollTimer::start(self.moved.on_event);
        loop {
            let lease = self.get(&path).await.unwrap_or_default();
            let renewed_at = lease["spec"]["renewTime"].as_str().map(str::parse::<DateTime<Utc>>);
            if matches!(renewed_at, Some(Ok(time)) if time > self.moved.since) {
                return self.checklist.done.push(format!("saw the Node {node} renew its lease"));
            }
            if !wait.sleep_before_retry(LEASE_TIMEOUT, "the kubelet to renew its lease").await {
                return self.checklist.tasks.push(format!(
                    "The Node {node} has not renewed its lease. If that remains so once the \
                     endpoint leads here, run: journalctl -u kubelet -n 50 --no-pager"
                ));
            }
        }
    }

    async fn list_old_address(&mut self) {
        let (old, _) = self.moved.change;
        for (group, resource) in SEARCHED_RESOURCES {
            let list = self.get(&format!("{group}/{resource}?limit={MAX_LISTED_OBJECTS}")).await;
            let is_complete = list.as_ref().is_ok_and(|it| it["metadata"]["continue"].is_null());
            let list = list.unwrap_or_default();

            let has_address = |object: &&Value| {
                let text = format!("{} {}", object["data"], object["spec"]);
                contains_address(&text.replace("\\n", " "), old)
            };
            let name = |object: &Value| {
                let parts = ["namespace", "name"].map(|field| object["metadata"][field].as_str());
                parts.into_iter().flatten().collect::<Vec<_>>().join("/")
            };
            let names: Vec<_> = items(&list).filter(has_address).map(name).collect();
            if !names.is_empty() {
                let task =
                    format!("Update the {resource} that contain {old}: {}", names.join(", "));
                self.checklist.tasks.push(task);
            }
            if !is_complete {
                self.checklist.tasks.push(format!(
                    "Search the {resource}, not all of which were read: kubectl get {resource} -A \
                     -o yaml | grep -wF {old}"
                ));
            }
        }
    }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list["items"].as_array().into_iter().flatten()
}
