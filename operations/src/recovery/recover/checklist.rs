//! Asks the API server of a restored cluster what needs attention. Its objects are from the
//! recovery point, but the machines, volumes and services that they refer to have moved on.

use etcdr_repository::BoxError;
use serde_json::Value;

use super::api_server::ApiServer;
use super::findings::first_few;
use crate::kubernetes::kubeadm::Host;

/// The number of objects of a kind that are checked.
const MAX_OBJECTS: usize = 500;

struct Check {
    path: &'static str,
    /// Whether an object needs attention, given the name of this host.
    applies: fn(&Value, &str) -> bool,
    advice: &'static str,
}

const CHECKS: [Check; 6] = [
    Check {
        path: "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations",
        applies: refuses_when_down,
        advice: "Check that these validating webhooks are running, or writes will fail",
    },
    Check {
        path: "/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations",
        applies: refuses_when_down,
        advice: "Check that these mutating webhooks are running, or writes will fail",
    },
    Check {
        path: "/api/v1/nodes",
        applies: |node, host| node["metadata"]["name"] != host,
        advice: "Delete any of these nodes that are lost. Restart the kubelet on the remaining \
                 nodes, unless they rejoin with `etcdr recover --join URL`",
    },
    Check {
        path: "/apis/apiregistration.k8s.io/v1/apiservices",
        applies: |api, _| items(&api["status"]["conditions"]).any(|one| one["status"] == "False"),
        advice: "Check these aggregated APIs, which are unavailable",
    },
    Check {
        path: "/api/v1/persistentvolumes",
        applies: |_, _| true,
        advice: "Compare these volumes with those that currently exist at your provider",
    },
    Check {
        path: "/api/v1/services",
        applies: |service, _| service["spec"]["type"] == "LoadBalancer",
        advice: "Compare these load balancers with those that currently exist at your provider",
    },
];

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn refuses_when_down(configuration: &Value, _: &str) -> bool {
    items(&configuration["webhooks"]).any(|webhook| webhook["failurePolicy"] != "Ignore")
}

impl Check {
    fn finding(&self, list: &Value, host: &str) -> Option<String> {
        let found = items(&list["items"]).filter(|object| (self.applies)(object, host));
        let names: Vec<_> = found.filter_map(|one| one["metadata"]["name"].as_str()).collect();
        let mut shown = first_few(&names);
        if list["metadata"]["continue"].as_str().is_some_and(|more| !more.is_empty()) {
            shown += &format!(" (only {MAX_OBJECTS} were checked)");
        }
        (!shown.is_empty()).then(|| format!("{}: {shown}", self.advice))
    }
}

/// Returns what the operator has to do, one sentence each.
pub(super) async fn run(host: &Host, api_server: &ApiServer) -> Vec<String> {
    findings(host, api_server).await.unwrap_or_else(|error| vec![manual_checklist(host, &error)])
}

pub(super) fn manual_checklist(host: &Host, error: &BoxError) -> String {
    let receipt = format!("{}.etcdr-receipt.txt", host.data_dir.display());
    format!("Follow the checklist in {receipt}, because the automatic checks failed: {error}")
}

async fn findings(host: &Host, api_server: &ApiServer) -> Result<Vec<String>, BoxError> {
    let mut found = Vec::new();
    for check in &CHECKS {
        let body = api_server.get(&format!("{}?limit={MAX_OBJECTS}", check.path)).await?;
        found.extend(check.finding(&serde_json::from_slice(&body)?, &host.name));
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_what_needs_a_person_is_named() {
        let webhook = |policy| json!({"webhooks": [{"failurePolicy": policy}]});
        let available = |status| json!({"status": {"conditions": [{"status": status}]}});
        let rows = [
            ("validatingwebhookconfigurations", webhook("Fail"), true),
            ("mutatingwebhookconfigurations", webhook("Ignore"), false),
            ("nodes", json!({}), false),
            ("apiservices", available("True"), false),
            ("apiservices", available("False"), true),
            ("persistentvolumes", json!({}), true),
            ("/services", json!({"spec": {"type": "ClusterIP"}}), false),
            ("/services", json!({"spec": {"type": "LoadBalancer"}}), true),
        ];
        for (kind, mut object, named) in rows {
            object["metadata"] = json!({"name": "cp1"});
            let check = CHECKS.iter().find(|check| check.path.ends_with(kind)).unwrap();
            let finding = check.finding(&json!({"items": [object]}), "cp1");
            assert_eq!(finding.is_some_and(|text| text.ends_with(": cp1")), named, "{kind}");
        }
    }
}
