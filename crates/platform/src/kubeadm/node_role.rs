//! Marks this host's Node as a control-plane node again. A kubelet whose Node was deleted registers
//! a new one without kubeadm's label and taint, so control-plane DaemonSets do not run on it.

use std::time::Duration;

use etcdr_repository::BoxError;
use etcdr_schemas::manifest::Member;
use etcdr_setup::support::wait::{EventCallback, PollTimer};
use serde_json::{Map, Value, json};

use super::api_server::ApiServerClient;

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
    let Some(marked) = list["items"].as_array() else { return Ok(false) };
    if marked.iter().any(|node| is_named(node, name)) {
        return Ok(false);
    }

    let models: Vec<_> =
        marked.iter().filter(|node| peers.iter().any(|peer| is_named(node, &peer.name))).collect();
    // Without a model, Nodes may not be named like members in this cluster.
    if models.is_empty() {
        return Ok(false);
    }

    let mut wait = PollTimer::start(on_event);
    loop {
        let Err(error) = mark_node(api_server, name, &models).await else { return Ok(true) };
        if !wait.sleep_before_retry(REGISTRATION_TIMEOUT, "the kubelet to register its Node").await
        {
            return Err(error);
        }
    }
}

fn is_named(node: &Value, name: &str) -> bool {
    node["metadata"]["name"] == name
}

async fn mark_node(
    api_server: &ApiServerClient,
    name: &str,
    models: &[&Value],
) -> Result<(), BoxError> {
    let path = format!("/api/v1/nodes/{name}");
    let node = serde_json::from_slice(&api_server.get(&path).await?)?;
    api_server.patch(&path, &role_patch(&node, models)).await
}

/// Returns the merge patch that adds the marks on which all `models` agree. It replaces the list of
/// taints, so it applies only to this version of `node`.
fn role_patch(node: &Value, models: &[&Value]) -> Value {
    let mut taints = node["spec"]["taints"].as_array().cloned().unwrap_or_default();
    if role_taint(node).is_none()
        && let Some(taint) = common_value(models, role_taint)
    {
        taints.push(taint.clone());
    }

    json!({
        "metadata": {
            "resourceVersion": node["metadata"]["resourceVersion"],
            "labels": common_marks(models, "labels"),
            "annotations": common_marks(models, "annotations"),
        },
        "spec": {"taints": taints},
    })
}

fn role_taint(node: &Value) -> Option<&Value> {
    node["spec"]["taints"].as_array()?.iter().find(|taint| taint["key"] == ROLE)
}

/// Returns those [`MARKS`] of one `kind` on which all `models` agree.
fn common_marks(models: &[&Value], kind: &str) -> Map<String, Value> {
    let mut marks = Map::new();
    for (mark_kind, key) in MARKS {
        if mark_kind == kind
            && let Some(value) = common_value(models, |model| model["metadata"][kind].get(key))
        {
            marks.insert(key.to_owned(), value.clone());
        }
    }
    marks
}

/// Returns the value that `read` finds in each of the `models`, if it is the same in all.
fn common_value<'a>(
    models: &[&'a Value],
    read: impl Fn(&'a Value) -> Option<&'a Value>,
) -> Option<&'a Value> {
    let first = read(models.first()?)?;
    if models.iter().all(|model| read(model) == Some(first)) { Some(first) } else { None }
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
