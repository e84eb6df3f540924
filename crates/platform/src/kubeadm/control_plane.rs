//! Starts and checks the Kubernetes components next to etcd.

use std::path::Path;

use etcdr_schemas::manifest::Member;
use etcdr_setup::support::wait::{EventCallback, POD_START_STOP_TIMEOUT, PollTimer};
use futures_util::future::join_all;
use reqwest::Method;
use serde_json::{Value, json};

use super::announcement::replace_former_endpoint;
use super::api_server::ApiServerClient;
use super::checklist;
use super::components::{self, ComponentRestarts};
use super::node_role::restore_role;
use super::pods::StaticPods;
use crate::Error;
use crate::control::Recovered;
use crate::error::unconfirmed_recovery_error;
use crate::kubeadm::host::Host;
use crate::startup::wait_while_starting;

/// Starts the API server and waits until it is ready, then restarts the other control-plane
/// components. Returns the tasks that are left, which after a restore include its checklist.
pub(super) async fn start(
    host: &Host,
    pods: &StaticPods,
    recovered: &Recovered<'_>,
) -> Result<Vec<String>, Error> {
    let Recovered { steps, on_event, .. } = *recovered;
    let mut tasks = Vec::new();
    let mut api_server = None;
    if host.api_server.is_some() {
        pods.install_api_server_manifest()?;
        let directory = pods.kubernetes_dir();
        api_server = Some(wait_for_api_server(host, directory, on_event).await?);
        steps.record("The API server is ready, and can list Secrets");
    }

    let ComponentRestarts { restarted, pending } =
        components::restart_controllers_and_kubelet(pods, on_event).await?;
    if !restarted.is_empty() {
        steps.record(format!("Restarted {}", restarted.join(", ")));
    }
    if !pending.is_empty() {
        tasks.push(format!(
            "Restart {} manually. etcdr could not confirm the restart, and an old process may \
                 act on stale data",
            pending.join(", ")
        ));
    }

    let Some(api_server) = api_server else { return Ok(tasks) };
    match restore_role(&api_server, &host.name, &recovered.peers, on_event).await {
        Ok(false) => {}
        Ok(true) => steps.record("Marked the Node as a control-plane node again"),
        Err(error) => tasks.push(format!(
            "Check that this host's Node has the control-plane role ({error}). To restore the \
                 role, run: kubeadm init phase mark-control-plane"
        )),
    }

    if recovered.reissued.iter().any(|path| path.ends_with("apiserver-kubelet-client.crt"))
        && let Some(task) = check_access_to_kubelets(host).await
    {
        tasks.push(task);
    }

    if recovered.is_kubernetes_restore {
        match replace_former_endpoint(host, &api_server, recovered.moved_from).await {
            Ok(None) => {}
            Ok(Some(sentence)) => steps.record(sentence),
            Err(error) => tasks.push(format!(
                "Check that the ConfigMaps cluster-info and kube-proxy have the current endpoint, \
                 because etcdr could not: {error}"
            )),
        }
        tasks.extend(checklist::run(host, &api_server).await);
    }
    Ok(tasks)
}

/// Returns the task that lets the API server reach the kubelets, if it is denied that. Since May
/// 2026, kubeadm issues its certificate without the group that an older cluster authorizes.
async fn check_access_to_kubelets(host: &Host) -> Option<String> {
    let access = json!({"verb": "get", "resource": "nodes", "subresource": "proxy"});
    let review = json!({"spec": {"resourceAttributes": access}});
    let path = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";

    let client = ApiServerClient::as_kubelet_client(host).ok()?;
    let answer = client.send(Method::POST, path, Some(&review)).await.ok()?;
    let answer: Value = serde_json::from_slice(&answer).ok()?;
    if answer["status"]["allowed"].as_bool() != Some(false) {
        return None;
    }

    let task = "The API server's new certificate has no access to the kubelets, so `kubectl logs` \
        fails. Run: kubectl create clusterrolebinding apiserver-kubelet-client --clusterrole \
        system:kubelet-api-admin --user kube-apiserver-kubelet-client";
    Some(task.to_owned())
}

/// Waits until the API server is ready and can decrypt Secrets, and returns a client for it.
pub(crate) async fn wait_for_api_server(
    host: &Host,
    kubernetes_dir: &Path,
    on_event: EventCallback<'_>,
) -> Result<ApiServerClient, Error> {
    let api_server = ApiServerClient::new(host, kubernetes_dir).map_err(|error| {
        unconfirmed_recovery_error(format!("cannot query the API server: {error}"))
    })?;

    let mut wait = PollTimer::start(on_event);
    let waiting_for = "the API server to become ready";
    for path in ["/readyz", "/api/v1/secrets?limit=20"] {
        while let Err(error) = wait.run_attempt(waiting_for, api_server.get(path)).await {
            if !wait.sleep_before_retry(POD_START_STOP_TIMEOUT, waiting_for).await {
                let reason = error.to_string();
                return Err(Error::PodSilent { program: "the API server", reason });
            }
        }
    }
    Ok(api_server)
}

/// Describes the API servers if this host's is not ready. Returns nothing if it is ready, or if
/// this host has no credentials for it.
pub(super) async fn api_server_problems(
    host: &Host,
    kubernetes_dir: &Path,
    peers: &[&Member],
    on_event: EventCallback<'_>,
) -> Vec<String> {
    let Ok(own) = ApiServerClient::new(host, kubernetes_dir) else { return Vec::new() };
    let Some(process) = host.api_server_process_filter() else { return Vec::new() };

    let Some(mut problem) = own.readiness_problem().await else { return Vec::new() };
    let waited = wait_while_starting(on_event, "the API server", &process, || is_ready(&own)).await;
    if waited.is_some() {
        let Some(current) = own.readiness_problem().await else { return Vec::new() };
        problem = current;
    }

    let mut problems = vec![format!("The API server on this host is not ready: {problem}")];
    let checks: Vec<_> = peers.iter().map(|peer| describe_peer(&own, peer)).collect();
    problems.extend(join_all(checks).await.into_iter().flatten());
    problems
}

async fn is_ready(api_server: &ApiServerClient) -> bool {
    api_server.readiness_problem().await.is_none()
}

async fn describe_peer(own: &ApiServerClient, peer: &Member) -> Option<String> {
    let name = &peer.name;
    let api_server = own.on_host_of(peer.client_urls.first()?)?;
    match api_server.readiness_problem().await {
        Some(problem) => Some(format!("The API server on {name} is not ready: {problem}")),
        None => Some(format!("The API server on {name} is ready")),
    }
}
