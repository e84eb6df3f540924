//! Reads the settings that this host already has, and checks that a request continues them.

use std::path::{Path, PathBuf};

use etcdr_platform::agent_config::{CONFIG_PATH, RESTORED_CONFIG_PATH};
use etcdr_schemas::ExitCode;
use etcdr_schemas::config::{self, Config, ResolveConfigError, Runner};
use etcdr_setup::support::yaml_edit;
use serde_json::Value;

use super::changes::read_existing_text;
use super::error::refusal;
use super::{EtcdAccess, Request};
use crate::Error;

/// The configuration of an earlier installation.
pub(super) struct Installed {
    pub(super) text: String,
    pub(super) config: Config,
    /// `true` if a recovery brought it from the machine that this one replaces.
    pub(super) is_restored: bool,
}

impl Installed {
    pub(super) fn read(request: &Request) -> Result<Option<Self>, Error> {
        let Some(installed) = Self::read_file(CONFIG_PATH)? else {
            let restored = Self::read_file(RESTORED_CONFIG_PATH)?;
            return Ok(restored.filter(|it| it.config.cluster == request.cluster));
        };
        let cluster = &installed.config.cluster;
        let keeps_name = request.is_update && request.cluster == Config::default().cluster;
        if !keeps_name && *cluster != request.cluster {
            let reason = format!("{CONFIG_PATH} has `cluster: {cluster}`, not {}", request.cluster);
            return Err(installed.refuse_other_target(&reason));
        }
        Ok(Some(installed))
    }

    fn read_file(path: &str) -> Result<Option<Self>, Error> {
        let Some(text) = read_existing_text(path)? else { return Ok(None) };
        let config = yaml_edit::parse(&text).and_then(resolve).map_err(|reason| {
            refusal(ExitCode::Config, format!("{path} is invalid: {reason}"), "Correct that file.")
        })?;
        Ok(Some(Self { text, config, is_restored: path == RESTORED_CONFIG_PATH }))
    }

    /// Returns the error for a request that would point the agent at something else.
    pub(super) fn refuse_other_target(&self, reason: &str) -> Error {
        let reason = format!(
            "{reason}. A host has only one agent, so the cluster {} would lose its backups from \
             this host",
            self.config.cluster
        );
        let next = "Correct the flags, or back up the other cluster from another host. To end the \
                    current backups from this host, run `etcdr agent uninstall`.";
        refusal(ExitCode::Config, reason, next)
    }

    pub(super) fn etcd_access(&self) -> EtcdAccess {
        let etcd = &self.config.etcd;
        let path = |text: &Option<String>| text.as_ref().map(PathBuf::from);
        EtcdAccess {
            endpoint: Some(etcd.endpoint.clone()),
            cacert: path(&etcd.cacert),
            certificate: path(&etcd.cert).zip(path(&etcd.key)),
            login: etcd.user.clone().zip(path(&etcd.password_file)),
        }
    }

    pub(super) fn missing_keys(&self) -> impl Iterator<Item = String> {
        let files = self.config.repository.trust.iter().map(|it| it.public_key.clone());
        files.filter(|file| !Path::new(file).exists())
    }

    /// Returns `true` if the host verifies signatures. A new signing key must then be one that it
    /// trusts, because replacing the public key would make it reject every existing backup.
    pub(super) fn has_public_key(&self) -> bool {
        self.config.repository.public_key.as_ref().is_some_and(|path| Path::new(path).exists())
    }
}

/// Converts a parsed configuration file, or lists its problems.
pub(super) fn resolve(document: Value) -> Result<Config, String> {
    let document = config::normalize_values(document, &|_| None);
    config::resolve(document, &[], Runner::Command).map_err(|error| {
        let (ResolveConfigError::File(problems) | ResolveConfigError::Typed(problems)) = error;
        problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
    })
}
