//! Gives the cluster the new address of a control-plane host, through that host's own API server.

use std::fs;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_node::CertificateScope;
use etcdr_repository::BoxError;
use etcdr_schemas::report::RecoverInstruction;
use etcdr_setup::support::wait::{Event, PollTimer};
use reqwest::Method;
use serde_json::{Value, json};

use super::api_server::ApiServerClient;
use crate::kubeadm::host::Host;
use crate::readdress::{
    AddressChange, contains_address, first_address, replace_addresses, replacement_command,
};
use crate::relocation::{MoveChecklist, Moved};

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
const KUBE_PROXY_LABEL: &str = "k8s-app=kube-proxy";
/// The number of Nodes up to which each gets an instruction of its own.
const MAX_NAMED_NODES: usize = 10;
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
    let mut checklist = MoveChecklist::default();
    let api_server = match ApiServerClient::new(host, kubernetes_dir) {
        Ok(api_server) => api_server,
        Err(error) => {
            if host.api_server.is_some() {
                checklist.redirections.push(manual_update_task(moved.change, &error));
            }
            return checklist;
        }
    };

    let mut announcement = Announcement { api_server, moved, checklist };
    if let Err(error) = announcement.update_endpoint(&host.name).await {
        announcement.checklist.redirections.push(manual_update_task(moved.change, &error));
    }

    // The kubelet may reach this API server only once the endpoint leads here.
    for task in &announcement.checklist.redirections {
        (moved.on_event)(Event::Info(task));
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

fn manual_update_task((old, new): AddressChange, error: &BoxError) -> String {
    format!(
        "Replace {old} with {new} in the ConfigMaps cluster-info and kube-proxy and in the \
         kubelet.conf of each other Node, because etcdr could not finish that: {error}"
    )
}

/// Replaces an endpoint that restored ConfigMaps have from before an earlier move. `moved_from` is
/// the address of a move that is still to be announced. Returns what was done, in a sentence.
pub(super) async fn replace_former_endpoint(
    host: &Host,
    api_server: &ApiServerClient,
    moved_from: Option<IpAddr>,
) -> Result<Option<String>, BoxError> {
    let Some(pod) = &host.api_server else { return Ok(None) };
    let Some(certificate) = pod.host_path_from_flag("tls-cert-file") else { return Ok(None) };
    let certificate = fs::read(certificate)?;
    let [cluster_info, ..] = CONFIG_MAPS;
    let kubeconfig = read_config_map(api_server, cluster_info).await?;

    let Some(scope) = CertificateScope::from_pem(&certificate) else { return Ok(None) };
    let Some(old) = find_former_endpoint(&kubeconfig, &scope.names) else { return Ok(None) };
    if moved_from == Some(old) {
        return Ok(None);
    }
    let Some(new) = pod.flag("advertise-address").and_then(first_address) else { return Ok(None) };

    // cluster-info comes last, so that an interrupted run finds the old address again.
    let mut done = Vec::new();
    for config_map in CONFIG_MAPS.into_iter().rev() {
        update_config_map(api_server, config_map, (old, new), &mut done).await?;
    }
    Ok(Some(format!("Replaced the former address {old} with {new}: {}", done.join(", "))))
}

/// Returns the address of a kubeconfig's server, if no client could use it for an API server whose
/// certificate has these `names`. Every API server's certificate has the current endpoint.
fn find_former_endpoint(kubeconfig: &str, names: &[String]) -> Option<IpAddr> {
    let server = kubeconfig.lines().find_map(|line| line.trim().strip_prefix("server:"))?;
    let address = first_address(server)?;
    if names.contains(&address.to_string()) {
        return None;
    }
    Some(address)
}

/// Returns the value of a ConfigMap's key, which is empty if either does not exist.
async fn read_config_map(
    api_server: &ApiServerClient,
    [namespace, name, key]: [&str; 3],
) -> Result<String, BoxError> {
    let path =
        format!("/api/v1/namespaces/{namespace}/configmaps?fieldSelector=metadata.name={name}");
    let list: Value = serde_json::from_slice(&api_server.get(&path).await?)?;
    Ok(list["items"][0]["data"][key].as_str().unwrap_or_default().to_owned())
}

/// Replaces an address in a ConfigMap, and adds what it did to `done`. Returns `true` if the
/// ConfigMap has the new address, which an interrupted run may have put there.
async fn update_config_map(
    api_server: &ApiServerClient,
    config_map @ [namespace, name, key]: [&str; 3],
    change: AddressChange,
    done: &mut Vec<String>,
) -> Result<bool, BoxError> {
    let text = read_config_map(api_server, config_map).await?;
    let updated = replace_addresses(&text, &[change]);
    if updated != text {
        let path = format!("/api/v1/namespaces/{namespace}/configmaps/{name}");
        api_server.patch(&path, &json!({"data": {key: updated}})).await?;
        done.push(format!("updated the ConfigMap {name}"));
    }

    let has_new_address = contains_address(&updated, change.1);
    if has_new_address && name == "kube-proxy" {
        // A rolling update would wait for the pod of any Node that is not ready.
        let path = format!("/api/v1/namespaces/{namespace}/pods?labelSelector={KUBE_PROXY_LABEL}");
        api_server.send(Method::DELETE, &path, None).await?;
        done.push("deleted the pods of kube-proxy".to_owned());
    }
    Ok(has_new_address)
}

impl Announcement<'_> {
    async fn get(&self, path: &str) -> Result<Value, BoxError> {
        Ok(serde_json::from_slice(&self.api_server.get(path).await?)?)
    }

    /// Updates the ConfigMaps that have the old address, and says what else must follow.
    async fn update_endpoint(&mut self, own_node: &str) -> Result<(), BoxError> {
        let change @ (old, new) = self.moved.change;
        let mut is_endpoint = false;
        for config_map @ [_, name, _] in CONFIG_MAPS {
            let done = &mut self.checklist.done;
            let is_used = update_config_map(&self.api_server, config_map, change, done).await?;
            if is_used && name == "cluster-info" {
                is_endpoint = true;
            }
        }

        if is_endpoint {
            return self.instruct_other_nodes(own_node).await;
        }
        self.checklist.redirections.push(format!(
            "Point the DNS name or the load balancer of the control-plane endpoint to {new} \
             instead of {old}, within five minutes, or Kubernetes evicts the workers' pods"
        ));
        self.checklist.tasks.push(format!(
            "If the endpoint's name is in /etc/hosts, change it on every Node. Pods have a copy of \
             that file, so then run: kubectl -n kube-system delete pods -l {KUBE_PROXY_LABEL}"
        ));
        Ok(())
    }

    /// Before kubeadm 1.33, the kubelets of control-plane hosts use the endpoint as workers do. The
    /// command changes nothing in a file that has another address.
    async fn instruct_other_nodes(&mut self, own_node: &str) -> Result<(), BoxError> {
        let change = self.moved.change;
        let nodes = self.get(&format!("/api/v1/nodes?limit={MAX_LISTED_OBJECTS}")).await?;
        let names: Vec<_> = items(&nodes)
            .filter_map(|node| node["metadata"]["name"].as_str())
            .filter(|name| *name != own_node)
            .collect();

        if names.len() <= MAX_NAMED_NODES {
            for name in names {
                self.checklist.instructions.push(kubelet_instruction(Some(name), change));
            }
        } else {
            self.checklist.instructions.push(kubelet_instruction(None, change));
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
            let cause = match self.get(&path).await {
                Ok(lease) if is_renewed_after(&lease, self.moved.since) => {
                    self.checklist.done.push(format!("saw the Node {node} renew its lease"));
                    return;
                }
                Ok(_) => String::new(),
                Err(error) => format!(" ({error})"),
            };

            if !wait.sleep_before_retry(LEASE_TIMEOUT, "the kubelet to renew its lease").await {
                self.checklist.tasks.push(format!(
                    "The Node {node} has not renewed its lease{cause}. If that remains so once \
                     the endpoint leads here, run: journalctl -u kubelet -n 50 --no-pager"
                ));
                return;
            }
        }
    }

    async fn list_old_address(&mut self) {
        let (old, _) = self.moved.change;
        for (group, resource) in SEARCHED_RESOURCES {
            let list = self.get(&format!("{group}/{resource}?limit={MAX_LISTED_OBJECTS}")).await;
            let is_complete =
                list.as_ref().is_ok_and(|list| list["metadata"]["continue"].is_null());
            let list = list.unwrap_or_default();

            let names: Vec<_> =
                items(&list).filter(|object| has_address(object, old)).map(full_name).collect();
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

/// Returns the instruction for the kubelet of `host`, or for those of all other Nodes.
fn kubelet_instruction(host: Option<&str>, change: AddressChange) -> RecoverInstruction {
    RecoverInstruction {
        host: host.map(str::to_owned),
        why: format!(
            "Give {} the new address within five minutes, or Kubernetes evicts its pods:",
            host.unwrap_or("each worker and each other control-plane host")
        ),
        commands: vec![
            replacement_command(change, "/etc/kubernetes/kubelet.conf"),
            "systemctl restart kubelet".to_owned(),
        ],
    }
}

fn is_renewed_after(lease: &Value, since: DateTime<Utc>) -> bool {
    let Some(renewed_at) = lease["spec"]["renewTime"].as_str() else { return false };
    renewed_at.parse::<DateTime<Utc>>().is_ok_and(|time| time > since)
}

fn has_address(object: &Value, address: IpAddr) -> bool {
    let text = format!("{} {}", object["data"], object["spec"]);
    contains_address(&text.replace("\\n", " "), address)
}

/// Returns the name of an object, after its namespace if it has one.
fn full_name(object: &Value) -> String {
    let fields = ["namespace", "name"];
    let parts: Vec<_> =
        fields.iter().filter_map(|field| object["metadata"][field].as_str()).collect();
    parts.join("/")
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list["items"].as_array().into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_is_former_only_if_the_certificate_lacks_its_address() {
        let names = ["api.example", "10.0.0.2", "10.0.0.100", "fd00::2"].map(str::to_owned);
        for (server, expected) in [
            ("https://10.0.0.1:6443", Some("10.0.0.1")),
            ("https://[fd00::1]:6443", Some("fd00::1")),
            ("https://10.0.0.2:6443", None),
            ("https://[fd00::2]:6443", None),
            ("https://10.0.0.100:443", None),
            ("https://other.example:6443", None),
            ("", None),
        ] {
            let kubeconfig = format!("clusters:\n- cluster:\n    server: {server}\n");
            let found = find_former_endpoint(&kubeconfig, &names).map(|it| it.to_string());
            assert_eq!(found.as_deref(), expected, "{server}");
        }
    }
}
