//! etcdctl's flags for DNS discovery, TLS and token authentication that only `snapshot save` has.

use etcdr_node::SrvDiscovery;
use etcdr_schemas::secrets::Secret;
use etcdr_setup::OperationKind;

use crate::commands::etcdctl_compat::parse_go_bool;
use crate::context;
use crate::failure::{Failure, Result};
use crate::options::{EtcdFlags, Global};

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "etcd connection")]
pub(super) struct AccessFlags {
    /// Discover the endpoints from this domain's SRV records, instead of using --endpoints
    #[arg(long, value_name = "DOMAIN", env = "ETCDCTL_DISCOVERY_SRV")]
    discovery_srv: Option<String>,

    /// Suffix of the service name in the SRV records
    #[arg(long, value_name = "NAME", env = "ETCDCTL_DISCOVERY_SRV_NAME")]
    discovery_srv_name: Option<String>,

    /// If `false`, use only discovered endpoints with TLS, and require the domain in their
    /// certificates [default: true]
    #[arg(long, value_name = "BOOL", env = "ETCDCTL_INSECURE_DISCOVERY")]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(value_parser = |text: &str| parse_go_bool(text).ok_or("expected true or false"))]
    insecure_discovery: Option<bool>,

    /// If `false`, and with --insecure-skip-tls-verify, use TLS for endpoints without a scheme
    /// [default: true]
    #[arg(long, value_name = "BOOL", value_parser = clap::value_parser!(bool))]
    #[arg(hide_possible_values = true)]
    insecure_transport: Option<bool>,

    /// Authentication token to use instead of a user and password. Prefer the environment variable,
    /// which keeps it out of the process list
    #[arg(long, value_name = "TOKEN", env = "ETCDCTL_AUTH_JWT_TOKEN")]
    #[arg(hide_env_values = true)]
    auth_jwt_token: Option<Secret>,
}

impl AccessFlags {
    /// Returns a copy of `global` with the authentication token and the discovered endpoints.
    pub(super) async fn apply_to_global_options(
        self,
        global: &Global,
        etcd: &EtcdFlags,
    ) -> Result<Global> {
        let mut global = global.clone();
        global.settings.typed.token = self.auth_jwt_token;

        if self.insecure_transport == Some(false) && etcd.skips_tls_verification() {
            let settings = &mut *global.settings;
            let is_configured = settings.config.has_etcd();
            let configured = is_configured.then_some(&mut settings.config.etcd.endpoint);
            for endpoint in settings.typed.endpoints.iter_mut().chain(configured) {
                let prefixes = ["unix:", "unixs:"];
                if !endpoint.contains("://") && !prefixes.iter().any(|it| endpoint.starts_with(it))
                {
                    *endpoint = format!("https://{}", endpoint.trim());
                }
            }
        }

        if let Some(domain) = self.discovery_srv {
            let discovery = SrvDiscovery {
                domain,
                service_suffix: self.discovery_srv_name,
                requires_tls: self.insecure_discovery == Some(false),
            };
            let query_id = u16::from_le_bytes(context::random_bytes()?);
            let discovered = global.settings.discover_endpoints(&discovery, query_id).await;
            discovered.map_err(Failure::during_operation(OperationKind::Save))?;
        }
        Ok(global)
    }
}
