//! Marks this host's Node as a control-plane node again. A kubelet whose Node was deleted registers
//! a new one without kubeadm's label and taint, so control-plane DaemonSets do not run on it.

use std::time::Duration;

use etcdr_repository::BoxError;
use etcdr_schemas::manifest::Member;
use serde_json::{Map, Value, json};

use super::api_server::ApiServerClient;
use crate::support::wait::{EventCallback, PollTimer};

/// The key of kubeadm's label and of its taint.
const ROLE: &str = "node-role.kubernetes.io/control-plane";
/// The labels and annotations that kubeadm sets on a control-plane node.
const MARKS: [(&str, &str); 3] = [
    ("labels", ROLE),
    ("labels", "node.kubernetes.io/exclude-from-external-load-balancers"),
    ("annotations", "kubeadm.alpha.kubernetes.io/cri-socket"),
];
/// The maximum time for the kubelet to register its Node.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(60);

/// Gives the Node `name` the marks that the Nodes of all `peers` have. Returns `true` if it lacked
/// them.
pub(crate) async fn restore_role(
    api_server: &ApiServerClient,
    name: &str,
    peers: &[&Member],
    on_event: EventCallback<'_>,
) -> Result<bool, BoxError> {
    let list = api_server.get(&format!("/api/v1/nodes?labelSelector={ROLE}")).await?;
    let list: Value = serde_json::from_slice(&list)?;
    let marked = || list["items"].as_array().into_iter().flatten();
    let is_peer = |node: &&Value| peers.iter().any(|peer| node["metadata"]["name"] == *peer.name);
    let models: Vec<_> = marked().filter(is_peer).collect();
    // Without a model, Nodes may not be named like members in this cluster.
    if models.is_empty() || marked().any(|node| node["metadata"]["name"] == name) {
        return Ok(false);
    }

    let path = format!("/api/v1/nodes/{name}");
    let mut wait = PollTimer::start(on_event);
    loop {
        let attempt = async {
            let node = serde_json::from_slice(&api_server.get(&path).await?)?;
            api_server.patch(&path, &role_patch(&node, &models)).await
        };
        let Err(error) = attempt.await else { return Ok(true) };
        if !wait.sleep_before_retry(REGISTRATION_TIMEOUT, "the kubelet to register its Node").await
        {
            return Err(error);
        }
    }
}

/// Returns the merge patch that adds the marks on which all `models` agree. It replaces the list of
/// taints, so it applies only to this version of `node`.
fn role_patch(node: &Value, models: &[&Value]) -> Value {
    let common = |read: &dyn Fn(&Value) -> Option<Value>| {
        let first = read(models.first()?)?;
        models.iter().all(|model| read(model).as_ref() == Some(&first)).then_some(first)
    };
    let taints = |node: &Value| node["spec"]["taints"].as_array().cloned().unwrap_or_default();
    let role_taint = |node: &Value| taints(node).into_iter().find(|taint| taint["key"] == ROLE);
    let marks = |kind: &str| -> Map<String, Value> {
        let keys = MARKS.iter().filter(|(of, _)| *of == kind).map(|(_, key)| *key);
        let value = |key| common(&|model| model["metadata"][kind].get(key).cloned());
        keys.filter_map(|key| Some((key.to_owned(), value(key)?))).collect()
    };

    let mut all_taints = taints(node);
    if role_taint(node).is_none() {
        all_taints.extend(common(&role_taint));
    }
    json!({
        "metadata": {
            "resourceVersion": node["metadata"]["resourceVersion"],
            "labels": marks("labels"),
            "annotations": marks("annotations"),
        },
        "spec": {"taints": all_taints},
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_gets_the_taint_only_if_all_other_control_plane_nodes_have_it() {
        let role = json!({"key": ROLE, "effect": "NoSchedule"});
        let own = json!({"key": "node.kubernetes.io/not-ready"});
        let metadata = json!({"labels": {ROLE: "", "zone": "a"}});
        let node = |taints: &[&Value]| json!({"metadata": metadata, "spec": {"taints": taints}});
        let cases = [
            (node(&[&own]), [node(&[&role]), node(&[&role])], json!([own, role])),
            (node(&[&own]), [node(&[&role]), node(&[])], json!([own])),
            (node(&[&role]), [node(&[&role]), node(&[&role])], json!([role])),
        ];
        for (target, models, expected) in cases {
            let patch = role_patch(&target, &models.each_ref());
            assert_eq!(patch["spec"]["taints"], expected);
            assert_eq!(patch["metadata"]["labels"], json!({ROLE: ""}));
        }
    }
}
