//! Connects to the target cluster, and provides the flags that later commands need to reach it.

use std::path::PathBuf;

use etcdr_node::{Client, ConnectOptions, Status};
use etcdr_platform::LocalControlPlane;
use etcdr_schemas::config::Config;
use etcdr_schemas::message::quote;

use crate::context;
use crate::exit::CliError;
use crate::failure::Result;
use crate::options::Global;

/// A connection to the etcd cluster into which objects are restored.
pub(super) struct TargetEtcdConnection {
    pub(super) client: Client,
    /// etcd's status at connection time, before any comparison or write.
    pub(super) initial_status: Status,
    pub(super) options: ConnectOptions,
    /// The administrator's kubeconfig, if the endpoint is that of this host's control plane.
    kubeconfig: Option<PathBuf>,
}

impl TargetEtcdConnection {
    /// Connects to the configured endpoint, or else to the etcd member of this host.
    pub(super) async fn open(global: &Global, host: Option<&LocalControlPlane>) -> Result<Self> {
        let settings = &global.settings;
        let is_configured =
            settings.config.etcd != Config::default().etcd || !settings.typed.endpoints.is_empty();
        let local = if is_configured { None } else { host.cloned() };
        let (local_options, kubeconfig) = local.map(|it| (it.connect, it.kubeconfig)).unzip();

        let options = local_options.or(settings.endpoints()?.into_iter().next());
        let options = options
            .ok_or_else(|| CliError::usage("no etcd endpoint specified", "Pass --endpoints."))?;
        let client = Client::connect(&options).await?;
        let status = client.status().await?;
        Ok(Self { client, initial_status: status, options, kubeconfig })
    }

    /// Returns the unquoted flags that connect to this cluster from any working directory.
    pub(super) fn command_line_flags(&self, global: &Global) -> Result<Vec<String>> {
        let ConnectOptions { endpoint, cacert, cert, key, server_name, .. } = &self.options;
        let mut flags = vec!["--endpoints".to_owned(), endpoint.clone()];
        if let Some(name) = server_name {
            flags.extend(["--tls-server-name".to_owned(), name.clone()]);
        }

        // The configuration file may hold the user and the password.
        let config = &self.options.user.as_ref().and_then(|_| global.config_path().ok().flatten());
        let files: [(_, &Option<PathBuf>); 4] =
            [("--cacert", cacert), ("--cert", cert), ("--key", key), ("--config", config)];
        for (flag, path) in files {
            if let Some(path) = path {
                flags
                    .extend([flag.to_owned(), context::absolute_path(path)?.display().to_string()]);
            }
        }
        Ok(flags)
    }

    /// Returns the kubectl command for this cluster, with this host's kubeconfig if it applies.
    pub(super) fn kubectl_command(&self) -> String {
        match &self.kubeconfig {
            Some(path) if path.exists() => {
                format!("kubectl --kubeconfig {}", quote(&path.to_string_lossy()))
            }
            _ => "kubectl".to_owned(),
        }
    }
}
