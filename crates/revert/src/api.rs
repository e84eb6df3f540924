//! Sends requests for untyped objects to the API server of a kubeconfig.

use std::path::PathBuf;
use std::time::Duration;

use etcdr_schemas::diagnose::describe_error;
use etcdr_schemas::secrets::{hide, hide_in_answer};
use http::{Method, StatusCode};
use http_body_util::{BodyExt as _, Limited};
use kube::client::AuthError;
use kube::config::{ExecInteractiveMode, KubeConfigOptions, KubeconfigError};
use serde_json::{Value, json};
use url::Url;

use crate::FIELD_MANAGER;
use crate::decision::Write;
use crate::error::Error;
use crate::object_id::ObjectId;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Longer than the 30 seconds that an admission webhook may take.
const READ_TIMEOUT: Duration = Duration::from_secs(40);
/// The API server accepts objects of up to 3 MiB, and escapes can make their JSON larger.
const MAX_RESPONSE_BYTES: usize = 16 << 20;

/// The selection of a cluster, as with kubectl.
#[derive(Debug, Clone, Default)]
pub struct Kubeconfig {
    /// The file, or `None` for `KUBECONFIG` or `~/.kube/config`.
    pub path: Option<PathBuf>,
    /// The context, or `None` for the current one.
    pub context: Option<String>,
    /// Whether a credential plug-in may use the terminal.
    pub is_interactive: bool,
}

/// A client of one API server. It honors `Retry-After`.
pub struct Api {
    client: kube::Client,
    /// The name of the context.
    pub context: String,
    /// The URL of the API server, without credentials.
    pub server: String,
}

/// The API server's response to a request for one object.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Answer {
    /// The object, or a status after a deletion.
    Done(Value),
    /// The object does not exist.
    Missing,
    /// The object has changed, or has been created, since it was read.
    Raced,
    /// The API server's reason.
    Refused(String),
}

impl Kubeconfig {
    /// Loads the kubeconfig, and runs its credential plug-in.
    ///
    /// # Errors
    /// Fails if the kubeconfig is missing or invalid, or the plug-in fails.
    pub async fn connect(&self) -> Result<Api, Error> {
        let file = match &self.path {
            Some(path) => kube::config::Kubeconfig::read_from(path),
            None => kube::config::Kubeconfig::read(),
        };
        let file = file.map_err(kubeconfig_error)?;
        let context = self.context.clone().or_else(|| file.current_context.clone());
        let options = KubeConfigOptions { context: context.clone(), ..Default::default() };
        let config = kube::Config::from_custom_kubeconfig(file, &options).await;

        let mut config = config.map_err(kubeconfig_error)?;
        config.connect_timeout = Some(CONNECT_TIMEOUT);
        config.read_timeout = Some(READ_TIMEOUT);
        if let Some(plugin) = &mut config.auth_info.exec
            && !self.is_interactive
        {
            plugin.interactive_mode = Some(ExecInteractiveMode::Never);
        }

        let context = context.unwrap_or_default();
        let server = hide(config.cluster_url.to_string().trim_end_matches('/')).into_owned();
        match kube::Client::try_from(config) {
            Ok(client) => Ok(Api { client, context, server }),
            Err(error) => Err(login_error(&context, &error)
                .unwrap_or_else(|| Error::Kubeconfig(hide(&error.to_string()).into_owned()))),
        }
    }
}

fn kubeconfig_error(error: KubeconfigError) -> Error {
    Error::Kubeconfig(match error {
        // The parser quotes the lines around its error, which may have a token.
        KubeconfigError::Parse(_) => "the file is not a valid kubeconfig".to_owned(),
        other => hide(&other.to_string()).into_owned(),
    })
}

