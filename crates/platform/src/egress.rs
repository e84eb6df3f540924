//! The egress configuration of a Kubernetes API server that must not reach its cluster.

use std::path::Path;

use serde_json::json;

/// Returns a configuration that routes every connection but that to etcd to `missing_socket`.
///
/// A copy contains the addresses of real nodes, pods and webhooks.
pub fn blocked_egress_config(missing_socket: &Path) -> String {
    let transport = json!({"uds": {"udsName": missing_socket.display().to_string()}});
    let connection = json!({"proxyProtocol": "HTTPConnect", "transport": transport});
    let selections =
        ["cluster", "controlplane"].map(|name| json!({"name": name, "connection": connection}));
    let config = json!({
        "apiVersion": "apiserver.k8s.io/v1beta1",
        "kind": "EgressSelectorConfiguration",
        "egressSelections": selections,
    });
    config.to_string()
}
