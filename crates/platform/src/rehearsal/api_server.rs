//! Removes every way in which the API server of a rehearsal could call production.
//!
//! The restored objects have the addresses of production's kubelets, aggregated APIs and webhooks,
//! and the flags have the credentials for them.

use std::path::Path;

use etcdr_repository::{FileContent, HostFile};

use crate::egress::blocked_egress_config;
use crate::kubeadm::host::StaticPod;

/// The starts of the flags that name another service, or a credential for one.
const OUTGOING_FLAGS: [&str; 12] = [
    "audit-webhook-",
    "authentication-config",
    "authentication-token-webhook-",
    "authorization-config",
    "authorization-webhook-",
    "cloud-",
    "kubelet-client-",
    "oidc-",
    "peer-",
    "proxy-client-",
    "tracing-config-file",
    "egress-selector-config-file",
];

/// The file that blocks the connections which the restored objects cause.
const EGRESS_FILE: &str = "etcdr-rehearsal-egress.json";

/// Returns the manifest of an API server that connects only to `etcd`, and the file that it needs.
/// `template` has the owner and mode for that file. Returns `None` if the file has no place.
pub(super) fn isolate(
    pod: &StaticPod,
    etcd: &str,
    template: &HostFile,
) -> Option<(StaticPod, HostFile)> {
    // The container sees the directory of the CA, unless only single files are mounted.
    let egress = Path::new(pod.flag("client-ca-file")?).with_file_name(EGRESS_FILE);
    let config = blocked_egress_config(&egress.with_file_name("no-egress"));
    let file = HostFile {
        path: pod.host_path(&egress)?,
        content: FileContent::Bytes(config.into()),
        ..template.clone()
    };

    let mut modes = without_item(pod.flag("authorization-mode"), "Webhook");
    if pod.flag("authorization-config").is_some() || modes.as_deref() == Some("") {
        modes = Some("Node,RBAC".to_owned());
    }
    // This plug-in ignores the egress configuration.
    let plugins = without_item(pod.flag("enable-admission-plugins"), "ImagePolicyWebhook");

    let mut flags = vec![
        ("etcd-servers", etcd.to_owned()),
        ("egress-selector-config-file", egress.display().to_string()),
    ];
    if let Some(modes) = modes {
        flags.push(("authorization-mode", modes));
    }
    if let Some(plugins) = plugins {
        flags.push(("enable-admission-plugins", plugins));
    }

    let mut pod = pod.without_flags(is_outgoing)?;
    for (name, value) in flags {
        pod = pod.with_flag(name, &value, "client-ca-file")?;
    }
    Some((pod, file))
}

fn is_outgoing(flag: &str) -> bool {
    OUTGOING_FLAGS.iter().any(|start| flag.starts_with(start))
}

fn without_item(list: Option<&str>, unwanted: &str) -> Option<String> {
    let items: Vec<_> = list?.split(',').filter(|item| *item != unwanted).collect();
    Some(items.join(","))
}
