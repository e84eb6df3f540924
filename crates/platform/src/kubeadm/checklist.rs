//! Queries the API server of a restored cluster for objects that need attention. The objects date
//! from the recovery point, but the hosts, volumes and services that they refer to may have changed
//! since.

use etcdr_repository::BoxError;
use serde_json::Value;

use super::api_server::ApiServerClient;
use crate::instructions::format_abbreviated_list;
use crate::kubeadm::host::Host;

/// The maximum number of objects of each kind to check.
const MAX_CHECKED_OBJECTS_PER_KIND: usize = 500;

/// A post-restore check of one kind of Kubernetes object.
struct PostRestoreCheck {
    /// The API path that lists the objects.
    api_path: &'static str,
    /// Returns `true` if an object needs attention. The second argument is the name of this host.
    needs_attention: fn(&Value, &str) -> bool,
    /// The advice that precedes the names of the affected objects.
    advice: &'static str,
}

const POST_RESTORE_CHECKS: [PostRestoreCheck; 6] = [
    PostRestoreCheck {
        api_path: "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations",
        needs_attention: has_fail_closed_webhook,
        advice: "Check that these validating webhooks are running, or writes will fail",
    },
    PostRestoreCheck {
        api_path: "/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations",
        needs_attention: has_fail_closed_webhook,
        advice: "Check that these mutating webhooks are running, or writes will fail",
    },
    PostRestoreCheck {
        api_path: "/api/v1/nodes",
        needs_attention: |node, host| node["metadata"]["name"] != host,
        advice: "Delete any of these nodes that are lost. Restart the kubelet on the remaining \
                 nodes, unless they rejoin with `etcdr recover --join URL`",
    },
    PostRestoreCheck {
        api_path: "/apis/apiregistration.k8s.io/v1/apiservices",
        needs_attention: |api, _| {
            json_array_items(&api["status"]["conditions"])
                .any(|condition| condition["status"] == "False")
        },
        advice: "Check these aggregated APIs, which are unavailable",
    },
    PostRestoreCheck {
        api_path: "/api/v1/persistentvolumes",
        needs_attention: |_, _| true,
        advice: "Compare these volumes with those that currently exist at your provider",
    },
    PostRestoreCheck {
        api_path: "/api/v1/services",
        needs_attention: |service, _| service["spec"]["type"] == "LoadBalancer",
        advice: "Compare these load balancers with those that currently exist at your provider",
    },
];

/// Returns the elements of a JSON array, or nothing if the value is not an array.
fn json_array_items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Returns `true` if a webhook configuration rejects requests while one of its webhooks is down.
fn has_fail_closed_webhook(configuration: &Value, _: &str) -> bool {
    json_array_items(&configuration["webhooks"]).any(|webhook| webhook["failurePolicy"] != "Ignore")
}

impl PostRestoreCheck {
    /// Returns the advice with the names of the objects in `list` that need attention, or `None` if
    /// there is nothing to report.
    fn finding(&self, list: &Value, host: &str) -> Option<String> {
        let affected =
            json_array_items(&list["items"]).filter(|object| (self.needs_attention)(object, host));
        let names: Vec<_> =
            affected.filter_map(|object| object["metadata"]["name"].as_str()).collect();

        let mut shown = format_abbreviated_list(&names);
        if list["metadata"]["continue"].as_str().is_some_and(|token| !token.is_empty()) {
            shown += &format!(" (only {MAX_CHECKED_OBJECTS_PER_KIND} were checked)");
        }

        if shown.is_empty() {
            return None;
        }
        Some(format!("{}: {shown}", self.advice))
    }
}

/// Runs all checks, and returns one sentence for each task that the operator must do.
pub(crate) async fn run(host: &Host, api_server: &ApiServerClient) -> Vec<String> {
    match run_checks(host, api_server).await {
        Ok(tasks) => tasks,
        Err(error) => vec![manual_checklist_advice(host, &error)],
    }
}

/// Returns the advice to follow the checklist in the restore receipt, because the automatic checks
/// failed.
pub(crate) fn manual_checklist_advice(host: &Host, error: &BoxError) -> String {
    let receipt = format!("{}.etcdr-receipt.txt", host.data_dir.display());
    format!("Follow the checklist in {receipt}, because the automatic checks failed: {error}")
}

async fn run_checks(host: &Host, api_server: &ApiServerClient) -> Result<Vec<String>, BoxError> {
    let mut advice = Vec::new();
    for check in &POST_RESTORE_CHECKS {
        let path = format!("{}?limit={MAX_CHECKED_OBJECTS_PER_KIND}", check.api_path);
        let list = serde_json::from_slice(&api_server.get(&path).await?)?;
        if let Some(finding) = check.finding(&list, &host.name) {
            advice.push(finding);
        }
    }
    Ok(advice)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn checks_report_only_objects_that_need_attention() {
        let webhook = |policy| json!({"webhooks": [{"failurePolicy": policy}]});
        let available = |status| json!({"status": {"conditions": [{"status": status}]}});
        let cases = [
            ("validatingwebhookconfigurations", webhook("Fail"), true),
            ("mutatingwebhookconfigurations", webhook("Ignore"), false),
            ("nodes", json!({}), false),
            ("apiservices", available("True"), false),
            ("apiservices", available("False"), true),
            ("persistentvolumes", json!({}), true),
            ("/services", json!({"spec": {"type": "ClusterIP"}}), false),
            ("/services", json!({"spec": {"type": "LoadBalancer"}}), true),
        ];
        for (kind, mut object, is_reported) in cases {
            object["metadata"] = json!({"name": "cp1"});
            let check =
                POST_RESTORE_CHECKS.iter().find(|check| check.api_path.ends_with(kind)).unwrap();
            let finding = check.finding(&json!({"items": [object]}), "cp1");
            assert_eq!(finding.is_some_and(|text| text.ends_with(": cp1")), is_reported, "{kind}");
        }
    }
}