/// Describes a failure to obtain credentials. The library's text has the plug-in's output.
fn login_error(context: &str, error: &kube::Error) -> Option<Error> {
    let error: &(dyn std::error::Error + 'static) = error;
    let mut causes = std::iter::successors(Some(error), |error| error.source());
    let cause = match causes.find_map(|cause| cause.downcast_ref::<AuthError>())? {
        AuthError::AuthExecRun { out, .. } => {
            format!("the credential plug-in failed ({})", out.status)
        }
        AuthError::AuthExecStart(error) => format!("cannot start the credential plug-in: {error}"),
        error @ AuthError::ReadTokenFile(..) => error.to_string(),
        _ => "the kubeconfig or its credential plug-in provides no valid credentials".to_owned(),
    };
    Some(Error::Login { context: context.to_owned(), cause })
}

impl Api {
    pub(crate) async fn get(&self, id: &ObjectId, api_version: &str) -> Result<Answer, Error> {
        self.send(Method::GET, id, object_url(id, api_version, true), Vec::new()).await
    }

    pub(crate) async fn write(
        &self,
        id: &ObjectId,
        write: &Write,
        is_dry_run: bool,
    ) -> Result<Answer, Error> {
        let (method, object) = match write {
            Write::Replace(object) => (Method::PUT, object),
            Write::Create(object) => (Method::POST, object),
            Write::Delete(object) => (Method::DELETE, object),
        };
        let api_version = object["apiVersion"].as_str().unwrap_or_default();
        let mut url = object_url(id, api_version, method != Method::POST);

        if method != Method::DELETE {
            url.query_pairs_mut().append_pair("fieldManager", FIELD_MANAGER);
            // Otherwise a field that the schema has lost would be dropped silently.
            url.query_pairs_mut().append_pair("fieldValidation", "Strict");
            if is_dry_run {
                url.query_pairs_mut().append_pair("dryRun", "All");
            }
            return self.send(method, id, url, object.to_string().into_bytes()).await;
        }

        // A deletion with a body ignores `dryRun` in the query, and deletes the object.
        let metadata = &object["metadata"];
        let mut options = json!({
            "apiVersion": "v1",
            "kind": "DeleteOptions",
            "propagationPolicy": "Background",
            "preconditions": {
                "uid": metadata["uid"],
                "resourceVersion": metadata["resourceVersion"],
            },
        });
        if is_dry_run {
            options["dryRun"] = json!(["All"]);
        }
        self.send(method, id, url, options.to_string().into_bytes()).await
    }

    async fn send(
        &self,
        method: Method,
        id: &ObjectId,
        url: Url,
        body: Vec<u8>,
    ) -> Result<Answer, Error> {
        let request = http::Request::builder()
            .method(method)
            .uri(&url[url::Position::BeforePath..])
            .header(http::header::ACCEPT, "application/json")
            .header(http::header::CONTENT_TYPE, "application/json")
            .body(body.into());
        let request = request.map_err(|error| self.unreachable(&error))?;

        let response = self.client.send(request).await.map_err(|error| {
            login_error(&self.context, &error).unwrap_or_else(|| self.unreachable(&error))
        })?;
        let status = response.status();
        let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES).collect().await;
        let body = body.map_err(|error| self.unreachable(&*error))?.to_bytes();
        if status == StatusCode::UNAUTHORIZED {
            let cause = "the API server rejects the credentials".to_owned();
            return Err(Error::Login { context: self.context.clone(), cause });
        }
        Ok(to_answer(id, status, serde_json::from_slice(&body).unwrap_or_default()))
    }

    fn unreachable(&self, error: &(impl std::error::Error + ?Sized)) -> Error {
        let cause = hide(&describe_error(error)).into_owned();
        Error::Unreachable { server: self.server.clone(), cause }
    }
}

fn object_url(id: &ObjectId, api_version: &str, has_name: bool) -> Url {
    let mut parts = vec![if api_version.contains('/') { "apis" } else { "api" }];
    parts.extend(api_version.split('/'));
    if let Some(namespace) = &id.namespace {
        parts.extend(["namespaces", namespace]);
    }
    parts.push(&id.resource);
    if has_name {
        parts.push(&id.name);
    }

    // The client replaces the host.
    let mut url = Url::parse("https://server").expect("a valid URL");
    url.path_segments_mut().expect("a URL with a path").extend(parts);
    url
}

fn to_answer(id: &ObjectId, status: StatusCode, body: Value) -> Answer {
    match status {
        _ if status.is_success() && body.is_object() => Answer::Done(body),
        // Without its name, the type or the namespace is missing, and the object may exist.
        StatusCode::NOT_FOUND
            if body["details"]["name"] == *id.name && body["details"]["kind"] == *id.resource =>
        {
            Answer::Missing
        }
        StatusCode::NOT_FOUND if !body["details"]["name"].is_string() => {
            Answer::Refused("the API server does not serve its kind in the stored version".into())
        }
        StatusCode::CONFLICT => Answer::Raced,
        _ => match body["message"].as_str() {
            Some(message) => Answer::Refused(hide_in_answer(message).into_owned()),
            None => Answer::Refused(format!("the API server responded with {status}")),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn object_is_missing_only_if_the_response_names_it() {
        let id = ObjectId::of_namespace("a b#");
        assert_eq!(object_url(&id, "v1", true).path(), "/api/v1/namespaces/a%20b%23");

        let cases = [
            (404, json!({"details": {"name": "a b#", "kind": "namespaces"}}), true),
            (404, json!({"details": {"name": "a b#", "kind": "pods"}}), false),
            (404, json!({"details": {}}), false),
            (404, Value::Null, false),
            (403, json!({"details": {"name": "a b#", "kind": "namespaces"}}), false),
            (200, Value::Null, false),
        ];
        for (status, body, is_missing) in cases {
            let answer = to_answer(&id, StatusCode::from_u16(status).unwrap(), body);
            assert_eq!(answer == Answer::Missing, is_missing, "{answer:?}");
            assert!(!matches!(answer, Answer::Done(_)), "{answer:?}");
        }
    }
}
