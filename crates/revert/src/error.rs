//! The errors that stop a revert. A refusal of one object is part of its result instead.

use etcdr_schemas::{Diagnose, Diagnosis, ExitCode};

/// The reason why a revert cannot use the cluster.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    /// The kubeconfig is missing or invalid.
    #[error("cannot load the kubeconfig: {0}")]
    Kubeconfig(String),
    /// The credentials cannot be obtained, or the API server rejects them.
    #[error("cannot log in to context {context}: {cause}")]
    Login {
        /// The context of the kubeconfig.
        context: String,
        /// The cause, without any output of a credential plug-in.
        cause: String,
    },
    /// The API server does not respond.
    #[error("cannot reach the API server {server}: {cause}")]
    Unreachable {
        /// The URL of the API server.
        server: String,
        /// The cause.
        cause: String,
    },
    /// The API server refuses a read that the checks need.
    #[error("cannot read {object} in context {context}: {cause}")]
    Unreadable {
        /// The object, as `KIND/NAME`.
        object: String,
        /// The context of the kubeconfig.
        context: String,
        /// The API server's message.
        cause: String,
    },
    /// The UID of a namespace does not confirm that this is the cluster of the backups.
    #[error(
        "context {context} ({server}) is not the cluster of these backups: namespace {namespace} \
         does not have the UID that they record"
    )]
    OtherCluster {
        /// The context of the kubeconfig.
        context: String,
        /// The URL of the API server.
        server: String,
        /// The namespace that was compared.
        namespace: String,
    },
}

impl Diagnose for Error {
    fn diagnosis(&self) -> Diagnosis {
        let (code, advice) = match self {
            Self::Kubeconfig(_) => (
                ExitCode::Config,
                "Pass the cluster's kubeconfig with --kubeconfig FILE, and one of its contexts \
                 with --context NAME."
                    .to_owned(),
            ),
            Self::Login { context, .. } => (
                ExitCode::Key,
                format!(
                    "Run `kubectl --context {} auth whoami` to see the cause, and log in again.",
                    etcdr_schemas::message::quote(context)
                ),
            ),
            Self::Unreachable { .. } => (
                ExitCode::Failed,
                "Check the connection with kubectl. If the change has locked everyone out, run \
                 `etcdr undelete` with --replace on a control plane host."
                    .to_owned(),
            ),
            Self::Unreadable { .. } => (
                ExitCode::NotCovered,
                "Select a context that may get this object with --context NAME.".to_owned(),
            ),
            Self::OtherCluster { .. } => (
                ExitCode::NotCovered,
                "Run `kubectl config get-contexts`, and select the cluster with --context NAME."
                    .to_owned(),
            ),
        };
        Diagnosis::permanent(code, "Nothing was changed.", advice)
    }
}
